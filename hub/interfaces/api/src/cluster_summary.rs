//! The whole cluster at a glance: its fleet, the work in progress, its credits and recent incidents.

use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Totals over all projects and providers. The health of the nodes is in `GET /v1/cluster`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ClusterSummary {
    /// All connected agents.
    pub fleet: FleetSize,
    /// The 8 regions with the most connected CPUs, largest first.
    pub regions: Vec<RegionSummary>,
    /// The number of regions that have a connected agent.
    pub region_count: u64,
    /// The 8 providers with the most connected CPUs, largest first. Equally large ones are ordered by their earnings.
    pub providers: Vec<ProviderSummary>,
    /// The number of providers, including those that have no connected agent.
    pub provider_count: u64,
    pub work: WorkSummary,
    pub credits: CreditSummary,
    /// Up to 5 incidents with agents: first the removed agents, then the quarantined ones, then those whose result
    /// other agents have outvoted. Each group starts with its newest incident.
    pub incidents: Vec<Incident>,
    /// The number of incidents, including those that are not listed.
    pub incident_count: u64,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

/// The size of a set of connected agents.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct FleetSize {
    pub agents: u64,
    pub cpus: u64,
    /// The CPUs that have been assigned a shard or a task.
    pub busy_cpus: u64,
}

/// The connected agents of one region.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RegionSummary {
    /// The region that the agents have reported. Empty for the agents that have reported none.
    #[schema(example = "eu-west")]
    pub name: String,
    pub fleet: FleetSize,
}

/// A provider's connected agents, and what it has earned since it was created.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProviderSummary {
    #[schema(example = "v12")]
    pub id: String,
    pub name: String,
    pub fleet: FleetSize,
    /// All earnings, including those that were forfeited later.
    #[schema(example = "2.720000")]
    pub earned: String,
    pub forfeited: String,
}

/// The unfinished work of all projects. A task counts as a shard.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct WorkSummary {
    /// The jobs that have not finished.
    pub active_jobs: u64,
    /// The planned shards that have neither a result nor an agent.
    pub queued_shards: u64,
    /// The shards that are leased to an agent, not counting spot checks.
    pub running_shards: u64,
    /// The results of built-in kinds that have been chosen for a spot check, and have no verdict yet.
    pub open_spot_checks: u64,
}

/// Where credits have gone since the cluster was founded. `spent` equals `earned` − `forfeited` + `kept_by_hub`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CreditSummary {
    /// What projects have paid for results, less refunds.
    #[schema(example = "12.500000")]
    pub spent: String,
    /// What providers have earned, including what they forfeited later.
    pub earned: String,
    pub forfeited: String,
    /// The hub's fees, and what is left of the budgets from which it pays for spot checks.
    pub kept_by_hub: String,
    /// What unfinished jobs have in escrow, and may still spend.
    pub reserved: String,
}

named! {
    /// What has happened to an agent.
    #[derive(ToSchema)]
    pub enum IncidentKind {
        /// The agent was removed as dishonest in the last 24 hours.
        Removed = "agent_removed",
        /// The agent is in quarantine.
        Quarantined = "agent_quarantined",
        /// Other agents agreed on a different result for a task than this agent did, so a project gives it only work
        /// that is verified.
        Outvoted = "agent_outvoted",
        ..
    }
}

/// An agent that the hub has stopped relying on, because it was removed as dishonest, quarantined, or outvoted by other
/// agents.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Incident {
    pub kind: IncidentKind,
    #[serde(flatten)]
    pub machine: crate::set_aside::NamedAgent,
    pub provider_name: String,
    /// When the agent was removed or quarantined. Null for an outvoted agent.
    pub at: Option<String>,
    /// The reason, for people to read.
    #[schema(example = "its result for j1842.17 was proven wrong (event 2051)")]
    pub detail: String,
}

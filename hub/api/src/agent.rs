//! Bodies about agents, their providers, and one-time tokens.

use crate::text;
use forge_event::*;
use forge_projections::World;
use forge_projections::accounting::Account;
use forge_projections::agents::{Agent as Known, TimingProfile, TimingProfileKey};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

/// The measured speed of a class of agents for one kind of job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LearntRate {
    #[schema(example = "monte_carlo")]
    pub kind: String,
    /// Version of the job kind.
    pub version: u16,
    /// CPU class.
    #[schema(example = "avx2")]
    pub class: String,
    /// Speed of one slot, including waiting and transfer. A unit is a nanosecond of estimated work.
    #[schema(example = 930000000)]
    pub units_per_second: u64,
    /// Number of measured assignments.
    pub grants: u64,
    /// Log index of the last measurement.
    pub updated_index: u64,
}

impl LearntRate {
    pub fn of(key: &TimingProfileKey, profile: &TimingProfile) -> LearntRate {
        LearntRate {
            kind: key.kind.clone(),
            version: key.adapter_version,
            class: key.cpu_class.clone(),
            units_per_second: profile.units_per_second(),
            grants: profile.grants,
            updated_index: profile.updated.0,
        }
    }
}

/// Why and when an agent's standing changed last.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TrustLevelChange {
    /// `requested` (by an operator), `contradicted`, `outvoted`, `refuted`, `convicted`, `provider`, `suspended`, `failing` or `verified`; later versions may add others.
    #[schema(example = "convicted")]
    pub code: String,
    #[schema(example = "its result for j1842.17 was wrong: others computed the shard again (event 2051)")]
    pub text: String,
    pub since: String,
    /// Log index of the change.
    pub index: u64,
    /// Log index of the `agent.proven_wrong` that led to it.
    pub conviction_index: Option<u64>,
}

/// An agent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Agent {
    #[schema(example = "a37")]
    pub id: String,
    pub provider: String,
    pub anchor: bool,
    /// `ready`, `busy`, `draining` or `offline`; later versions may add others.
    pub state: String,
    /// `probation` (new), `trusted`, `quarantined` or `removed`; later versions may add others.
    pub trust_level: String,
    /// Null if it has the standing that it began with.
    pub trust_level_change: Option<TrustLevelChange>,
    /// Results that other agents confirmed.
    pub confirmed: u64,
    /// Leases that an agent with its standing may hold at once.
    pub lease_limit: u32,
    /// CPU class.
    pub class: String,
    /// Model, count and memory of each one; the last two only if they are known.
    #[schema(example = "a100:4:80GiB")]
    pub gpu: Option<String>,
    pub mem_bytes: u64,
    pub region: String,
    pub software: Vec<String>,
    /// The node that holds its session.
    pub node: Option<String>,
    pub epoch: u64,
    pub slots: u32,
    pub leases: u32,
    /// Leases it may hold now, by its speed and `lease_limit`.
    pub window: u32,
    /// Time that it takes for a shard, as a percentage of the usual time of its class. Absent until it is measured, on shards of 20 ms or more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 110)]
    pub slowdown_percent: Option<u32>,
    /// Whether it is connected and takes at least twice the usual time of its class. Its last shards of a job are then given to a second agent.
    #[serde(default)]
    pub slow: bool,
    pub rtt_ms: f64,
    pub load_permille: u16,
    pub reliability_permille: u16,
    pub accepted: u64,
    pub failed: u64,
    /// Results in its chain, and how many of them it has sealed.
    pub position: u64,
    pub sealed: u64,
    /// Timing profiles of its class, one a family.
    pub rates: Vec<LearntRate>,
}

impl Agent {
    pub fn of(id: AgentId, agent: &Known, world: &World) -> Agent {
        let capabilities = &agent.capabilities;
        let reputation = world.reputation_of(id);
        let trust_level_change = reputation.changed.as_ref().map(|change| TrustLevelChange {
            code: change.reason.name().into(),
            text: world.explain_trust_level(id).unwrap_or_default(),
            since: change.at.to_string(),
            index: change.index.0,
            conviction_index: change.evidence.filter(|_| !change.reason.is_dispute()).map(|(index, _)| index.0),
        });
        Agent {
            id: id.to_string(),
            provider: agent.provider.to_string(),
            anchor: agent.anchor,
            state: agent.state().name().into(),
            trust_level: reputation.trust_level.name().into(),
            trust_level_change,
            confirmed: reputation.confirmed_count,
            lease_limit: reputation.lease_limit(),
            class: capabilities.cpu_class.clone(),
            gpu: capabilities.gpu.clone(),
            mem_bytes: capabilities.mem_bytes,
            region: capabilities.region.clone(),
            software: capabilities.software.clone(),
            node: agent.session.map(|s| s.node.to_string()),
            epoch: agent.epoch,
            slots: agent.session.map_or(0, |s| s.slots),
            leases: agent.leases,
            window: agent.window,
            slowdown_percent: Some(reputation.slowdown_percent).filter(|percent| *percent > 0),
            slow: world.is_slow(id),
            rtt_ms: f64::from(agent.latency_us) / 1000.0,
            load_permille: agent.load_permille,
            reliability_permille: agent.reliability_permille,
            accepted: agent.accepted_count,
            failed: agent.failed_count,
            position: agent.position,
            sealed: agent.sealed,
            rates: world
                .agents
                .timing_profiles
                .iter()
                .filter(|(key, _)| key.cpu_class == capabilities.cpu_class)
                .map(|(key, profile)| LearntRate::of(key, profile))
                .collect(),
        }
    }
}

/// The agents of one region and CPU class.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentGroup {
    #[schema(example = "eu-west")]
    pub region: String,
    /// CPU class.
    #[schema(example = "avx2")]
    pub class: String,
    /// Agents with a session.
    pub connected: u64,
    /// Agents that compute shards.
    pub busy: u64,
}

/// Numbers of agents.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentSummary {
    pub total: u64,
    #[schema(value_type = Object)]
    pub by_state: Map<String, Value>,
    #[schema(value_type = Object)]
    pub by_trust_level: Map<String, Value>,
    /// Connected agents that take at least twice the usual time of their class.
    #[serde(default)]
    pub slow: u64,
    pub groups: Vec<AgentGroup>,
    pub as_of_index: u64,
}

/// The owner of agents, who is paid for what they compute.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Provider {
    #[schema(example = "v12")]
    pub id: String,
    pub name: String,
    pub earned: String,
    /// Earnings that the provider can still lose: some of the agents' results are checked later.
    pub pending: String,
    /// What the provider can ask for now.
    #[serde(default)]
    pub payable: String,
    pub paid: String,
    pub clawed_back: String,
}

impl Provider {
    pub fn of(id: ProviderId, name: &str, world: &World) -> Provider {
        let earnings = world.accounting.earnings.get(&id).copied().unwrap_or_default();
        Provider {
            id: id.to_string(),
            name: name.into(),
            earned: Credits(earnings.earned).to_string(),
            pending: text::signed_credits(world.accounting.balance(Account::ProviderHeld(id))),
            payable: world.payable(id).to_string(),
            paid: Credits(earnings.paid).to_string(),
            clawed_back: Credits(earnings.clawed_back).to_string(),
        }
    }
}

/// A one-time token for an agent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Enrolment {
    /// Log index of the event that created it.
    pub id: String,
    /// Returned once. A repeated request gets a response without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub provider: String,
    pub anchor: bool,
    pub expires_at: String,
}

/// A one-time token for a node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeInvite {
    /// Returned once. A repeated request gets a response without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub expires_at: String,
}

//! Agents, their providers and tokens.

use crate::explain::Explanation;
use crate::resources::{Reserved, Resources};
use crate::schema;
use crate::set_aside::{OutvotedIn, SetAsideBy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

pub use forge_contract::states::{AgentState, EnrolmentState};
pub use forge_event::{GpuUse, TrustLevel, TrustReason};

/// The measured speed of one CPU class on one job kind.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MeasuredRate {
    #[schema(example = "monte_carlo")]
    pub kind: String,
    /// Version of the job kind.
    pub version: u16,
    /// CPU class.
    #[schema(example = "avx2")]
    pub class: String,
    /// Throughput of one CPU, including queueing and transfer. One unit is a nanosecond of estimated work.
    #[schema(example = 930000000)]
    pub units_per_second: u64,
    /// Number of assignments measured.
    pub measurements: u64,
    /// Log index of the latest measurement.
    pub updated_index: u64,
}

/// The most recent change of an agent's trust level.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TrustLevelChange {
    #[schema(value_type = schema::TrustReason)]
    pub code: TrustReason,
    /// Human-readable form of the reason.
    #[schema(example = "its result for j1842.17 was proven wrong (event 2051)")]
    pub text: String,
    pub since: String,
    /// Log index of the change.
    pub index: u64,
    /// Log index of the `agent.proven_wrong` event that caused the change.
    pub proven_wrong_index: Option<u64>,
}

/// An operator's order to give an agent no new work. It lasts until it is lifted.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Drain {
    pub since: String,
    pub reason: Option<String>,
    /// Whether the agent's provider has set the drain. A provider cannot lift a drain that an operator has set.
    #[serde(default)]
    pub by_provider: bool,
}

/// What an agent's owner allows for jobs that run a client's own code: which projects may do so, and what they may
/// access.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct AllowedCommands {
    /// The IDs or names of the projects whose commands the agent runs. Each project also has to allow the agent's
    /// provider.
    pub projects: Vec<String>,
    /// Whether jobs that ask for the network may use it.
    pub network: bool,
    /// Whether the agent runs commands even if its machine cannot isolate them in a sandbox.
    pub unconfined: bool,
    /// The secrets that the owner provides, as `PROJECT:NAME`.
    pub secrets: Vec<String>,
    /// The volumes that the owner offers, as `PROJECT:NAME`, and also as `PROJECT:NAME:rw` and `PROJECT:PATH` if they
    /// are writable.
    pub volumes: Vec<String>,
}

/// A machine that computes shards.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Agent {
    #[schema(example = "a37")]
    pub id: String,
    pub provider: String,
    pub provider_name: String,
    /// Whether the agent is a trust anchor: one that the operator trusts to settle disputes between other agents'
    /// results.
    pub anchor: bool,
    /// The host name that the agent reports. It is not verified, and is empty until the agent first connects.
    #[schema(example = "node17")]
    pub host: String,
    /// The release that the agent ran when it last connected or tried to. Empty before that.
    #[schema(example = "0.5.0")]
    pub release: String,
    /// If the state is `incompatible`, a message that names the agent's release and the hub's, and says what to do.
    /// Otherwise null.
    pub incompatibility: Option<String>,
    /// ID of the token with which the agent enrolled.
    pub enrolment: String,
    #[schema(value_type = schema::AgentState)]
    pub state: AgentState,
    /// The operator's order to give this agent no new work, or null if there is none. It is also null for an agent that
    /// is only shutting down.
    pub drain: Option<Drain>,
    #[schema(value_type = schema::TrustLevel)]
    pub trust_level: TrustLevel,
    /// Whether credits are unlimited in all projects or, if the caller is a project's member, in that project. Clients
    /// then do not show the agent's trust level or earnings.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub unlimited: bool,
    /// The most recent change of the agent's trust level. Null if it has never changed, or if the caller is only a
    /// project's member.
    pub trust_level_change: Option<TrustLevelChange>,
    /// Number of the agent's results that passed a spot check. Null if the caller is only a project's member.
    pub confirmed: Option<u64>,
    /// Maximum number of concurrent leases at the agent's trust level, not counting the tasks of commands. Null if the
    /// caller is only a project's member.
    pub lease_limit: Option<u32>,
    /// CPU class.
    pub class: String,
    /// The agent's GPUs as `MODEL:COUNT:MEMORY`, with the memory per GPU. Count and memory are omitted if unknown.
    #[schema(example = "a100:4:80GiB")]
    pub gpu: Option<String>,
    /// Whether the agent computes `monte_carlo` shards on its GPUs. Null if it has none, or if its release cannot.
    #[serde(default)]
    #[schema(value_type = Option<schema::GpuUse>)]
    pub gpu_use: Option<GpuUse>,
    pub memory_bytes: u64,
    pub region: String,
    pub software: Vec<String>,
    /// The kinds of job that the agent accepts. An empty list means all kinds.
    pub kinds: Vec<String>,
    pub commands: AllowedCommands,
    /// The resources that the agent offered when it last connected.
    pub capacity: Resources,
    /// The resources that the agent's shards have reserved. Short shards that are assigned ahead of time, before a CPU
    /// is free, have no reservation.
    pub reserved: Resources,
    /// The node that the agent is connected to.
    pub node: Option<String>,
    pub epoch: u64,
    pub cpus: u32,
    pub leases: u32,
    /// Current maximum number of concurrent leases, based on the agent's speed and `lease_limit`.
    pub window: u32,
    /// Time per shard as a percentage of the typical time for its CPU class. Absent until the agent has completed
    /// shards that take at least 20 ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 110)]
    pub slowdown_percent: Option<u32>,
    /// Whether the agent is connected and at least twice as slow as is typical for its CPU class. Near the end of a
    /// job, such an agent's shards are also started on other agents.
    pub slow: bool,
    /// The round-trip time between the agent and the node that it is connected to.
    pub rtt_ms: f64,
    /// The rate of the agent's recent large downloads; null until it has made one.
    pub download_bytes_per_s: Option<u32>,
    /// Whether its connection runs through a WebSocket, because UDP is blocked.
    pub tunnelled: bool,
    /// The share of the agent's CPUs that have been assigned shards, from 0 to 1000. It is 0 while the agent is idle or
    /// offline.
    pub load_permille: u16,
    /// Moving average of the share of the agent's attempts that succeeded, from 0 to 1000.
    pub reliability_permille: u16,
    pub accepted: u64,
    /// Number of the agent's attempts that ended without a valid result. A task whose program fails is not counted,
    /// because reporting that failure is a valid result.
    pub failed: u64,
    /// The last 16 jobs that stopped giving this agent tasks for a while, because their tasks failed on it and
    /// succeeded elsewhere. Newest first, and absent if there are none. Only operators see them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside_by: Vec<SetAsideBy>,
    /// The projects that give this agent only verified work, because other agents agreed on a different result than it
    /// did. Covers only the projects that the API key may see. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outvoted_in: Vec<OutvotedIn>,
    /// The agent's earnings that are held until an operator has reviewed them, because it reported far more time for a
    /// task than another agent needed. Absent if there are none. Only operators see them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reviews: Vec<Review>,
    /// Length of the agent's result chain: the sequence of its results, linked by hashes, that the agent signs.
    pub position: u64,
    /// Position of the last result that the agent has signed, in the same sequence as `position`. Later results still
    /// await a signature.
    pub signed: u64,
    /// Measured speeds of the agent's CPU class, one per job kind. Empty if the caller is only a project's member.
    pub rates: Vec<MeasuredRate>,
}

impl Agent {
    /// Returns whether the agent is quarantined or removed. It then gets no tasks, which every project needs to know.
    pub fn is_barred(&self) -> bool {
        matches!(self.trust_level, TrustLevel::Quarantined | TrustLevel::Removed)
    }

    /// Returns whether clients should hide the agent's trust level. They do so where credits are unlimited, unless the
    /// agent is quarantined or removed.
    pub fn hides_trust_level(&self) -> bool {
        self.unlimited && !self.is_barred()
    }

    /// Returns the CPUs that shards have reserved, and the agent's capacity.
    pub fn reserved_cpus(&self) -> Reserved {
        Reserved::Count(self.reserved.cpus.into(), self.capacity.cpus.into())
    }

    /// Returns the memory that shards have reserved, and the agent's capacity.
    pub fn reserved_memory(&self) -> Reserved {
        Reserved::Bytes(self.reserved.memory_bytes, self.capacity.memory_bytes)
    }

    /// Returns the GPUs that shards have reserved, and the agent's capacity.
    pub fn reserved_gpus(&self) -> Reserved {
        Reserved::Count(self.reserved.gpus, self.capacity.gpus)
    }

    /// Describes the agent's GPUs, and says whether built-in shards are computed on them.
    pub fn described_gpus(&self) -> Option<String> {
        let gpus = self.gpu.as_ref()?;
        Some(match self.gpu_use {
            Some(state) => format!("{gpus}, {}", state.describe()),
            None => gpus.clone(),
        })
    }

    /// Returns the disk space that shards have reserved, and the agent's capacity.
    pub fn reserved_disk(&self) -> Reserved {
        Reserved::Bytes(self.reserved.disk_bytes, self.capacity.disk_bytes)
    }

    /// Formats the load as a percentage, or returns `None` if the agent is offline.
    pub fn load(&self) -> Option<String> {
        self.node.as_ref().map(|_| format!("{}%", self.load_permille.div_ceil(10)))
    }

    /// Formats the transport, the round-trip time and the bandwidth, or returns `None` if the agent is offline.
    pub fn link(&self) -> Option<String> {
        const BYTES_PER_MEGABIT: u32 = 125_000;
        let transport = if self.tunnelled { "tunnel" } else { "udp" };
        let rate = self
            .download_bytes_per_s
            .map(|rate| format!(", {} Mbit/s", rate.div_ceil(BYTES_PER_MEGABIT)))
            .unwrap_or_default();
        // Only a connected agent has a node.
        self.node.as_ref().map(|_| format!("{transport}, {:.0} ms{rate}", self.rtt_ms.max(1.0)))
    }

    /// Lists the projects whose commands the agent runs, and on what terms.
    pub fn accepted_commands(&self) -> String {
        let AllowedCommands { projects, network, unconfined, secrets, volumes } = &self.commands;
        if projects.is_empty() {
            return "none".into();
        }
        let mut text = projects.join(", ");
        if *network {
            text += "; network allowed";
        }
        if *unconfined {
            text += "; unconfined";
        }
        if !secrets.is_empty() {
            text += &format!("; secrets {}", secrets.join(", "));
        }
        if !volumes.is_empty() {
            text += &format!("; volumes {}", volumes.join(", "));
        }
        text
    }

    /// Lists the kinds of job that the agent accepts.
    pub fn accepted_kinds(&self) -> String {
        if self.kinds.is_empty() { "all".into() } else { self.kinds.join(", ") }
    }
}

/// An agent's earnings from one project that are held until an operator has reviewed them. A review is opened if the
/// agent reports far more time for a task than another agent needed for the same task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Review {
    pub project: String,
    /// The credits that are held so far.
    pub held: String,
    /// The task that opened the review.
    #[schema(example = "j1842.7")]
    pub task: String,
    /// The time that the agent reported for the task.
    pub run_ms: u64,
    /// The shortest time in which another agent ran the same task with the correct result.
    pub copy_run_ms: u64,
}

impl std::fmt::Display for Review {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Review { project, held, task, run_ms, copy_run_ms } = self;
        write!(f, "{held} credits from {project}: task {task} took {run_ms} ms here and {copy_run_ms} ms elsewhere")
    }
}

/// The status report that an agent can request about itself, using its own key instead of an API key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct AgentStatus {
    #[serde(flatten)]
    pub agent: Agent,
    /// Earnings of the agent's provider, across all of its agents.
    pub earnings: Option<Provider>,
    pub explanation: Option<Explanation>,
}

/// The connected agents of one region and CPU class.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentGroup {
    #[schema(example = "eu-west")]
    pub region: String,
    /// CPU class.
    #[schema(example = "avx2")]
    pub class: String,
    pub connected: u64,
    /// Number of agents that hold at least one lease.
    pub busy: u64,
}

/// Agent counts.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentSummary {
    pub total: u64,
    #[schema(value_type = BTreeMap<String, u64>)]
    pub by_state: BTreeMap<AgentState, u64>,
    #[schema(value_type = BTreeMap<String, u64>)]
    pub by_trust_level: BTreeMap<TrustLevel, u64>,
    /// Number of connected agents that are at least twice as slow as their class.
    pub slow: u64,
    /// Number of connected agents that may compute the project's built-in jobs, but that the API key does not see. The
    /// other figures leave them out.
    #[serde(default)]
    pub unlisted: u64,
    pub groups: Vec<AgentGroup>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

/// The owner of a group of agents, who is paid for their work.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Provider {
    #[schema(example = "v12")]
    pub id: String,
    pub name: String,
    pub earned: String,
    /// Earnings that cannot be paid out yet. They are forfeited if the results are proven wrong in the meantime.
    pub held: String,
    /// Earnings that can be paid out now.
    pub payable: String,
    pub paid: String,
    /// Held earnings that its agents lost because of wrong results, or by an operator's decision.
    pub forfeited: String,
}

/// A token that enrols one agent or, if it is reusable, many.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Enrolment {
    /// The token's ID, which is the log index of the event that created it.
    pub id: String,
    /// The secret token. It is returned only once, on creation: a repeated request with the same idempotency key omits
    /// it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub name: Option<String>,
    pub provider: String,
    pub provider_name: Option<String>,
    /// Whether agents that enrol with the token become trust anchors, which are trusted to settle disputes between
    /// other agents' results.
    pub anchor: bool,
    #[schema(value_type = schema::EnrolmentState)]
    pub state: EnrolmentState,
    /// Number of agents that have enrolled with the token.
    pub uses: u64,
    /// Maximum number of agents that may enrol with the token. Null if there is no limit.
    pub max_uses: Option<u32>,
    /// When the token expires. Null if it never does.
    pub expires_at: Option<String>,
}

impl Enrolment {
    /// Formats how often the token has been used, such as `3 of 100`.
    pub fn usage(&self) -> String {
        match self.max_uses {
            Some(max) => format!("{} of {max}", self.uses),
            None => self.uses.to_string(),
        }
    }
}

/// A join token for a node, without its secret.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JoinToken {
    #[schema(example = "812")]
    pub id: String,
    /// ID of the API key that created the token. The token works only for as long as that key does.
    pub created_with: Option<String>,
    /// The name of the user whose API key created the token.
    pub user_name: Option<String>,
    pub expires_at: String,
}

/// A one-time token that lets a node join the cluster.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeInvite {
    /// The ID with which the token can be revoked.
    #[serde(default)]
    pub id: String,
    /// The secret token. It is returned only once, on creation: a repeated request with the same idempotency key omits
    /// it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    pub expires_at: String,
}

//! Explanations of why a job, shard or agent is in its current state.

use crate::attempt::Attempt;
use crate::pool::{Pool, PoolState};
use crate::remedy::Suggestion;
use crate::schema;
use forge_event::Resources;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_contract::states::{Reason, Verdict};

/// Why a job, shard or agent is in its current state, and what would change that.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// ID of the job, shard or agent.
    pub subject: String,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
    pub state: String,
    /// Human-readable form of the reason.
    #[schema(example = "All matching agents are busy")]
    pub headline: String,
    #[schema(value_type = schema::Reason)]
    pub reason: Reason,
    /// Log index of the event since which `reason` has applied.
    pub since_index: Option<u64>,
    /// How many candidates remain after each filter: agents for a job or shard, jobs for an agent.
    pub funnel: Vec<FunnelStep>,
    /// The best candidates. Empty if the caller is not allowed to see agents.
    pub agents: Vec<AgentVerdict>,
    /// For a job or shard that is waiting for an agent: whether each pool that the caller can see could start a
    /// suitable machine. Absent if there are no such pools.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolVerdict>,
    pub suggestions: Vec<Suggestion>,
    /// What the job or shard costs. Null for agents, for jobs that have not been planned yet, and in a project with
    /// unlimited credits.
    pub cost: Option<Cost>,
    pub last_failure: Option<LastFailure>,
    /// For a job that reuses an earlier job's results, and for its tasks: sentences on what was reused and what has
    /// changed. Absent otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reuse: Vec<String>,
    /// For a task that was retried or interrupted, its last few attempts. Absent otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<Attempt>,
    /// For a job or shard that waits because its agents are busy, who is using them. Absent otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<Holder>,
    /// For a job or shard that waits because its agents are busy: when the job's next shard should start at the latest,
    /// if nothing else is submitted and every task runs until its time limit. The estimate ignores preemption, which
    /// can move the start either way. Absent if no time can be estimated, for example because a great deal of other
    /// work goes first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_start: Option<String>,
}

/// The resources that one user or project is using on the agents that a waiting shard needs.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Holder {
    /// The project's name. Null in a single entry that sums up all others: those whom the caller may not see, and those
    /// who use too little to be listed.
    pub project: Option<String>,
    /// The name of the person whose jobs these are, if the jobs have an owner and the project is named.
    pub user: Option<String>,
    pub cpus: u32,
    pub memory_bytes: u64,
    pub gpus: f64,
}

impl Holder {
    /// Returns who is using the resources, as in `alice in ocean`, `project ocean` or `others`.
    pub fn name(&self) -> String {
        match (&self.user, &self.project) {
            (Some(user), Some(project)) => format!("{user} in {project}"),
            (None, Some(project)) => format!("project {project}"),
            (_, None) => "others".into(),
        }
    }

    /// Lists the resources in use, such as `8 CPUs and 1 GPU`.
    pub fn resources(&self) -> String {
        let gpu_permille = (self.gpus * 1000.0).round() as u32;
        let resources = Resources { cpus: self.cpus, memory_bytes: self.memory_bytes, gpu_permille, disk_bytes: 0 };
        forge_contract::message::describe(resources)
    }
}

/// The number of candidates that remain after applying one more filter.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FunnelStep {
    #[schema(example = "gpu=a100")]
    pub filter: String,
    /// Number of agents that pass this filter and all earlier ones.
    pub remaining: u64,
}

/// One agent's eligibility for a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentVerdict {
    pub id: String,
    pub provider: String,
    #[schema(value_type = schema::Verdict)]
    pub verdict: Verdict,
    /// The first requirement that the agent does not meet.
    pub excluded_by: Option<String>,
    /// When the agent's oldest lease expires. For an offline agent, when its grace period for reconnecting ends.
    pub until: Option<String>,
    /// One of the agent's leases.
    pub lease: Option<String>,
}

/// Whether a pool's machines could run a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PoolVerdict {
    pub pool: Pool,
    /// The first of the shard's requirements that the pool's machines do not meet.
    pub excluded_by: Option<String>,
}

impl PoolVerdict {
    /// Says in one line what the pool is doing for the shard.
    pub fn status(&self) -> String {
        match &self.excluded_by {
            _ if self.pool.state == PoolState::Stopped => format!("stopped; it was last run by {}", self.pool.runner),
            Some(condition) => format!("does not meet the condition `{condition}`"),
            None => self.pool.status(),
        }
    }
}

/// What a job or shard costs its project, in credits.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Cost {
    /// Amount charged so far; null for a shard.
    pub charged: Option<String>,
    /// The price of the stages planned so far, including the verification that the client requested.
    pub planned: String,
    /// The most that the job or shard can cost in total. For an active job with several stages, this is its
    /// `limits.max_credits`, or null if it has none, because each stage is planned and priced only from the results of
    /// the one before.
    pub max: Option<String>,
    /// Whether the cost depends on the running time, as for tasks. While such a job is active, `planned` is what it
    /// has spent and reserved, and `max` is its `limits.max_credits`. For a task, both are the most that an attempt costs.
    pub metered: bool,
}

impl core::fmt::Display for Cost {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Cost { charged, planned, max, metered } = self;
        match (charged, max) {
            (None, Some(max)) if *metered => write!(f, "up to {max} credits per attempt"),
            (Some(charged), None) if *metered => {
                write!(f, "{charged} credits so far, by running time; no limit is set")
            }
            (Some(charged), Some(max)) if charged != max => write!(f, "{charged} credits so far, at most {max}"),
            (_, Some(max)) => write!(f, "{max} credits"),
            (charged, None) => {
                let charged = charged.as_deref().unwrap_or("0");
                write!(f, "{charged} credits so far, of {planned} for the stages planned so far; no limit is set")
            }
        }
    }
}

/// The most recent failed attempt.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LastFailure {
    #[schema(example = "j1842.17.2")]
    pub attempt: String,
    /// The attempt's error output.
    pub log: String,
}

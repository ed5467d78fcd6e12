//! The response to `POST /v1/plans`.

use crate::schema;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_contract::states::Mismatch;

/// Quantiles of the estimated duration of a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ShardDuration {
    pub p50_ms: f64,
    pub p95_ms: f64,
}

/// Quantiles of an estimated time, as duration strings.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DurationEstimate {
    #[schema(example = "17s")]
    pub p50: String,
    #[schema(example = "34s")]
    pub p95: String,
}

named! {
    /// The source of a time estimate.
    #[derive(ToSchema)]
    pub enum EstimateBasis {
        /// The measured speed of matching agents.
        Measured = "measured",
        /// The job kind's cost model alone.
        Model = "model",
        /// The job's time limit, which is only an upper bound. The hub cannot estimate how long a client's own program
        /// takes.
        TimeLimit = "time_limit",
        ..
    }
}

/// The shards of a job's first stage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlannedShards {
    pub count: u64,
    /// Time to compute one shard on one CPU.
    pub duration: ShardDuration,
    pub duration_basis: EstimateBasis,
}

/// Redundant work for verification, as a fraction of the job's own work.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Replication {
    pub floor: f64,
    pub expected_overhead: f64,
}

/// The price of a task, which is charged for the time that it runs.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MeteredPrice {
    /// Credits per second, for all of the task's CPUs and GPUs. It includes the expected cost of running some tasks a
    /// second time for verification.
    pub per_second: String,
    /// The price of an attempt that reaches the time limit, and uses up its grace period.
    pub per_attempt_max: String,
}

/// Range of the estimated cost.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PlannedCredits {
    /// The lowest possible cost: the price of the first stage's results, or 0 if the job is charged by running time.
    pub low: String,
    /// The highest possible cost, including the verification that the job requests. For a job that is charged by
    /// running time or has several stages, this is its `limits.max_credits`, or null if it has none.
    pub high: Option<String>,
    /// The estimated cost of all stages, including the verification that the job requests. Present only if the job has
    /// several stages, because the price of a later one is known only once it is planned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<String>,
    /// The price per second and per attempt. Present only if the cost depends on the running time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metered: Option<MeteredPrice>,
    /// Whether the project has unlimited credits, in which case clients do not show costs. Absent if not.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub unlimited: bool,
}

impl core::fmt::Display for PlannedCredits {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        if let Some(MeteredPrice { per_second, per_attempt_max }) = &self.metered {
            write!(f, "{per_second} credits per second of each task, up to {per_attempt_max} per attempt")?;
            return self.high.as_ref().map_or(Ok(()), |high| write!(f, " and {high} in total"));
        }
        if let Some(expected) = &self.expected {
            write!(f, "about {} credits for all stages", crate::readable::credits(expected))?;
            return self.high.as_ref().map_or(Ok(()), |high| write!(f, ", and at most {high}"));
        }
        // The amounts are shown in full, because a rounded maximum could be less than what the job costs.
        match (&self.low, &self.high) {
            (low, None) => write!(f, "at least {low} credits"),
            (low, Some(high)) if low == high => write!(f, "{low} credits"),
            (low, Some(high)) => write!(f, "{low} to {high} credits"),
        }
    }
}

/// Connected agents that meet the requirements.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Capacity {
    pub matching_agents: u64,
    pub idle: u64,
    /// How many of the job's shards or tasks the matching agents can run at once.
    pub concurrency: u32,
}

/// An agent that cannot run the job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RejectedAgent {
    /// Null if the caller is not allowed to see agents.
    #[schema(example = "a37")]
    pub agent: Option<String>,
    #[schema(value_type = schema::Mismatch)]
    pub code: Mismatch,
}

/// Estimated size, cost and duration of a job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Plan {
    /// Digest of the whole request and of the first stage's plan. Pass it, or a prefix of it, as `expect_plan`.
    pub digest: String,
    pub kind: String,
    pub shards: PlannedShards,
    pub replication: Replication,
    pub credits: PlannedCredits,
    /// Time from submission to result on an otherwise idle cluster. Null if no agent matches, or if the job runs the
    /// client's own program, whose running time is unknown.
    pub eta: Option<DurationEstimate>,
    pub capacity: Capacity,
    /// Up to 100 agents that cannot run the job, each with the reason.
    pub rejected_agents: Vec<RejectedAgent>,
    pub warnings: Vec<String>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

//! The attempts at a shard or task.

use crate::schema;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_event::{Phase, Role};

named! {
    /// How an attempt ended. The manual's page on attempts explains each outcome, which limit it counts towards,
    /// and who pays for the attempt.
    #[derive(ToSchema)]
    pub enum AttemptOutcome {
        Accepted = "accepted",
        TaskFailed = "task_failed",
        OutOfMemory = "out_of_memory",
        Failed = "failed",
        Rejected = "rejected",
        Expired = "expired",
        PreemptedTooOften = "preempted_too_often",
        DiskFull = "disk_full",
        Voided = "voided",
        Recalled = "recalled",
        Underestimated = "underestimated",
        Unbatched = "unbatched",
        Raced = "raced",
        Crashed = "crashed",
        Revoked = "revoked",
        Preempted = "preempted",
        Checkpointed = "checkpointed",
        Disallowed = "disallowed",
        Unfunded = "unfunded",
        Cancelled = "cancelled",
        Compared = "compared",
        OverQuota = "over_quota",
        Shortage = "shortage",
        PreemptedForShare = "preempted_for_share",
        ..
    }
}

/// One attempt to compute a shard or to run a task. An assignment of a task that was withdrawn before the task started
/// does not count as an attempt.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Attempt {
    #[schema(example = "j1842.17.1")]
    pub id: String,
    /// The attempt's number, from 1. A task sees it as `FORGE_ATTEMPT`.
    pub n: u16,
    #[schema(value_type = schema::Role)]
    pub role: Role,
    pub agent: String,
    /// When the shard was queued. Null if the attempt duplicates another one: a speculative attempt, a second run for
    /// verification, or a spot check.
    pub queued_at: Option<String>,
    /// When the attempt was assigned.
    pub started_at: String,
    /// Null while the attempt is running.
    pub finished_at: Option<String>,
    /// Null while the attempt is running.
    pub outcome: Option<AttemptOutcome>,
    /// Whether the program failed or the agent lost the work, as opposed to a success or a planned stop.
    pub failed: bool,
    /// Whether the attempt's result is known to be wrong. That is so if it failed the hub's structural checks, if other
    /// agents agreed on a different result, or if its agent was found dishonest and the result differs from the one
    /// that the job has used. A `recalled` result was only discarded as a precaution, and need not be wrong. Absent if
    /// false.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub wrong: bool,
    /// Why the attempt ended, for people to read. Null while it is running, and if it was accepted.
    #[schema(example = "exited with code 3")]
    pub detail: Option<String>,
    /// The failure code that the agent reported, if any.
    pub code: Option<String>,
    /// The error output that the agent reported with `code`.
    #[schema(example = "in.mp4: moov atom not found")]
    pub log: Option<String>,
    /// Whether a task's stdout or stderr was stored. Read them from `/v1/jobs/{id}/tasks/{n}/log` with `of_attempt`.
    pub has_logs: bool,
    /// Time spent waiting for an agent. Null if the attempt was never queued.
    pub queue_ms: Option<u64>,
    /// Time from assignment to completion, including transfers. Null while the attempt runs.
    pub run_ms: Option<u64>,
    /// Index of the event that assigned the attempt.
    pub assigned_index: u64,
}

impl Attempt {
    /// Returns the name of the attempt's outcome, or `running` if it has none yet.
    pub fn status(&self) -> &'static str {
        self.outcome.map_or("running", AttemptOutcome::name)
    }

    /// Whether the attempt verifies the result of another attempt.
    pub fn is_spot_check(&self) -> bool {
        !self.role.is_work()
    }
}

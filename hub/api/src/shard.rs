//! Shards and their attempts.

use crate::schema;
use forge_event::*;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use forge_event::Role;

named! {
    /// The state of a shard.
    #[derive(ToSchema)]
    pub enum ShardState {
        Queued = "queued",
        /// Waiting before the next attempt.
        Backoff = "backoff",
        Running = "running",
        /// A spot check is in progress. Visible to operators only.
        Verifying = "verifying",
        Verified = "verified",
        /// The job finished, the stage was discarded or the task was abandoned before the shard had a result.
        Closed = "closed",
    }
}

named! {
    /// How an attempt finished.
    #[derive(ToSchema)]
    pub enum AttemptOutcome {
        Accepted = "accepted",
        /// Accepted, but not signed by the agent in time.
        Voided = "voided",
        /// Accepted, but withdrawn after an agent was proven wrong.
        Recalled = "recalled",
        /// The result failed the structural checks.
        Rejected = "rejected",
        Failed = "failed",
        Expired = "expired",
        Revoked = "revoked",
    }
}

/// Duration of each phase of an attempt. Null if unknown or still in progress.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct AttemptSeconds {
    /// Time spent waiting for an agent.
    pub queue: Option<f64>,
    /// Time from assignment to completion, including transfers.
    pub run: Option<f64>,
}

/// One attempt to compute a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Attempt {
    #[schema(example = "j1842.17.1")]
    pub id: String,
    pub n: u16,
    #[schema(value_type = schema::Role)]
    pub role: Role,
    pub agent: String,
    /// When the shard was queued; null for speculative attempts, copies and spot checks.
    pub queued: Option<String>,
    /// When the attempt was assigned.
    pub started: String,
    /// Null while the attempt is running.
    pub finished: Option<String>,
    /// Null while the attempt is running.
    pub outcome: Option<AttemptOutcome>,
    /// Why the attempt was rejected, failed or was revoked.
    pub reason: Option<String>,
    /// Error output of a failed attempt.
    #[schema(example = "in.mp4: moov atom not found")]
    pub log: Option<String>,
    pub seconds: AttemptSeconds,
    pub assigned_index: u64,
}

impl Attempt {
    /// Whether the attempt verifies the result of another attempt.
    pub fn is_spot_check(&self) -> bool {
        matches!(self.role, Role::SpotCheck | Role::Anchor)
    }
}

/// A unit of work that is assigned to one agent at a time.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Shard {
    #[schema(example = "j1842.17")]
    pub id: String,
    pub stage: u16,
    pub state: ShardState,
    /// How far the shard has got, according to its agent. Present only while it is running and has reported progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 42)]
    pub percent: Option<u16>,
    /// The agent that is computing the shard or whose result was accepted.
    pub agent: Option<String>,
    /// Its host name. Until a job of a built-in kind has finished, only operators see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Every attempt, oldest first.
    pub attempts: Vec<Attempt>,
    /// False if the oldest attempts are omitted because the job's history is too long to scan.
    pub attempts_complete: bool,
    /// Number of `attempts` that failed, expired, or were rejected or voided.
    pub failed_attempts: u16,
}

impl AttemptOutcome {
    /// Whether the attempt counts towards [`Shard::failed_attempts`].
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Rejected | Self::Expired | Self::Voided)
    }
}

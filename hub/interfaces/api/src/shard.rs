//! The API's description of a shard. A task is a shard too.

use crate::attempt::Attempt;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
        /// The shard has an accepted result, which need not have been spot-checked.
        Completed = "completed",
        /// The shard has ended without an accepted result. Either its job finished or its stage was discarded first, or
        /// it is a task that did not succeed.
        Closed = "closed",
        ..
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
    /// The agent's host name. Until a job of a built-in kind has finished, only operators see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Every attempt, oldest first.
    pub attempts: Vec<Attempt>,
    /// False if the oldest attempts are omitted because the job's history is too long to scan.
    pub attempts_complete: bool,
    /// Number of `attempts` that have `failed`.
    pub failed_attempts: u16,
}

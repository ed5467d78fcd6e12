//! Recent throughput, per minute.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Activity during one minute.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Minute {
    /// Start of the minute.
    #[schema(example = "2026-11-23T10:14:00Z")]
    pub at: String,
    /// Number of shards whose result was accepted.
    pub shards: u64,
    pub jobs_succeeded: u64,
    pub jobs_failed: u64,
}

/// Activity during the last hour.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Activity {
    /// Oldest first; the last minute is still in progress. Covers less than an hour if the node started recently.
    pub data: Vec<Minute>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

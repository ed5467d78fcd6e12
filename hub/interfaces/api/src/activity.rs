//! Recent throughput and verification, per minute.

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
    /// The outcomes of the result checks in this minute. Present only if the activity covers the whole cluster, because
    /// a client must not learn when its results are being checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checks: Option<CheckOutcomes>,
}

/// The outcomes of checking results, both of built-in kinds and of tasks.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct CheckOutcomes {
    /// Results that another agent has reproduced.
    pub confirmed: u64,
    /// Results that were found wrong, because other agents computed a different one or the hub's structural checks
    /// failed.
    pub wrong: u64,
    /// Checks that ended without a verdict, for example because no other agent could run the shard.
    pub undecided: u64,
}

impl std::ops::AddAssign for CheckOutcomes {
    fn add_assign(&mut self, other: CheckOutcomes) {
        self.confirmed += other.confirmed;
        self.wrong += other.wrong;
        self.undecided += other.undecided;
    }
}

/// Activity during the last hour.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Activity {
    /// Oldest first; the last minute is still in progress. Covers less than an hour if the node started recently.
    pub data: Vec<Minute>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

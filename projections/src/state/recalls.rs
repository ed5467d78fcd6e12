//! Shards whose results were taken out of an open job, because an agent turned out to be wrong.

use super::aggregator::ShardRuns;
use crate::cow::CowMap;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// What was taken back of a job since its running stage began.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Recall {
    /// Highest number of an attempt at any shard of the job when results were taken back last. Shards start over with the number
    /// behind it, which none of them ever had.
    pub(crate) attempt: AttemptNumber,
    /// Shards that are done again, or were.
    pub(crate) shards: ShardRuns,
    /// Shards that wait to be queued again. `decide` queues them in portions, because a turn has a limited size.
    pub(crate) unqueued: ShardRuns,
    /// Shards whose first cells were taken out while an agent did the others. That agent's result is accepted, but not folded.
    pub(crate) partly_recalled: CowMap<ShardIndex, ()>,
    /// The event that took out the last results.
    pub(crate) cause: EventIndex,
}

impl Recall {
    /// Adds shards whose results were taken out by event `cause`.
    pub(crate) fn add(&mut self, shards: &Runs, last_attempt: AttemptNumber, cause: EventIndex) {
        for run in &shards.0 {
            self.shards.insert(*run);
            self.unqueued.insert(*run);
        }
        self.attempt = last_attempt;
        self.cause = cause;
    }
}

/// The recalls of running stages, by job. Most jobs have none.
pub type Recalls = CowMap<JobId, Recall>;

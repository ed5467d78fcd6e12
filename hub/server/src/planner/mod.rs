//! The planner: runs the effects that split jobs into shards and reduce their results. Active only on the leader.

mod comparison;
mod earlier_results;
mod effect;
mod inputs;
pub(crate) mod lineage;
mod machine;
mod outputs;
mod plan;
mod reduce;
mod resumption;
mod reuse;
mod task;

pub(crate) use inputs::plan_tasks;

use crate::budget::Budget;
use crate::handle::Hub;
use crate::storage::blobs::BlobStore;

/// Runs the effects that the committed state calls for.
#[derive(Clone)]
pub struct Planner {
    hub: Hub,
    blobs: BlobStore,
    budget: Budget,
}

impl Planner {
    /// Returns a planner whose effects run within `budget`. It does nothing until it is run.
    pub fn new(hub: Hub, blobs: BlobStore, budget: Budget) -> Planner {
        Planner { hub, blobs, budget }
    }

    /// Runs until the log shuts down.
    pub async fn run(self) {
        task::run(&self).await;
    }
}

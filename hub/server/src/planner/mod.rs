//! The planner splits jobs into shards, and combines their results into result documents. Each such piece of work is
//! called an *effect*. The planner is active only on the leader.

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

/// Splits jobs into shards and builds their result documents, whenever the committed state shows that a job is ready
/// for that.
#[derive(Clone)]
pub struct Planner {
    hub: Hub,
    blobs: BlobStore,
    budget: Budget,
}

impl Planner {
    /// Returns a planner whose work stays within the memory `budget`. It does nothing until `run` is called.
    pub fn new(hub: Hub, blobs: BlobStore, budget: Budget) -> Planner {
        Planner { hub, blobs, budget }
    }

    /// Runs until the log shuts down.
    pub async fn run(self) {
        task::run(&self).await;
    }
}

//! The planner: runs the effects that split jobs into shards and reduce their results. Active only on the leader.

mod effect;
mod machine;
mod plan;
mod reduce;
mod task;

use crate::handle::Hub;
use crate::storage::blobs::BlobStore;

/// Where effects run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offload {
    /// On Tokio's blocking thread pool.
    Threads,
    /// On the current thread, for the single-threaded simulator.
    Inline,
}

/// Runs the effects that the committed state calls for.
#[derive(Clone)]
pub struct Planner {
    hub: Hub,
    blobs: BlobStore,
    offload: Offload,
}

impl Planner {
    pub fn new(hub: Hub, blobs: BlobStore, offload: Offload) -> Planner {
        Planner { hub, blobs, offload }
    }

    /// Runs until the log shuts down.
    pub async fn run(self) {
        task::run(&self).await;
    }
}

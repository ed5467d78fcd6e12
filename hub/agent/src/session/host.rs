//! What a session needs from the machine that it runs on.

use forge_event::{AttemptStatus, Digest, DurationMs, LeaseId, Resources};
use forge_protocol::log::{LogPart, LogRequest};
use forge_protocol::message::WorkerGroup;
use forge_protocol::{Assign, AttemptOutcome, CachedBlobs, HubAddress, TaskSample, Welcome};
use futures::future::BoxFuture;
use tokio::sync::watch;

/// An event from a running shard.
#[derive(Debug)]
pub enum ShardEvent {
    /// The partial result of the first `cells` cells.
    Checkpoint {
        lease: LeaseId,
        cells: u64,
        result: Vec<u8>,
    },
    Ended(LeaseId, AttemptOutcome),
    /// A task that was cancelled has stopped, and this result says where its logs are.
    Salvaged(LeaseId, Vec<u8>),
    /// A task that was suspended may save a checkpoint. [`ShardEvent::Salvaged`] has to follow.
    Saving(LeaseId),
}

/// Runs a session's shards and persists the agent's state. Simulations provide their own implementation.
pub trait Host: Send {
    /// Accepts an assignment. Returns the outcome if the shard finished immediately.
    fn start(&mut self, assign: Assign) -> Option<AttemptOutcome>;

    /// Receives the assignment of a shard that is still running from an earlier session.
    fn renew(&mut self, _: Assign) {}

    /// Raises a task's total time limit to this duration, unless it is already higher.
    fn raise_time(&mut self, _: LeaseId, _: DurationMs) {}

    /// Ends a task with `not_started_in_time` if its program has not started, and makes sure that it never does. Does
    /// nothing for any other lease.
    fn hand_back(&mut self, lease: LeaseId);

    /// Stops a task gracefully, or hands it back if it has not started. Unlike a cancelled task, it keeps its lease and
    /// delivers a result. A host that does this advertises the feature `preempt`.
    fn preempt(&mut self, _: LeaseId) {}

    /// Stops a shard, or drops it if it has not started.
    fn cancel(&mut self, lease: LeaseId);

    /// Like [`Host::cancel`], for a task that may go on later, so that its checkpoint is still wanted.
    fn suspend(&mut self, lease: LeaseId) {
        self.cancel(lease);
    }

    /// Returns whether a stopped task may yet produce [`ShardEvent::Salvaged`].
    fn is_salvaging(&self) -> bool {
        false
    }

    /// Waits for the next event from any shard. Cancel safe.
    fn next(&mut self) -> impl Future<Output = ShardEvent> + Send;

    /// The share of CPUs in use.
    fn load_permille(&self) -> u16;

    /// Returns the rate of recent large downloads, in bytes per second.
    fn bandwidth(&self) -> Option<u32> {
        None
    }

    /// Returns how far a shard has got, or 0 if it has not started.
    fn progress_permille(&self, lease: LeaseId) -> u16;

    /// Returns the phase of a task that has been under way for long enough to report it.
    fn status(&self, _: LeaseId) -> Option<AttemptStatus> {
        None
    }

    /// Returns what a task's program is using, once that has been measured.
    fn sample(&self, _: LeaseId) -> Option<TaskSample> {
        None
    }

    /// Returns what a task has printed, which is nothing if it has not started or has already delivered its result.
    fn read_log(&self, request: LogRequest) -> LogPart {
        LogPart::empty(request.offset)
    }

    /// Ends the idle workers of a group. The future resolves once they have exited.
    fn retire_workers(&self, _: WorkerGroup) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Returns the next cached blobs to ask the hub about, if any are due.
    fn inventory(&self) -> Option<CachedBlobs> {
        None
    }

    /// Removes blobs from the agent's cache, because the hub has deleted them.
    fn evict(&self, _: Vec<Digest>) {}

    /// Called when a session starts, with the resources that the agent has offered in it.
    fn resize(&mut self, _: Resources) {}

    /// Returns whether the machine can take work. While it cannot, the session drains without leaving.
    fn readiness(&self) -> watch::Receiver<bool> {
        watch::channel(true).1
    }

    /// Called when the agent starts to shut down.
    fn draining(&mut self) {}

    /// Persists the epoch and incarnation of a session that has started.
    fn save_session(&mut self, _: &Welcome) {}

    /// Called when a session starts, with the current hub addresses.
    fn connected(&mut self, hubs: &[HubAddress]);

    /// Called when the hub addresses change.
    fn hubs_changed(&mut self, hubs: &[HubAddress]);

    /// Persists the position and hash of the agent's chain, if they have changed.
    fn save_chain(&mut self, chain: (u64, [u8; 32]));
}

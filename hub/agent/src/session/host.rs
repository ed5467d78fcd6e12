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
    /// A task that was cancelled has stopped. The encoded result says where its logs and any checkpoint were uploaded.
    Salvaged(LeaseId, Vec<u8>),
    /// A task that was suspended is being given time to save a checkpoint. The hub waits for it, so
    /// [`ShardEvent::Salvaged`] has to follow.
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

    /// Stops a task gracefully because the hub has preempted it, or hands the task back to the hub if it has not
    /// started. Unlike a cancelled task, it keeps its lease and delivers a result. A host that implements this
    /// advertises the feature `preempt`.
    fn preempt(&mut self, _: LeaseId) {}

    /// Stops a shard, or drops it if it has not started.
    fn cancel(&mut self, lease: LeaseId);

    /// Like [`Host::cancel`], for a task that may go on later, so that its checkpoint is still wanted.
    fn suspend(&mut self, lease: LeaseId) {
        self.cancel(lease);
    }

    /// Returns whether a cancelled task has yet to report its logs and checkpoint with [`ShardEvent::Salvaged`]. An
    /// agent that is shutting down waits for that.
    fn is_salvaging(&self) -> bool {
        false
    }

    /// Waits for the next event from any shard. Cancel safe.
    fn next(&mut self) -> impl Future<Output = ShardEvent> + Send;

    /// Returns the share of the agent's CPUs that are in use, from 0 to 1000.
    fn load_permille(&self) -> u16;

    /// Returns the rate of recent large downloads, in bytes per second.
    fn bandwidth(&self) -> Option<u32> {
        None
    }

    /// Returns how far a shard has got, or 0 if it has not started.
    fn progress_permille(&self, lease: LeaseId) -> u16;

    /// Returns a task's current phase, such as fetching or running, for the periodic report to the hub. Returns `None`
    /// if the task is too recent to be reported.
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

    /// Ends the idle Python worker processes of a group. The future resolves once they have exited.
    fn retire_workers(&self, _: WorkerGroup) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Returns the next batch of cached blobs to report to the hub, which replies with those that it has deleted.
    /// Returns `None` if no report is due.
    fn inventory(&self) -> Option<CachedBlobs> {
        None
    }

    /// Removes blobs from the agent's cache, because the hub has deleted them.
    fn evict(&self, _: Vec<Digest>) {}

    /// Called when a session starts, with the resources that the agent has offered in it.
    fn resize(&mut self, _: Resources) {}

    /// Returns a channel that says whether the machine can take work. While it cannot, the agent accepts no new shards
    /// but stays connected.
    fn readiness(&self) -> watch::Receiver<bool> {
        watch::channel(true).1
    }

    /// Called when the agent starts to shut down.
    fn draining(&mut self) {}

    /// Persists the epoch (the number of the agent's session) and the cluster's incarnation, which changes with each
    /// recovery or restore, from the hub's `Welcome`.
    fn save_session(&mut self, _: &Welcome) {}

    /// Called when a session starts, with the current hub addresses.
    fn connected(&mut self, hubs: &[HubAddress]);

    /// Called when the hub addresses change.
    fn hubs_changed(&mut self, hubs: &[HubAddress]);

    /// Persists the position and hash of the agent's hash chain of acknowledged results, if they have changed.
    fn save_chain(&mut self, chain: (u64, [u8; 32]));
}

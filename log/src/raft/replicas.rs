//! Follows the members' replication progress, and repairs this node after a rollback (see [`crate::rollback`]).

use super::{Core, RaftLog};
use crate::files::Files;
use crate::log::Log;
use crate::options::Executor;
use crate::rollback::RollbackDetector;
use forge_network::round_trips;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, LogIdOptionExt};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often replication progress is sampled. Shorter than an election timeout.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How often the record of how many entries each voter has stored is saved, if it has changed. That record serves to
/// detect a node whose disk has been rolled back.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one attempt to catch up with a leader.
const CATCH_UP_TIMEOUT: Duration = round_trips(4);
/// A member that has been silent for this long is down rather than stalled.
const SILENCE_MAX: Duration = round_trips(1);

/// On the leader, detects members that respond but store no new entries. For each member, it holds the length of its
/// log and the last time at which it was not stalled.
#[derive(Default)]
pub struct StallTracker(Mutex<BTreeMap<u64, (u64, Instant)>>);

impl StallTracker {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, (u64, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how long a member has been responding without storing any of the entries that it lacks.
    pub fn stalled_ms(&self, node: u64) -> u64 {
        self.lock().get(&node).map_or(0, |(_, at)| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX))
    }
}

/// Tracks the members' replication progress and repairs this node after a rollback, until the log is dropped.
pub async fn follow(core: Weak<Core>) {
    while let Some(core) = core.upgrade() {
        sample(&core);
        if core.rollback_detector.is_repairing() {
            // Passing a barrier proves that this node has everything committed so far, and knows the current term.
            let barrier = RaftLog { core: core.clone() }.read_barrier(CATCH_UP_TIMEOUT);
            if barrier.await.is_ok() {
                core.rollback_detector.repaired();
            }
        }
        // Holding the reference while asleep would keep a dropped log alive.
        drop(core);
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// On the leader, records how many committed entries each voter holds, and since when each member has been stalled.
fn sample(core: &Core) {
    let metrics = core.raft.metrics();
    let metrics = metrics.borrow_watched();
    let mut stall_tracker = core.stall_tracker.lock();
    // Only a leader has replication metrics.
    let Some(replication) = &metrics.replication else { return stall_tracker.clear() };
    let committed_count = metrics.local_committed.next_index();
    // During a change of voters, the first set holds the old voters. Every commit and election still needs a majority
    // of them.
    if let Some(voters) = metrics.membership_config.membership().get_joint_config().first() {
        let of_voters = replication.iter().filter(|(node, _)| voters.contains(*node));
        core.rollback_detector
            .learn(of_voters.map(|(node, id)| (*node, id.next_index().min(committed_count))).collect());
    }
    let written_count = metrics.last_log_index.map_or(0, |index| index + 1);
    // The tracker holds each member's entry count and the start of its stall. A member is stalled while it is behind
    // and responsive, yet its count stays the same. Otherwise its start time is reset to now.
    let sampled = replication.iter().map(|(node, matched)| {
        let heard_at = metrics.heartbeat.as_ref().and_then(|peers| peers.get(node)).cloned().flatten();
        let matched_count = matched.next_index();
        let is_expected_to_advance =
            matched_count < written_count && heard_at.is_some_and(|at| at.elapsed() < SILENCE_MAX);
        let ongoing_stall = stall_tracker
            .get(node)
            .copied()
            .filter(|(previous_count, _)| is_expected_to_advance && *previous_count == matched_count);
        (*node, ongoing_stall.unwrap_or((matched_count, Instant::now())))
    });
    let sampled = sampled.collect();
    *stall_tracker = sampled;
}

/// Saves the record of how many entries each voter has stored, whenever it has changed. Never returns.
pub async fn save(rollback_detector: Arc<RollbackDetector>, files: Arc<dyn Files>, executor: Executor) {
    let mut saved = rollback_detector.record();
    loop {
        sleep(SAVE_INTERVAL).await;
        let record = rollback_detector.record();
        if record != saved {
            let files = files.clone();
            let copy = record.clone();
            match executor.offload("forge-stored-counts", move || copy.save(&*files)).await {
                Ok(()) => saved = record,
                Err(error) => {
                    tracing::debug!(%error, "failed to save how many log entries each node has stored; will retry")
                }
            }
        }
    }
}

//! Triggers heartbeats and elections. openraft's own timers are fixed, and would also limit the round-trip time.

use crate::apply::{AppliedProgress, Applier};
use crate::election::{HEARTBEAT_INTERVAL, SharedTimer};
use crate::random::draw;
use crate::rollback::RollbackDetector;
use crate::types::Types;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// Triggers heartbeats and elections until Raft stops.
pub async fn run(
    raft: Raft<Types, Applier>,
    timer: SharedTimer,
    rollback_detector: Arc<RollbackDetector>,
    progress: AppliedProgress,
) {
    let metrics = raft.metrics();
    let mut jitter = draw();
    loop {
        let (term, is_leader) = {
            let metrics = metrics.borrow_watched();
            (metrics.current_term, metrics.state.is_leader())
        };
        // `None` means that the election timer has expired.
        let wait = if is_leader { Some(HEARTBEAT_INTERVAL) } else { timer.lock().poll(term, jitter, Instant::now()) };
        let triggered = match wait {
            _ if is_leader => raft.trigger().heartbeat().await,
            None if !rollback_detector.is_repairing() && !progress.is_superseded() => {
                jitter = draw();
                raft.trigger().elect(true).await
            }
            _ => Ok(()),
        };
        if triggered.is_err() {
            return;
        }
        sleep(wait.unwrap_or(HEARTBEAT_INTERVAL)).await;
    }
}

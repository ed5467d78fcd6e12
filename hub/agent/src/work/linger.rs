//! Decides whether the agent may briefly delay sending a task's result, so that several results go out together and the
//! hub records them in one commit.

use crate::session::ShardEvent;
use forge_protocol::{AttemptOutcome, RunQueue};
use std::collections::VecDeque;
use std::time::Duration;

/// The longest time that the agent delays a task's result in order to send it together with others.
pub(super) const TIME_MAX: Duration = Duration::from_millis(50);

/// Returns whether the unsent `events` can wait without delaying a job or leaving a CPU idle.
pub(super) fn is_harmless(events: &VecDeque<ShardEvent>, queue: &RunQueue) -> bool {
    // The hub sends a new task for each result, so the results have to leave while half of the backlog remains.
    if queue.free().cpus > 0 || queue.waiting().count() <= events.len() {
        return false;
    }
    events.iter().all(|event| match event {
        ShardEvent::Ended(lease, AttemptOutcome::Result { .. }) => {
            queue.waiting().any(|assign| assign.lease.job == lease.job)
        }
        _ => false,
    })
}

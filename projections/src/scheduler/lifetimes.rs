//! Agents with a time limit, and the tasks that outlast them.
//!
//! An agent with a time limit, such as one in a Slurm allocation, announces when it will leave (`leaves_at`). Its
//! *lifetime* is the time from the first connection of its process until then. If the agent's leaving cuts off a task,
//! the task's next attempt needs an agent that *stays* for longer.

use super::FleetAgent;
use forge_event::{DurationMs, Elapsed};

/// How much later than the agent's own estimate the hub's estimate of an agent's shutdown time can be.
const LATENESS_MAX: DurationMs = DurationMs(1_000);
/// An attempt that ran for this percentage of an agent's lifetime counts as having had the whole lifetime.
const WHOLE_PERCENT: u64 = 95;
/// An agent counts as longer-lived than another if its lifetime is at least this percentage of the other's.
const LONGER_PERCENT: u64 = 125;

impl FleetAgent {
    /// Returns whether the agent will stay up for at least `time` from `now` on. An agent without a time limit always
    /// will.
    pub fn stays_for(&self, time: DurationMs, now: Elapsed) -> bool {
        self.leaves_at.is_none_or(|at| time <= at.since(now))
    }

    /// Records when a connecting agent will leave, and how long its process lives in all.
    pub(super) fn set_time_left(&mut self, time_left: Option<DurationMs>, now: Elapsed) {
        // Keep the lifetime that is already known if the same process reconnects, because it then reports only the time
        // that it has left.
        let is_same_process = self.leaves_at > Some(now) || time_left == Some(DurationMs(0));
        let known_lifetime = if is_same_process { self.lifetime } else { None };
        self.lifetime = time_left.map(|left| left.max(known_lifetime.unwrap_or_default()));
        self.leaves_at = time_left.map(|left| now.after(left));
    }

    /// If this agent's time limit has cut off an attempt that began at `start`, returns the minimum remaining lifetime
    /// that the task's next agent must have.
    ///
    /// That is twice as long as the attempt could run, but at most 95% of this agent's lifetime. If the attempt already
    /// had that much, only a longer-lived agent will do. Returns `None` if the time limit did not end the attempt.
    pub(crate) fn stay_needed_after(&self, start: Elapsed, now: Elapsed) -> Option<DurationMs> {
        let last_seen = if self.is_connected { now } else { self.disconnected_at };
        let leaves_at = self.leaves_at?;
        // The agent still had time left, so its limit is not what ended the attempt.
        if leaves_at > last_seen.after(LATENESS_MAX) {
            return None;
        }
        let attempt_ms = leaves_at.since(start).0;
        let lifetime = self.lifetime?;
        let percent_of_lifetime_ms = |percent| round_down(lifetime.0.saturating_mul(percent) / 100);
        let whole_lifetime_ms = percent_of_lifetime_ms(WHOLE_PERCENT);
        let needed_ms = if attempt_ms < whole_lifetime_ms {
            round_down(attempt_ms.saturating_mul(2)).min(whole_lifetime_ms)
        } else {
            percent_of_lifetime_ms(LONGER_PERCENT)
        };
        Some(DurationMs(needed_ms))
    }
}

/// Rounds down to five significant bits, so that similar retries share an entry of the queue.
fn round_down(ms: u64) -> u64 {
    let dropped_bits = ms.checked_ilog2().unwrap_or(0).saturating_sub(4);
    ms >> dropped_bits << dropped_bits
}

//! Tracks an agent's shutdown, and decides when its running tasks have to be stopped.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A program that exits this soon after the agent was signalled is assumed to have been signalled too.
const SIGNAL_WINDOW: Duration = Duration::from_secs(2);
/// Programs are killed this long before the agent stops, so that their logs can be delivered.
const DELIVERY_TIME: Duration = Duration::from_secs(1);

/// What has made an agent stop taking work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trigger {
    Signal,
    /// The agent's own schedule, or a request from the hub.
    Other,
}

/// Whether an agent is shutting down, and by when it must have stopped. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Shutdown(Arc<Mutex<Option<Drain>>>);

#[derive(Clone, Copy, Debug)]
struct Drain {
    since: Instant,
    stop_at: Option<Instant>,
    signalled_at: Option<Instant>,
    is_evicting: bool,
}

impl Shutdown {
    fn drain(&self) -> MutexGuard<'_, Option<Drain>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the agent has stopped taking work, and will exit at `stop_at` if that is given. Calls after the
    /// first have no effect.
    pub fn begin(&self, now: Instant, stop_at: Option<Instant>, trigger: Trigger) {
        self.drain().get_or_insert(Drain {
            since: now,
            stop_at,
            signalled_at: if trigger == Trigger::Signal { Some(now) } else { None },
            is_evicting: false,
        });
    }

    /// Records that an agent which is already shutting down has received a signal. All of its running tasks must then
    /// be stopped without waiting for them to finish.
    pub fn evict(&self, now: Instant) {
        if let Some(drain) = &mut *self.drain() {
            drain.signalled_at = Some(now);
            drain.is_evicting = true;
        }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.drain().is_some()
    }

    /// Returns whether a program that ended at this time may have done so because of the agent's signal.
    pub(super) fn coincides_with(&self, ended: Instant) -> bool {
        self.drain().and_then(|drain| drain.signalled_at).is_some_and(|at| ended < at + SIGNAL_WINDOW)
    }

    /// Returns `None` while a task may keep running. Once the agent's shutdown requires the task to get SIGTERM,
    /// returns how long the agent can wait for the task to exit.
    ///
    /// A task that can save a checkpoint gets SIGTERM as soon as the shutdown begins. Any other task gets at least half
    /// of the shutdown period to finish.
    pub(super) fn stop_within(&self, now: Instant, grace_period: Duration, can_checkpoint: bool) -> Option<Duration> {
        let drain = (*self.drain())?;
        let time_left =
            drain.stop_at.map_or(Duration::MAX, |stop_at| stop_at.saturating_duration_since(now + DELIVERY_TIME));
        let is_due = can_checkpoint || drain.is_evicting || time_left <= grace_period.min(now - drain.since);
        if is_due { Some(time_left) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_is_signalled_a_grace_period_before_its_agent_stops() {
        let shutdown = Shutdown::default();
        let start = Instant::now();
        let s = Duration::from_secs;
        assert_eq!(shutdown.stop_within(start, s(10), true), None);
        shutdown.begin(start, Some(start + s(61)), Trigger::Other);
        let due = |grace, can_checkpoint| {
            (0..).find(|at| shutdown.stop_within(start + s(*at), s(grace), can_checkpoint).is_some())
        };
        assert_eq!([due(10, true), due(10, false), due(600, false)], [0, 50, 30].map(Some));
        assert!(!shutdown.coincides_with(start), "nobody has sent a signal");
        shutdown.evict(start);
        assert_eq!(
            (due(10, false), shutdown.coincides_with(start + s(1)), shutdown.coincides_with(start + s(3))),
            (Some(0), true, false)
        );
    }
}

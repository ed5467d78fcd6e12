//! Measures how long writes to a disk take, including a write that hangs and never finishes.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Measures the duration of the disk writes of one writer, which makes them one after another.
///
/// A histogram of durations misses the worst case, because a write that hangs is never recorded. This timer can be read
/// while the write is under way. Its lock is not held during the write, so reading it never waits for the disk.
#[derive(Debug, Default)]
pub struct DiskTimer(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    started_at: Option<Instant>,
    last: Duration,
}

/// A guard for a write that is under way. Dropping it records that the write has ended.
#[must_use]
pub struct TimedWrite<'a>(&'a DiskTimer);

impl DiskTimer {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the start of a write.
    pub fn start(&self) -> TimedWrite<'_> {
        self.state().started_at = Some(Instant::now());
        TimedWrite(self)
    }

    /// Returns how long the current write has taken so far, or zero if there is none.
    pub fn pending(&self) -> Duration {
        self.state().started_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Returns how long the last finished write took.
    pub fn last(&self) -> Duration {
        self.state().last
    }
}

impl Drop for TimedWrite<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.last = state.started_at.take().map_or(Duration::ZERO, |at| at.elapsed());
    }
}

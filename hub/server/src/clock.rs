//! Wall-clock time and randomness. No other module reads either from the system.

use forge_event::{DurationMs, Timestamp};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// Two clocks agree if they differ by no more than this.
pub const SKEW_MAX: DurationMs = DurationMs(2_000);

type Now = dyn Fn() -> Timestamp + Send + Sync;
type Fill = dyn Fn(&mut [u8]) + Send + Sync;

/// A source of wall-clock time and random bytes. The simulator injects a deterministic one.
///
/// # Examples
///
/// ```
/// use forge_event::Timestamp;
/// use forge_hub::Clock;
///
/// let clock = Clock::stopped(Timestamp(1_000));
/// assert_eq!(clock.now(), Timestamp(1_000));
/// let salt: [u8; 32] = clock.random();
/// assert_ne!(salt, clock.random());
/// ```
#[derive(Clone)]
pub struct Clock {
    now: Arc<Now>,
    fill: Arc<Fill>,
    /// The offset that is added to this machine's clock. See [`Clock::follow_majority`].
    correction_ms: Arc<AtomicI64>,
}

impl Clock {
    /// Returns the system's wall clock, which can jump in either direction.
    #[expect(clippy::disallowed_methods, reason = "this is the one place that reads the system")]
    pub fn system() -> Clock {
        let now = || Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64));
        Clock::supplied(Arc::new(now), Arc::new(|bytes| rand::Rng::fill_bytes(&mut rand::rng(), bytes)))
    }

    /// Returns a clock frozen at `at`.
    pub fn stopped(at: Timestamp) -> Clock {
        Clock { now: Arc::new(move || at), ..Clock::system() }
    }

    /// Returns a clock that gets the time from `now` and random bytes from `fill`, for tests and simulations.
    pub fn supplied(now: Arc<Now>, fill: Arc<Fill>) -> Clock {
        Clock { now, fill, correction_ms: Arc::default() }
    }

    /// Returns the cluster's wall-clock time, which is this machine's unless most voters disagree.
    pub fn now(&self) -> Timestamp {
        Timestamp(self.uncorrected().0.saturating_add_signed(self.correction_ms.load(Ordering::Relaxed)))
    }

    /// Returns this machine's own wall-clock time.
    pub fn uncorrected(&self) -> Timestamp {
        (self.now)()
    }

    /// Corrects this clock to the median of the voting nodes' clocks, so that one wrong clock has no effect. `ahead_ms`
    /// says how far each of the other voters' clocks is ahead of this one.
    ///
    /// In a tie the earlier time wins, because it cannot make data expire too soon.
    pub(crate) fn follow_majority(&self, mut ahead_ms: Vec<i64>) {
        // This node's own clock has a vote too.
        ahead_ms.push(0);
        ahead_ms.sort_unstable();
        let median_ms = ahead_ms[(ahead_ms.len() - 1) / 2];
        let correction_ms = if median_ms.unsigned_abs() > SKEW_MAX.0 { median_ms } else { 0 };
        let previous_ms = self.correction_ms.swap(correction_ms, Ordering::Relaxed);
        if previous_ms == 0 && correction_ms != 0 {
            tracing::warn!(correction_ms, "this node's clock disagrees with the other nodes'; using theirs");
        }
    }

    /// Returns `N` random bytes.
    pub fn random<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        (self.fill)(&mut bytes);
        bytes
    }
}

/// Returns a file's modification time, or the Unix epoch if the file system does not record one.
pub fn changed_at(file: &std::fs::Metadata) -> Timestamp {
    let changed = file.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    Timestamp(changed.map_or(0, |at| at.as_millis() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_among_three_changes_no_date() {
        let clock = Clock::stopped(Timestamp(100_000));
        for (others, date) in [(vec![50_000, 10], 100_000), (vec![-50_000, -50_010], 50_000), (vec![50_000], 100_000)] {
            clock.follow_majority(others);
            assert_eq!(clock.now(), Timestamp(date));
        }
    }
}

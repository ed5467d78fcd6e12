//! Log time within one term. It tracks the leader's clock and slews gradually to correct any offset. Pure.

use forge_event::{DurationMs, Timestamp};

/// Two clocks agree if they differ by no more than this.
pub const SKEW_MAX: DurationMs = DurationMs(2_000);
/// Slewing gains or loses 1 ms per this many milliseconds.
const SLEW: u64 = 10;

/// Converts wall time to log time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogClock {
    /// Log time and wall time at the start of the term.
    log: Timestamp,
    wall: Timestamp,
    /// The offset to correct.
    gap: DurationMs,
    /// Whether wall time was behind log time.
    behind: bool,
}

impl LogClock {
    /// Starts a term at wall time `wall` on a log whose last timestamp is `last`. Log time jumps forward to wall time
    /// if the gap is small or a quorum has `agreed` with this clock.
    pub fn start(last: Timestamp, wall: Timestamp, agreed: bool) -> LogClock {
        let ahead = wall.since(last);
        let behind = last.since(wall);
        if behind == DurationMs(0) && (agreed || ahead <= SKEW_MAX) {
            return LogClock { log: wall, wall, gap: DurationMs(0), behind: false };
        }
        LogClock { log: last, wall, gap: ahead.max(behind), behind: behind > DurationMs(0) }
    }

    /// Returns whether the gap is large enough to require checking the other nodes' clocks.
    pub fn needs_agreement(last: Timestamp, wall: Timestamp) -> bool {
        wall.since(last) > SKEW_MAX
    }

    /// Returns the log time at wall time `wall`.
    ///
    /// Invariant: monotonic in `wall`.
    pub fn at(&self, wall: Timestamp) -> Timestamp {
        let elapsed = wall.since(self.wall).0;
        let slewed = (elapsed / SLEW).min(self.gap.0);
        self.log.after(DurationMs(if self.behind { elapsed - slewed } else { elapsed + slewed }))
    }

    /// Returns whether log time starts out more than [`SKEW_MAX`] away from wall time.
    pub fn is_slewing(&self) -> bool {
        self.gap > SKEW_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const LAST: Timestamp = Timestamp(HOUR);

    fn later(ms: u64) -> Timestamp {
        LAST.after(DurationMs(ms))
    }

    #[test]
    fn log_time_jumps_if_the_gap_is_short_or_agreed() {
        let short = LogClock::start(LAST, later(2_000), false);
        assert_eq!((short.at(later(2_000)), short.at(later(2_700))), (later(2_000), later(2_700)));
        let agreed = LogClock::start(LAST, later(8 * HOUR), true);
        assert_eq!(agreed.at(later(8 * HOUR)), later(8 * HOUR));
        assert!(!agreed.is_slewing());
    }

    #[test]
    fn unconfirmed_clock_speeds_up_log_time_by_ten_percent() {
        let wild = LogClock::start(LAST, later(720 * HOUR), false);
        assert!(wild.is_slewing());
        assert_eq!(wild.at(later(720 * HOUR)), LAST);
        assert_eq!(wild.at(later(720 * HOUR + 10_000)), later(11_000));
    }

    #[test]
    fn a_slow_clock_never_stops_log_time() {
        let slow = LogClock::start(LAST, Timestamp(0), true);
        assert_eq!(slow.at(Timestamp(10_000)), later(9_000));
        // The two converge once wall time has caught up.
        let wall = Timestamp(10 * HOUR + 10_000);
        assert_eq!(slow.at(wall), wall);
        assert!((0..100_000).step_by(7).all(|ms| slow.at(Timestamp(ms)) <= slow.at(Timestamp(ms + 7))));
    }
}

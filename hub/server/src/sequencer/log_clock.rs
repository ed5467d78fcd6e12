//! Keeps the two clocks that a leader writes into each batch, the date and the elapsed time, and decides when a batch
//! is needed just to record them. Does no I/O.

use crate::clock::SKEW_MAX;
use forge_event::{Clocks, DurationMs, Elapsed, Timestamp};
use std::time::Duration;
use tokio::time::Instant;

/// How often a leader reads the clocks, even if it has nothing to do.
pub const READ_INTERVAL: Duration = Duration::from_secs(1);
/// A leader has stalled if it could not read the clocks, or commit a batch, for this long.
pub const STALL_MIN: Duration = Duration::from_secs(3);
/// The longest gap between two leaders that counts as elapsed time. Only the date shows how long such a gap was. A
/// short one is assumed to be an election or a restart. A longer one is treated as a jump of the date, which is not
/// trusted for deleting expired data until some time has passed.
const GAP_MAX: DurationMs = DurationMs(300_000);
/// Bounds of the time between two batches while timers are running. The interval starts at the minimum after an outage
/// and then doubles, so that the log records at least half of a leader's working time, however soon that leader fails.
const TICK_MIN: DurationMs = DurationMs(1_000);
const TICK_MAX: DurationMs = DurationMs(120_000);

/// Why a batch has to be written, even an otherwise empty one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    Stalled,
    /// The date has jumped, or timers have been running for a while.
    TimeChanged,
}

/// The date and the elapsed time that a leader writes into its batches during one term. The date advances with the
/// elapsed time, unless the system clock jumps, which `read` reports.
#[derive(Clone, Copy, Debug)]
pub struct LogClock {
    /// The start of the term, on this process's monotonic clock and in the log's elapsed time.
    origin: (Instant, Elapsed),
    now: Clocks,
    read_at: Instant,
    has_stalled: bool,
    /// The elapsed time at which this leader started or last resumed after a stall. `written` is the elapsed time of
    /// its last batch.
    working_since: Elapsed,
    written: Elapsed,
}

impl LogClock {
    /// Starts a term on a log whose last batch has the clocks `last`.
    pub fn start(last: Clocks, instant: Instant, wall: Timestamp) -> LogClock {
        let gap = wall.since(last.at);
        let is_jump = gap > GAP_MAX || last.at.since(wall) > SKEW_MAX;
        // A plausible gap counts as elapsed time. After a jump of the wall clock, only the date changes.
        let now = if is_jump { Clocks { at: wall, ..last } } else { last.after(gap) };
        let elapsed = now.elapsed;
        LogClock {
            origin: (instant, elapsed),
            now,
            read_at: instant,
            has_stalled: false,
            working_since: elapsed,
            written: elapsed,
        }
    }

    /// Returns the clocks as they were last read.
    pub fn now(&self) -> Clocks {
        self.now
    }

    /// Reads the clocks for a new batch. Returns a `Notice` if the leader has stalled or the time has to be logged,
    /// which the caller must then record as the batch's first fact.
    pub fn read(&mut self, instant: Instant, wall: Timestamp, has_timers: impl FnOnce() -> bool) -> Option<Notice> {
        self.keep_awake(instant);
        let (started, elapsed_at_start) = self.origin;
        let elapsed = elapsed_at_start.after(DurationMs((instant - started).as_millis() as u64));
        let expected = self.now.date_of(elapsed);
        let has_jumped = wall.0.abs_diff(expected.0) > SKEW_MAX.0;
        self.now = Clocks { at: if has_jumped { wall } else { expected }, elapsed };
        if std::mem::take(&mut self.has_stalled) {
            self.working_since = elapsed;
            return Some(Notice::Stalled);
        }

        // While timers run, the time is logged periodically. The interval grows with the time worked without a stall.
        let tick = self.written.since(self.working_since).clamp(TICK_MIN, TICK_MAX);
        let is_tick_due = elapsed.since(self.written) >= tick;
        if has_jumped || (is_tick_due && has_timers()) { Some(Notice::TimeChanged) } else { None }
    }

    /// Records that the leader is still running, for stall detection, without advancing the clocks.
    pub fn keep_awake(&mut self, instant: Instant) {
        self.has_stalled |= instant - self.read_at >= STALL_MIN;
        self.read_at = instant;
    }

    /// Notes that a batch with the current clocks has been appended.
    pub fn appended(&mut self) {
        self.written = self.now.elapsed;
    }

    /// Records how long a batch took to commit. A slow commit counts as a stall, because no lease could be renewed
    /// meanwhile.
    pub fn committed(&mut self, took: Duration) {
        self.has_stalled |= took >= STALL_MIN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;
    const LAST: Clocks = Clocks::steady(Timestamp(10 * DAY_MS));

    #[test]
    fn only_a_short_gap_between_leaders_counts_as_elapsed() {
        let start = |wall| LogClock::start(LAST, Instant::now(), Timestamp(wall)).now();
        assert_eq!(start(10 * DAY_MS + 45_000), LAST.after(DurationMs(45_000)));
        assert_eq!(start(10 * DAY_MS - 1_500), LAST);
        for wall in [13 * DAY_MS, 7 * DAY_MS] {
            assert_eq!(start(wall), Clocks { at: Timestamp(wall), ..LAST });
        }
    }

    #[test]
    fn date_follows_a_jump_at_once_and_elapsed_time_does_not() {
        for wall in [13 * DAY_MS, 7 * DAY_MS].map(Timestamp) {
            let started = Instant::now();
            let mut clock = LogClock::start(LAST, started, LAST.at);
            assert_eq!(clock.read(started + READ_INTERVAL, wall, || false), Some(Notice::TimeChanged));
            assert_eq!(clock.now(), Clocks { at: wall, elapsed: LAST.elapsed.after(DurationMs(1_000)) });
        }
    }

    #[test]
    fn ticks_thin_out_and_start_again_after_a_stall() {
        let started = Instant::now();
        let mut clock = LogClock::start(LAST, started, LAST.at);
        let mut notices = Vec::new();
        for second in (1..=10).chain(55..=58) {
            let wall = LAST.at.after(DurationMs(second * 1_000));
            if let Some(notice) = clock.read(started + Duration::from_secs(second), wall, || true) {
                clock.appended();
                notices.push((second, notice == Notice::Stalled));
            }
        }
        assert_eq!(notices, [1, 2, 4, 8, 55, 56, 57].map(|second| (second, second == 55)));
    }
}

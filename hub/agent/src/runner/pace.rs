//! How often a task is looked at. The longer nothing has happened, the less often that is.

use std::time::{Duration, Instant};

/// A sample would add noticeably to the cost of a shorter task.
pub const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_millis(250);
/// A change is noticed within this fraction of the quiet time before it.
const QUIET_TIME_DIVISOR: u32 = 10;
/// Memory or disk space has to change by this much to count as activity.
pub const ACTIVITY_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug)]
pub struct Pace {
    active_at: Instant,
    /// The task's memory when that last counted as activity.
    memory_bytes: u64,
}

impl Pace {
    pub fn start() -> Pace {
        Pace { active_at: Instant::now(), memory_bytes: 0 }
    }

    pub fn note_activity(&mut self) {
        self.active_at = Instant::now();
    }

    pub fn note_memory(&mut self, bytes: u64) {
        if bytes.abs_diff(self.memory_bytes) >= ACTIVITY_BYTES_MIN {
            self.memory_bytes = bytes;
            self.note_activity();
        }
    }

    pub fn interval(&self) -> Duration {
        (self.active_at.elapsed() / QUIET_TIME_DIVISOR).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }

    pub fn is_slowest(&self) -> bool {
        self.interval() == INTERVAL_MAX
    }
}

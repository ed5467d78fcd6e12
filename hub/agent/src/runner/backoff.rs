//! Decides how often a running task's resource usage is measured. The interval grows while the task shows no activity.

use std::time::{Duration, Instant};

/// The shortest polling interval. Sampling a task that ends sooner would add noticeably to its cost.
pub const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_millis(250);
/// The polling interval is the time since the task's last activity divided by this.
const QUIET_TIME_DIVISOR: u32 = 10;
/// A task's use of memory or disk space must change by this much to count as activity, after which the task is measured
/// more often again.
pub const ACTIVITY_BYTES_MIN: u64 = 1 << 20;

/// Chooses how often a task is sampled: often after activity, and less often the longer it has been quiet.
#[derive(Debug)]
pub struct Backoff {
    active_at: Instant,
    /// The task's memory use at the last sample that counted as activity. New samples are compared with it.
    memory_bytes: u64,
}

impl Backoff {
    /// Starts at the shortest sampling interval.
    pub fn start() -> Backoff {
        Backoff { active_at: Instant::now(), memory_bytes: 0 }
    }

    /// Returns to the shortest sampling interval.
    pub fn note_activity(&mut self) {
        self.active_at = Instant::now();
    }

    /// Records a sample of the task's memory. A large enough change counts as activity.
    pub fn note_memory(&mut self, bytes: u64) {
        if bytes.abs_diff(self.memory_bytes) >= ACTIVITY_BYTES_MIN {
            self.memory_bytes = bytes;
            self.note_activity();
        }
    }

    /// Returns how long to wait before the next sample.
    pub fn interval(&self) -> Duration {
        (self.active_at.elapsed() / QUIET_TIME_DIVISOR).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }

    /// Returns whether the sampling interval has reached its maximum.
    pub fn is_slowest(&self) -> bool {
        self.interval() == INTERVAL_MAX
    }
}

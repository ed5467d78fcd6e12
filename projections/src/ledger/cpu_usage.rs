//! The CPU time that a user's jobs have taken. It is independent of prices, and outlives the jobs.

use alloc::collections::BTreeMap;
use forge_event::Timestamp;
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;
/// The number of UTC days that count as recent, including today.
const RECENT_DAYS: u64 = 30;

/// One user's CPU time in one project, in nanoseconds.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct CpuUsage {
    total_ns: u128,
    /// The time on each of the latest [`RECENT_DAYS`] days that had any. Days are counted from 1970.
    days: BTreeMap<u64, u128>,
}

impl CpuUsage {
    /// Returns all CPU time so far, in nanoseconds.
    pub fn total_ns(&self) -> u128 {
        self.total_ns
    }

    /// Returns the time of the attempts that ended in the 30 days up to `at`.
    pub fn recent_ns(&self, at: Timestamp) -> u128 {
        let today = at.0 / DAY_MS;
        self.days.range(today.saturating_sub(RECENT_DAYS - 1)..=today).map(|(_, ns)| ns).sum()
    }

    pub(super) fn add(&mut self, cpu_ns: u128, at: Timestamp) {
        self.total_ns += cpu_ns;
        *self.days.entry(at.0 / DAY_MS).or_default() += cpu_ns;
        if self.days.len() as u64 > RECENT_DAYS {
            self.days.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_days_leave_the_recent_time_and_stay_in_the_total() {
        let mut usage = CpuUsage::default();
        for day in 0..100 {
            usage.add(1, Timestamp(day * DAY_MS));
        }
        assert_eq!([99, 128, 129].map(|day| usage.recent_ns(Timestamp(day * DAY_MS))), [30, 1, 0]);
        assert_eq!((usage.total_ns(), usage.days.len()), (100, 30));
    }
}

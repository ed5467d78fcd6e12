//! The resource usage of a job's finished tasks. It feeds estimates and advice, but no decisions.

use crate::adapter::TaskUsage;
use forge_event::DurationMs;
use serde::{Deserialize, Serialize};

/// Minimum duration of a task whose CPU usage is measured. CPU time is too coarse for shorter tasks.
const MEASURED_MIN: DurationMs = DurationMs(1_000);

/// The usage of the tasks that have run to their end in one job, each including the attempts that it resumed from.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct UsageSummary {
    pub count: u64,
    succeeded_count: u64,
    succeeded_ms: u64,
    pub duration_max: DurationMs,
    pub memory_bytes_max: u64,
    /// The highest mean number of busy CPUs, in thousandths. `None` if all tasks were too short to tell.
    pub cpus_permille_max: Option<u64>,
}

impl UsageSummary {
    /// Adds the combined resource usage of `count` tasks.
    pub(crate) fn add(&mut self, usage: TaskUsage, count: u32, has_succeeded: bool) {
        let count = u64::from(count);
        self.count += count;
        if has_succeeded {
            self.succeeded_count += count;
            self.succeeded_ms = self.succeeded_ms.saturating_add(usage.duration.0);
        }
        // Tasks that ran as a batch report only their total time, so their mean stands in for the longest.
        self.duration_max = self.duration_max.max(DurationMs(usage.duration.0 / count));
        self.memory_bytes_max = self.memory_bytes_max.max(usage.peak_memory_bytes);
        if usage.duration >= MEASURED_MIN {
            let permille = usage.cpu_time.0.saturating_mul(1000) / usage.duration.0;
            self.cpus_permille_max = self.cpus_permille_max.max(Some(permille));
        }
    }

    /// Returns the mean duration of successful tasks. Failed tasks are excluded because they often end immediately.
    pub fn mean_ms(&self) -> Option<u64> {
        self.succeeded_ms.checked_div(self.succeeded_count)
    }

    /// Estimates how much longer a task will run. Returns `None` before the first success, and once the task has
    /// outlasted all others.
    pub fn remaining_ms(&self, elapsed_ms: u64) -> Option<u64> {
        // A task that has outlasted the mean is expected to take as long as the longest one.
        self.mean_ms()?.checked_sub(elapsed_ms).or(self.duration_max.0.checked_sub(elapsed_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_needs_a_success_and_ends_with_the_longest_task() {
        let lasting = |ms| TaskUsage { duration: DurationMs(ms), ..TaskUsage::NONE };
        let mut summary = UsageSummary::default();
        summary.add(lasting(5), 1, false);
        assert_eq!(summary.remaining_ms(0), None);
        summary.add(lasting(100), 1, true);
        summary.add(lasting(300), 1, true);
        assert_eq!([50, 250, 301].map(|elapsed| summary.remaining_ms(elapsed)), [Some(150), Some(50), None]);
    }
}

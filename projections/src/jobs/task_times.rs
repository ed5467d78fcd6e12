//! How long a job's tasks take. No cost model knows that, so it is measured.
//!
//! The estimates decide whether tasks are *prefetched* (sent to an agent before it has a free CPU), and how many short
//! tasks share one lease as a *batch*.

use forge_event::{AgentLink, DurationMs};
use serde::{Deserialize, Serialize};

/// Tasks count as short while their mean run time is at most this. Short tasks are always prefetched, that is, sent to
/// an agent before it has a free CPU.
const SHORT_MS_MAX: u64 = 1_000;
/// Longer tasks are still prefetched (sent to an agent before it has a free CPU) if their run time is at most this
/// multiple of their network overhead. `PREFETCHED_MS_MAX` caps that run time, because other jobs may have to wait
/// behind prefetched tasks.
const OVERHEAD_FACTOR: u64 = 10;
const PREFETCHED_MS_MAX: u64 = 120_000;
/// The number of network round trips allowed for one task: for its assignment, its download, its upload and its result,
/// plus a margin for lost packets.
pub(crate) const ROUND_TRIPS: u64 = 8;
/// Minimum number of results before the mean run time is used to predict other tasks.
const KNOWN_COUNT_MIN: u64 = 4;
/// Smoothing of the moving mean: each new sample has a weight of `1 / SMOOTHING`.
const SMOOTHING: u64 = 4;
/// The target run time of a batch of short tasks that share one lease. Batching pays off because each lease costs the
/// hub and the agent about a millisecond.
const BATCH_US: u64 = 50_000;
/// Agents round times up to whole milliseconds, which adds this much on average.
const ROUNDING_US: u64 = 500;

/// The moving mean of the times that a job's tasks were charged for.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct TaskTimes {
    count: u64,
    /// Mean run time of a lease, which may cover a batch of tasks.
    mean_ms: u64,
    /// Estimated run time of a single task, in microseconds.
    task_us: u64,
    /// How much longer an agent's resources stay reserved for a task than the task runs.
    overhead_ms: u64,
}

impl TaskTimes {
    /// Returns the mean run time of a lease, or a guess before the first result.
    pub(crate) fn typical(self) -> DurationMs {
        DurationMs(if self.count == 0 { SHORT_MS_MAX } else { self.mean_ms })
    }

    /// Returns whether no task has had a result.
    pub(crate) fn is_empty(self) -> bool {
        self.count == 0
    }

    pub(crate) fn are_known(self) -> bool {
        self.count >= KNOWN_COUNT_MIN
    }

    pub(crate) fn are_short(self) -> bool {
        self.are_known() && self.mean_ms <= SHORT_MS_MAX
    }

    /// Returns whether an agent should get the next tasks while its CPUs are still busy.
    pub(crate) fn are_worth_prefetching(self) -> bool {
        let mean_ms_max = (OVERHEAD_FACTOR * self.overhead_ms).clamp(SHORT_MS_MAX, PREFETCHED_MS_MAX);
        self.are_known() && self.mean_ms <= mean_ms_max
    }

    /// Returns how long a task that was sent ahead may wait in an agent's queue before it starts: twice a task's usual
    /// run time, plus the time for its network round trips.
    pub(crate) fn prefetch_timeout(self, link: AgentLink) -> DurationMs {
        let usual_ms = if self.are_worth_prefetching() { self.mean_ms + self.overhead_ms } else { 0 };
        DurationMs(2 * usual_ms.clamp(SHORT_MS_MAX, PREFETCHED_MS_MAX) + ROUND_TRIPS * link.delay_ms())
    }

    pub(crate) fn add_overhead(&mut self, time: DurationMs) {
        self.overhead_ms = (self.overhead_ms * (SMOOTHING - 1) + time.0.min(PREFETCHED_MS_MAX)) / SMOOTHING;
    }

    /// Returns how many tasks take about [`BATCH_US`] together, or 1 unless the tasks are short.
    pub(crate) fn batch_size(self) -> u32 {
        if self.are_short() { (BATCH_US / self.task_us.max(1)).max(1) as u32 } else { 1 }
    }

    /// Adds the time of an attempt that ran `task_count` tasks.
    pub(crate) fn add(&mut self, time: DurationMs, task_count: u32) {
        let moving_mean =
            |old: u64, new: u64| if self.count == 0 { new } else { (old * (SMOOTHING - 1) + new) / SMOOTHING };
        self.mean_ms = moving_mean(self.mean_ms, time.0);
        // The rounding is subtracted because it would otherwise inflate the estimate for very short tasks.
        let task_us = (time.0 * 1000).saturating_sub(ROUNDING_US) / u64::from(task_count);
        self.task_us = moving_mean(self.task_us, task_us);
        if !self.are_known() {
            // While there are few samples, drop straight to a faster one. A Python worker's first call also loads the
            // function, and would otherwise inflate the estimate for later calls.
            self.task_us = self.task_us.min(task_us);
        }
        self.count += 1;
    }

    /// Stops counting the tasks as short, until a few more results say that they are.
    pub(crate) fn assume_long(&mut self) {
        self.mean_ms = self.mean_ms.max(2 * SHORT_MS_MAX);
        self.task_us = self.mean_ms * 1000;
        self.overhead_ms = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch_size_after(times_ms: &[u64]) -> u32 {
        let mut times = TaskTimes::default();
        for ms in times_ms.iter() {
            times.add(DurationMs(*ms), 1);
        }
        times.batch_size()
    }

    #[test]
    fn loading_the_function_does_not_shrink_the_first_batches() {
        assert_eq!(batch_size_after(&[300, 300, 1, 1]), 100);
    }

    #[test]
    fn one_quick_call_does_not_batch_those_known_to_be_slow() {
        assert_eq!(batch_size_after(&[300, 300, 300, 300, 1]), 1);
    }
}

//! How long a job's tasks take. No cost model knows that, so it is measured.

use forge_event::DurationMs;
use serde::{Deserialize, Serialize};

/// Tasks are short while their mean time is at most this. The next in line then starts before it would be handed back.
const SHORT_MS_MAX: u64 = 1_000;
/// The number of results from which the mean says something about the other tasks.
const KNOWN_COUNT_MIN: u64 = 4;
/// The reciprocal of a new time's weight in the mean.
const MEMORY: u64 = 4;
/// How long a batch should take. A lease costs the hub and the agent about a millisecond.
const BATCH_US: u64 = 50_000;

/// The moving mean of the times that a job's tasks were charged for.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct TaskTimes {
    count: u64,
    /// Of a lease, which may be for a batch.
    mean_ms: u64,
    /// Of a single task.
    task_us: u64,
}

impl TaskTimes {
    /// Returns the mean, or a guess before the first result.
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

    pub(crate) fn batch_size(self) -> u32 {
        if self.are_short() { (BATCH_US / self.task_us.max(1)).max(1) as u32 } else { 1 }
    }

    /// Adds the time of an attempt that ran `task_count` tasks.
    pub(crate) fn add(&mut self, time: DurationMs, task_count: u32) {
        let mean = |old: u64, new: u64| if self.count == 0 { new } else { (old * (MEMORY - 1) + new) / MEMORY };
        (self.mean_ms, self.task_us) =
            (mean(self.mean_ms, time.0), mean(self.task_us, time.0 * 1000 / u64::from(task_count)));
        self.count += 1;
    }

    /// Stops counting the tasks as short, until a few more results say that they are.
    pub(crate) fn assume_long(&mut self) {
        self.mean_ms = self.mean_ms.max(2 * SHORT_MS_MAX);
        self.task_us = self.mean_ms * 1000;
    }
}

//! How long a job's tasks take. No cost model knows that, so it is measured.

use forge_event::DurationMs;
use serde::{Deserialize, Serialize};

/// Tasks are short while their mean time is at most this. The next in line then starts before it would be handed back.
const SHORT_MS_MAX: u64 = 1_000;
/// The number of results from which the mean says something about the other tasks.
const KNOWN_COUNT_MIN: u64 = 4;
/// The reciprocal of a new time's weight in the mean.
const MEMORY: u64 = 4;

/// The moving mean of the times that a job's tasks were charged for.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
pub struct TaskTimes {
    count: u64,
    mean_ms: u64,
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

    pub(crate) fn add(&mut self, time: DurationMs) {
        self.mean_ms = if self.count == 0 { time.0 } else { (self.mean_ms * (MEMORY - 1) + time.0) / MEMORY };
        self.count += 1;
    }

    /// Stops counting the tasks as short, until a few more results say that they are.
    pub(crate) fn assume_long(&mut self) {
        self.mean_ms = self.mean_ms.max(2 * SHORT_MS_MAX);
    }
}

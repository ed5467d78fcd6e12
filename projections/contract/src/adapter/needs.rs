//! Resource requirements that differ between the tasks of a job, because each task takes them from its row of
//! parameters. The hub's decision logic cannot read the blob with the parameter table, so these columns are copied into
//! the plan.

use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use serde::{Deserialize, Serialize};

/// Per-task resource requirements, which override the job's own, and the sizes of the tasks' inputs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskNeeds {
    pub cpus: Option<Column>,
    pub memory_mib: Option<Column>,
    pub time_limit_s: Option<Column>,
    pub inputs: Inputs,
}

/// What an agent has to download before it can start a shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Inputs {
    /// The files that all shards read, with their sizes in bytes. The largest are listed individually, and the rest as
    /// one entry.
    shared: Vec<(Digest, u64)>,
    /// The sizes in KiB of the files that only one task reads. Each column gives one size for every task, and a task's
    /// total is the sum over all columns.
    own_kib: Vec<Column>,
}

impl Inputs {
    /// Maximum number of shared files that are tracked separately.
    const SHARED_MAX: usize = 3;

    /// Describes a plan's inputs, given the shared files with their sizes in bytes, and the per-task sizes in KiB.
    pub fn new(shared: impl IntoIterator<Item = (Digest, u64)>, own_kib: Vec<Column>) -> Inputs {
        let mut shared = Vec::from_iter(shared);
        shared.sort_unstable_by_key(|(digest, bytes)| (core::cmp::Reverse(*bytes), *digest));
        shared.dedup();
        // Keep the largest files, and combine the rest into one entry with their total size.
        if shared.len() > Inputs::SHARED_MAX {
            let rest = shared.split_off(Inputs::SHARED_MAX);
            shared.push((crate::digest_of(&rest), rest.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)));
        }
        Inputs { shared, own_kib }
    }

    /// Returns the files that all shards read, with their sizes in bytes.
    pub fn shared(&self) -> &[(Digest, u64)] {
        &self.shared
    }

    /// Returns the size of the files that only this task reads. `task` counts from 0 within its plan.
    pub fn own_bytes(&self, task: ShardIndex) -> u64 {
        self.own_kib.iter().map(|column| u64::from(column.of(task)) << 10).sum()
    }
}

impl TaskNeeds {
    /// Returns the per-task values of whichever of CPUs, memory and time limit differ between tasks.
    pub fn columns(&self) -> impl Iterator<Item = &Column> {
        self.cpus.iter().chain(&self.memory_mib).chain(&self.time_limit_s)
    }

    /// Returns how many consecutive tasks, starting with this one, are known to need the same resources.
    pub fn alike_count(&self, task: ShardIndex) -> u64 {
        self.columns().map(|column| column.run_of(task).1).min().unwrap_or(u64::MAX)
    }
}

/// A number for each task of a job, such as its CPUs, stored compactly. The tasks are all combinations of the rows of
/// several parameter axes, and the number depends on the task's row in just one axis.
///
/// # Examples
/// ```
/// use forge_contract::adapter::Column;
///
/// // Three rows, each of which is combined with the two rows of a later axis.
/// let cpus = Column::new(2, [1, 1, 8]);
/// assert_eq!([0, 3, 4, 5, 6].map(|task| cpus.of(task)), [1, 1, 8, 8, 1]);
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Column {
    /// The number of consecutive tasks that use the same row of the parameter axis, and so have the same value.
    stride: u32,
    /// The values, run-length encoded. Each pair is a run of rows with the same value: the index after its last row,
    /// and that value. Never empty.
    runs: Vec<(u32, u32)>,
}

impl Column {
    /// Creates a column in which each row's value applies to `stride` consecutive tasks.
    ///
    /// # Panics
    /// If there are no rows, or the stride is 0.
    pub fn new(stride: u32, rows: impl IntoIterator<Item = u32>) -> Column {
        // Each run of equal rows is stored as the index after its last row, and its value.
        let mut runs: Vec<(u32, u32)> = Vec::new();
        for (end, value) in (1..).zip(rows) {
            match runs.last_mut() {
                Some((last_end, last_value)) if *last_value == value => *last_end = end,
                _ => runs.push((end, value)),
            }
        }
        assert!(stride > 0 && !runs.is_empty(), "a column has a value for every task");
        Column { stride, runs }
    }

    /// Returns the value of a task, which counts from 0 within its plan.
    pub fn of(&self, task: ShardIndex) -> u32 {
        self.run_of(task).0
    }

    /// Returns a task that has the highest value.
    pub fn largest_task(&self) -> ShardIndex {
        self.runs.iter().max_by_key(|(_, value)| value).map_or(0, |(end, _)| (end - 1) * self.stride)
    }

    /// Returns a task's value, and how many consecutive tasks, starting with this one, are known to have that value.
    fn run_of(&self, task: ShardIndex) -> (u32, u64) {
        let (row_count, _) = self.runs[self.runs.len() - 1];
        let row = task / self.stride % row_count;
        let (end, value) = self.runs[self.runs.partition_point(|(end, _)| *end <= row)];
        (value, u64::from(end - row) * u64::from(self.stride) - u64::from(task % self.stride))
    }
}

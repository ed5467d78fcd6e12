//! What a job has taken over from an earlier one.

use alloc::vec::Vec;
use forge_event::{ChangedTasks, Runs, ShardIndex, TaskCheckpoint};
use serde::{Deserialize, Serialize};

/// What a job takes over from the job that it retries or reuses. It is complete once the job has been planned.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Reused {
    pub tasks: Runs,
    pub changes: Vec<ChangedTasks>,
    /// The checkpoints from which the tasks that are not reused start, sorted by task.
    pub checkpoints: Vec<TaskCheckpoint>,
    /// The number of tasks whose newest checkpoint never arrived, so that they start from an older one or from the
    /// beginning. See [`TasksResumed::undelivered_count`](forge_event::TasksResumed::undelivered_count).
    pub undelivered_count: u32,
}

impl Reused {
    /// Returns the earlier job's checkpoint from which a task starts, if any. It applies until the task has saved a
    /// checkpoint of its own.
    pub fn checkpoint(&self, task: ShardIndex) -> Option<TaskCheckpoint> {
        let position = self.checkpoints.binary_search_by_key(&task, |checkpoint| checkpoint.task).ok()?;
        Some(self.checkpoints[position])
    }
}

//! What each node keeps in a projection on disk rather than in the state: retired jobs, and the rows and blobs of tasks.

use super::World;
use crate::jobs::Job;
use crate::verification::JobChecks;
use alloc::sync::Arc;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Everything that the state knew about a job when it retired. It never changes afterwards.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct RetiredJob {
    pub id: JobId,
    /// The `job.retired` event.
    pub retired: EventIndex,
    pub job: Job,
    pub checks: JobChecks,
}

/// The final outcome of a task. A task has at most one row, which never changes; attempts that are retried leave none.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskRow {
    /// The job that ran the task. In a job that reuses an earlier one, this may be the earlier one.
    pub job: JobId,
    pub task: ShardIndex,
    /// Orders the rows of all jobs by completion, starting at 1.
    pub sequence: u64,
    /// The `results.signed` or `shard.abandoned` event. The projection may be ahead of the state that a reader has.
    pub recorded: EventIndex,
    pub at: Timestamp,
    /// The agent of the last attempt, which may have been forgotten since.
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub has_succeeded: bool,
    pub outcome: RowOutcome,
}

/// What became of a task.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum RowOutcome {
    /// The program ran, and this is the result in the adapter's encoding.
    Result(Arc<[u8]>),
    /// No attempt produced a result. See [`ShardAbandoned`].
    Abandoned(Abandonment),
}

/// A blob that a task has uploaded. It exists while [`TaskBlobs`](crate::tenants::TaskBlobs) has its job as a source.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TaskBlob {
    pub digest: Digest,
    pub bytes: u64,
    pub job: JobId,
    /// The `blob.recorded` event.
    pub recorded: EventIndex,
}

/// A change to the projection of retired jobs.
#[derive(Clone, Debug)]
pub enum RetiredChange {
    Add(Arc<RetiredJob>),
    /// Adds rows of one job, in the order of [`TaskRow::sequence`].
    AddRows(Arc<[TaskRow]>),
    AddBlob(TaskBlob),
    /// Gives a new job the rows of the tasks that succeeded in an earlier one.
    ReuseRows {
        job: JobId,
        from: JobId,
    },
    /// Removes a job with its rows and blobs, if they are there.
    RemoveJob(JobId),
}

impl World {
    /// Returns whether anything has ever been put into the projection on disk, and may still be there.
    pub fn has_records_on_disk(&self) -> bool {
        self.jobs.has_records_on_disk() || !self.tenants.blobs().of_tasks().is_empty()
    }

    /// Returns what the last batch changed in the projection of retired jobs, in order.
    pub fn retired_changes(&self) -> &[RetiredChange] {
        &self.batch.retired_changes
    }

    /// Puts a retired job back, so that queries treat it like any other finished job.
    ///
    /// This is only for a reader's private copy. The state no longer follows from the log, so it must not be folded.
    pub fn reinstate(&mut self, RetiredJob { id, job, checks, .. }: RetiredJob) {
        self.jobs.reinstate(id, job);
        self.verification.reinstate(id, checks);
    }
}

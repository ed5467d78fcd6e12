//! The records of tasks that can no longer change, for work that builds on earlier jobs.

use super::checkpoints::{self, LastCheckpoint};
use crate::handle::Hub;
use crate::retired::Reader;
use forge_event::{FailureCode, JobId, ShardIndex};
use forge_projections::TaskRow;
use forge_projections::adapter::Fault;
use forge_projections::jobs::{Addition, Job};
use std::io;

/// A consistent view of the task results on disk, and of the tasks that were added to jobs after submission. Its
/// methods block the thread, and fail with `job_unreadable`.
#[derive(Clone, Copy)]
pub struct StoredTasks<'a>(pub(in crate::records) &'a Reader);

impl StoredTasks<'_> {
    /// Runs a query on the stored tasks. The query sees every record that was applied to the state before this call.
    /// `job` is used only in the error.
    pub fn read<T, E: From<Fault>>(
        hub: &Hub,
        job: JobId,
        query: impl FnOnce(StoredTasks<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        hub.retired().scan(|reader| Ok(query(StoredTasks(reader)))).map_err(|error| unreadable_job(job, &error))?
    }

    /// Returns the record of how a task ended. Returns `None` if there is none, or if the job withholds it until
    /// verification is complete.
    pub fn row(self, id: JobId, job: &Job, task: ShardIndex) -> Result<Option<TaskRow>, Fault> {
        let row = self.0.row(id, task).map_err(|error| unreadable_job(id, &error))?;
        Ok(row.filter(|row| job.shows(row)))
    }

    /// Returns the records of how a job's tasks ended, ordered by task. Records that are withheld until verification is
    /// complete are left out.
    pub fn rows(self, id: JobId, job: &Job) -> Result<impl Iterator<Item = Result<TaskRow, Fault>>, Fault> {
        Ok(self.rows_to_reduce(id)?.filter(move |row| !matches!(row, Ok(row) if !job.shows(row))))
    }

    /// Returns the records of how all of a job's tasks ended, for building its result document. This includes records
    /// that are withheld from users until the job has succeeded.
    pub fn rows_to_reduce(self, job: JobId) -> Result<impl Iterator<Item = Result<TaskRow, Fault>>, Fault> {
        let fault = move |error: io::Error| unreadable_job(job, &error);
        Ok(self.0.rows(job, 0..u64::MAX, false).map_err(fault)?.map(move |row| row.map_err(fault)))
    }

    /// Returns the record of the request that added `task` to an open job, or `None` if the task was part of the
    /// original submission.
    pub fn addition(self, job: JobId, task: ShardIndex) -> Result<Option<Addition>, Fault> {
        self.0.addition(job, task).map_err(|error| unreadable_job(job, &error))
    }

    /// Returns the last checkpoint that a task has saved. `row` is the record of how the task ended, if it has one.
    pub fn checkpoint(
        self,
        id: JobId,
        job: &Job,
        task: ShardIndex,
        row: Option<&TaskRow>,
    ) -> Result<LastCheckpoint, Fault> {
        checkpoints::find(self.0, id, job, task, row).map_err(|error| unreadable_job(id, &error))
    }
}

/// Logs a failure to read a job's records, and returns it as a fault.
pub fn unreadable_job(id: JobId, error: &io::Error) -> Fault {
    tracing::error!(job = %id, %error, "failed to read a finished job");
    Fault::new(FailureCode::JobUnreadable, format!("this node failed to read the outputs of {id} from its disk"))
}

//! The records of tasks that can no longer change, for work that builds on earlier jobs.

use super::checkpoints::{self, LastCheckpoint};
use crate::handle::Hub;
use crate::retired::Reader;
use forge_event::{FailureCode, JobId, ShardIndex};
use forge_projections::TaskRow;
use forge_projections::adapter::Fault;
use forge_projections::jobs::{Addition, Job};
use std::io;

/// A consistent view of the rows and additions of all jobs. Its methods block, and fail with `job_unreadable`.
#[derive(Clone, Copy)]
pub struct StoredTasks<'a>(pub(in crate::records) &'a Reader);

impl StoredTasks<'_> {
    /// Runs a query about `job`. It sees everything that any state has known before this call.
    pub fn read<T, E: From<Fault>>(
        hub: &Hub,
        job: JobId,
        query: impl FnOnce(StoredTasks<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        hub.retired().scan(|reader| Ok(query(StoredTasks(reader)))).map_err(|error| unreadable_job(job, &error))?
    }

    /// Returns a task's row, if its job shows one.
    pub fn row(self, id: JobId, job: &Job, task: ShardIndex) -> Result<Option<TaskRow>, Fault> {
        let row = self.0.row(id, task).map_err(|error| unreadable_job(id, &error))?;
        Ok(row.filter(|row| job.shows(row)))
    }

    /// Returns the rows that a job shows, ordered by task.
    pub fn rows(self, id: JobId, job: &Job) -> Result<impl Iterator<Item = Result<TaskRow, Fault>>, Fault> {
        Ok(self.rows_to_reduce(id)?.filter(move |row| !matches!(row, Ok(row) if !job.shows(row))))
    }

    /// Returns all rows of a job, including those that it withholds until it has succeeded.
    pub fn rows_to_reduce(self, job: JobId) -> Result<impl Iterator<Item = Result<TaskRow, Fault>>, Fault> {
        let fault = move |error: io::Error| unreadable_job(job, &error);
        Ok(self.0.rows(job, 0..u64::MAX, false).map_err(fault)?.map(move |row| row.map_err(fault)))
    }

    /// Returns the addition that a task belongs to, if there is one.
    pub fn addition(self, job: JobId, task: ShardIndex) -> Result<Option<Addition>, Fault> {
        self.0.addition(job, task).map_err(|error| unreadable_job(job, &error))
    }

    /// Returns the last checkpoint of the task with this `row`.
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

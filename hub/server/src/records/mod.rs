//! Answers all read queries about jobs, groups, tasks, shards, attempts and ledger entries.
//!
//! A finished job eventually *retires*: it moves from the state in memory to the database `jobs.redb`. An answer
//! combines one state with that database, which may be ahead of the state, and sometimes with the log. Callers never
//! learn whether a job has retired, because its record is put back into a private copy of the state.
//!
//! * [`find_job`] and [`read_with`] run a short query on the current state, usually without copying it.
//! * A [`Snapshot`] pins the current or a past state, for any longer query. Do not keep one while waiting for events.

pub mod agent_tasks;
pub mod archive;
mod attempts;
pub mod audit;
pub mod blobs;
pub mod convergence;
pub mod entries;
pub mod expiry;
pub mod explain;
mod found_job;
pub mod groups;
pub mod history;
pub mod job_files;
pub mod job_list;
pub mod job_search;
pub mod paging;
pub mod receipt;
mod shard_places;
pub mod shards;
mod snapshot;
pub mod tasks;

pub use found_job::FoundJob;
pub use snapshot::{JobSnapshot, Snapshot};

use crate::blocking::spawn_blocking;
use crate::handle::Hub;
use crate::retired::Condition;
use forge_api::{Code, Problem};
use forge_event::JobId;
use forge_projections::World;
use std::io;

/// Runs a short query on a job as it is now. Returns `None` if there is no such job.
///
/// # Errors
/// `storage_degraded` if this node cannot read its records. The same goes for every query in this module.
pub fn find_job<T>(hub: &Hub, id: JobId, query: impl FnOnce(FoundJob<'_>) -> T) -> Result<Option<T>, Problem> {
    read_with(hub, &[id], |world| {
        let record = world.jobs.get(id)?;
        Some(query(FoundJob { id, record, world, hub, is_past: false }))
    })
}

/// Returns whether a job that has existed has been deleted since. A job whose record cannot be read counts as deleted.
pub fn is_deleted(hub: &Hub, id: JobId) -> bool {
    !matches!(find_job(hub, id, |_| ()), Ok(Some(())))
}

/// Runs a short query on the current state. The state that `query` sees also includes those of `jobs` that have
/// finished and been moved to disk.
pub fn read_with<T>(hub: &Hub, jobs: &[JobId], query: impl FnOnce(&World) -> T) -> Result<T, Problem> {
    hub.read_jobs(jobs, query).map_err(unreadable)
}

/// Returns whether this node's database of finished jobs and tasks is known to be damaged.
pub fn are_damaged(hub: &Hub) -> bool {
    hub.retired().is_damaged()
}

/// Returns whether this node's database of finished jobs and tasks is damaged and about to be repaired, so that a
/// failed query is worth repeating.
pub fn are_awaiting_repair(hub: &Hub) -> bool {
    matches!(hub.retired().condition(), Condition::Damaged(_))
}

/// Runs a query that reads no blobs. It bypasses the node's work queue, where slow submissions would delay it.
async fn on_thread<T: Send + 'static>(
    query: impl FnOnce() -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    spawn_blocking(query).await.map_err(|error| unreadable(error.into()))?
}

/// Logs a failure to read `jobs.redb`, and returns the problem that the client sees.
fn unreadable(error: io::Error) -> Problem {
    tracing::error!(%error, "failed to read the database of finished jobs and tasks");
    Problem::new(Code::StorageDegraded, "this node cannot read its records of finished jobs and tasks; see its log")
}

//! Works out which tasks a retry with `failed_only` has to run.

use crate::budget::Meter;
use crate::handle::retired::Rows;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiError;
use crate::ingress::view::{View, retired_problem};
use crate::ingress::work;
use forge_api::Problem;
use forge_event::*;
use forge_projections::Rejection;
use std::io;

/// Maximum number of jobs whose rows one job reuses. Reading its table takes a lookup in each of them.
const SOURCES_MAX: usize = 256;

/// Returns what `retry` reuses of the finished job `id`, or `None` if none of its tasks succeeded.
///
/// # Errors
/// 409 if the job has no tasks to run again, or has too many scattered ones.
pub async fn of(request: &ApiRequest, id: JobId, retry: &JobSubmitted) -> Result<Option<Reuse>, ApiError> {
    let reject = |reason: String| -> ApiError {
        Rejection::InvalidTransition { asked: "retry the failed tasks".into(), reason }.into()
    };
    let read = || -> Result<_, Problem> {
        let name = id.to_string();
        let view = View::present(request.hub()).with_job(&name)?;
        view.find(|world| Ok((EventIndex(world.head.events), request.job(world, &name)?.1.clone())))
    };
    let (_, job) = read()?;
    let total = job.shard_count;
    let succeeded = job.task_counts().succeeded;
    if succeeded == 0 {
        return Ok(None);
    }
    if succeeded == total {
        return Err(reject(format!("all tasks of {id} succeeded")));
    }
    if job.submitted.adapter_version != retry.adapter_version {
        return Err(reject(format!("{id} ran with another version of its kind; retry the whole job")));
    }

    let hub = request.hub().clone();
    let runs_max = Reuse::runs_max(retry.spec.len());
    let scan = move |meter: &Meter| {
        hub.retired().scan(|reader| {
            let is_stopped = || meter.stop().is_cancelled();
            let pending = pending(reader.rows(id, 0..total, false)?, total, runs_max, is_stopped)?;
            Ok((reader.row_sources(id)?.len(), pending))
        })
    };
    let (source_count, pending) = work::run(request, Some(retry.project), scan).await?.map_err(retired_problem)?;
    // The job was not deleted during the scan if it still exists now.
    let (as_of, _) = read()?;
    if source_count >= SOURCES_MAX {
        return Err(reject(format!("{id} already combines the tasks of {SOURCES_MAX} jobs; retry the whole job")));
    }
    if pending.0.len() > runs_max {
        return Err(reject(format!(
            "the {} tasks that did not succeed form more than {runs_max} separate ranges; submit them as a new job, \
             or retry the whole job",
            total - succeeded
        )));
    }
    if pending.count() != total - succeeded {
        return Err(retired_problem(io::Error::other(format!("rows of {id} are missing"))).into());
    }
    Ok(Some(Reuse { job: id, pending, as_of }))
}

/// Returns those of `total` tasks that have no row that succeeded. Gives up early once they form more than `runs_max`
/// runs, or if the request `is_stopped`.
fn pending(rows: Rows, total: u64, runs_max: usize, is_stopped: impl Fn() -> bool) -> io::Result<Runs> {
    let mut pending = Runs::default();
    let mut next = 0;
    for row in rows {
        let row = row?;
        if pending.0.len() > runs_max || is_stopped() {
            break;
        }
        if row.has_succeeded {
            pending.0.extend((next < row.task).then(|| Run { first: next, last: row.task - 1 }));
            next = row.task + 1;
        }
    }
    pending.0.extend((u64::from(next) < total).then(|| Run { first: next, last: (total - 1) as ShardIndex }));
    Ok(pending)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_projections::{RowOutcome, TaskRow};

    /// Each character is a task: `s` succeeded, `f` failed, and `.` has no row.
    fn pending_of(tasks: &'static str, runs_max: usize) -> Runs {
        let rows = (0..).zip(tasks.chars()).filter(|(_, state)| *state != '.').map(|(task, state)| {
            Ok(TaskRow {
                job: JobId(1),
                task,
                batch: forge_event::Run { first: task, last: task },
                sequence: 1,
                recorded: EventIndex(2),
                at: Timestamp(0),
                agent: AgentId(3),
                attempt: 1,
                number: 1,
                has_succeeded: state == 's',
                outcome: RowOutcome::Result([].into()),
            })
        });
        pending(Box::new(rows), tasks.len() as u64, runs_max, || false).expect("the rows are readable")
    }

    #[test]
    fn failed_and_unfinished_tasks_are_pending() {
        assert_eq!(pending_of("fss.fs..", 9), Runs::ascending([0, 3, 4, 6, 7]));
        assert_eq!(pending_of("sfs", 9), Runs::one(1));
        assert!((3..6).contains(&pending_of("fsfsfsfsfsfsfsfs", 2).0.len()), "the scan stops soon after the limit");
    }
}

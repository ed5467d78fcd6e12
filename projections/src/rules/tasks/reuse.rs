//! Jobs that take over results from an earlier job.
//!
//! A retry has the same tasks, so it shares the rows and blobs of those that succeeded, however many there are. A job that
//! reuses a dependency may have other tasks in another order, so it gets copies of the rows that still apply.

use crate::adapter::Adapter;
use crate::jobs::{RowOutcome, TaskRow};
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::{RetiredChange, TaskBlob, World};
use alloc::format;
use forge_event::*;

/// The rules cannot read rows or retired jobs. The node that proposes the fact works out `pending` from them, and checks
/// that the earlier job is the project's and has the same tasks.
pub fn admit(world: &World, e: &JobSubmitted, adapter: &dyn Adapter) -> Admitted {
    let may_reuse = adapter.tasks().is_some_and(|tasks| tasks.accepts_files()) && !e.is_open && e.reuses.is_none();
    ensure(e.after.iter().filter(|after| after.is_reused).count() <= may_reuse.into(), || {
        Rejection::out_of_range("/after", "only a new command job that is not open can reuse another job, and only one")
    })?;
    let Some(Reuse { job: id, ref pending, as_of }) = e.reuses else { return Ok(()) };
    let is_valid = pending.is_canonical() && pending.0.len() <= Reuse::runs_max(e.spec.len());
    ensure(is_valid && adapter.tasks().is_some(), || {
        Rejection::internal("only a job with tasks can reuse another, with a bounded set of pending tasks")
    })?;
    let missing = || Rejection::not_found(format!("job {id}"));
    let reject = |reason| Rejection::invalid_transition("retry the failed tasks", reason);
    let Some(earlier) = world.jobs.get(id) else {
        ensure(world.jobs.may_be_retired(id), missing)?;
        return ensure(world.jobs.last_deletion(e.project) <= as_of, || {
            reject(format!("a job of the project was deleted just now, which may have been {id}; try again"))
        });
    };
    ensure(earlier.project() == e.project && !world.batch.deleted.contains_key(&id), missing)?;
    ensure(earlier.ended.is_some(), || reject(format!("{id} has not finished")))
}

pub fn submitted(world: &mut World, id: JobId, e: &JobSubmitted) {
    if let Some(Reuse { job: from, .. }) = e.reuses {
        world.tenants.blobs_mut().share_outputs(e.project, from, id);
        world.batch.retired_changes.push(RetiredChange::ReuseRows { job: id, from });
    }
}

/// The planner has compared the tasks. The earlier job is a dependency, so its blobs cannot have been deleted since.
pub fn admit_part(world: &World, e: &TasksReused) -> Admitted {
    let job = world
        .jobs
        .open(e.job)
        .filter(|job| job.stages.is_empty() && job.awaited.is_empty() && job.reused.part_count == e.part);
    let job = job.ok_or(Rejection::EffectNotCurrent(EffectId::Plan { job: e.job, stage: 0 }))?;
    let tasks = job.reused.tasks.0.last().map(|run| run.last).into_iter().chain(e.tasks.iter().map(|one| one.task));
    let is_valid = job.reused_dependency().is_some() && tasks.is_sorted_by(|a, b| a < b);
    ensure(is_valid && job.reused.tasks.0.len() <= TasksReused::RUNS_MAX, || {
        Rejection::internal("reused tasks must ascend, in a bounded number of runs")
    })?;
    let project = &world.tenants[job.project()];
    let used = world.tenants.blobs().usage(job.project());
    let bytes = e.blobs.iter().map(|(_, bytes)| *bytes).fold(used.bytes, u64::saturating_add);
    let fits = bytes <= project.blob_bytes_max() && used.count + e.blobs.len() as u64 <= project.blob_count_max();
    ensure(fits || e.blobs.is_empty(), || Rejection::QuotaExceeded {
        detail: format!(
            "the reused outputs exceed the storage quota of project `{}`; delete old jobs, or raise it",
            project.name
        ),
    })
}

pub fn apply_part(world: &mut World, e: &TasksReused) {
    let job = e.job;
    let project = world.jobs[e.job].project();
    let now = world.now();
    for &(digest, bytes) in &e.blobs {
        world.tenants.blobs_mut().record_of_task(project, job, bytes);
        world.batch.retired_changes.push(RetiredChange::AddBlob(TaskBlob {
            digest,
            bytes,
            job,
            recorded: now.index,
            is_private: false,
        }));
    }
    let rows =
        (world.jobs.reuse_tasks(e)..).zip(&e.tasks).map(|(sequence, &ReusedTask { task, from, agent, ref result })| {
            TaskRow {
                job,
                task,
                batch: Run { first: task, last: task },
                sequence,
                recorded: now.index,
                at: now.at,
                agent,
                attempt: from.attempt,
                number: from.attempt,
                has_succeeded: true,
                outcome: RowOutcome::Result(result[..].into()),
            }
        });
    world.batch.retired_changes.push(RetiredChange::AddRows(rows.collect()));
}

//! A retry that runs only the tasks that did not succeed in an earlier job, and shares the rows and blobs of the others.

use crate::adapter::Adapter;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::{RetiredChange, World};
use alloc::format;
use forge_event::*;

/// The rules cannot read rows or retired jobs. The node that proposes the fact works out `pending` from them, and checks
/// that the earlier job is the project's and has the same tasks.
pub fn admit(world: &World, e: &JobSubmitted, adapter: &dyn Adapter) -> Admitted {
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

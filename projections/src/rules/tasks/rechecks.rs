//! Rechecks: jobs that consist of spot checks of a finished job's tasks.
//!
//! A recheck is metered like any job, and is a dead end: no other job can be made from it or can read its results.

use crate::adapter::Adapter;
use crate::jobs::Job;
use crate::rejection::{Admitted, Rejection, ensure};
use alloc::format;
use forge_event::{JobId, JobSubmitted, Recheck, Verify};

/// Checks the sample of a submitted recheck. Any other job passes.
pub fn admit(e: &JobSubmitted, adapter: &dyn Adapter) -> Admitted {
    let Some(Recheck { tasks, results, .. }) = &e.recheck else { return Ok(()) };
    let is_sample = (1..=Recheck::TASKS_MAX).contains(&tasks.len())
        && tasks.is_sorted_by(|a, b| a.0 < b.0)
        && results.len() == tasks.len();
    let stands_alone = !e.is_open
        && matches!(e.verify, None | Some(Verify::Standard))
        && e.group.is_none()
        && e.after.iter().all(|after| after.reuse.is_none());
    ensure(adapter.tasks().is_some() && is_sample && stands_alone, || {
        Rejection::internal("a recheck has a sorted sample of tasks, is not open, has no group and reuses nothing")
    })
}

/// Checks that another job may be made from this one, or may read its results. `action` describes that in the error.
///
/// # Errors
/// [`Rejection::InvalidTransition`] if the job is a recheck.
pub fn require_ordinary(id: JobId, job: &Job, action: &str) -> Admitted {
    let Some(Recheck { job: original, .. }) = &job.submitted.recheck else { return Ok(()) };
    let reason = format!("{id} is a recheck, which only serves for a comparison; use {original} instead");
    Err(Rejection::invalid_transition(action, reason))
}

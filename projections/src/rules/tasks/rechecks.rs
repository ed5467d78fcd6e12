//! Rechecks: jobs that run a sample of another job's tasks again, so that their outputs can be compared.
//!
//! No rule looks at that comparison, because honest machines can give different bits. A recheck is metered like any
//! job, and is a dead end: no other job can be made from it or can read its results.

use crate::adapter::Adapter;
use crate::jobs::Job;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::scheduling::retry::candidates;
use crate::scheduler::Setbacks;
use crate::world::World;
use alloc::format;
use forge_event::{AgentId, JobId, JobSubmitted, Recheck, ShardIndex};

/// Checks the sample of a submitted recheck. Any other job passes.
pub fn admit(e: &JobSubmitted, adapter: &dyn Adapter) -> Admitted {
    let Some(Recheck { tasks, .. }) = &e.recheck else { return Ok(()) };
    let is_sample = (1..=Recheck::TASKS_MAX).contains(&tasks.len()) && tasks.is_sorted_by(|a, b| a.0 < b.0);
    let stands_alone = !e.is_open && e.group.is_none() && e.after.iter().all(|after| after.reuse.is_none());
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

/// Returns the agent that must not get a task of a recheck: the one that has run it before, if another could run it.
///
/// Once an attempt has been lost, only the rules for retries apply. Together, the two could rule out every agent.
pub fn avoided_agent(world: &World, job: JobId, task: ShardIndex) -> Option<AgentId> {
    let original_agent = world.jobs[job].submitted.recheck.as_ref()?.first_agent(task)?;
    let history = world.scheduler.history(job, task);
    let is_unhindered = history.setbacks == Setbacks::default() && history.stay_min.0 == 0;
    if is_unhindered && candidates(world, job, task).any(|agent| agent != original_agent) {
        Some(original_agent)
    } else {
        None
    }
}

//! A project's queue of jobs that are waiting for credits or for accumulator memory.
//!
//! Jobs are funded in order. The functions here keep track of whether the first job in each queue can be funded now, so
//! that deciding a batch never has to search for one.
//!
//! A running job is *starved* if it has tasks to start but its *escrow*, the credits that are reserved for it, does not
//! cover the next one.

use crate::jobs::Fundability;
use crate::rules::base::funding::{CreditWait, may_wait};
use crate::rules::execution;
use crate::world::World;
use forge_event::{JobId, ProjectId};

/// Re-evaluates whether a project can fund its first waiting job.
///
/// Call it whenever the project's credits or quota change, or another job becomes the first to wait.
pub fn refresh(world: &mut World, project: ProjectId) {
    let Some(job) = world.jobs.first_unfunded(project) else {
        return world.jobs.set_fundability(project, Fundability::NotNow);
    };
    // The job is due for a decision if its credits can be reserved. It is also due if it may not wait, and then fails.
    // For a starved job, the rules that meter tasks decide that instead.
    let is_due = match execution::reservation(world, job) {
        Ok(_) => true,
        Err(failure) => !world.jobs[job].is_starved() && !may_wait(world, job, &failure),
    };
    // Re-evaluate a job that has run out of credits, since it may have been waiting for other jobs to return theirs.
    if world.jobs[job].is_starved() {
        world.jobs.request_escrow_review(job);
    }
    // A daily limit starts afresh at midnight, so such a project has to be looked at again then.
    let fundability = if is_due {
        Fundability::Now
    } else if world.tenants[project].quota.credits_per_day.is_some() {
        Fundability::PerhapsAfterMidnight
    } else {
        Fundability::NotNow
    };
    world.jobs.set_fundability(project, fundability);
}

/// Re-evaluates whether a job that is waiting for credits is blocked by its own `max_credits`. Such a job is taken out
/// of its project's queue for credits, so that it does not hold up other jobs.
///
/// Call it whenever the job changes.
pub fn refresh_job(world: &mut World, id: JobId) {
    if world.jobs.is_unfunded(id) {
        let max = world.jobs[id].submitted.limits.max_credits();
        let is_capped = max.is_some_and(|max| execution::would_exceed(world, id, max));
        world.jobs.set_capped(id, is_capped);
        refresh(world, world.jobs[id].project());
    }
}

/// Re-evaluates whether a running job has to wait for credits.
///
/// Call it whenever the job's escrow, its leases or its queued shards may have changed.
pub fn refresh_escrow(world: &mut World, id: JobId) {
    match execution::refresh_escrow(world, id) {
        CreditWait::Unaffected => {}
        CreditWait::Waiting => refresh_job(world, id),
        CreditWait::Ended => refresh(world, world.jobs[id].project()),
    }
}

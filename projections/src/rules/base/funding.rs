//! The limits on funding a job that do not depend on how the job is priced.
//!
//! A job's *escrow* is the credits that are reserved for it. An *accumulator* is the running aggregate of a stage's
//! results, and a project has a quota for the memory of its accumulators.

use crate::jobs::Job;
use crate::ledger::Account;
use crate::world::World;
use forge_event::{CreditLimit, Failure, JobId};

/// Whether a running job has to wait in its project's queue for credits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CreditWait {
    /// The job was not waiting, and still is not.
    Unaffected,
    /// The job has begun to wait, or is still waiting.
    Waiting,
    /// The job has just stopped waiting.
    Ended,
}

/// Returns whether a job whose credits or memory cannot be reserved, for the reason `failure`, should wait instead of
/// failing. It waits if its client has allowed that, or if it is over a quota only because of its project's other jobs.
pub fn may_wait(world: &World, id: JobId, failure: &Failure) -> bool {
    match *failure {
        Failure::NoPrice(_) => false,
        _ if world.jobs[id].submitted.allow_wait => true,
        // `others` is set only if the job would fit into the quota on its own.
        Failure::AccumulatorQuota { others, .. } => others.is_some(),
        // For the quotas on reserved credits and on credits per day, test this job's own total against the quota.
        Failure::Credits { cost, limit: CreditLimit::Quota { max, .. }, .. } => {
            world.ledger.balance(Account::JobEscrow(id)).unsigned_abs() + cost.0 <= max.0
        }
        Failure::Credits { project, cost, limit: CreditLimit::Today(_), .. } => {
            world.tenants[project].quota.credits_per_day.is_some_and(|max| world.jobs[id].charged + cost.0 <= max.0)
        }
        _ => false,
    }
}

/// Checks that the memory for aggregating the results of a job's current stage (its accumulator) fits into the
/// project's quota.
///
/// A running job may exceed the quota as long as the *other* jobs are within it, since jobs could otherwise deadlock
/// waiting for one another. All jobs together stay below twice the quota.
pub fn check_accumulator_quota(world: &World, job: &Job) -> Result<(), Failure> {
    let id = job.project();
    let quota = world.tenants[id].accumulator_bytes_max();
    // `job.accumulator_bytes` covers the job's funded stages, which do not include the current one yet.
    let own_bytes = job.accumulator_bytes + job.current_stage().1.accumulator_bytes;
    let others = world.jobs.load(id).accumulator_bytes - job.accumulator_bytes;
    // A job that has been funded before is running, so only the other jobs count.
    let counted_bytes = if job.funding.is_some() { others } else { others + own_bytes };
    if own_bytes > quota || counted_bytes > quota {
        // Blame the other jobs only if this one would fit without them.
        let others = if own_bytes <= quota { Some(others) } else { None };
        return Err(Failure::AccumulatorQuota { project: id, bytes: own_bytes, quota, others });
    }
    Ok(())
}

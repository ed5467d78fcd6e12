//! Decisions that admit jobs and finish them.
//!
//! A job is *admitted* when its first stage is *funded*, which reserves credits in the job's *escrow*.
//! `execution::reservation` returns the credits to reserve for the current stage, or why that is not possible now. A
//! job has been *reduced* once it has its result document.

use crate::rules::base::decider::Decider;
use crate::rules::base::funding::may_wait;
use crate::rules::base::jobs::fail;
use crate::rules::base::payments::release_escrow;
use crate::rules::base::unmet_requirement::too_large_task;
use crate::rules::execution;
use forge_event::{
    CreditReserved, Credits, DurationMs, Failure, JobAdmitted, JobCancelRequested, JobCancelled, JobId, JobSucceeded,
};

/// Finishes the jobs whose result documents arrived in this batch.
pub fn successes(d: &mut Decider<'_>) {
    let reduced = d.world.jobs.newly_reduced().to_vec();
    for id in reduced {
        d.working_on(id);
        // A job that an earlier step of this batch has ended is skipped.
        let Some((job, result)) = d.world.jobs.unfinished(id).and_then(|job| Some((job, job.result.as_ref()?))) else {
            continue;
        };
        // A critical job requires every result to be confirmed. It fails if some checks were missed, because
        // confirmations by a discredited agent could not be repeated.
        if job.is_critical() && d.world.verification.of_job(id).missed_count > 0 {
            fail(d, id, Failure::Unconfirmed);
            continue;
        }
        // The number of results that passed only the hub's structural checks, without a confirmation.
        let structural = job.shard_count.saturating_sub(execution::confirmed_count(&d.world, id));
        let digest = result.digest;
        let bytes = result.bytes;
        // This digest covers the events that accepted the job's results or took them back.
        let evidence = job.evidence;
        d.emit(JobSucceeded { job: id, digest, bytes, structural, evidence });
        release_escrow(d, id);
    }
}

/// Cancels the jobs whose clients requested it in this batch.
pub fn cancellations(d: &mut Decider<'_>) {
    let requests = d.world.jobs.cancel_requests().to_vec();
    for (_, JobCancelRequested { job, reason }) in requests {
        d.working_on(job);
        if d.world.jobs.unfinished(job).is_some() {
            d.emit(JobCancelled { job, reason });
            release_escrow(d, job);
        }
    }
}

/// Fails the jobs that were marked for failure in this event batch, for example because their planning failed or
/// because they triggered a bug in the rules.
pub fn failures(d: &mut Decider<'_>) {
    let pending_failures = d.world.jobs.pending_failures().to_vec();
    for pending in pending_failures {
        d.working_on(pending.job);
        execution::fail_unless_misled(d, pending.job, pending.failure);
    }
}

/// Fails the jobs whose deadline has passed.
pub fn missed_deadlines(d: &mut Decider<'_>) {
    while let Some((_, job)) =
        d.world.jobs.next_deadline(d.world.cluster.timeline()).filter(|(deadline, _)| *deadline <= d.world.at)
        && !d.is_full()
    {
        d.working_on(job);
        let limit_ms = d.world.jobs[job].submitted.limits.deadline_ms().unwrap_or(0);
        fail(d, job, Failure::Deadline(DurationMs(limit_ms)));
    }
}

/// Reserves credits for the stages that were planned in this event batch. A job whose stage cannot be funded either
/// waits or fails.
pub fn admissions(d: &mut Decider<'_>) {
    let planned = d.world.jobs.newly_planned().to_vec();
    for id in planned {
        d.working_on(id);
        let Some(job) = d.world.jobs.unfinished(id) else { continue };
        if let Some(failure) = too_large_task(&d.world, job, job.current_stage().1) {
            fail(d, id, failure);
            continue;
        }
        match execution::reservation(&d.world, id) {
            Ok(amount) => fund(d, id, amount),
            // `fund_waiting` comes back to the job.
            Err(failure) if may_wait(&d.world, id, &failure) => {}
            Err(failure) => fail(d, id, failure),
        }
    }
}

/// Funds the waiting stages that their projects can now afford, and fails those that may wait no longer.
pub fn fund_waiting(d: &mut Decider<'_>) {
    // A project is listed as fundable if there is something to decide about its first waiting job. Either the credits
    // are there now, or they are not and the job may not wait for them, in which case the job fails.
    while let Some(project) = d.world.jobs.first_fundable_project()
        && !d.is_full()
    {
        let job = d.world.jobs.first_unfunded(project).expect("a fundable project has an unfunded job");
        d.working_on(job);
        match execution::reservation(&d.world, job) {
            Ok(amount) => fund(d, job, amount),
            Err(failure) => fail(d, job, failure),
        }
    }
}

/// Reserves credits for a job, and admits the job if this is its first reservation.
fn fund(d: &mut Decider<'_>, job: JobId, amount: Credits) {
    let is_new = d.world.jobs[job].funding.is_none();
    d.emit(CreditReserved { job, project: d.world.jobs[job].project(), amount });
    if is_new {
        d.emit(JobAdmitted { job, reserved: amount });
    }
}

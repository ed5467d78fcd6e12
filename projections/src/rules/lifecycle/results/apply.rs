//! How events about results affect the subsystems.
//!
//! An agent's *chain* is the hash chain of all results that it has delivered, in which each result has a *position*.
//! The agent signs the chain to cover all results up to a position. A lease's *grace period* is how long it survives a
//! disconnect.

use crate::adapter::Adapters;
use crate::aggregation::{Outcome, SIGNATURE_WAIT};
use crate::rules::base::payments;
use crate::rules::execution;
use crate::rules::lifecycle::jobs::retirement;
use crate::rules::lifecycle::scheduling::apply::end_without_result;
use crate::scheduler::LeaseEnd;
use crate::world::World;
use forge_event::{LeaseId, RequeueReason, ResultReceived, ResultRejected, ResultRejection, ResultsSigned};

/// Appends delivered results to their agent's hash chain of results. They are accepted or rejected later in this event
/// batch.
pub fn received(world: &mut World, e: &ResultReceived, adapters: &dyn Adapters) {
    // Allow the lease's whole grace period for the signature, in case the agent disconnects between delivering and
    // signing.
    let first_lease = LeaseId { job: e.job, shard: e.shards.0[0].first, attempt: e.attempt };
    let grace = world.scheduler.leases().find(e.agent, first_lease).map(|grant| grant.grace(&world.cluster, world.at));
    let wait = grace.unwrap_or(SIGNATURE_WAIT).max(SIGNATURE_WAIT);
    // The deadline for signing is on the lease clock, which stops during outages of the hub.
    let deadline = world.cluster.deadline(world.at.after(wait));
    let now = world.now();
    let submitted = world.jobs.get(e.job).map(|job| &job.submitted);
    // If the job has tasks, their adapter adds to each result where its logs and small files have been stored.
    let tasks = submitted.and_then(|job| adapters.adapter(&job.kind, job.adapter_version)?.tasks());
    world.aggregation.chains_mut().append(e, tasks, deadline, now);
}

/// Records that results were rejected. An invalid result also ends its lease.
pub fn rejected(world: &mut World, e: &ResultRejected) {
    let ResultRejected { job, agent, attempt, ref shards, code } = *e;
    let first = LeaseId { job, shard: shards.0[0].first, attempt };
    // `received` is the event that delivered the results.
    let received = world.aggregation.chains_mut().decide(agent, first, shards.count(), Outcome::Rejected(code));
    world.batch.record_cause(received);
    // Only an invalid result ends the lease. Other rejections, such as that of a duplicate, leave leases as they are.
    if code == ResultRejection::BadResult {
        world.jobs.count_wrong_results(job, shards.count());
        end_without_result(
            world,
            LeaseEnd { agent, job, attempt, shards, freed_by: received },
            RequeueReason::Rejected,
            None,
        );
    }
}

/// Applies an agent's signature of its results. The pay for the accepted ones joins the agent's held earnings, which
/// can still be forfeited and become payable later, and unfinished jobs can use those results.
pub fn signed(world: &mut World, e: &ResultsSigned, adapters: &dyn Adapters) {
    let agent = e.agent;
    let mut results = world.aggregation.chains_mut().sign(e);
    results.retain(|result| result.outcome.is_accepted());
    // An accrual is the transfer that paid for a result when it was accepted.
    for paid in results.chunk_by(|a, b| a.accrual == b.accrual) {
        world.working_on(paid[0].lease.job);
        if let Some(accrual) = paid[0].accrual {
            payments::hold_back(world, agent, accrual, paid.len() as u64);
            // A finished job cannot retire while it has unsigned results, and these may have been its last.
            retirement::refresh(world, paid[0].lease.job);
        }
    }

    // The results of finished jobs have been paid for above, but those jobs have no further use for them.
    results.retain(|result| world.jobs.unfinished(result.lease.job).is_some());
    execution::results_signed(world, agent, &results, adapters);
}

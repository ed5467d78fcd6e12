//! Decisions about results: accepting, rejecting and voiding them.
//!
//! Each delivered result waits in its agent's *chain*, at a numbered *position*, until the agent signs it. An accepted
//! result is paid for at once, by a transfer that is called its *accrual*. If the signature does not arrive in time,
//! the result is *voided*.

use crate::adapter::Adapters;
use crate::aggregation::{Outcome, UnsignedResult};
use crate::rules::base::decider::Decider;
use crate::rules::execution;
use crate::rules::lifecycle::scheduling::revoke::requeue_ended_leases;
use crate::world::World;
use alloc::collections::BTreeMap;
use forge_event::{
    AgentId, AttemptNumber, Class, CreditVoided, JobId, LeaseId, PaidResults, RequeueReason, ResultAccepted,
    ResultRejected, ResultRejection, Runs, ShardIndex, ShardRequeued, TransferId,
};

/// Accepts or rejects every result of this batch, in order of arrival.
pub fn accept_or_reject(d: &mut Decider<'_>) {
    // Applying each decision removes its results from `undecided`.
    while let Some((agent, position)) = d.world.aggregation.chains().undecided().front().copied() {
        let world = &*d.world;
        let mut results = world.aggregation.chains()[agent].unsigned_from(position);
        let first = results.next().expect("an undecided result is in its agent's chain");
        let LeaseId { job, shard, attempt } = first.lease;
        let verdict = judge(world, agent, first, d.adapters);
        // One event covers the following results of the same delivery that have the same verdict.
        let mut shards = Runs::one(shard);
        let alike = results
            .take_while(|next| next.received == first.received && judge(world, agent, next, d.adapters) == verdict);
        for next in alike {
            shards.push(next.lease.shard);
        }
        match verdict {
            Ok(class) => d.emit(ResultAccepted { job, agent, attempt, shards, class }),
            Err(code) => {
                d.emit(ResultRejected { job, agent, attempt, shards, code });
                // Rejecting an invalid result ends its lease, so its shard has to be requeued.
                requeue_ended_leases(d);
            }
        }
    }
}

/// Decides whether a delivered result is accepted, and returns either its class or the reason for rejecting it. A
/// result can be accepted only while its agent holds the lease.
///
/// The class is `Structural` for ordinary work, and `Recomputed` for the result of a spot check. The `match` is on
/// `None` if the agent does not hold the lease, and otherwise on whether the lease is for ordinary work.
fn judge(
    world: &World,
    agent: AgentId,
    result: &UnsignedResult,
    adapters: &dyn Adapters,
) -> Result<Class, ResultRejection> {
    let lease = result.lease;
    let job = world.jobs.unfinished(lease.job).ok_or(ResultRejection::Closed)?;
    let is_done = || world.scheduler.work(lease.job).is_some_and(|work| work.is_accepted(lease.shard));
    match world.scheduler.leases().find(agent, lease).map(|grant| grant.role.is_work()) {
        // The shard already has a result. If this agent still holds a lease, the result came from a competing attempt
        // earlier in this batch, and the lease has yet to be revoked.
        None | Some(true) if is_done() => Err(ResultRejection::Duplicate),
        None => Err(ResultRejection::NoLease),
        // The agent has lost a dispute about one of the job's tasks, so the lease is about to be revoked.
        Some(_) if job.has_outvoted(agent) => Err(ResultRejection::NoLease),
        // Each bit stands for a structural check that the result has failed on arrival.
        Some(_) if result.checks.bits != 0 => Err(ResultRejection::BadResult),
        Some(_) if execution::exceeds_lease(world, result, adapters) => Err(ResultRejection::BadResult),
        Some(true) => Ok(Class::Structural),
        // The lease is not for ordinary work, so it is for a spot check.
        Some(false) => Ok(Class::Recomputed),
    }
}

/// Voids accepted results that their agents did not sign in time, and reverses their payment.
pub fn void_unsigned(d: &mut Decider<'_>) {
    // The current time on the lease clock, which stops during outages of the hub.
    let now = d.world.cluster.deadline(d.world.at);
    loop {
        // Take the agent whose signature is due first. Voiding its overdue results moves it back or off the list.
        let Some((deadline, agent)) = d.world.aggregation.chains().deadlines().next() else { return };
        if deadline > now || d.is_full() {
            return;
        }
        // Group the overdue results by job, by attempt and by whether their shards are requeued, which tasks and spot
        // checks are not. Each group maps its shards to their payments.
        let mut groups: BTreeMap<(JobId, AttemptNumber, bool), BTreeMap<ShardIndex, TransferId>> = BTreeMap::new();
        for (_, result) in d.world.aggregation.chains()[agent].accepted().filter(|(_, result)| result.deadline <= now) {
            let LeaseId { job, shard, attempt } = result.lease;
            let accrual = result.accrual.expect("a result is paid for in the batch that accepts it");
            let is_requeued = result.outcome == Outcome::Accepted;
            groups.entry((job, attempt, is_requeued)).or_default().insert(shard, accrual);
        }
        for ((job, attempt, is_requeued), accruals) in groups {
            d.working_on(job);
            // The shards are requeued before their payment is reversed, because `credit.voided` expects that order. The
            // last argument is `None` because the agent has reported no error.
            if is_requeued && d.world.jobs.unfinished(job).is_some() {
                let shards = Runs::ascending(accruals.keys().copied());
                execution::requeue(
                    d,
                    ShardRequeued { job, shards, reason: RequeueReason::Voided, attempt },
                    agent,
                    None,
                );
            }
            // Each `credit.voided` event reverses part of one accrual.
            let mut by_accrual: BTreeMap<TransferId, Runs> = BTreeMap::new();
            for (shard, accrual) in accruals {
                by_accrual.entry(accrual).or_default().push(shard);
            }
            for (of, shards) in by_accrual {
                d.emit(CreditVoided {
                    job,
                    project: d.world.jobs[job].project(),
                    of,
                    results: alloc::vec![PaidResults { agent, attempt, shards }],
                });
            }
        }
    }
}

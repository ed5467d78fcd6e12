//! Admission of what agents report: results, signatures, failures and logs.
//!
//! An agent's *chain* is the hash chain of all results that it has delivered, in which each result has a *position*.
//! The agent signs the chain to cover all results up to a position. An agent's `epoch` numbers its sessions, so that
//! messages from an earlier session are rejected.

use crate::aggregation::UNSIGNED_COUNT_MAX;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::blobs::check_inline;
use crate::rules::execution;
use crate::world::World;
use forge_event::limits::{ATTEMPT_LOG_BYTES_MAX, JOB_SHARDS_MAX};
use forge_event::{AttemptLogged, LeaseId, ResultReceived, ResultsSigned, ShardReportedFailed};

/// Checks that delivered results come from a current session and are well-formed.
pub fn received(world: &World, e: &ResultReceived) -> Admitted {
    world.agents.require_session(e.agent, e.epoch)?;
    // A result for a retired job is recorded and rejected like any other late one, so that its agent's chain goes on.
    let shard_count = match world.jobs.get(e.job) {
        Some(job) => job.shard_count,
        None if world.jobs.may_be_retired(e.job) => JOB_SHARDS_MAX,
        None => return Err(Rejection::not_found(e.job)),
    };
    let chain = &world.aggregation.chains()[e.agent];
    let count = e.shards.count();
    ensure(e.position == chain.position() + 1, || {
        Rejection::internal("an agent's results must be numbered consecutively, without gaps or repeats")
    })?;
    ensure(chain.unsigned_count() + count <= UNSIGNED_COUNT_MAX, || Rejection::TooManyUnsigned {
        limit: UNSIGNED_COUNT_MAX,
    })?;
    // `e.shards` is a list of ascending ranges. Each entry of `e.results` is one result that the next `count` shards
    // all have.
    let is_valid = e.shards.0.last().is_some_and(|run| u64::from(run.last) < shard_count)
        && e.results.iter().all(|run| run.count > 0)
        && e.results.iter().map(|run| u64::from(run.count)).sum::<u64>() == count;
    ensure(is_valid, || Rejection::internal("there must be one result for each shard, and the shards must exist"))?;
    e.results.iter().try_for_each(|run| check_inline(run.inline.as_deref(), &run.digest, run.bytes))
}

/// Checks that the hash which an agent has signed matches the hub's own hash chain of that agent's results, at a
/// position that is not signed yet.
pub fn signed(world: &World, e: &ResultsSigned) -> Admitted {
    world.agents.require(e.agent)?;
    let last = world.aggregation.chains()[e.agent].get(e.upto);
    ensure(last.is_some_and(|last| last.chain == e.head), || Rejection::BadSignature { position: e.upto })
}

/// Checks that a reported failure refers to the agent's live leases.
pub fn failure(world: &World, e: &ShardReportedFailed) -> Admitted {
    world.agents.require_session(e.agent, e.epoch)?;
    let grant = |shard| world.scheduler.leases().find(e.agent, LeaseId { job: e.job, shard, attempt: e.attempt });
    // A role is `None` if the agent does not hold that lease. The leases need the same role because they end together,
    // and ordinary work is retried differently from a spot check.
    let mut roles = e.shards.iter().map(|shard| grant(shard).map(|grant| grant.role));
    let first_role = roles.next().flatten();
    // A finished job with tasks accepts no failure reports, because the hub has to revoke its leases itself.
    let is_accepted = world.jobs.get(e.job).is_none_or(execution::accepts_failure_reports);
    ensure(first_role.is_some() && is_accepted && roles.all(|role| role == first_role), || {
        Rejection::internal(
            "a failure report must refer to live leases of the reporting agent that all have the same role (such as \
             work or spot check)",
        )
    })
}

/// Checks that an attempt's log is within the size limit and belongs to a live lease.
pub fn attempt_log(world: &World, e: &AttemptLogged) -> Admitted {
    world.agents.require_session(e.agent, e.epoch)?;
    ensure(e.text.len() <= ATTEMPT_LOG_BYTES_MAX, || Rejection::internal("the attempt's log is too long"))?;
    ensure(world.scheduler.leases().holds(e.agent, e.lease()), || {
        Rejection::internal("an attempt's log must refer to a lease that the agent still holds")
    })
}

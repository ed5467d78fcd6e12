//! Admission of what agents report: results, signatures, checkpoints and failures.

use crate::adapter::Adapters;
use crate::aggregation::UNSIGNED_COUNT_MAX;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use forge_event::limits::{ATTEMPT_LOG_BYTES_MAX, CHECKPOINT_STEPS_MAX, INLINE_BYTES_MAX, JOB_SHARDS_MAX};
use forge_event::{
    AttemptLogged, CheckpointReceived, Digest, LeaseId, ResultReceived, ResultsSigned, ShardReportedFailed, Verify,
};

/// Maximum total size of one job's checkpoints.
const CHECKPOINT_BYTES_MAX: u64 = 16 << 20;

/// Checks a result or document that is stored in the log.
pub fn check_inline(inline: Option<&[u8]>, digest: &Digest, bytes: u64) -> Admitted {
    let too_large = || {
        Rejection::invalid(
            "",
            "too_large_inline",
            "a result must be inline and at most 64 KiB; store larger data in blobs",
        )
    };
    let inline = inline.filter(|inline| inline.len() <= INLINE_BYTES_MAX).ok_or_else(too_large)?;
    ensure(inline.len() as u64 == bytes && Digest::of(inline) == *digest, || {
        Rejection::internal("the result does not match its digest")
    })
}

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
    ensure(e.position == chain.position() + 1, || Rejection::internal("result positions must be consecutive"))?;
    ensure(chain.unsigned_count() + count <= UNSIGNED_COUNT_MAX, || Rejection::TooManyUnsigned {
        limit: UNSIGNED_COUNT_MAX,
    })?;
    let is_valid = e.shards.0.last().is_some_and(|run| u64::from(run.last) < shard_count)
        && e.results.iter().all(|run| run.count > 0)
        && e.results.iter().map(|run| u64::from(run.count)).sum::<u64>() == count;
    ensure(is_valid, || Rejection::internal("there must be one result for each shard, and the shards must exist"))?;
    e.results.iter().try_for_each(|run| check_inline(run.inline.as_deref(), &run.digest, run.bytes))
}

/// Checks that the signed hash is part of the agent's chain of results.
pub fn signed(world: &World, e: &ResultsSigned) -> Admitted {
    world.agents.require(e.agent)?;
    let last = world.aggregation.chains()[e.agent].get(e.upto);
    ensure(last.is_some_and(|last| last.chain == e.head), || Rejection::BadSignature { position: e.upto })
}

/// Checks whether a running attempt's checkpoint may be recorded.
pub fn checkpoint(world: &World, e: &CheckpointReceived, adapters: &dyn Adapters) -> Admitted {
    world.agents.require_session(e.agent, e.epoch)?;
    check_inline(Some(&e.inline), &e.digest, e.inline.len() as u64)?;
    let reject = |reason: &str| Rejection::invalid_transition("store the checkpoint", reason);
    let lease = LeaseId { job: e.job, shard: e.shard, attempt: e.attempt };
    let grant = world.scheduler.leases().find(e.agent, lease).ok_or_else(|| reject("the lease has ended"))?;
    ensure(grant.role.is_work(), || reject("the attempt is a spot check"))?;
    // Part of a shard is never recomputed, so only an anchor's checkpoint is trusted, unless the job is unverified.
    let is_trusted = world.agents[e.agent].anchor || world.jobs[e.job].submitted.verify == Some(Verify::None);
    ensure(is_trusted && !world.jobs[e.job].is_critical(), || reject("it could not be verified"))?;
    let (_, remaining) =
        world.remaining_cells(e.job, e.shard, adapters).ok_or_else(|| reject("the shard cannot be resumed"))?;
    let partial = world.aggregation.partial_shards();
    let cells_left = remaining.end - remaining.start;
    let previous_cells = partial.checkpoint(e.job, e.shard).map_or(0, |checkpoint| checkpoint.cells);
    let cells_min = previous_cells.saturating_add(cells_left.div_ceil(CHECKPOINT_STEPS_MAX));
    ensure((cells_min..cells_left).contains(&e.cells), || {
        reject("it is too close to the previous one, or not before the end of the shard")
    })?;
    ensure(e.checks.bits == 0, || reject("it failed validation"))?;
    ensure(partial.checkpoint_bytes(e.job) + e.inline.len() as u64 <= CHECKPOINT_BYTES_MAX, || {
        reject("the job's checkpoints would exceed 16 MiB")
    })
}

/// Checks that a reported failure refers to the agent's live leases.
pub fn failure(world: &World, e: &ShardReportedFailed) -> Admitted {
    world.agents.require_session(e.agent, e.epoch)?;
    let grant = |shard| world.scheduler.leases().find(e.agent, LeaseId { job: e.job, shard, attempt: e.attempt });
    let mut roles = e.shards.iter().map(|shard| grant(shard).map(|grant| grant.role));
    let first_role = roles.next().flatten();
    // A finished job's tasks cannot be reported as failed. Its escrow is released when the hub revokes its last lease,
    // which would never happen if a failure ended that lease first.
    let is_being_stopped = world.jobs.get(e.job).is_some_and(|job| job.ended.is_some() && job.has_tasks());
    ensure(first_role.is_some() && !is_being_stopped && roles.all(|role| role == first_role), || {
        Rejection::internal("a failure must refer to live leases of the agent that have the same role")
    })
}

/// Checks that an attempt's log is within the size limit and belongs to a live lease.
pub fn attempt_log(world: &World, e: &AttemptLogged) -> Admitted {
    world.agents.require_session(e.agent, e.epoch)?;
    ensure(e.text.len() <= ATTEMPT_LOG_BYTES_MAX, || Rejection::internal("the attempt's log is too long"))?;
    ensure(world.scheduler.leases().holds(e.agent, e.lease()), || {
        Rejection::internal("a log must refer to a live lease of the agent")
    })
}

//! Checkpoints of long shards.
//!
//! A shard consists of cells, such as the samples of a simulation, and its agent may report the result of the cells
//! that it has done so far. If the attempt is lost, that result is folded and the next attempt starts after it.
//!
//! To *fold* a result is to merge it into its stage's accumulator. A shard's `cells_done` counts the cells that have
//! been folded from earlier attempts. A checkpoint's `cells` counts from there, which is where its own attempt started,
//! and not from the shard's first cell. An *anchor* is an agent that the operator trusts. A *critical* job needs every
//! result confirmed.

use super::independence::needs_confirmation;
use super::quarantine::is_distrusted;
use super::results::fold;
use crate::adapter::Adapters;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::rules::base::blobs::check_inline;
use crate::rules::base::candidates::candidates;
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use forge_event::limits::CHECKPOINT_STEPS_MAX;
use forge_event::{CheckpointReceived, LeaseId, ShardRequeued, ShardResumed, Verify};

/// Maximum total size of one job's checkpoints.
const CHECKPOINT_BYTES_MAX: u64 = 16 << 20;

/// Checks whether a running attempt's checkpoint may be recorded.
pub fn admit(world: &World, e: &CheckpointReceived, adapters: &dyn Adapters) -> Admitted {
    world.agents.require_session(e.agent, e.epoch)?;
    check_inline(Some(&e.inline), &e.digest, e.inline.len() as u64)?;
    let reject = |reason: &str| Rejection::invalid_transition("store the checkpoint", reason);
    let lease = LeaseId { job: e.job, shard: e.shard, attempt: e.attempt };
    let grant = world.scheduler.leases().find(e.agent, lease).ok_or_else(|| reject("the lease has ended"))?;
    ensure(grant.role.is_work(), || reject("the attempt is a spot check, which has to compute the whole shard"))?;
    // Part of a shard is never recomputed, so only an anchor's checkpoint is trusted, unless the job is unverified.
    let is_trusted = world.agents[e.agent].anchor || world.jobs[e.job].submitted.verify == Some(Verify::None);
    ensure(is_trusted && !is_distrusted(world, e.agent) && !world.jobs[e.job].is_critical(), || {
        reject("it could not be verified, because part of a shard is never recomputed")
    })?;
    // `remaining` is the range of cells that this attempt has to compute.
    let (_, remaining) =
        world.remaining_cells(e.job, e.shard, adapters).ok_or_else(|| reject("the shard cannot be resumed"))?;
    let partial = world.aggregation.partial_shards();
    let cells_left = remaining.end - remaining.start;
    let previous_cells = partial.checkpoint(e.job, e.shard).map_or(0, |checkpoint| checkpoint.cells);
    // Each checkpoint has to advance by a fixed fraction of the attempt's cells, which limits their number.
    let cells_min = previous_cells.saturating_add(cells_left.div_ceil(CHECKPOINT_STEPS_MAX));
    ensure((cells_min..cells_left).contains(&e.cells), || {
        reject("it is too close to the previous checkpoint, or not before the end of the shard")
    })?;
    // Each bit stands for a structural check that the checkpoint has failed on arrival.
    ensure(e.checks.bits == 0, || reject("it failed validation"))?;
    ensure(partial.checkpoint_bytes(e.job) + e.inline.len() as u64 <= CHECKPOINT_BYTES_MAX, || {
        reject("the job's checkpoints would exceed 16 MiB")
    })
}

/// Returns the decisions that resume those shards whose interrupted attempt left a checkpoint.
pub fn resumable(world: &World, e: &ShardRequeued) -> Vec<ShardResumed> {
    let recall = world.verification.recalls().of_job(e.job);
    let resume = |shard| {
        let partial = world.aggregation.partial_shards().get(e.job, shard)?;
        let checkpoint = partial.checkpoint.as_ref().filter(|checkpoint| checkpoint.attempt == e.attempt)?;
        // The next attempt skips the cells that were folded earlier, and those that this checkpoint adds.
        let from = partial.cells_done + checkpoint.cells;
        // Resume only if the attempt was interrupted rather than wrong. An orphaned shard has had its first cells
        // recalled, so it has to start over.
        if !e.reason.leaves_checkpoints() || recall.is_some_and(|recall| recall.is_orphaned(shard)) {
            return None;
        }
        // Do not resume the shard if any eligible agent's result would need confirmation, because a result for part of
        // a shard cannot be confirmed. That need depends only on an agent's provider and on whether it is an anchor, so
        // one agent of each combination is tested.
        let mut tested_combinations = BTreeSet::new();
        for id in candidates(world, e.job, shard) {
            let agent = &world.agents[id];
            if tested_combinations.insert((agent.provider, agent.anchor))
                && needs_confirmation(world, (e.job, shard), id)
            {
                return None;
            }
        }
        Some(ShardResumed { job: e.job, shard, agent: checkpoint.agent, attempt: e.attempt, from })
    };
    e.shards.iter().filter_map(resume).collect()
}

/// Folds the checkpoint of a lost attempt, so that the next attempt starts after it.
pub fn resumed(world: &mut World, e: &ShardResumed, adapters: &dyn Adapters) {
    let checkpoint = world.aggregation.partial_shards_mut().resume(e);
    fold(world, e.job, e.agent, &[e.shard], &checkpoint.inline, adapters);
    world.batch.record_cause(checkpoint.received);
}

/// Discards the checkpoints and partial results of requeued shards, if they can no longer be trusted.
pub fn requeued(world: &mut World, e: &ShardRequeued) {
    // The checkpoints of an attempt that failed or was rejected may be wrong too.
    if !e.reason.leaves_checkpoints() {
        world.aggregation.partial_shards_mut().drop_checkpoints(e.job, &e.shards);
    }
    // An orphan is a shard whose folded first cells were recalled while this attempt was running. It starts over.
    for shard in e.shards.iter() {
        if world.verification.recalls_mut().take_orphan(e.job, shard) {
            world.aggregation.partial_shards_mut().remove(e.job, shard);
        }
    }
}

//! The results of a built-in kind: accepted, signed by their agent, and only then folded into an accumulator.
//!
//! To *fold* a result is to merge it into the running aggregate of its stage. Until it is signed, a result waits in its
//! agent's *chain*, at a numbered *position*. A *spot check* has a result computed again by another agent, whose result
//! is the check's *answer*. To *recall* a result is to take it out of its job, so that its shard runs again. An
//! *anchor* is an agent that the operator trusts.

use super::{billing, independence, quarantine, recall, sampling, spot_checks};
use crate::adapter::Adapters;
use crate::aggregation::{Outcome, SIGNATURE_WAIT, UnsignedResult};
use crate::jobs::Progress;
use crate::rules::base::jobs::{add_evidence, advance};
use crate::rules::base::results::{end_accepted_leases, mark_accepted};
use crate::verification::SignedResult;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{AgentId, Class, JobId, LeaseId, ResultAccepted, ShardIndex, ShardRequeued};

/// Bills for accepted results, and ends their leases.
pub fn accepted(world: &mut World, e: &ResultAccepted) {
    let is_spot_check = e.class == Class::Recomputed;
    let outcome = if is_spot_check { Outcome::AcceptedSpotCheck } else { Outcome::Accepted };
    let end = mark_accepted(world, e, outcome);
    billing::bill(world, e);
    end_accepted_leases(world, e, end);

    if is_spot_check {
        // The result of a spot check counts only once it is signed. Reopen the check with a delay, so that another
        // agent gets it only if the signature does not arrive in time.
        let now = world.now();
        for lease in end.leases() {
            world.verification.spot_checks_mut().reopen(lease, SIGNATURE_WAIT, now);
        }
    } else {
        // The results cover all that the checkpoints of these attempts did, so no attempt will resume from those.
        world.aggregation.partial_shards_mut().drop_checkpoints(e.job, &e.shards);
        // This resets the agent's count of consecutive failures.
        world.verification.trust_mut().record_success(e.agent);
    }
}

/// Voids the accepted results of requeued shards that were not signed in time, and returns their agent.
pub fn void(world: &mut World, e: &ShardRequeued) -> AgentId {
    // The event does not name the agent, so search for the one agent that has unsigned results of these attempts. The
    // search goes in order of signature deadline, and usually ends with the first agent.
    let chains = world.aggregation.chains();
    let overdue = chains.deadlines().find_map(|(_, agent)| {
        let is_to_be_voided = |result: &UnsignedResult| {
            result.outcome == Outcome::Accepted
                && (result.lease.job, result.lease.attempt) == (e.job, e.attempt)
                && e.shards.contains(result.lease.shard)
        };
        let results = chains[agent].unsigned().filter(|(_, result)| is_to_be_voided(result));
        let positions: Vec<u64> = results.map(|(position, _)| position).collect();
        if positions.len() as u64 == e.shards.count() { Some((agent, positions)) } else { None }
    });
    let (agent, positions) = overdue.expect("only accepted, unsigned results are voided");
    for position in positions {
        // For explanations, record the event that delivered the result as a cause of this one.
        let received = world.aggregation.chains_mut().void_requeued(agent, position, world.batch.index);
        world.batch.record_cause(received);
    }
    advance(world, e.job, Progress::Voided, e.shards.count());
    // Hash this event into the job's evidence digest, which its `job.succeeded` event reports.
    add_evidence(world, e.job);
    agent
}

/// Processes the accepted results of unfinished jobs that an agent has just signed. Results of spot checks are recorded
/// for comparison. All other results are sampled for spot checks, and merged into their jobs' running aggregates.
pub fn signed(world: &mut World, agent: AgentId, results: &[UnsignedResult], adapters: &dyn Adapters) {
    let mut work: Vec<(SignedResult, &[u8])> = Vec::new();
    let mut spot_check_answers = Vec::new();
    for &UnsignedResult { lease, digest, received, outcome, ref inline, .. } in results {
        let result = SignedResult { agent, lease, digest, received };
        match outcome {
            Outcome::Accepted => work.push((result, inline.as_deref().unwrap_or_default())),
            Outcome::AcceptedSpotCheck => spot_check_answers.push(result),
            // The result is not of a built-in kind.
            _ => {}
        }
    }
    // A rerun is a shard that another agent has failed, and that decides whether that agent is at fault. An anchor's
    // result shows that the shard can be computed, so the failure is blamed on that agent.
    if world.agents[agent].anchor {
        for (result, _) in &work {
            world.verification.trust_mut().resolve_rerun(result.lease.job, result.lease.shard, world.batch.index);
        }
    }
    // Find these shards now, before folding forgets that they were resumed. They are recalled at the end, to be
    // computed again in full.
    let mut unconfirmable_jobs = Vec::new();
    for (result, _) in &work {
        if is_unconfirmable(world, result) {
            unconfirmable_jobs.push(result.lease.job);
        }
    }
    sampling::sample(world, &work, adapters);
    for answer in spot_check_answers {
        spot_checks::answered(world, answer);
    }
    fold_signed(world, agent, &work, adapters);
    for job in unconfirmable_jobs {
        recall::recall_results(world, agent, job, adapters);
    }
}

/// Returns whether a result needs confirmation but cannot get it, because it continues from a checkpoint and so covers
/// only part of its shard.
fn is_unconfirmable(world: &World, result: &SignedResult) -> bool {
    let LeaseId { job, shard, .. } = result.lease;
    world.aggregation.partial_shards().cells_done(job, shard) > 0
        && (quarantine::is_distrusted(world, result.agent)
            || independence::needs_confirmation(world, (job, shard), result.agent))
}

/// Merges an agent's signed results into their jobs' running aggregates, and finishes the stages that they complete.
/// `work` has each result with its bytes.
fn fold_signed(world: &mut World, agent: AgentId, work: &[(SignedResult, &[u8])], adapters: &dyn Adapters) {
    // Consecutive identical results are folded in one step.
    for group in work.chunk_by(|(a, a_bytes), (b, b_bytes)| a.lease.job == b.lease.job && a_bytes == b_bytes) {
        let (first, bytes) = group[0];
        let job = first.lease.job;
        world.working_on(job);
        // An orphan is a resumed shard whose first cells have been recalled. It runs again instead of being folded, and
        // `shards` has all the others.
        let shards = recall::restart_orphans(world, job, group.iter().map(|(result, _)| result.lease.shard).collect());
        fold(world, job, agent, &shards, bytes, adapters);
        // These shards are either complete or about to start over, so the record of their partial progress is obsolete.
        for (result, _) in group {
            world.aggregation.partial_shards_mut().remove(job, result.lease.shard);
        }
        world.jobs.advance(job, Progress::Folded, shards.len() as u64);
        spot_checks::try_finish_stage(world, job);
    }
}

/// Merges the same `result` into a job's running aggregates once for each of `shards`.
pub fn fold(
    world: &mut World,
    id: JobId,
    agent: AgentId,
    shards: &[ShardIndex],
    result: &[u8],
    adapters: &dyn Adapters,
) {
    let job = &world.jobs[id];
    // Group the shards by stage, because shards that are rerun after a recall may belong to earlier stages.
    for group in shards.chunk_by(|a, b| job.stage_number_of(*a) == job.stage_number_of(*b)) {
        let stage = job.stage_number_of(group[0]);
        world.aggregation.fold((id, stage), job.bind(stage, adapters), agent, group, result);
    }
}

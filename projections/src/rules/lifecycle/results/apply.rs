//! How events about results affect the subsystems.

use crate::adapter::Adapters;
use crate::aggregation::{Outcome, SIGNATURE_WAIT, UnsignedResult};
use crate::jobs::Progress;
use crate::rules::base::{blobs, payments};
use crate::rules::builtin::{outsiders, recall, sampling, spot_checks};
use crate::rules::lifecycle::jobs::apply::{add_evidence, advance};
use crate::rules::lifecycle::jobs::retirement;
use crate::rules::lifecycle::scheduling::apply::end_without_result;
use crate::rules::tasks;
use crate::rules::tasks::metering;
use crate::scheduler::{Acceptance, LeaseEnd};
use crate::verification::SignedResult;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{
    AgentId, Class, JobId, LeaseId, RequeueReason, ResultAccepted, ResultReceived, ResultRejected, ResultRejection,
    ResultsSigned, ShardIndex, ShardRequeued, ShardResumed, TrustLevel, Verify,
};

/// Appends results to their agent's chain, to be accepted or rejected later in this batch.
pub fn received(world: &mut World, e: &ResultReceived, adapters: &dyn Adapters) {
    // Allow the lease's whole grace period for the signature, in case the agent disconnects between delivering and
    // signing.
    let first_lease = LeaseId { job: e.job, shard: e.shards.0[0].first, attempt: e.attempt };
    let grace = world.scheduler.leases().find(e.agent, first_lease).map(|grant| grant.grace(&world.cluster, world.at));
    let wait = grace.unwrap_or(SIGNATURE_WAIT).max(SIGNATURE_WAIT);
    let deadline = world.cluster.deadline(world.at.after(wait));
    let now = world.now();
    let submitted = world.jobs.get(e.job).map(|job| &job.submitted);
    let tasks = submitted.and_then(|job| adapters.adapter(&job.kind, job.adapter_version)?.tasks());
    world.aggregation.chains_mut().append(e, tasks, deadline, now);
}

/// Ends the leases of accepted results, and bills for them.
pub fn accepted(world: &mut World, e: &ResultAccepted, adapters: &dyn Adapters) {
    let now = world.now();
    let count = e.shards.count();
    let is_spot_check = e.class == Class::Recomputed;
    let lease = |shard| LeaseId { job: e.job, shard, attempt: e.attempt };
    let finished_tasks = tasks::rows::Finished::read(world, e, adapters);
    let outcome = match finished_tasks {
        Some(_) => Outcome::AcceptedTasks,
        None if is_spot_check => Outcome::AcceptedSpotCheck,
        None => Outcome::Accepted,
    };
    let received = world.aggregation.chains_mut().decide(e.agent, lease(e.shards.0[0].first), count, outcome);
    world.batch.because(received);
    let end = LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: received };
    match &finished_tasks {
        Some(finished_tasks) => {
            metering::bill_results(world, end, &finished_tasks.outcomes);
            finished_tasks.note_outlasting(world, end);
        }
        None => payments::bill(world, e),
    }
    blobs::forget_uploads(world, end);

    // A dishonest agent can answer instantly, so only trusted agents with checked results update the timing profile.
    let job = &world.jobs[e.job];
    let is_checked = job.submitted.verify != Some(Verify::None) || world.agents[e.agent].anchor;
    let is_reference = is_checked && world.verification.trust()[e.agent].trust_level == TrustLevel::Trusted;
    let turnaround_ms = world.scheduler.accept(e, received, job, Acceptance { now, is_reference });

    if is_spot_check {
        world.jobs.advance(e.job, Progress::Released, count);
        // The result of a spot check counts only once it is signed. Reopen the check with a delay, so that another
        // agent gets it only if the signature does not arrive in time.
        for shard in e.shards.iter() {
            world.verification.spot_checks_mut().reopen(lease(shard), SIGNATURE_WAIT, now);
        }
    } else {
        advance(world, e.job, Progress::Accepted { turnaround_ms }, count);
        add_evidence(world, e.job);
        world.aggregation.partial_shards_mut().drop_checkpoints(e.job, &e.shards);
        match finished_tasks {
            Some(finished_tasks) => finished_tasks.record(world, end, adapters),
            None => world.verification.trust_mut().record_success(e.agent),
        }
    }
}

/// Records that results were rejected. An invalid result also ends its lease.
pub fn rejected(world: &mut World, e: &ResultRejected) {
    let ResultRejected { job, agent, attempt, ref shards, code } = *e;
    let first = LeaseId { job, shard: shards.0[0].first, attempt };
    let received = world.aggregation.chains_mut().decide(agent, first, shards.count(), Outcome::Rejected(code));
    world.batch.because(received);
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
        let received = world.aggregation.chains_mut().void_requeued(agent, position, world.batch.index);
        world.batch.because(received);
    }
    advance(world, e.job, Progress::Voided, e.shards.count());
    add_evidence(world, e.job);
    agent
}

/// Settles the results that a signature covers: holds back their pay, samples them for spot checks and folds them.
pub fn signed(world: &mut World, e: &ResultsSigned, adapters: &dyn Adapters) {
    let agent = e.agent;
    let mut results = world.aggregation.chains_mut().sign(e);
    results.retain(|result| result.outcome.is_accepted());
    for paid in results.chunk_by(|a, b| a.accrual == b.accrual) {
        world.working_on(paid[0].lease.job);
        if let Some(accrual) = paid[0].accrual {
            payments::hold_back(world, agent, accrual, paid.len() as u64);
            retirement::refresh(world, paid[0].lease.job);
        }
    }

    results.retain(|result| world.jobs.unfinished(result.lease.job).is_some());
    let mut work: Vec<(SignedResult, &[u8])> = Vec::new();
    let mut spot_check_answers = Vec::new();
    for &UnsignedResult { lease, digest, received, outcome, ref inline, .. } in &results {
        let result = SignedResult { agent, lease, digest, received };
        match outcome {
            Outcome::Accepted => work.push((result, inline.as_deref().unwrap_or_default())),
            Outcome::AcceptedSpotCheck => spot_check_answers.push(result),
            // The results of tasks were recorded when they were accepted, and are not folded.
            _ => {}
        }
    }
    if world.agents[agent].anchor {
        for (result, _) in work.iter() {
            world.verification.trust_mut().resolve_probe(result.lease.job, result.lease.shard, world.batch.index);
        }
    }
    // A result that covers only part of a shard cannot be confirmed. Note such shards now, before folding forgets that
    // they were resumed. They are recalled at the end, to be computed again in full.
    let shards = work.iter().map(|(result, _)| (result.lease.job, result.lease.shard));
    let resumed = shards.filter(|(job, shard)| world.aggregation.partial_shards().cells_done(*job, *shard) > 0);
    let unconfirmable = Vec::from_iter(resumed.filter(|shard| outsiders::needs_confirmation(world, *shard, agent)));
    sampling::sample(world, &work, adapters);
    for answer in spot_check_answers {
        spot_checks::answered(world, answer);
    }

    // Consecutive identical results are folded in one step.
    for group in work.chunk_by(|(a, a_bytes), (b, b_bytes)| a.lease.job == b.lease.job && a_bytes == b_bytes) {
        let (first, bytes) = group[0];
        let job = first.lease.job;
        world.working_on(job);
        let shards = recall::restart_orphans(world, job, group.iter().map(|(result, _)| result.lease.shard).collect());
        fold(world, job, agent, &shards, bytes, adapters);
        for (result, _) in group {
            world.aggregation.partial_shards_mut().remove(job, result.lease.shard);
        }
        world.jobs.advance(job, Progress::Folded, shards.len() as u64);
        spot_checks::try_finish_stage(world, job);
    }
    for (job, _) in unconfirmable {
        recall::recall_results(world, agent, job, adapters);
    }
}

/// Folds the checkpoint of a lost attempt, so that the next attempt starts after it.
pub fn resumed(world: &mut World, e: &ShardResumed, adapters: &dyn Adapters) {
    let checkpoint = world.aggregation.partial_shards_mut().resume(e);
    fold(world, e.job, e.agent, &[e.shard], &checkpoint.inline, adapters);
    world.batch.because(checkpoint.received);
}

/// Folds the same result into a job's accumulators once for each of `shards`.
fn fold(world: &mut World, id: JobId, agent: AgentId, shards: &[ShardIndex], result: &[u8], adapters: &dyn Adapters) {
    let job = &world.jobs[id];
    // Group the shards by stage, because shards that are rerun after a recall may belong to earlier stages.
    for group in shards.chunk_by(|a, b| job.stage_number_of(*a) == job.stage_number_of(*b)) {
        let stage = job.stage_number_of(group[0]);
        world.aggregation.fold((id, stage), job.bind(stage, adapters), agent, group, result);
    }
}

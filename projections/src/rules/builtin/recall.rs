//! Taking a discredited agent's results out of unfinished jobs, and repairing the stages that were planned from them.
//!
//! By the time that an agent is caught, its results have been folded, and a result cannot be subtracted from an
//! accumulator. A stage therefore keeps several accumulators, called partitions, and all results of one agent are in
//! one of them. A recall drops that partition. All shards in it run again, including those of honest agents.
//!
//! That is not enough if a later stage was planned from the dropped results. Starting the job again would waste all of
//! the later work, although the results may well have been right. So the earlier stage is only *doubted*: the hub
//! remembers the digest of its results, and lets the later stages carry on.
//!
//! For example, a job is in stage 2 when agent A is removed, and A has computed shards 3 and 7 of stage 1. Those two
//! shards run again, along with the rest of A's partition. Once the job has nothing else left to do, [`compare_stages`]
//! computes the digest of stage 1 again:
//!
//! * If the digest is the same, A's results were right, and stage 2 stands.
//! * If it differs, stage 2 is discarded and planned again. What the job has paid for stage 2 is refunded or counts
//!   towards the new plan.
//!
//! A wrong plan can also make shards impossible to compute. While an earlier stage is doubted, such shards are
//! [skipped] instead of failing the job, and the doubted stage then counts as changed.
//!
//! A shard that was resumed from a checkpoint may have lost only its first cells. If an attempt at its remaining cells
//! is under way, the shard is called an *orphan*, and starts from its first cell once that attempt has ended.

use super::billing::refund_discarded_stages;
use super::spot_checks;
use crate::adapter::Adapters;
use crate::aggregation::StageAccumulators;
use crate::collections::ShardSet;
use crate::jobs::{BoundStage, JobState, Progress};
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::advance;
use crate::rules::base::recall::{is_recallable, mark_recalled, undo_progress};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{AgentId, Digest, JobId, Run, Runs, ShardIndex, ShardSkipped, StagesCompared};

/// Discards an agent's results in a job, along with other agents' results that were merged into the same running
/// aggregates. The next decisions requeue those shards. Does nothing once the job has a result document.
///
/// Unsigned results are not affected. A removed agent can no longer sign them, so they are voided as usual.
pub fn recall_results(world: &mut World, agent: AgentId, id: JobId, adapters: &dyn Adapters) {
    world.working_on(id);
    if !is_recallable(world, id) {
        return;
    }
    let stages: Vec<u16> = world.jobs[id].valid_stages().map(|(number, _)| number).collect();
    // The checkpoints of the agent's running attempts cannot be trusted either.
    for grant in world.scheduler.leases().of(agent).iter().filter(|grant| grant.job == id) {
        world.aggregation.partial_shards_mut().drop_checkpoints(id, &grant.shards);
    }
    for (position, &stage) in stages.iter().enumerate() {
        if !world.aggregation.accumulators().has_results_of((id, stage), agent) {
            continue;
        }
        // If a later stage was planned from this one, keep its current results to compare them with the rerun. Do so
        // only at the first recall, after which the accumulators no longer hold what that plan was based on.
        let is_first_doubt = position + 1 < stages.len()
            && world.verification.recalls().doubted_stages(id).all(|(doubted, _)| doubted != stage);
        let earlier_results = if is_first_doubt { world.aggregation.accumulators().of_stage(id, stage) } else { None };
        // A removed or suspended agent gets no more leases, so its partition can go to a newcomer.
        let is_leaving = world.verification.trust()[agent].lease_limit() == 0;
        // A bound stage is the stage together with its adapter's code for accumulators.
        let bound_stage = world.jobs[id].bind(stage, adapters);
        // `dropped` has the shards of the dropped partitions, and `authors` how many of them each agent had computed.
        // Those agents help to pay for the reruns if the verification budget falls short.
        let (dropped, authors) =
            world.aggregation.accumulators_mut().recall((id, stage), bound_stage, agent, is_leaving);
        world.verification.recalls_mut().add_replaced(id, authors);
        // A stage with a single accumulator loses all of its folded shards.
        let dropped = dropped.unwrap_or_else(|| folded_shards(world, id, bound_stage.stage.shards));
        if !dropped.is_empty()
            && let Some(earlier_results) = earlier_results
        {
            world.verification.recalls_mut().doubt((id, stage), Some(digest_of_results(bound_stage, &earlier_results)));
        }
        rerun(world, id, dropped);
    }
}

/// Returns the shards of a stage whose results have been merged into its running aggregate. This has to be
/// reconstructed for a stage with a single aggregate, which does not record its shards.
fn folded_shards(world: &World, id: JobId, stage: Run) -> ShardSet {
    // Start with the accepted shards, leave out those that are unsigned or already recalled, and add the resumed ones,
    // whose first cells have been folded.
    let mut folded = world.scheduler.work(id).expect("the job is unfinished and admitted").done().within(stage);
    for result in world.aggregation.chains().awaiting_signature(id) {
        folded.remove(one(result.lease.shard));
    }
    if let Some(recall) = world.verification.recalls().of_job(id) {
        for run in recall.unqueued() {
            folded.remove(run);
        }
    }
    for shard in world.aggregation.partial_shards().resumed(id) {
        if (stage.first..=stage.last).contains(&shard) {
            folded.insert(one(shard));
        }
    }
    folded
}

fn one(shard: ShardIndex) -> Run {
    Run { first: shard, last: shard }
}

/// Returns the digest of all results of a stage, whichever agents delivered them.
///
/// The digest may depend on where checkpoints have split a shard. A rerun can then change the digest although the
/// results were right, in which case later stages are rerun needlessly.
fn digest_of_results(stage: BoundStage<'_>, results: &StageAccumulators) -> Digest {
    let merged = results.merged(|bytes| stage.decode_accumulator(bytes));
    Digest::of(&merged.expect("an adapter decodes the accumulators that it encoded").encode())
}

/// Arranges for shards whose results were dropped to be run again.
fn rerun(world: &mut World, id: JobId, mut dropped: ShardSet) {
    if dropped.is_empty() {
        return;
    }
    // A shard that was resumed from a checkpoint has lost only its first cells. It is still queued or running, so it
    // must not be requeued with the others, but it has to start again from its first cell.
    let work = world.scheduler.work(id).expect("the job is unfinished and admitted");
    for shard in
        world.aggregation.partial_shards().resumed(id).filter(|shard| dropped.contains(*shard)).collect::<Vec<_>>()
    {
        dropped.remove(one(shard));
        // A shard that is waiting for its next attempt only has to forget its progress.
        if work.wait(shard).is_some() {
            world.aggregation.partial_shards_mut().remove(id, shard);
        } else {
            // An attempt at the remaining cells is under way. Mark the shard to start over once that has ended.
            world.verification.recalls_mut().add_orphan(id, shard);
        }
    }
    let shards = Runs(dropped.runs().collect());
    // The shards are listed for a later decision to requeue. Their spot checks concern results that no longer exist,
    // and the job must stop counting them as folded, or its stage could finish without them.
    mark_recalled(world, id, &shards);
    spot_checks::forget(world, id, &shards);
    if !shards.is_empty() {
        undo_progress(world, id, &shards);
    }
}

/// Takes `shards` whose results have just been signed, and returns those whose results can be used.
///
/// The others are *orphans*: they resumed from a checkpoint whose results were discarded while they ran. They are
/// marked to run again from the beginning.
pub fn restart_orphans(world: &mut World, id: JobId, mut shards: Vec<ShardIndex>) -> Vec<ShardIndex> {
    let orphans: Vec<ShardIndex> =
        shards.extract_if(.., |shard| world.verification.recalls_mut().take_orphan(id, *shard)).collect();
    if !orphans.is_empty() {
        let orphans = Runs::unsorted(orphans);
        // Unlike in `rerun`, there is no progress to undo, because these results were never counted as folded.
        mark_recalled(world, id, &orphans);
        spot_checks::forget(world, id, &orphans);
    }
    shards
}

/// Counts shards as done although they have no result, because they keep failing and their stage may have been planned
/// from wrong results. Also makes sure that the stage will be discarded and planned again.
pub fn skipped(world: &mut World, e: &ShardSkipped) {
    let stage = world.jobs[e.job].stage_number_of(e.shards.0[0].first);
    let doubted =
        world.verification.recalls().doubted_before(e.job, stage).expect("only shards of a doubted plan are skipped");
    // Without a digest to compare with, the doubted stage counts as changed, which discards the later stages.
    world.verification.recalls_mut().doubt((e.job, doubted), None);
    for shard in e.shards.iter() {
        let wait = world.scheduler.work(e.job).and_then(|work| work.wait(shard));
        world.batch.record_cause(wait.expect("a skipped shard has just been requeued").origin);
        world.scheduler.finish(e.job, &world.jobs[e.job], one(shard));
        world.aggregation.partial_shards_mut().remove(e.job, shard);
    }
    advance(world, e.job, Progress::Skipped, e.shards.count());
    // These may have been the job's last shards, in which case its doubted stage can now be compared.
    spot_checks::try_finish_stage(world, e.job);
}

/// Checks whether rerunning some shards of an earlier stage has changed that stage's results, from which later stages
/// were planned. This happens once the job has nothing else left to do.
///
/// If a stage has changed, the later stages are discarded. What the job paid for them is refunded, or counts towards
/// the stages that replace them.
pub fn compare_stages(d: &mut Decider<'_>) {
    for id in d.world.verification.recalls().jobs_with_doubted_stages() {
        d.working_on(id);
        // A job is `Verifying` once all of its shards, including the reruns, have been folded.
        if d.world.jobs[id].state != JobState::Verifying || spot_checks::is_awaiting_checks(&d.world, id) || d.is_full()
        {
            continue;
        }
        let world = &*d.world;
        let has_changed = |&(stage, earlier_digest): &(u16, Option<Digest>)| {
            let results =
                world.aggregation.accumulators().of_stage(id, stage).expect("a valid stage keeps its results");
            earlier_digest.is_none_or(|earlier_digest| {
                digest_of_results(world.jobs[id].bind(stage, d.adapters), &results) != earlier_digest
            })
        };
        // Only the first stage that has changed matters, because all stages after it are discarded.
        let changed = world.verification.recalls().doubted_stages(id).find(has_changed).map(|(stage, _)| stage);
        d.emit(StagesCompared { job: id, changed });
        if changed.is_some() {
            refund_discarded_stages(d, id);
        }
    }
}

/// Applies the outcome of comparing a job's partly rerun stages with their earlier results. If a stage's results have
/// changed, all later stages are discarded.
pub fn stages_compared(world: &mut World, e: &StagesCompared) {
    world.batch.record_cause(world.verification.recalls().of_job(e.job).expect("the job has a recall").cause);
    world.verification.recalls_mut().clear_doubts(e.job);
    if let Some(changed_stage) = e.changed {
        let project = world.jobs[e.job].project();
        let stages = world.jobs[e.job].valid_stages();
        let later_stages: Vec<(u16, Run)> = stages
            .filter(|(number, _)| *number > changed_stage)
            .map(|(number, stage)| (number, stage.shards))
            .collect();
        for (number, shards) in later_stages {
            // Remember whose results are dropped. Those agents help to pay for the replacements if the verification
            // budget falls short.
            let authors = world.aggregation.accumulators_mut().remove_stage(project, (e.job, number));
            world.verification.recalls_mut().add_replaced(e.job, authors);
            spot_checks::forget(world, e.job, &Runs(alloc::vec![shards]));
        }
        // The stages that replace the discarded ones have to fit within the job's credit limit, so reset the job's
        // reserved total to `funded`, the price of the stages that remain.
        let funded = world.ledger.discard_stages_after(e.job, &world.jobs[e.job], changed_stage);
        world.jobs.discard_stages_after(e.job, changed_stage, funded);
    }
}

//! Opening and closing spot checks, and holding a stage back until its checks are done.
//!
//! A *spot check* has a signed result computed again by another agent, the *verifier*, whose result is an *answer*. A
//! result is first *chosen*, and a decision in the same batch opens its check. An answer that matches is a
//! *confirmation*, and one that differs opens a *dispute*. A *required* check is one that the job waits for, and in
//! which only an anchor or another provider can confirm the result. A *critical* job needs every result confirmed.
//!
//! An *anchor* is an agent that the operator trusts. A verifier is *independent* of an agent if it is an anchor or
//! belongs to another provider, and *credible* unless it has been removed or suspended. A *rerun* is a shard that an
//! agent has failed, and whose success elsewhere shows that agent to be at fault. An agent's *holdback* is the part of
//! its earnings that is still held, and that it can forfeit.
//!
//! `note_evidence(x)` makes event `x` the cause of the changes to trust levels that follow in the batch.

use super::independence::{is_credible, is_independent_of};
use super::quarantine::is_distrusted;
use super::{observations, open_disputes, recall};
use crate::adapter::Adapters;
use crate::rules::base::decider::Decider;
use crate::rules::base::trust::sync_lease_limit;
use crate::scheduler::LeaseEnd;
use crate::verification::{Candidate, CheckOutcome, SignedResult, SpotCheck};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{
    AbandonReason, AgentId, DurationMs, Elapsed, EventIndex, JobId, LeaseId, RequeueReason, Runs, ShardAssigned,
    ShardVerified, SpotCheckAbandoned, SpotCheckChosen, TrustLevel, VerificationSetting, Verify,
};

/// While a job has other work to assign, spot checks of trusted agents' results are delayed until the next multiple of
/// this interval, so that several can be assigned together.
const INTERVAL_MS: u64 = 50;
/// Maximum number of earlier results that one event batch queues for a new spot check, for example because the agent
/// that confirmed them has been found to be dishonest. In that case the remaining results count as missed checks, which
/// the job's result reports.
pub(super) const RECHECKS_MAX: usize = 2048;

/// Opens a spot check for each result that was chosen in this batch.
pub fn open_chosen(d: &mut Decider<'_>) {
    while let Some(first) = d.world.verification.spot_checks().chosen().front().map(|chosen| chosen.result) {
        let agent = first.agent;
        let LeaseId { job, shard, attempt } = first.lease;
        // One event covers the following results of the same agent, job and attempt. Applying it takes them off the
        // list.
        let mut shards = Runs::one(shard);
        let mut last = shard;
        for Candidate { result: next, .. } in d.world.verification.spot_checks().chosen().iter().skip(1) {
            // The event lists its shards in ascending order, so a lower shard has to start another event.
            if (next.agent, next.lease.job, next.lease.attempt) != (agent, job, attempt) || next.lease.shard <= last {
                break;
            }
            last = next.lease.shard;
            shards.push(last);
        }
        d.emit(SpotCheckChosen { job, agent, attempt, shards });
    }
}

/// Opens the spot checks of chosen results.
pub fn chosen(world: &mut World, e: &SpotCheckChosen) {
    let has_other_work = world.scheduler.work(e.job).is_some_and(|work| work.untouched().shard_count() > 0);
    let can_wait = has_other_work && world.verification.trust()[e.agent].trust_level == TrustLevel::Trusted;
    let now = world.elapsed();
    // A check that can wait is put off until the next multiple of the interval, so that several become ready together.
    let ready_at = if can_wait { Elapsed((now.0 / INTERVAL_MS + 1) * INTERVAL_MS) } else { now };
    let mut random = world.batch.random();
    // The share of checks that go to an anchor if one is available.
    let anchor_percent = world.verification.setting(VerificationSetting::AnchorPercent);
    for shard in e.shards.iter() {
        let Candidate { result, last_attempt, is_required } = world.verification.spot_checks_mut().pop_chosen();
        let is_next = (result.agent, result.lease) == (e.agent, LeaseId { job: e.job, shard, attempt: e.attempt });
        assert!(is_next, "spot checks must be opened in the order in which their results were chosen");
        world.batch.record_cause(result.received);
        // The candidate's `last_attempt` includes earlier checks of this result, and the scheduler's includes retries
        // and speculative attempts. This check's attempts are numbered after both.
        let attempt = world.scheduler.history(e.job, shard).last_attempt.max(last_attempt);
        let is_first_check = last_attempt == result.lease.attempt;
        let check = SpotCheck {
            result,
            answers: Vec::new(),
            attempt,
            is_required,
            asked: Vec::new(),
            ready_at: Some(ready_at),
            origin: world.batch.index,
            by_anchor: random.below(100) < anchor_percent || world.verification.trust().is_rerun(e.job, shard),
            seed: random.below(u32::MAX),
            // If the verification budget runs short, the checked agent helps to pay for the check. Allow that only for
            // a result's first check, so that the agent does not pay twice.
            may_share: is_first_check,
        };
        world.verification.spot_checks_mut().add(check);
    }
}

/// If the leases in `e` are for spot checks, records which agent is carrying those checks out. `freed_by` is the event
/// that gave the agent the capacity for them.
pub fn assigned(world: &mut World, e: &ShardAssigned, freed_by: EventIndex) {
    if e.role.is_work() {
        return;
    }
    for shard in e.shards.iter() {
        let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
        let opened_by = world.verification.spot_checks_mut().assign(e.agent, lease);
        // The assignment needed both a ready check and an agent with room, so the later of the two events is its cause.
        world.batch.record_cause(opened_by.max(freed_by));
    }
}

/// Lets other agents take over the spot checks whose leases are about to end without an answer. Leases for ordinary
/// work are ignored.
pub fn reopen_unanswered(world: &mut World, end: LeaseEnd<'_>, reason: RequeueReason) {
    use RequeueReason::{Disallowed, HandedBack, HeldBack, Unfunded};
    let grant = end.leases().next().and_then(|lease| world.scheduler.leases().find(end.agent, lease));
    if grant.expect("only live leases can end").role.is_work() {
        return;
    }
    let now = world.now();
    // If the lease ended before its agent had a fair chance to answer, the check does not count as unanswered.
    let had_no_chance = matches!(reason, HandedBack | HeldBack | Unfunded | Disallowed);
    for lease in end.leases() {
        // The delay is zero because no answer is on its way, so another agent may take the check at once.
        world.verification.spot_checks_mut().reopen(lease, DurationMs(0), now);
        if had_no_chance {
            world.verification.spot_checks_mut().excuse(lease);
        }
    }
}

/// Records the signed result of an agent that has recomputed a shard for a spot check. If it is the first to differ
/// from the checked result, the job counts a wrong result.
pub fn answered(world: &mut World, answer: SignedResult) {
    let now = world.now();
    let LeaseId { job, shard, .. } = answer.lease;
    world.verification.trust_mut().note_evidence(now.index);
    let check = world.verification.spot_checks().get(job, shard);
    let opens_dispute = check.is_some_and(|check| !check.is_disputed() && check.result.digest != answer.digest);
    // An answer is ignored if its check has been closed, or has gone on to a later attempt.
    let was_awaited = world.verification.spot_checks_mut().answer(answer, now);
    if was_awaited && opens_dispute && !world.jobs[job].is_observed(shard) {
        // One of the two results must be wrong, although it is not known yet which. Later answers in the same dispute
        // are not counted again.
        world.jobs.count_wrong_results(job, 1);
    }
    if was_awaited && open_disputes::is_party(world, answer.agent) {
        open_disputes::hold_jobs(world);
    }
}

/// Closes the spot checks of confirmed results.
pub fn verified(world: &mut World, e: &ShardVerified) {
    // The evidence is the events that delivered the matching answers.
    for received in &e.evidence {
        world.batch.record_cause(*received);
    }
    world.verification.trust_mut().note_evidence(world.batch.index);
    for shard in e.shards.iter() {
        let check = world.verification.spot_checks_mut().close(e.job, shard);
        let agent = check.result.agent;
        // The result stops counting as unchecked only if a credible, independent agent's answer has matched it.
        let mut verifiers = check.confirmations().map(|verifier| verifier.agent);
        if verifiers.any(|verifier| is_credible(world, verifier) && is_independent_of(world, verifier, agent)) {
            let stage = stage_of(world, &check.result);
            world.aggregation.accumulators_mut().confirm(stage, agent);
            world.verification.spot_checks_mut().take_unconfirmed(e.job, shard);
        }
        // If the result rests on a single verifier, remember that, in case the verifier is discredited later.
        world.verification.spot_checks_mut().record_verifier(&check);
        add_to_reputation(world, &check);
    }
    world.verification.count_confirmed(e.job, e.shards.count());
    // These may have been the last checks that the stage was waiting for.
    try_finish_stage(world, e.job);
}

/// Counts a confirmed result towards its agent's trust level, and towards the cluster's error rate.
fn add_to_reputation(world: &mut World, check: &SpotCheck) {
    let SignedResult { agent, lease, .. } = check.result;
    if check.confirmations().any(|verifier| may_vouch_for(world, verifier.agent, agent)) {
        // The shard is now known to be computable. If it was a rerun, the agent that failed it is to blame.
        world.verification.trust_mut().resolve_rerun(lease.job, lease.shard, world.batch.index);
    }
    world.verification.record_outcome(&check.result, CheckOutcome::Confirmed);
    // A confirmation also doubles the lease limit of an agent on probation, which the scheduler has to be told.
    world.verification.trust_mut().record_confirmation(agent);
    sync_lease_limit(world, agent);
}

/// Returns whether `verifier`'s confirmation of `agent`'s result is strong enough to blame a third agent for having
/// failed the same shard.
///
/// The verifier must be an anchor (an agent that the operator trusts) or, in a cluster without anchors, belong to
/// another provider than `agent`. Two agents of one provider could otherwise fake a result in order to frame a rival.
fn may_vouch_for(world: &World, verifier: AgentId, agent: AgentId) -> bool {
    let verifier = &world.agents[verifier];
    let agent = &world.agents[agent];
    verifier.anchor || !world.agents.has_anchors() && verifier.provider != agent.provider
}

/// Returns the job and the number of the stage that a result belongs to.
fn stage_of(world: &World, result: &SignedResult) -> (JobId, u16) {
    let LeaseId { job, shard, .. } = result.lease;
    (job, world.jobs[job].stage_number_of(shard))
}

/// Closes spot checks that were given up without confirming or refuting their results. They count as missed, with three
/// exceptions. A quarantined agent's result is recalled, and so is a disputed reading of a volume. A job that needs
/// every result confirmed starts the check again.
pub fn abandoned(world: &mut World, e: &SpotCheckAbandoned, adapters: &dyn Adapters) {
    world.verification.trust_mut().note_evidence(world.batch.index);
    let mut recalled = Vec::new();
    for shard in e.shards.iter() {
        let check = world.verification.spot_checks_mut().close(e.job, shard);
        // `origin` is the event that last made the check ready for an agent.
        world.batch.record_cause(check.origin);
        if is_distrusted(world, check.result.agent) || check.is_disputed() && world.jobs[e.job].is_observed(shard) {
            observations::note_outvoted(world, &check);
            recalled.push(check.result.agent);
            continue;
        }
        // A critical job needs every result confirmed, even an anchor's. Queue the result for a new spot check instead
        // of counting this one as missed.
        if world.jobs[e.job].is_critical() {
            world.verification.spot_checks_mut().choose(check.candidate());
            continue;
        }
        world.verification.count_missed(e.job, 1);
        // If no other agent can check this agent's results, limiting its leases protects no one.
        if e.reason == AbandonReason::NoAgent {
            world.verification.trust_mut().double_lease_limit(check.result.agent);
            sync_lease_limit(world, check.result.agent);
        }
    }
    for agent in recalled {
        recall::recall_results(world, agent, e.job, adapters);
    }
    // An abandoned check no longer holds its stage back, and these may have been the last.
    try_finish_stage(world, e.job);
}

/// Returns whether a job has to wait for spot checks before it moves on.
pub fn is_awaiting_checks(world: &World, id: JobId) -> bool {
    let awaits_all = world.jobs[id].submitted.verify != Some(Verify::None);
    let is_awaited =
        |result: &SignedResult, is_required| awaits_all || is_required || is_distrusted(world, result.agent);
    let checks = world.verification.spot_checks();
    checks.chosen().iter().any(|chosen| chosen.result.lease.job == id && is_awaited(&chosen.result, chosen.is_required))
        || checks.of_job(id).any(|(_, check)| is_awaited(&check.result, check.is_required))
        || open_disputes::holds_back(world, id)
}

/// Finishes a job's stage if all of its results have been merged, no spot check is outstanding, and no rerun stage has
/// yet to be compared with its earlier results. If only such checks remain, the job enters the `Verifying` state.
pub fn try_finish_stage(world: &mut World, id: JobId) {
    let Some(job) = world.jobs.unfinished(id) else { return };
    if !job.is_complete() {
        return;
    }
    // No more results will come, so let each agent's sampler decide whether its last candidate is checked.
    world.verification.spot_checks_mut().flush_samplers(id, world.batch.random());
    // A doubted stage is an earlier one that was partly run again, and has yet to be compared with its old results.
    if is_awaiting_checks(world, id) || world.verification.recalls().doubted_stages(id).next().is_some() {
        world.jobs.await_verification(id);
    } else {
        world.jobs.conclude(id, world.batch.index);
    }
}

/// Withdraws the confirmations that only `verifier` has given, because that agent is no longer trusted, and has those
/// results spot-checked again.
pub fn recheck_confirmed_by(world: &mut World, verifier: AgentId) {
    for (job, results) in world.verification.spot_checks_mut().take_confirmed_by(verifier) {
        world.working_on(job);
        // It is too late for a job that already has its result document.
        if world.jobs[job].result.is_some() {
            continue;
        }
        // Two counts have to be corrected. The stage counts each agent's unchecked results, and only an independent
        // confirmation has reduced that count.
        for Candidate { result, .. } in &results {
            if is_independent_of(world, verifier, result.agent) {
                let stage = stage_of(world, result);
                world.aggregation.accumulators_mut().withdraw_confirmation(stage, result.agent);
            }
        }
        // The results that do not fit into this batch are not checked again, and count as missed checks.
        let room = RECHECKS_MAX.saturating_sub(world.verification.spot_checks().chosen().len());
        for candidate in results.iter().take(room) {
            world.verification.spot_checks_mut().choose(*candidate);
        }
        // The job's report counts every confirmation, so all of these leave it, whether or not they are checked again.
        world.verification.count_withdrawn(job, results.len() as u64);
        world.verification.count_missed(job, results.len().saturating_sub(room) as u64);
        // The job may already be planning its next stage or reducing its results. That has to wait for the new checks.
        if world.jobs[job].is_complete() && is_awaiting_checks(world, job) {
            world.jobs.await_verification(job);
        }
    }
}

/// Drops the spot checks, and the candidates for spot checks, of shards whose results have been discarded.
pub fn forget(world: &mut World, job: JobId, shards: &Runs) {
    world.verification.spot_checks_mut().forget(job, |shard| shards.contains(shard));
}

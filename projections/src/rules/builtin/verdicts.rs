//! Comparing the results of a spot check, and settling disputes.
//!
//! Two different results show that one agent is wrong, but not which. A simple majority would not settle that safely,
//! because one provider can enrol any number of agents and outvote a rival. So ordinary agents can only raise a doubt.
//! Proving a result wrong takes an anchor and a second agent or, in a cluster without anchors, three providers.
//!
//! Each result is one vote, whichever provider it comes from. The *quorum* of a job is the number of results that have
//! to agree: two, unless the client has asked for more. Each time that a check gets an answer, the first row that
//! applies gives its [`Verdict`]:
//!
//! | The results so far | Verdict |
//! |---|---|
//! | All are equal, and a quorum of them is from agents that are still credible | Confirmed |
//! | All are equal, but there are too few | Open: another agent is asked |
//! | They differ, and a quorum that includes an anchor agrees | Settled, with proof |
//! | They differ, and an anchor has answered or could still be asked | Open |
//! | They differ, and a quorum agrees and leads by two votes | Settled. That is proof only if the cluster has no anchors, and three providers agree |
//! | Anything else | Open |
//!
//! For example, A's result is checked by B, which disagrees. If the cluster's anchor then agrees with A, B is proven
//! wrong. Without anchors, C's agreement with A makes it two to one, which is not enough. If D agrees too, B has lost.
//!
//! An agent that is proven wrong is removed. One that loses without proof is quarantined, and so is one that loses over
//! a kind whose results depend on the build of its software. Either way, its results are recalled.
//!
//! If no further agent can be asked, the check is [abandoned](abandon). An anchor's result then wins the dispute, or
//! else that of a majority if the check was required. Failing both, everyone in the dispute is quarantined.
//!
//! An *anchor* is an agent that the operator trusts. An agent is *independent* of another if it is an anchor or belongs
//! to another provider. A *required* check is one that the job waits for, and in which only an anchor or another
//! provider can confirm the result. A *critical* job needs every result confirmed. A check's `result` is the one that
//! is being checked, its `confirmations` are the answers that match it, and its `results` are that result and all
//! answers. `agreeing_min` is the job's quorum.

use super::independence::{is_credible, is_independent_of, provider_of};
use super::trust;
use super::verifiers::Eligibility;
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::fail;
use crate::verification::{SignedResult, SpotCheck};
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AbandonReason, AgentId, AgentProvenWrong, AgentQuarantined, AgentRemoved, Digest, EventIndex, Failure, LeaseId,
    ProviderId, Runs, ShardVerified, SpotCheckAbandoned, TrustReason,
};

/// The number of providers that have to agree to prove a result wrong in a cluster without anchors.
const PROVIDERS_FOR_PROOF: usize = 3;

enum Verdict {
    /// Another agent has to compute the shard.
    Open,
    Confirmed,
    /// The agents have disagreed, and the result with the digest `correct` has won.
    Settled {
        correct: Digest,
        evidence: Evidence,
    },
}

/// How strong the evidence is against the agents whose result has lost a disputed spot check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// Their results are proven wrong, so they are removed.
    Proof,
    /// Their results are probably wrong, so they are quarantined.
    Suspicion,
}

/// Decides whether the answers so far confirm a result, settle a dispute, or leave the check open.
fn verdict(world: &World, check: &SpotCheck) -> Verdict {
    let agreeing_min = world.jobs[check.result.lease.job].agreeing_min();
    if !check.is_disputed() {
        // An agent that has been removed or suspended since it was asked confirms nothing.
        let verifiers = check.results().filter(|result| is_credible(world, result.agent));
        return if verifiers.count() < agreeing_min { Verdict::Open } else { Verdict::Confirmed };
    }

    let mut votes: BTreeMap<Digest, Vec<AgentId>> = BTreeMap::new();
    for result in check.results() {
        votes.entry(result.digest).or_default().push(result.agent);
    }
    let has_anchor = |voters: &Vec<AgentId>| voters.iter().any(|id| world.agents.is_anchor(*id));
    if let Some((correct, _)) = votes.iter().find(|(_, voters)| voters.len() >= agreeing_min && has_anchor(voters)) {
        return Verdict::Settled { correct: *correct, evidence: Evidence::Proof };
    }
    // Keep the check open while an anchor's result awaits support, or an anchor could still be asked.
    let eligibility = Eligibility::of(world, check);
    if votes.values().any(has_anchor) || world.agents.anchors().any(|id| eligibility.allows(id)) {
        return Verdict::Open;
    }

    // With no anchor to ask, a result wins if it leads by two votes.
    let mut ascending_counts: Vec<(usize, Digest)> =
        votes.iter().map(|(digest, voters)| (voters.len(), *digest)).collect();
    ascending_counts.sort_unstable();
    match ascending_counts[..] {
        [.., (runner_up_votes, _), (leader_votes, correct)]
            if leader_votes >= agreeing_min.max(runner_up_votes + 2) =>
        {
            // Where there are anchors, only they can prove a result wrong. Otherwise a client could require something
            // that no anchor has, and have its accomplices outvote a rival.
            let providers: BTreeSet<ProviderId> =
                votes[&correct].iter().filter_map(|id| provider_of(world, *id)).collect();
            let is_proven = !world.agents.has_anchors() && providers.len() >= PROVIDERS_FOR_PROOF;
            Verdict::Settled { correct, evidence: if is_proven { Evidence::Proof } else { Evidence::Suspicion } }
        }
        _ => Verdict::Open,
    }
}

/// Judges the spot checks that got a new answer in this batch.
pub fn judge_answers(d: &mut Decider<'_>) {
    // Confirmed checks are collected instead of being closed one by one, so that several can share an event.
    let mut confirmed = Vec::new();
    let answered = d.world.verification.spot_checks().answered().to_vec();
    for (job, shard) in answered {
        d.working_on(job);
        let Some(check) = d.world.verification.spot_checks().get(job, shard).cloned() else { continue };
        match verdict(&d.world, &check) {
            Verdict::Open => {}
            Verdict::Confirmed => confirmed.push(check),
            Verdict::Settled { correct, evidence } => {
                // Emit the pending confirmations first, because settling a dispute may remove an agent and recall
                // results that these checks refer to.
                confirm(d, core::mem::take(&mut confirmed));
                settle(d, &check, correct, evidence);
            }
        }
    }
    confirm(d, confirmed);
}

/// Returns the `result.received` events that delivered `results`, in ascending order and without duplicates.
fn receiving_events<'a>(results: impl IntoIterator<Item = &'a SignedResult>) -> Vec<EventIndex> {
    results.into_iter().map(|result| result.received).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Confirms results, with one event per job and attempt number.
fn confirm(d: &mut Decider<'_>, mut checks: Vec<Arc<SpotCheck>>) {
    let job_and_attempt = |check: &SpotCheck| (check.result.lease.job, check.result.lease.attempt);
    checks.sort_unstable_by_key(|check| (job_and_attempt(check), check.result.lease.shard));
    // A check that got several answers in this batch may be listed more than once, but can be closed only once.
    checks.dedup_by_key(|check| check.result.lease);
    for alike in checks.chunk_by(|a, b| job_and_attempt(a) == job_and_attempt(b)) {
        let (job, attempt) = job_and_attempt(&alike[0]);
        let shards = Runs::ascending(alike.iter().map(|check| check.result.lease.shard));
        d.emit(ShardVerified {
            job,
            attempt,
            shards,
            // The events that delivered the matching answers.
            evidence: receiving_events(alike.iter().flat_map(|check| check.confirmations())),
        });
        for agent in alike.iter().map(|check| check.result.agent).collect::<BTreeSet<_>>() {
            // The agent may now have enough confirmed results for a higher trust level.
            trust::promote(d, agent);
        }
    }
}

/// Ends a spot check in which agents have disagreed, in favour of the `correct` result. The agents that returned
/// another result are removed or quarantined.
fn settle(d: &mut Decider<'_>, check: &Arc<SpotCheck>, correct: Digest, evidence: Evidence) {
    let LeaseId { job, shard, .. } = check.result.lease;
    demote_losers(d, check, correct, evidence);
    // The check is closed last, because that may finish the stage, which has to wait for the rechecks caused above. If
    // the checked result has just been recalled, its check is closed already.
    if d.world.verification.spot_checks().get(job, shard).is_none() {
        return;
    }
    let is_valid_verifier =
        |verifier: &SignedResult| !check.is_required || is_independent_of(&d.world, verifier.agent, check.result.agent);
    if check.result.digest == correct && check.confirmations().any(is_valid_verifier) {
        confirm(d, alloc::vec![check.clone()]);
    } else {
        // The check is still open but cannot confirm its result, so close it as abandoned. Either the result is an
        // anchor's that nobody has matched, or its agent was removed earlier, so this verdict recalled nothing.
        d.emit(SpotCheckAbandoned { job, shards: Runs::one(shard), reason: AbandonReason::Unanswered });
    }
}

/// Removes or quarantines the agents whose result for a shard of a built-in kind is not the `correct` one.
fn demote_losers(d: &mut Decider<'_>, check: &SpotCheck, correct: Digest, evidence: Evidence) {
    let LeaseId { job, shard, .. } = check.result.lease;
    let (right, wrong): (Vec<&SignedResult>, Vec<&SignedResult>) =
        check.results().partition(|result| result.digest == correct);
    let by_anchor = right.iter().any(|result| d.world.agents[result.agent].anchor);
    // Builds with the same name may still differ in their libraries, so a differing result of such a kind proves
    // nothing.
    let is_reproducible = d.world.jobs[job].is_reproducible();
    for &SignedResult { agent, received, .. } in wrong {
        if d.world.verification.trust().is_removed(agent) {
            continue;
        }
        if evidence == Evidence::Proof && is_reproducible {
            // The number of the provider's agents that have been proven wrong, including this one.
            let strike = d.world.verification.trust().strikes(d.world.agents[agent].provider) + 1;
            d.emit(AgentProvenWrong {
                agent,
                job,
                shard,
                result: received,
                against: receiving_events(right.iter().copied()),
                strike,
            });
            d.emit(AgentRemoved { agent, reason: TrustReason::ProvenWrong });
            // The provider's other agents are suspected only if an anchor supplied the proof. Otherwise three colluding
            // providers could get rid of all their rivals.
            if by_anchor {
                trust::suspect_siblings(d, agent, strike);
            }
        } else {
            // `Refuted` means that an anchor has contradicted a reproducible result. Unlike `Outvoted`, it also makes
            // the agent forfeit its held earnings.
            let reason = if by_anchor && is_reproducible { TrustReason::Refuted } else { TrustReason::Outvoted };
            d.emit(AgentQuarantined { agent, reason });
        }
    }
}

/// Gives up a spot check that no further agent can carry out.
///
/// If the agents so far have disagreed, the result of an anchor (an agent that the operator trusts) wins. Without an
/// anchor, a majority of providers wins if the result had to be confirmed. Failing that, every agent that took part is
/// quarantined.
pub(super) fn abandon(d: &mut Decider<'_>, check: &Arc<SpotCheck>, reason: AbandonReason) {
    let is_disputed = check.is_disputed();
    if is_disputed && let Some(anchor) = check.results().find(|result| d.world.agents.is_anchor(result.agent)) {
        return settle(d, check, anchor.digest, Evidence::Suspicion);
    }
    let world = &*d.world;
    let LeaseId { job, shard, .. } = check.result.lease;
    let majority_count = world.jobs[job].agreeing_min().max(check.results().count() / 2 + 1);
    let has_majority = |result: &&SignedResult| {
        check.results().filter(|other| other.digest == result.digest).count() >= majority_count
    };
    if is_disputed
        && check.is_required
        && let Some(majority) = check.results().find(has_majority)
    {
        return settle(d, check, majority.digest, Evidence::Suspicion);
    }
    // Unanswered checks suggest that the shard cannot be recomputed only if an anchor or several providers were asked.
    // Otherwise a single provider could fail a job just by staying silent.
    let is_irreproducible = reason == AbandonReason::Unanswered
        && check
            .asked
            .iter()
            .any(|id| world.agents[*id].anchor || world.agents[*id].provider != world.agents[check.asked[0]].provider);
    // The job fails if a result that needs confirmation is in doubt, or if the job allows no unconfirmed result.
    let is_fatal = check.is_required && (is_disputed || is_irreproducible || world.jobs[job].is_critical());
    d.emit(SpotCheckAbandoned { job, shards: Runs::one(shard), reason });
    if is_fatal {
        fail(d, job, Failure::Unconfirmed);
    }
    // Nothing shows which side of the dispute is wrong, so all of its agents are quarantined.
    for &SignedResult { agent, .. } in check.results() {
        if is_disputed && !d.world.verification.trust().is_removed(agent) {
            d.emit(AgentQuarantined { agent, reason: TrustReason::Contradicted });
        }
    }
}

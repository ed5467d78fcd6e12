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
//! | They differ about a file on a volume, and an anchor contradicts the checked result | Settled, and nobody is blamed |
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
//! The exception is a dispute about the contents of a volume, for which [nobody is blamed](super::observations).
//!
//! If no further agent can be asked, the check is [abandoned](abandon), and the first row that applies decides:
//!
//! | The results | Outcome |
//! |---|---|
//! | One is an anchor's | The anchor wins |
//! | A majority of those who have not lost a dispute agrees, and either it has several providers or all agents share one | The majority wins |
//! | All but one side have lost a dispute before, and the job is not critical | That side wins |
//! | Anything else | Everyone is quarantined. The job fails if the check was required, or if that changes nothing |
//!
//! So in a fleet of three, two against one settles a shard, unless the two are one provider's and the third is another
//! provider's. A win of the first two sorts also *clears* the winners, if an earlier tie has put them into quarantine.
//!
//! An *anchor* is an agent that the operator trusts. An agent is *independent* of another if it is an anchor or belongs
//! to another provider. A *required* check is one that the job waits for, and in which only an anchor or another
//! provider can confirm the result. A *critical* job needs every result confirmed. A check's `result` is the one that
//! is being checked, its `confirmations` are the answers that match it, and its `results` are that result and all
//! answers. `agreeing_min` is the job's quorum.

use super::independence::{is_credible, is_independent_of, provider_of};
use super::verifiers::Eligibility;
use super::{observations, quarantine, trust};
use crate::rules::base::decider::Decider;
use crate::rules::base::jobs::fail;
use crate::verification::{SignedResult, SpotCheck};
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AbandonReason, AgentId, AgentProvenWrong, AgentQuarantined, AgentReleased, AgentRemoved, Digest, EventIndex,
    Failure, LeaseId, ProviderId, Runs, ShardVerified, SpotCheckAbandoned, TrustLevel, TrustReason,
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

/// Returns whether an agent that is independent enough has matched the checked result.
fn has_valid_verifier(world: &World, check: &SpotCheck) -> bool {
    check.confirmations().any(|verifier| {
        is_credible(world, verifier.agent)
            && if check.is_required {
                is_independent_of(world, verifier.agent, check.result.agent)
            } else {
                quarantine::accepts_verifier(world, &check.result, verifier.agent)
            }
    })
}

/// Returns the results of a check, except those of agents that have been removed or suspended, or have lost a dispute.
fn believed<'c>(world: &'c World, check: &'c SpotCheck) -> impl Iterator<Item = &'c SignedResult> {
    check.results().filter(|result| {
        is_credible(world, result.agent) && !world.verification.trust()[result.agent].has_lost_dispute()
    })
}

/// Returns whether the agents that have returned `digest` could be one provider's attempt to frame another: they all
/// have the same provider, none is an anchor, and some agent in the check has another provider.
fn may_be_framing(world: &World, check: &SpotCheck, digest: Digest) -> bool {
    let provider = |result: &SignedResult| provider_of(world, result.agent);
    let side = || believed(world, check).filter(|result| result.digest == digest);
    BTreeSet::from_iter(side().map(provider)).len() == 1
        && !side().any(|result| world.agents.is_anchor(result.agent))
        && BTreeSet::from_iter(check.results().map(provider)).len() > 1
}

/// Decides whether the answers so far confirm a result, settle a dispute, or leave the check open.
fn verdict(world: &World, check: &SpotCheck) -> Verdict {
    let agreeing_min = world.jobs[check.result.lease.job].agreeing_min();
    if !check.is_disputed() {
        // An agent that has been removed or suspended since it was asked confirms nothing.
        let verifiers = check.results().filter(|result| is_credible(world, result.agent));
        let is_confirmed = verifiers.count() >= agreeing_min && has_valid_verifier(world, check);
        return if is_confirmed { Verdict::Confirmed } else { Verdict::Open };
    }

    let mut votes: BTreeMap<Digest, Vec<AgentId>> = BTreeMap::new();
    for result in check.results() {
        votes.entry(result.digest).or_default().push(result.agent);
    }
    let has_anchor = |voters: &Vec<AgentId>| voters.iter().any(|id| world.agents.is_anchor(*id));
    if let Some((correct, _)) = votes.iter().find(|(_, voters)| voters.len() >= agreeing_min && has_anchor(voters)) {
        return Verdict::Settled { correct: *correct, evidence: Evidence::Proof };
    }
    // An observation that an anchor contradicts is only made again, which needs no proof.
    if world.jobs[check.result.lease.job].is_observed(check.result.lease.shard)
        && !has_anchor(&votes[&check.result.digest])
        && let Some((correct, _)) = votes.iter().find(|(_, voters)| has_anchor(voters))
    {
        return Verdict::Settled { correct: *correct, evidence: Evidence::Suspicion };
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
    if !d.world.jobs[job].is_observed(shard) {
        demote_losers(d, check, correct, evidence);
        clear_winners(d, check, correct);
    } else if check.result.digest != correct {
        return observations::discard(d, check);
    }
    // The check is closed last, because that may finish the stage, which has to wait for the rechecks caused above. If
    // the checked result has just been recalled, its check is closed already.
    if d.world.verification.spot_checks().get(job, shard).is_none() {
        return;
    }
    if check.result.digest == correct && has_valid_verifier(&d.world, check) {
        confirm(d, alloc::vec![check.clone()]);
    } else {
        // The check is still open but cannot confirm its result, so close it as abandoned. Either no suitable agent
        // has matched the result, or its agent was removed earlier, so this verdict recalled nothing.
        d.emit(SpotCheckAbandoned { job, shards: Runs::one(shard), reason: AbandonReason::Unanswered });
    }
}

/// Releases the agents that an unsettled dispute has put into quarantine, if they have now returned the `correct` result
/// together with another agent, and cannot have arranged that among one provider's agents.
fn clear_winners(d: &mut Decider<'_>, check: &SpotCheck, correct: Digest) {
    let winners = Vec::from_iter(check.results().filter(|result| result.digest == correct).map(|result| result.agent));
    if winners.len() < 2
        || d.world.jobs[check.result.lease.job].is_critical()
        || may_be_framing(&d.world, check, correct)
    {
        return;
    }
    for agent in winners {
        let reputation = &d.world.verification.trust()[agent];
        if reputation.is_contradicted() && !reputation.is_suspended {
            d.emit(AgentReleased { agent, to: TrustLevel::Probation, reason: TrustReason::Cleared });
        }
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
            let reason = match (is_reproducible, by_anchor) {
                (true, true) => TrustReason::Refuted,
                (true, false) => TrustReason::Outvoted,
                (false, _) => TrustReason::Inconclusive,
            };
            d.emit(AgentQuarantined { agent, reason });
        }
    }
}

/// Returns the result of an anchor, or else that of a majority which cannot be framing another provider.
pub(super) fn prevailing_result(world: &World, check: &SpotCheck) -> Option<Digest> {
    if let Some(of_anchor) = check.results().find(|result| world.agents.is_anchor(result.agent)) {
        return Some(of_anchor.digest);
    }
    let majority_count = world.jobs[check.result.lease.job].agreeing_min().max(believed(world, check).count() / 2 + 1);
    check.results().map(|result| result.digest).find(|digest| {
        believed(world, check).filter(|result| result.digest == *digest).count() >= majority_count
            && !may_be_framing(world, check, *digest)
    })
}

/// Returns a result if all that differ from it come from agents that have lost a dispute before. Such an agent must not
/// take a healthy one into quarantine with it.
pub(super) fn only_believed_result(world: &World, check: &SpotCheck) -> Option<Digest> {
    let digests = BTreeSet::from_iter(believed(world, check).map(|result| result.digest));
    if digests.len() == 1 { digests.first().copied() } else { None }
}

/// Gives up a spot check that no further agent can carry out, and settles its dispute if that is possible. Otherwise
/// every agent in the dispute is quarantined.
pub(super) fn abandon(d: &mut Decider<'_>, check: &Arc<SpotCheck>, reason: AbandonReason) {
    let is_disputed = check.is_disputed();
    let world = &*d.world;
    let LeaseId { job, shard, .. } = check.result.lease;
    let by_record = || only_believed_result(world, check).filter(|_| !world.jobs[job].is_critical());
    if is_disputed && let Some(correct) = prevailing_result(world, check).or_else(by_record) {
        return settle(d, check, correct, Evidence::Suspicion);
    }
    if is_disputed && world.jobs[job].is_observed(shard) {
        return observations::discard(d, check);
    }
    // Unanswered checks suggest that the shard cannot be recomputed only if an anchor or several providers were asked.
    // Otherwise a single provider could fail a job just by staying silent.
    let is_irreproducible = reason == AbandonReason::Unanswered
        && check
            .asked
            .iter()
            .any(|id| world.agents[*id].anchor || world.agents[*id].provider != world.agents[check.asked[0]].provider);
    // Nothing shows which side of a dispute is wrong, so all of its agents are quarantined, unless they are already.
    let is_reproducible = world.jobs[job].is_reproducible();
    let is_unaffected = |agent: &AgentId| {
        let reputation = &world.verification.trust()[*agent];
        if is_reproducible { reputation.is_held() || reputation.is_removed() } else { reputation.is_suspect() }
    };
    let parties = check.results().map(|result| result.agent);
    let quarantined = Vec::from_iter(parties.filter(|agent| is_disputed && !is_unaffected(agent)));
    // The job fails if a result that needs confirmation is in doubt, or if the job allows no unconfirmed result. It also
    // fails if the same agents would only disagree again.
    let is_fatal = check.is_required && (is_disputed || is_irreproducible || world.jobs[job].is_critical())
        || is_disputed && quarantined.is_empty();
    d.emit(SpotCheckAbandoned { job, shards: Runs::one(shard), reason });
    if is_fatal {
        fail(d, job, Failure::Unconfirmed);
    }
    let reason = if is_reproducible { TrustReason::Contradicted } else { TrustReason::Inconclusive };
    for agent in quarantined {
        d.emit(AgentQuarantined { agent, reason });
    }
}

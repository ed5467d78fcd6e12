//! What spot checks and failed attempts do to the trust level of an agent, and of the other agents of its provider.
//!
//! A new agent is on *probation*, and becomes *trusted* once enough of its results have been confirmed. A *quarantined*
//! agent gets one lease at a time, or none if it is also *suspended*, in which case its `lease_limit` is 0.
//! `is_suspect` means quarantined or removed. An *anchor* is an agent that the operator trusts to settle disputes. An
//! agent's *siblings* are its provider's other agents, apart from anchors.
//!
//! Failures alone do not quarantine an agent, because the shard may be at fault. Instead, a failed shard becomes a
//! *rerun*, and the agent is blamed if the shard then succeeds elsewhere.

use super::{open_disputes, spot_checks};
use crate::agents::{Agent, Lost};
use crate::rules::base::decider::Decider;
use crate::scheduler::EndedLease;
use crate::verification::{CheckOutcome, Reputation};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::VerificationSetting::{QuarantinedAfter, ReleasedAfter, TrustedAfter};
use forge_event::{
    AgentId, AgentProvenWrong, AgentQuarantined, AgentReleased, Blame, DurationMs, ProviderSuspended, RequeueReason,
    ShardRequeued, TrustLevel, TrustReason,
};

/// Once this many of a provider's agents have been proven wrong, its remaining agents get no more work, and their
/// results are recomputed. `AGENTS_PER_STRIKE` raises the limit for large providers.
const STRIKES_MAX: usize = 2;
/// For every this many connected agents that have had a result confirmed, a provider may have one more agent proven
/// wrong before it is suspended, because a large provider always has a few broken machines. Agents without a confirmed
/// result do not count, since a reusable token can enrol any number of them for free.
const AGENTS_PER_STRIKE: usize = 50;
/// When an agent is proven wrong, at most this many of its provider's connected agents are quarantined, and as many of
/// its disconnected ones.
const SUSPECTS_MAX: usize = 1024;
/// When an agent is proven wrong, its provider's other agents are quarantined, except those that have been offline for
/// longer than this. They may never return, and their held earnings would stay frozen.
const ABSENT_MAX: DurationMs = DurationMs(3_600_000);

/// Records the proof that an agent's result was wrong.
///
/// `e.result` is the event that delivered the wrong result, and `e.against` has those that delivered the correct ones.
pub fn proven_wrong(world: &mut World, e: &AgentProvenWrong) {
    for received in e.against.iter().chain([&e.result]) {
        world.batch.record_cause(*received);
    }
    world.verification.trust_mut().record_proof(e, world.agents[e.agent].provider, world.batch.index);
    // Update the error rate statistics only if the wrong result is the one that was chosen for checking. A wrong answer
    // from a checking agent is not part of the random sample.
    let sampled = world.verification.spot_checks().get(e.job, e.shard).map(|check| check.result);
    if let Some(result) = sampled
        && result.received == e.result
    {
        world.verification.record_outcome(&result, CheckOutcome::Wrong);
    }
    // Results that only this agent had confirmed have to be checked again.
    spot_checks::recheck_confirmed_by(world, e.agent);
}

/// Counts an attempt without a result against its agent, if the agent is to blame.
pub fn count_failure(world: &mut World, ended: &EndedLease) {
    let agent = &world.agents[ended.agent];
    let ShardRequeued { job, shards, reason, .. } = &ended.requeue;
    // Anchors are exempt, because failures lead to quarantine, and a quarantined anchor could not settle disputes.
    let is_exempt = agent.anchor || world.verification.trust()[ended.agent].is_suspect();
    let is_about_a_file = ended.reported.as_ref().is_some_and(|report| report.diagnostic.code.is_about_a_volume_file());
    if is_exempt || is_about_a_file || reason.ending().blame != Blame::Agent {
        return;
    }
    // The first of the shards becomes a rerun: at once after an invalid result, and otherwise each time that the agent
    // has failed another `rerun_after` times in a row.
    if *reason == RequeueReason::Rejected {
        world.verification.trust_mut().record_invalid_result(ended.agent, (*job, shards.0[0].first));
    } else {
        let rerun_after = world.verification.setting(QuarantinedAfter);
        world.verification.trust_mut().record_failure(ended.agent, (*job, shards.0[0].first), rerun_after);
    }
}

/// Records that a provider's agents get no more work.
pub fn provider_suspended(world: &mut World, e: &ProviderSuspended) {
    world.batch.record_cause(world.verification.trust().last_evidence());
    world.verification.trust_mut().suspend_provider(e.provider, world.batch.index);
}

/// If an agent that has just connected belongs to a suspended provider, marks the agent to be suspended later in this
/// event batch.
pub fn joined(world: &mut World, agent: AgentId) {
    if is_due_for_suspension(world, agent) {
        world.verification.trust_mut().note_arrival(agent, world.batch.index);
    }
}

/// Returns whether an agent of a suspended provider can still get work. Anchors are exempt.
fn is_due_for_suspension(world: &World, id: AgentId) -> bool {
    let agent = &world.agents[id];
    let trust = world.verification.trust();
    trust.suspension(agent.provider).is_some() && !agent.anchor && trust[id].lease_limit() > 0
}

/// Suspends the agents of suspended providers as they connect. Otherwise such a provider would carry on with new
/// agents, or with some that it had enrolled in advance.
pub fn suspend_arrivals(d: &mut Decider<'_>) {
    for agent in d.world.verification.trust().arrivals() {
        if is_due_for_suspension(&d.world, agent) {
            d.emit(AgentQuarantined { agent, reason: TrustReason::Suspended });
        }
    }
}

/// Quarantines agents that keep failing, or return an invalid result, where others succeed.
pub fn quarantine_failing_agents(d: &mut Decider<'_>) {
    // These are the agents that a rerun has blamed in this batch.
    for (agent, reason) in d.world.verification.trust().failing() {
        let reputation = &d.world.verification.trust()[agent];
        // Read the count of failures again. It has been reset if, since the agent was listed as failing, it has
        // delivered a result or its trust level has changed.
        let is_failing = reputation.failures_in_row() >= d.world.verification.setting(QuarantinedAfter);
        if is_failing || reason == TrustReason::InvalidResult && !reputation.is_suspect() {
            d.emit(AgentQuarantined { agent, reason });
        }
    }
}

/// Promotes an agent if enough of its results in a row have been confirmed.
///
/// An agent on probation becomes trusted, and a quarantined one goes back on probation unless it is suspended or
/// [held](Reputation::is_held).
pub(super) fn promote(d: &mut Decider<'_>, agent: AgentId) {
    let verification = &d.world.verification;
    let Reputation { trust_level, confirmed_in_row, is_suspended, .. } = verification.trust()[agent];
    let to = match trust_level {
        // The dispute may yet be lost.
        _ if open_disputes::is_party(&d.world, agent) => return,
        TrustLevel::Probation if confirmed_in_row >= verification.setting(TrustedAfter) => TrustLevel::Trusted,
        TrustLevel::Quarantined if is_suspended || verification.trust()[agent].is_held() => return,
        TrustLevel::Quarantined if confirmed_in_row >= verification.setting(ReleasedAfter) => TrustLevel::Probation,
        _ => return,
    };
    d.emit(AgentReleased { agent, to, reason: TrustReason::Verified });
}

/// Quarantines the other agents of the `culprit`'s provider, after the culprit has been proven wrong. If too many of
/// the provider's agents have been proven wrong, the provider and its agents are suspended instead, and get no more
/// work.
///
/// `strikes` is the number of the provider's agents that have been proven wrong, including the `culprit`.
pub(super) fn suspect_siblings(d: &mut Decider<'_>, culprit: AgentId, strikes: u32) {
    let world = &*d.world;
    let provider = world.agents[culprit].provider;
    let trust = world.verification.trust();
    let is_sibling = |other: &Agent| other.provider == provider && !other.anchor;
    let connected = || world.agents.connected().filter(|id| is_sibling(&world.agents[*id]));
    // A strike is a proof against one of the provider's agents. The more of its agents have had a result confirmed, the
    // more strikes it is allowed. `SUSPECTS_MAX` bounds the work and the events of this batch. Siblings beyond that
    // many are not quarantined now.
    let confirmed_agent_count = connected().filter(|id| trust[*id].confirmed_count > 0).take(SUSPECTS_MAX).count();
    let has_too_many_strikes = strikes as usize >= STRIKES_MAX + confirmed_agent_count / AGENTS_PER_STRIKE;
    // A sibling in good standing is always affected. One that is quarantined already is affected only by a suspension,
    // which takes away the leases that it is still allowed.
    let is_affected = |id: &AgentId| !trust[*id].is_suspect() || has_too_many_strikes && trust[*id].lease_limit() > 0;
    // Accomplices must not be able to escape by disconnecting for the moment of the verdict.
    let is_recent = |lost: Lost| world.cluster.time_of(lost.since).after(ABSENT_MAX) > world.at;
    let absent = world.agents.iter().filter(|(_, other)| is_sibling(other) && other.lost.is_some_and(is_recent));
    let absent = absent.map(|(id, _)| id).filter(is_affected).take(SUSPECTS_MAX);
    let siblings: Vec<AgentId> = connected().filter(is_affected).take(SUSPECTS_MAX).chain(absent).collect();
    if has_too_many_strikes && trust.suspension(provider).is_none() {
        d.emit(ProviderSuspended { provider });
    }
    let reason = if has_too_many_strikes { TrustReason::Suspended } else { TrustReason::Provider };
    for agent in siblings {
        d.emit(AgentQuarantined { agent, reason });
    }
}

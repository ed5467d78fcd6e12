//! Promoting, quarantining and removing agents.

use super::{recall, spot_checks};
use crate::adapter::Adapters;
use crate::agents::{Agent, Lost};
use crate::ledger::Refund;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use crate::rules::base::agents::{disconnect, restart_absence};
use crate::rules::base::decider::Decider;
use crate::scheduler::{EndedLease, Grace};
use crate::verification::Reputation;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::VerificationSetting::{QuarantinedAfter, ReleasedAfter, TrustedAfter};
use forge_event::{
    AgentId, AgentProvenWrong, AgentQuarantined, AgentReleased, AgentRemoved, Blame, DurationMs, ProviderSuspended,
    RequeueReason, ShardRequeued, TrustLevel, TrustLevelRequested, TrustReason,
};

/// A provider's remaining agents are suspended, and their results recalled, once this many have been proven wrong.
/// `AGENTS_PER_STRIKE` raises the limit for large providers.
const STRIKES_MAX: usize = 2;
/// A provider is allowed one more agent that is proven wrong per this many connected agents with a confirmed result,
/// because a large provider always has a few broken machines. Other agents do not count, since a reusable token enrols
/// any number of them for free.
const AGENTS_PER_STRIKE: usize = 50;
/// Maximum number of a provider's connected agents that are quarantined at once, and likewise of its disconnected ones.
const SUSPECTS_MAX: usize = 1024;
/// When an agent is proven wrong, its provider's other agents are quarantined, except those that have been offline for
/// longer than this. They may never return, and their held earnings would stay frozen.
const ABSENT_MAX: DurationMs = DurationMs(3_600_000);

/// Checks an operator's request to change an agent's trust level.
pub fn admit_request(world: &World, e: &TrustLevelRequested) -> Admitted {
    let reputation = world.verification.trust().get(e.agent).ok_or_else(|| Rejection::not_found(e.agent))?;
    check_name("/reason", &e.reason)?;
    ensure(e.dishonest || !e.refund, || Rejection::out_of_range("/refund", "requires `dishonest`"))?;
    let (action, reason) = match (reputation.trust_level, e.to) {
        (_, TrustLevel::Removed) if e.dishonest => return Ok(()),
        (TrustLevel::Removed, _) => ("change the agent's trust level", "it has been removed permanently"),
        (TrustLevel::Quarantined, TrustLevel::Quarantined) => ("quarantine the agent", "it is already quarantined"),
        (TrustLevel::Quarantined, _) | (_, TrustLevel::Quarantined | TrustLevel::Removed) => return Ok(()),
        _ => ("release the agent", "it is not quarantined"),
    };
    Err(Rejection::invalid_transition(action, reason))
}

/// Notes an operator's request, and records the verdict that comes with it.
pub fn requested(world: &mut World, e: &TrustLevelRequested) {
    let index = world.batch.index;
    world.verification.trust_mut().request_level(e, index);
    if e.dishonest {
        world.verification.trust_mut().record_verdict(e.agent, index);
    }
    if e.refund {
        world.ledger.request_refund(Refund { agent: e.agent, only: None, cause: index });
    }
}

/// Changes an agent's trust level, and records why.
pub fn set_level(world: &mut World, agent: AgentId, level: TrustLevel, reason: TrustReason) {
    let trust = world.verification.trust();
    let (change, cause) = trust.describe_change(agent, reason, world.verification.spot_checks(), world.now());
    world.batch.because(cause);
    world.verification.trust_mut().set_level(agent, world.agents[agent].provider, level, change);
    world.ledger.set_holdback_frozen(agent, world.verification.trust()[agent].is_holdback_frozen());
    sync_lease_limit(world, agent);
    restart_absence(world, agent);
}

/// Passes the cap on leases that follows from an agent's reputation on to the scheduler.
pub fn sync_lease_limit(world: &mut World, agent: AgentId) {
    let reputation = &world.verification.trust()[agent];
    world.scheduler.workers_mut().set_trust(agent, reputation.lease_limit(), reputation.is_suspect());
}

/// Records the proof that an agent's result was wrong.
pub fn proven_wrong(world: &mut World, e: &AgentProvenWrong) {
    for received in e.against.iter().chain([&e.result]) {
        world.batch.because(*received);
    }
    world.verification.trust_mut().record_proof(e, world.agents[e.agent].provider, world.batch.index);
    // Update the error rate statistics only if the wrong result is the one that was chosen for checking. A wrong answer
    // from a checking agent is not part of the random sample.
    let sampled = world.verification.spot_checks().get(e.job, e.shard).map(|check| check.result);
    if let Some(result) = sampled
        && result.received == e.result
    {
        let is_wrong = true;
        world.verification.record_outcome(&result, is_wrong);
    }
    spot_checks::recheck_witnessed(world, e.agent);
}

/// Quarantines an agent, and recalls its results if the reason casts doubt on them.
pub fn quarantined(world: &mut World, e: &AgentQuarantined, adapters: &dyn Adapters) {
    set_level(world, e.agent, TrustLevel::Quarantined, e.reason);
    if e.reason.is_dispute() {
        world.verification.record_lost_dispute();
    }
    if e.reason == TrustReason::Refuted {
        // A refuted agent forfeits its holdback, or its wrong results would be paid for once it leaves quarantine.
        world.verification.trust_mut().record_verdict(e.agent, world.batch.index);
    }
    if e.reason.is_dispute() || matches!(e.reason, TrustReason::Suspended | TrustReason::InvalidResult) {
        recall::recall_everything(world, e.agent, adapters);
    }
}

/// Disconnects a removed agent and recalls its results.
pub fn removed(world: &mut World, e: &AgentRemoved, adapters: &dyn Adapters) {
    set_level(world, e.agent, TrustLevel::Removed, e.reason);
    world.agents.retire_anchor(e.agent);
    disconnect(world, e.agent, Grace::None);
    recall::recall_everything(world, e.agent, adapters);
}

/// Counts an attempt without a result against its agent, if the agent is to blame.
///
/// Tasks never count, because a client could make them fail on purpose.
pub fn count_failure(world: &mut World, ended: &EndedLease) {
    let agent = &world.agents[ended.agent];
    let ShardRequeued { job, shards, reason, .. } = &ended.requeue;
    // Anchors are exempt, because failures lead to quarantine, and a quarantined anchor could not settle disputes.
    let is_exempt =
        world.jobs[*job].has_tasks() || agent.anchor || world.verification.trust()[ended.agent].is_suspect();
    if is_exempt || reason.ending().blame != Blame::Agent {
        return;
    }
    if *reason == RequeueReason::Rejected {
        world.verification.trust_mut().record_invalid_result(ended.agent, (*job, shards.0[0].first));
    } else {
        let probe_after = world.verification.setting(QuarantinedAfter);
        world.verification.trust_mut().record_failure(ended.agent, (*job, shards.0[0].first), probe_after);
    }
}

/// Carries out what operators have requested in this batch.
pub fn grant_requests(d: &mut Decider<'_>) {
    for TrustLevelRequested { agent, to, .. } in d.world.verification.trust().requests() {
        let reason = TrustReason::Requested;
        match to {
            // The agent was proven wrong earlier in this batch, or the request only adds a verdict to its removal.
            _ if d.world.verification.trust().is_removed(agent) => {}
            TrustLevel::Removed => d.emit(AgentRemoved { agent, reason }),
            TrustLevel::Quarantined => d.emit(AgentQuarantined { agent, reason }),
            TrustLevel::Probation | TrustLevel::Trusted => d.emit(AgentReleased { agent, to, reason }),
        }
    }
}

/// Records that a provider's agents get no more work.
pub fn provider_suspended(world: &mut World, e: &ProviderSuspended) {
    world.batch.because(world.verification.trust().last_evidence());
    world.verification.trust_mut().suspend_provider(e.provider, world.batch.index);
}

/// Notes an agent that has just connected, if its provider is suspended.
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
pub(super) fn promote(d: &mut Decider<'_>, agent: AgentId) {
    let verification = &d.world.verification;
    let Reputation { trust_level, confirmed_in_row, is_suspended, .. } = verification.trust()[agent];
    let to = match trust_level {
        TrustLevel::Probation if confirmed_in_row >= verification.setting(TrustedAfter) => TrustLevel::Trusted,
        TrustLevel::Quarantined if !is_suspended && confirmed_in_row >= verification.setting(ReleasedAfter) => {
            TrustLevel::Probation
        }
        _ => return,
    };
    d.emit(AgentReleased { agent, to, reason: TrustReason::Verified });
}

/// Quarantines the other agents of the provider of one that was proven wrong, or suspends them after repeated strikes.
pub(super) fn suspect_siblings(d: &mut Decider<'_>, culprit: AgentId, strikes: u32) {
    let world = &*d.world;
    let provider = world.agents[culprit].provider;
    let trust = world.verification.trust();
    let is_sibling = |other: &Agent| other.provider == provider && !other.anchor;
    let connected = || world.agents.connected().filter(|id| is_sibling(&world.agents[*id]));
    // A strike is a proof against one of the provider's agents. The more of its agents have had a result confirmed, the
    // more strikes it is allowed.
    let confirmed_agent_count = connected().filter(|id| trust[*id].confirmed_count > 0).take(SUSPECTS_MAX).count();
    let has_too_many_strikes = strikes as usize >= STRIKES_MAX + confirmed_agent_count / AGENTS_PER_STRIKE;
    // An agent that is already quarantined is affected only if it now has to be suspended.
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

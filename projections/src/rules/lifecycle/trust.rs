//! Quarantining and removing agents, whether an operator asks for that or verification does.
//!
//! A *quarantined* agent gets at most one lease at a time, and a *removed* one gets none ever again. A *verdict*
//! against an agent makes it forfeit its *holdback*, the earnings that are still held. To *recall* an agent's results
//! is to take them out of unfinished jobs, so that their shards run again.

use crate::adapter::Adapters;
use crate::ledger::Refund;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use crate::rules::base::agents::disconnect;
use crate::rules::base::decider::Decider;
use crate::rules::base::trust::set_level;
use crate::rules::execution;
use crate::scheduler::Grace;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AgentQuarantined, AgentReleased, AgentRemoved, TrustLevel, TrustLevelRequested, TrustReason,
};

/// Checks an operator's request to change an agent's trust level.
pub fn admit_request(world: &World, e: &TrustLevelRequested) -> Admitted {
    let reputation = world.verification.trust().get(e.agent).ok_or_else(|| Rejection::not_found(e.agent))?;
    check_name("/reason", &e.reason)?;
    ensure(e.dishonest || !e.refund, || Rejection::out_of_range("/refund", "requires `dishonest`"))?;
    // Allowed changes return early, and the other arms give the words for the rejection. Removing an agent as dishonest
    // is allowed even if it has been removed already, because that adds a verdict.
    let (action, reason) = match (reputation.trust_level, e.to) {
        (_, TrustLevel::Removed) if e.dishonest => return Ok(()),
        (TrustLevel::Removed, _) => ("change the agent's trust level", "it has been removed permanently"),
        (TrustLevel::Quarantined, TrustLevel::Quarantined) => ("quarantine the agent", "it is already quarantined"),
        (TrustLevel::Quarantined, _) | (_, TrustLevel::Quarantined | TrustLevel::Removed) => return Ok(()),
        _ => ("release the agent", "it is not quarantined"),
    };
    Err(Rejection::invalid_transition(action, reason))
}

/// Records an operator's request to change an agent's trust level, for `grant_requests` to carry out. If the request
/// declares the agent dishonest, this also records that verdict and any refund that was asked for.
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

/// Carries out the changes to agents' trust levels that operators have requested in this event batch.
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

/// Quarantines an agent, and recalls its results if the reason casts doubt on them.
///
/// The reason is a *dispute* if other agents disagreed with this one without proving it wrong. The agent is *refuted*
/// if an anchor, which is an agent that the operator trusts, disagreed about a result that must be bit-identical.
pub fn quarantined(world: &mut World, e: &AgentQuarantined, adapters: &dyn Adapters) {
    set_level(world, e.agent, TrustLevel::Quarantined, e.reason);
    if e.reason.is_dispute() {
        world.verification.record_lost_dispute();
    }
    if e.reason == TrustReason::Refuted {
        // A refuted agent forfeits its holdback, or its wrong results would be paid for once it leaves quarantine.
        world.verification.trust_mut().record_verdict(e.agent, world.batch.index);
    }
    // Other reasons, such as repeated failures or an operator's request, leave the agent's results in place.
    if e.reason.is_dispute() || matches!(e.reason, TrustReason::Suspended | TrustReason::InvalidResult) {
        recall_everything(world, e.agent, adapters);
    }
}

/// Disconnects a removed agent and recalls its results.
pub fn removed(world: &mut World, e: &AgentRemoved, adapters: &dyn Adapters) {
    set_level(world, e.agent, TrustLevel::Removed, e.reason);
    world.agents.retire_anchor(e.agent);
    disconnect(world, e.agent, Grace::None);
    recall_everything(world, e.agent, adapters);
}

/// Takes back everything that an agent has contributed to unfinished jobs: its own results, and its confirmations of
/// other agents' results.
fn recall_everything(world: &mut World, agent: AgentId, adapters: &dyn Adapters) {
    execution::recall_confirmations(world, agent);
    for job in world.scheduler.all_work().map(|(job, _)| job).collect::<Vec<_>>() {
        execution::recall_results(world, agent, job, adapters);
    }
}

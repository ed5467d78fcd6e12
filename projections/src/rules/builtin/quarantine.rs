//! When the result of a quarantined agent counts.
//!
//! The hub has a reason to distrust a quarantined agent, so a sample of its results is not enough. Checking all of them
//! is not enough either, if a check that nobody can carry out is skipped: in a fleet of three machines, one dispute can
//! quarantine them all. So the rule is that **such a result counts only once another machine has confirmed it, and
//! that machine is an independent one wherever one exists.** An agent is *independent* of another if it is an anchor,
//! which is an agent that the operator trusts, or if it belongs to another provider.
//!
//! For example, A and B of provider P are quarantined, and so is C of provider Q:
//!
//! * A's result has to be confirmed by C. That C is quarantined too does not matter, because two machines do not
//!   arrive at the same wrong bits by accident.
//! * While C is offline, A gets no shards, and a result that it has already delivered is discarded. B does not stand in
//!   for C, or P could wait for C to leave.
//! * Once C has been removed or suspended, no independent machine exists, so A and B confirm each other.

use super::independence::{demand_of_check, is_credible, is_independent_of};
use crate::rules::base::agents::is_predecessor;
use crate::rules::base::candidates::candidates_for;
use crate::rules::base::decider::Decider;
use crate::verification::SignedResult;
use crate::world::World;
use forge_event::{AgentId, AgentJoined, AgentQuarantined, JobId, ShardIndex, TrustReason};

/// Returns whether an agent's results count only once they are confirmed.
pub fn is_distrusted(world: &World, agent: AgentId) -> bool {
    world.verification.trust()[agent].is_suspect() && !world.has_earlier_format()
}

/// Returns whether only an independent agent can confirm an agent's result for a shard. That is so if the agent is
/// distrusted, and an independent agent that could compute the shard is enrolled, even if it is offline.
pub fn needs_independent_verifier(world: &World, (job, shard): (JobId, ShardIndex), agent: AgentId) -> bool {
    if !is_distrusted(world, agent) {
        return false;
    }
    let demand = demand_of_check(world, job, shard);
    // The anchors come first only because that usually ends the search.
    let mut enrolled = world.agents.anchors().chain(world.agents.iter().map(|(id, _)| id));
    enrolled.any(|id| {
        is_independent_of(world, id, agent) && is_credible(world, id) && world.scheduler.fleet().meets(id, &demand)
    })
}

/// Returns whether a matching answer from `verifier` is enough for a result, as far as quarantine is concerned.
pub fn accepts_verifier(world: &World, result: &SignedResult, verifier: AgentId) -> bool {
    is_independent_of(world, verifier, result.agent)
        || !needs_independent_verifier(world, (result.lease.job, result.lease.shard), result.agent)
}

/// Returns whether an agent must not get a shard, because it is distrusted and no connected agent could confirm its
/// result.
pub fn lacks_verifier(world: &World, (job, shard): (JobId, ShardIndex), agent: AgentId) -> bool {
    if !is_distrusted(world, agent) {
        return false;
    }
    // A job that is not tied to particular builds yet would be tied to this agent's, which no other may have.
    if world.jobs[job].is_unpinned() {
        return true;
    }
    let needs_independence = needs_independent_verifier(world, (job, shard), agent);
    let can_confirm = |id| if needs_independence { is_independent_of(world, id, agent) } else { id != agent };
    !candidates_for(world, demand_of_check(world, job, shard)).any(can_confirm)
}

/// Notes that a new agent has to be quarantined, if it replaces an agent on the same machine that a dispute had put
/// into quarantine. An ephemeral agent gets a new ID at every start, but a restart does not repair its machine.
pub fn note_heir(world: &mut World, e: &AgentJoined) {
    let provider = world.agents[e.agent].provider;
    let predecessor = world.verification.trust().without_heir(provider).find(|id| is_predecessor(world, *id, e));
    if let Some(predecessor) = predecessor {
        world.verification.trust_mut().note_heir((provider, predecessor), e.agent, world.batch.index);
    }
}

/// Quarantines the agents that [`note_heir`] has found in this batch.
pub fn quarantine_heirs(d: &mut Decider<'_>) {
    for (agent, predecessor) in d.world.verification.trust().heirs() {
        let trust = d.world.verification.trust();
        if !trust[agent].is_suspect() {
            let has_lost = trust[predecessor].has_lost_dispute();
            let reason = if has_lost { TrustReason::Outvoted } else { TrustReason::Contradicted };
            d.emit(AgentQuarantined { agent, reason });
        }
    }
}

//! Who can confirm a result. An agent is *independent* of another if it is an anchor, or belongs to another provider.
//!
//! An agent must not be able to leave a job without independent agents, so nothing here depends on what that agent
//! claims to have, or on the moment that it picks for its delivery.
//!
//! An *anchor* is an agent that the operator trusts. A *critical* job needs every result confirmed. A *decisive* result
//! determines later stages or is its stage's only one, so it has to come from an anchor or be confirmed. A shard's
//! *demand* is what it requires of an agent.

use crate::demand::Demand;
use crate::rules::base::candidates::availability;
use crate::rules::base::history::failed_by;
use crate::world::World;
use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{AgentId, JobId, ProviderId, Resources, ShardIndex, Timestamp};

/// Returns whether `verifier` is independent enough to confirm the results of `agent`.
pub fn is_independent_of(world: &World, verifier: AgentId, agent: AgentId) -> bool {
    verifier != agent && (world.agents[verifier].anchor || provider_of(world, verifier) != provider_of(world, agent))
}

/// Returns the provider of an agent, or `None` if the agent has been removed from the state.
pub fn provider_of(world: &World, agent: AgentId) -> Option<ProviderId> {
    world.agents.get(agent).map(|agent| agent.provider)
}

/// Returns whether an agent's results count as evidence, which they do unless the agent has been removed or suspended.
pub fn is_credible(world: &World, agent: AgentId) -> bool {
    world.verification.trust().get(agent).is_none_or(|reputation| reputation.lease_limit() > 0)
}

/// Returns what an agent needs to reproduce the result of a shard of an unfinished job.
pub fn demand_of_check(world: &World, id: JobId, shard: ShardIndex) -> Cow<'_, Demand> {
    let job = &world.jobs[id];
    let mut demand = world.scheduler.work(id).expect("the job is unfinished and admitted").demand(job, shard);
    if !job.builds().is_empty() {
        demand.to_mut().required.software.extend_from_slice(job.builds());
    }
    demand
}

/// Returns the agents that meet `demand` and that a job can expect to use, oldest first. An agent that has recently
/// disconnected or been drained is included, with the time at which the job stops waiting for it.
pub fn available<'w>(
    world: &'w World,
    job: JobId,
    demand: &'w Demand,
) -> impl Iterator<Item = (AgentId, Option<Timestamp>)> {
    let present = world.agents.iter().filter_map(move |(id, _)| availability(world, job, id));
    present.filter(move |(id, _)| is_credible(world, *id) && world.scheduler.fleet().meets(*id, demand))
}

/// Returns whether an independent agent could confirm an agent's result for a shard.
pub fn has_independent_agent(world: &World, (job, shard): (JobId, ShardIndex), agent: AgentId) -> bool {
    available(world, job, &demand_of_check(world, job, shard)).any(|(id, _)| is_independent_of(world, id, agent))
}

/// Returns whether an agent's result for a shard has to be confirmed by an independent agent before its job moves on.
pub fn needs_confirmation(world: &World, (id, shard): (JobId, ShardIndex), agent: AgentId) -> bool {
    let job = &world.jobs[id];
    job.is_critical()
        || job.is_decisive(shard) && !world.agents[agent].anchor && has_independent_agent(world, (id, shard), agent)
}

/// Returns the largest amount of a resource that a shard can reserve while its result can still be confirmed by a
/// second provider.
///
/// `reporter` is the agent on which the shard has run out of the resource, and `resource` picks that resource from an
/// agent's capacity. The result is the largest capacity that two providers have. The capacity of one anchor (an agent
/// that the operator trusts) is enough too, unless the job needs every result confirmed.
///
/// The reporter's provider is not counted until an independent agent has failed the shard too, unless the reporter is
/// an anchor. Otherwise a provider could report false shortages until too few other agents were large enough to check
/// its result.
pub fn confirmable_capacity(
    world: &World,
    (id, shard): (JobId, ShardIndex),
    reporter: AgentId,
    resource: impl Fn(Resources) -> u64,
) -> u64 {
    let mut anchor_capacity = 0;
    let mut by_provider = BTreeMap::new();
    for (agent, _) in available(world, id, &demand_of_check(world, id, shard)) {
        let capacity = resource(world.scheduler.fleet()[agent].capacity);
        let provider_capacity = by_provider.entry(world.agents[agent].provider).or_default();
        *provider_capacity = capacity.max(*provider_capacity);
        if world.agents[agent].anchor && !world.jobs[id].is_critical() {
            anchor_capacity = capacity.max(anchor_capacity);
        }
    }
    let is_corroborated = world.agents[reporter].anchor
        || failed_by(world, id, shard).iter().any(|other| is_independent_of(world, *other, reporter));
    if !is_corroborated && by_provider.len() > 1 {
        by_provider.remove(&world.agents[reporter].provider);
    }
    let mut capacities = Vec::from_iter(by_provider.into_values());
    capacities.sort_unstable();
    // Two providers can supply the second largest capacity. If there is only one provider, its own counts.
    capacities.into_iter().rev().take(2).min().unwrap_or(0).max(anchor_capacity)
}

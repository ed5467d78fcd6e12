//! Changing an agent's trust level, which limits the leases that it gets from jobs of every kind.

use super::agents::restart_absence;
use crate::world::World;
use forge_event::{AgentId, TrustLevel, TrustReason};

/// Changes an agent's trust level, and records why.
pub fn set_level(world: &mut World, agent: AgentId, level: TrustLevel, reason: TrustReason) {
    let trust = world.verification.trust();
    let (change, cause) = trust.describe_change(agent, reason, world.verification.spot_checks(), world.now());
    world.batch.record_cause(cause);
    world.verification.trust_mut().set_level(agent, world.agents[agent].provider, level, change);
    world.ledger.set_holdback_frozen(agent, world.verification.trust()[agent].is_holdback_frozen());
    sync_lease_limit(world, agent);
    restart_absence(world, agent);
}

/// Tells the scheduler how many leases an agent may hold at its current trust level, and whether it is under suspicion.
pub fn sync_lease_limit(world: &mut World, agent: AgentId) {
    let reputation = &world.verification.trust()[agent];
    world.scheduler.fleet_mut().set_trust(agent, reputation.lease_limit(), reputation.is_suspect());
}

//! Agents arriving and leaving.

use crate::agents::Lost;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::*;

pub(super) fn enrolled(world: &mut World, e: &AgentEnrolled) {
    let id = AgentId::from_event(world.batch.index);
    world.verification.trust_mut().enrol(id, e.anchor);
    world.scheduler.workers_mut().enrol(id, world.verification.trust()[id].lease_limit(), world.batch.index);
}

/// Ends an agent's session. If it `may_return`, it keeps its leases for a grace period.
pub(super) fn disconnect(world: &mut World, id: AgentId, may_return: bool) {
    world.agents.disconnect(id, Lost { index: world.batch.index, since: world.cluster.deadline(world.at) });
    world.scheduler.disconnect(id, may_return, &world.cluster, world.at);
}

pub(super) fn disconnect_all(world: &mut World, node: NodeId) {
    for id in world.agents.connected_to(node).collect::<Vec<_>>() {
        disconnect(world, id, true);
    }
}

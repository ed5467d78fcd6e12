//! Reconciles a session's leases with the committed state.

use forge_event::{AgentId, Digest, Epoch, EventIndex, LeaseId, NodeId, ResultOutcome};
use forge_projections::World;

use forge_protocol::{CloseCode, EndReason, Hello, LeaseState};
use std::collections::BTreeMap;

/// Returns the state of each lease listed in `hello`, in the same order.
///
/// Call this only after the session's own `agent.joined` has been applied. From then on, results from earlier sessions
/// are rejected, so the returned states cannot go stale.
pub fn lease_states(world: &World, agent: AgentId, hello: &Hello) -> Vec<(LeaseId, LeaseState)> {
    let chain = &world.aggregation.chains()[agent];
    // Find the results that the hub has recorded beyond the end of the agent's own chain.
    let unsigned = chain.unsigned().filter(|(position, _)| *position > hello.position.min(chain.position()));
    let recorded: BTreeMap<LeaseId, (u64, Digest, ResultOutcome)> = unsigned
        .map(|(position, result)| (result.lease, (position, result.digest, result.outcome.reported())))
        .collect();
    let held = hello.held.iter().map(|lease| (*lease, None));
    let finished = hello.unacknowledged.iter().map(|(lease, digest)| (*lease, Some(*digest)));
    let states = held.chain(finished).map(|(lease, digest)| {
        let is_live = world.scheduler.leases().holds(agent, lease);
        let state = match recorded.get(&lease) {
            Some((position, recorded_digest, outcome)) if Some(*recorded_digest) == digest => {
                LeaseState::Recorded { position: *position, outcome: *outcome }
            }
            _ if is_live => LeaseState::Live,
            _ => LeaseState::Ended(end_reason(world, agent, lease)),
        };
        (lease, state)
    });
    states.collect()
}

fn end_reason(world: &World, agent: AgentId, lease: LeaseId) -> EndReason {
    match world.jobs.get(lease.job) {
        _ if world.jobs.has_ended(lease.job) || world.may_announce_checkpoint(agent, lease) => EndReason::JobEnded,
        None => EndReason::NeverHeld,
        Some(_) => EndReason::LeaseEnded,
    }
}

/// Returns the index of the last applied event and the agent's live leases as of that event.
///
/// # Errors
/// The close code to use if the session that `joined` on `node` is no longer the agent's current one.
pub(super) fn live_leases(
    world: &World,
    (agent, epoch): (AgentId, Epoch),
    (node, joined): (NodeId, EventIndex),
) -> Result<(EventIndex, Vec<LeaseId>), CloseCode> {
    let record = world.agents.get(agent).ok_or(CloseCode::Unknown)?;
    let is_current = record.session.is_some_and(|s| s.node == node && s.joined == joined);
    if world.is_shut_out(agent) {
        return Err(CloseCode::Removed);
    }
    if !is_current {
        return Err(if record.epoch > epoch { CloseCode::Superseded } else { CloseCode::Rejoin });
    }
    let leases = world.scheduler.leases().of(agent).iter().flat_map(|grant| grant.leases()).collect();
    Ok((EventIndex(world.head.events), leases))
}

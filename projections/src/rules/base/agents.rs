//! Agents arriving, leaving and being forgotten.
//!
//! Invariant: an agent is forgotten only once no unfinished job, lease, unsigned result or holdback refers to it, so
//! the rules may index every agent that they find there. A finished job can outlive its agents, and needs only the
//! verdicts against them, which are kept.
//!
//! An agent is *lost* when its session ends, and is then *absent* until it reconnects. After a long absence it is
//! *forgotten*, which removes it from the state. A *fleet* agent has enrolled with a reusable token, and an *ephemeral*
//! one cannot return after a restart. An *anchor* is an agent that the operator trusts. An agent's *holdback* is the
//! part of its earnings that is still held, and that it can forfeit.

use super::decider::Decider;
use crate::agents::{Kept, Lost, Starter};
use crate::rejection::{Admitted, Rejection};
use crate::scheduler::Grace;
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{
    AgentEnrolled, AgentForgotten, AgentId, AgentJoined, AgentLost, CreditPosted, DurationMs, Elapsed,
    EnrolmentForgotten, EventIndex, JobId, LostReason, NodeId, PostReason, Timestamp,
};

/// How long an ephemeral agent, which cannot return after a restart, may stay offline before it is removed from the
/// state.
const EPHEMERAL_ABSENCE_MAX: DurationMs = DurationMs(600_000);
/// How long an agent that enrolled with a reusable token may stay offline before it is removed from the state.
const FLEET_ABSENCE_MAX: DurationMs = DurationMs(3 * 86_400_000);
/// How long an agent may stay offline before it is removed from the state, if no shorter limit applies. This limit
/// always applies to an agent that is drained, restricted to verified work, quarantined or removed as dishonest.
const ABSENCE_MAX: DurationMs = DurationMs(30 * 86_400_000);
/// Maximum number of agents, and separately of tokens, that one batch removes from the state.
const FORGOTTEN_MAX: usize = 1024;

/// Registers a newly enrolled agent with verification and the scheduler.
pub fn enrolled(world: &mut World, e: &AgentEnrolled) {
    let id = AgentId::from_event(world.batch.index);
    world.verification.trust_mut().enrol(id, e.anchor);
    world.scheduler.fleet_mut().enrol(id, e.provider, world.verification.trust()[id].lease_limit(), world.batch.index);
    // If a user's pool has started the machine, the agent belongs to that user.
    if let Some(machine) = world.agents.pools().machine_of_token(e.enrolment)
        && let Some(user) = machine.user
    {
        world.agents.set_starter(id, machine.key.map_or(Starter::Unknown, Starter::Key));
        world.scheduler.fleet_mut().set_owner(id, user, &world.agents[id].capabilities);
    }
    // The agent has no session yet. The countdown makes sure that it is forgotten even if it never connects.
    restart_absence(world, id);
}

/// Updates the scheduler, and the countdown for removing offline agents, after an agent has connected, begun to shut
/// down, or been drained or undrained.
pub fn availability_changed(world: &mut World, id: AgentId) {
    let is_draining = world.agents[id].session.is_some_and(|session| session.draining);
    world.scheduler.fleet_mut().set_draining(id, is_draining);
    restart_absence(world, id);
}

/// Returns whether the agent that connects in `e` is new, and has taken the place of `earlier` on the same machine.
///
/// A machine is recognised by its provider and its host name. Agents choose their own host names, and several may share
/// one. So only an agent that has enrolled after the other had left takes its place.
pub fn is_predecessor(world: &World, earlier: AgentId, e: &AgentJoined) -> bool {
    let earlier = &world.agents[earlier];
    // An agent's ID is the index of the event that enrolled it.
    let enrolled = EventIndex(e.agent.0);
    e.epoch == 1
        && !e.capabilities.host.is_empty()
        && earlier.provider == world.agents[e.agent].provider
        && earlier.capabilities.host == e.capabilities.host
        && earlier.lost.is_some_and(|lost| lost.index < enrolled)
}

/// Checks that an agent's provider may take it out of service permanently (retire it) now.
pub fn admit_retirement(world: &World, id: AgentId) -> Admitted {
    let agent = world.agents.get(id).ok_or_else(|| Rejection::not_found(id))?;
    let reason = if agent.anchor {
        "it is an anchor (an agent trusted to settle disputes), which an operator has to remove instead"
    } else if world.aggregation.chains()[id].accepted().next().is_some() {
        // A retired agent cannot connect again, so it could never sign these results, and would lose its pay for them.
        "it has results that it has not signed yet; drain or stop it first"
    } else {
        return Ok(());
    };
    Err(Rejection::invalid_transition("retire the agent", reason))
}

/// Ends the session of an agent that its provider has taken out of service. In every other respect the agent is treated
/// as offline, so that a provider cannot escape a spot check, a quarantine or a penalty by retiring it.
pub fn retired(world: &mut World, id: AgentId) {
    if world.agents[id].session.is_some() {
        disconnect(world, id, Grace::None);
    }
}

/// Ends a session whose connection has closed or broken.
pub fn lost(world: &mut World, e: &AgentLost) {
    // The grace is how long the agent keeps its leases. The more clearly an agent has announced its end, the less
    // reason there is to wait for its return.
    let grace = if e.reason == LostReason::Left {
        Grace::None
    } else if world.agents[e.agent].session.is_some_and(|session| session.is_shutting_down) {
        Grace::Short
    } else {
        Grace::Full
    };
    disconnect(world, e.agent, grace);
}

/// Ends an agent's session. `grace` says how long the agent keeps its leases in case it returns.
pub fn disconnect(world: &mut World, id: AgentId, grace: Grace) {
    let lost = Lost { index: world.batch.index, since: world.now().lease, is_unannounced: grace == Grace::Full };
    world.agents.disconnect(id, lost);
    // Count the loss towards detecting that all agents are gone at once, which pauses the lease clock.
    if grace != Grace::None {
        let has_work = has_work(world, id);
        world.agents.losses_mut().add(id, lost, has_work);
    }
    world.scheduler.disconnect(id, grace, &world.cluster, world.at);
    restart_absence(world, id);
}

/// Returns whether an agent has leases, or accepted results that it has yet to sign.
fn has_work(world: &World, id: AgentId) -> bool {
    !world.scheduler.leases().of(id).is_empty() || world.aggregation.chains()[id].accepted().next().is_some()
}

pub fn disconnect_all(world: &mut World, node: NodeId) {
    for id in world.agents.connected_to(node).collect::<Vec<_>>() {
        disconnect(world, id, Grace::Full);
    }
}

/// Restarts the countdown after which an offline agent is removed from the state, or cancels the countdown if the agent
/// has to be kept.
pub fn restart_absence(world: &mut World, id: AgentId) {
    let agent = &world.agents[id];
    // An anchor gets no countdown, and stays until an operator removes it. Forgetting the last anchor would silently
    // weaken the evidence that it takes to prove a result wrong. An agent whose earnings are under review, because it
    // has reported far too much time for a task, also waits for an operator.
    if agent.session.is_some() || world.agents.is_anchor(id) || world.ledger.reviews(id).next().is_some() {
        world.agents.absences_mut().set(id, None);
        return;
    }
    // An agent that is drained or suspect (quarantined or removed) is kept for the longest time, whatever its type.
    // So is one with a restriction that the next agent on its machine has yet to inherit.
    let awaits_heir = world.scheduler.fleet().outvotes(id).any(|(_, outvoted)| !outvoted.is_inherited);
    let is_routine = agent.drain.is_none() && !world.verification.trust()[id].is_suspect() && !awaits_heir;
    let absence_max = if is_routine && agent.capabilities.is_ephemeral {
        EPHEMERAL_ABSENCE_MAX
    } else if is_routine && agent.is_fleet {
        FLEET_ABSENCE_MAX
    } else {
        ABSENCE_MAX
    };
    // Being forgotten releases the holdback, so wait until all of it is due. A dishonest agent could otherwise escape
    // a refund by leaving. Earnings from unlimited projects, which may overdraw their balance, do not extend the wait.
    let last_expiry = world.ledger.holdback().last_expiry(id, |project| !world.is_unlimited(project));
    let held_for = DurationMs(last_expiry.map_or(0, |expiry| expiry.0.saturating_sub(world.elapsed().0)));
    let absence_max = absence_max.max(held_for);
    // While an unfinished job may refer to the agent, there is no countdown. `job_finished` restarts it.
    let kept = match world.scheduler.unfinished_job_known_to(id) {
        Some(job) => Kept::ForJob(job),
        None => Kept::Until(world.cluster.deadline(world.at.after(absence_max))),
    };
    world.agents.absences_mut().set(id, Some(kept));
}

/// Starts the countdown to removal for the offline agents that were kept in the state only because `job`, which has
/// just finished, could refer to them.
pub fn job_finished(world: &mut World, job: JobId) {
    for id in world.agents.absences().kept_for(job) {
        restart_absence(world, id);
    }
}

/// Returns when [`forget_expired`] next has something to do.
pub fn next_expiry(world: &World) -> Option<Timestamp> {
    let timeline = world.cluster.timeline();
    let agent = world.agents.absences().next_to_forget().and_then(|(deadline, _)| timeline.passes_at(deadline));
    let token = world.agents.enrolments().next_to_forget().map(|(at, _)| timeline.confirmation_of(at));
    agent.into_iter().chain(token).min()
}

/// Removes from the state the enrolment tokens that no longer work, and the agents that have been offline for too long.
/// The number per batch is limited. Any others stay due, which makes the leader start another batch.
pub fn forget_expired(d: &mut Decider<'_>) {
    for _ in 0..FORGOTTEN_MAX {
        // An enrolment is a token. The confirmed date ignores a forward jump of the clock until the jump is confirmed.
        match d.world.agents.enrolments().next_to_forget() {
            Some((at, enrolment)) if at <= d.world.confirmed_date() && !d.is_full() => {
                d.emit(EnrolmentForgotten { enrolment })
            }
            _ => break,
        }
    }
    for _ in 0..FORGOTTEN_MAX {
        let world = &*d.world;
        let due = world.agents.absences().next_to_forget().filter(|(at, _)| world.cluster.time_of(*at) <= world.at);
        let Some((_, agent)) = due else { break };
        // An agent cannot be forgotten while it has leases or unsigned results. After so long offline, it has any only
        // if earlier decision steps have a backlog, so leave it to a later batch.
        let has_work = has_work(world, agent);
        let provider = world.agents[agent].provider;
        // Get everything that is held, by asking what is releasable at the latest possible time.
        let held = world.ledger.holdback().releasable(agent, Elapsed(u64::MAX));
        if has_work || d.is_full() {
            break;
        }
        // Release any earnings that are still held before forgetting the agent. All of its jobs have ended, so no spot
        // check can make it forfeit them any more.
        if let Some(amount) = held {
            d.emit(CreditPosted { agent, provider, amount, reason: PostReason::Forgotten });
        }
        d.emit(AgentForgotten { agent });
    }
}

/// Removes an agent from every subsystem.
pub fn forgotten(world: &mut World, id: AgentId) {
    assert!(world.ledger.holdback().held(id).is_empty(), "holdback must be released before its agent is forgotten");
    // For explanations, record the cause: the end of the agent's last session or, failing that, its enrolment.
    world.batch.record_cause(world.agents[id].lost.map_or(EventIndex(id.0), |lost| lost.index));
    let provider = world.agents[id].provider;
    world.agents.forget(id);
    world.scheduler.forget_agent(id);
    world.aggregation.chains_mut().forget(id);
    world.verification.forget_agent(id, provider);
}

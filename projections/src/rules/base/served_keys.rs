//! Which API keys may run jobs in place on a user's own agent.
//!
//! Such a job runs in the agent's Unix account without a sandbox, so an API key that the agent serves is as good as a
//! login. The obvious rule, to serve every key of the agent's owner, fails because other people can hold keys in the
//! owner's name. Suppose that the administrator Carl invites Ben, and accepts the invitation himself, which gives him
//! the key k10. With k10 he creates a second invitation, and sends that to Ben, who gets k11. Removing Carl from the
//! project does not end k10, because it is Ben's. Nor can the hub keep one list of trusted keys for each user, because
//! Carl was there first, and would have started that list.
//!
//! So trust starts at each agent, with its *starter*: the key with which the agent or its pool was started. Ben starts
//! an agent with k11. The agent serves k11, and any key of Ben's that a served key has since created or approved. It
//! serves neither k10 nor the keys that k10 creates. Revoking a key also cuts off the keys that were served through it.
//!
//! The hub learns an agent's starter in one of three ways, in this order:
//!
//! 1. The agent names the key in its capabilities. Only the agent's own machine is at stake, so that needs no proof.
//! 2. A pool's agent has the key of the poll that received its enrolment token.
//! 3. Any other agent has the first key that claims it. Carl could race Ben to that claim, so ours name their key.
//!
//! Invariant: a task in place is assigned to an agent that names the task's user as its owner only if the agent serves
//! the key that submitted the job. [`objection`] enforces that for every assignment, so it also covers a job that was
//! queued before the agent started. It does not depend on a claim, because the agent leaves out the sandbox for the
//! owner whom it names, even where the hub takes it for a provider's machine.

use super::candidates::Objection;
use crate::agents::{Agent, Starter};
use crate::jobs::Job;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::remedy::Remedy;
use crate::world::World;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{AgentId, KeyApproved, KeyId, RequestOrigin, Timestamp, UserId};

fn starter_of(agent: &Agent) -> Option<KeyId> {
    let recorded = match agent.starter {
        Starter::Key(key) => Some(key),
        Starter::Unclaimed | Starter::Unknown => None,
    };
    agent.capabilities.commands.named_key().or(recorded)
}

fn serves(world: &World, starter: Option<KeyId>, key: KeyId) -> bool {
    starter.is_some_and(|starter| world.tenants.users().is_served(starter, key))
}

/// Returns an objection if a job would run in an agent's own account, and the agent does not serve the job's key.
pub fn objection(world: &World, job: &Job, agent: AgentId) -> Option<Objection> {
    let user = job.in_place()?.user;
    let agent = &world.agents[agent];
    if agent.capabilities.commands.named_owner() != Some(user) {
        return None;
    }
    let key = job.by.key.expect("a job in place is admitted only with a key of its user");
    let starter = starter_of(agent);
    if serves(world, starter, key) { None } else { Some(Objection::UnservedKey { key, starter }) }
}

/// Says why an agent with this starter does not serve a key, and returns the step that would let the job run.
pub fn explain_unserved(world: &World, key: KeyId, starter: Option<KeyId>) -> (String, Option<Remedy>) {
    let is_revoked = |id: KeyId| world.tenants.key(id).is_none_or(|key| key.revoked.is_some());
    if is_revoked(key) {
        return (format!("key {key} has been revoked, so submit the job again with another key"), None);
    }
    let (reason, remedy) = match starter {
        Some(starter) if is_revoked(starter) => {
            (format!("key {starter} started the agent or pool, and has been revoked"), Remedy::RestartOwnAgent)
        }
        Some(starter) => (
            format!("key {starter} started the agent or pool, and has not approved key {key}"),
            Remedy::ApproveKey { key, starter },
        ),
        None => ("the hub does not know which key started the agent".into(), Remedy::RestartOwnAgent),
    };
    (reason, Some(remedy))
}

/// Rejects a job in place that would have to wait: its user has agents or pools running, none of them serves the
/// request's key, and the user has allowed no provider's machines either.
pub fn check_submission(world: &World, by: Option<&RequestOrigin>, user: UserId) -> Admitted {
    let Some(key) = by.and_then(|by| by.key) else { return Ok(()) };
    if world.scheduler.fleet().trusted_providers(user).next().is_some() {
        return Ok(());
    }
    let mut starters = Vec::new();
    for id in world.agents.connected() {
        // Anyone's agent can name the user, so only those count that the user has claimed.
        if world.scheduler.fleet().class_of(id).is_some_and(|class| class.owner == Some(user)) {
            starters.push(starter_of(&world.agents[id]));
        }
    }
    for (_, pool) in world.agents.pools().iter() {
        if pool.is_live() && pool.spec.commands.named_owner() == Some(user) {
            // An imported pool has no key until its next poll, and may then serve this one.
            starters.push(pool.polled_with.or(Some(key)));
        }
    }
    let Some(&last) = starters.last() else { return Ok(()) };
    ensure(starters.iter().any(|starter| serves(world, *starter, key)), || {
        let (reason, remedy) = explain_unserved(world, key, last);
        let detail = format!("none of your agents runs jobs in place for this API key: {reason}");
        Rejection::Unschedulable { detail, remedies: Vec::from_iter(remedy) }
    })
}

/// Checks that a key approves another key of the same user, which still works.
pub fn admit_approval(world: &World, by: Option<&RequestOrigin>, e: &KeyApproved, at: Timestamp) -> Admitted {
    const ACTION: &str = "approve the key";
    let approver = by.and_then(|by| by.key);
    let key = world.tenants.key(e.key).filter(|key| key.user == world.tenants.user_of(approver));
    let key = key.ok_or_else(|| Rejection::not_found(format!("your key {}", e.key)))?;
    ensure(key.is_live(at), || Rejection::invalid_transition(ACTION, "it is revoked or has expired"))?;
    ensure(approver != Some(e.key), || {
        Rejection::invalid_transition(ACTION, "a key cannot approve itself; use the key that started your agents")
    })
}

/// Applies an approval. It also holds for the agents that the approving key starts later.
pub fn key_approved(world: &mut World, by: Option<&RequestOrigin>, e: &KeyApproved) {
    let approver = by.and_then(|by| by.key).expect("admitted with a key");
    world.tenants.users_mut().add_starter(approver);
    world.tenants.users_mut().vouch(approver, e.key);
}

/// Records the key that has claimed an agent. A later claim cannot take the agent over.
pub fn agent_claimed(world: &mut World, by: Option<&RequestOrigin>, id: AgentId) {
    let key = by.and_then(|by| by.key).expect("admitted with a key");
    world.tenants.users_mut().add_starter(key);
    let agent = &world.agents[id];
    if agent.starter == Starter::Unclaimed {
        let starter = agent.capabilities.commands.named_key().unwrap_or(key);
        world.agents.set_starter(id, Starter::Key(starter));
    }
}

/// Lets an agent whose starter is unknown be claimed again, because a new process of the agent has connected.
pub fn agent_restarted(world: &mut World, id: AgentId) {
    if world.agents[id].starter == Starter::Unknown {
        world.agents.set_starter(id, Starter::Unclaimed);
    }
}

/// Works out the starters of the agents in an imported state that has none. An agent's starter is certain only if its
/// owner had a single key that could have started it. Any other agent serves no key until it is restarted.
pub fn infer_starters(world: &mut World) {
    let mut inferred = Vec::new();
    for (id, agent) in world.agents.iter().filter(|(_, agent)| agent.starter == Starter::Unclaimed) {
        let pool_user = world.agents.pools().machine_of_token(agent.enrolment).and_then(|machine| machine.user);
        let Some(owner) = agent.capabilities.commands.named_owner().or(pool_user) else { continue };
        // IDs are event indexes. The starter existed when the agent connected, and still worked when it enrolled.
        let connected = agent.session.map_or(u64::MAX, |session| session.joined.0);
        let candidates = world.tenants.users().keys_of(owner).filter(|(key_id, key)| {
            !key.is_invitation
                && key_id.0 < connected
                && key.revoked.is_none_or(|revoked| revoked.0 > agent.enrolment.0)
        });
        let starter = match Vec::from_iter(candidates.map(|(key_id, _)| key_id))[..] {
            [key] => Starter::Key(key),
            _ => Starter::Unknown,
        };
        inferred.push((id, owner, starter));
    }
    for (id, owner, starter) in inferred {
        world.agents.set_starter(id, starter);
        let Starter::Key(key) = starter else { continue };
        world.tenants.users_mut().add_starter(key);
        // The agent also serves the keys that its starter has created since.
        let keys = world.tenants.users().keys_of(owner);
        let creations = Vec::from_iter(keys.filter_map(|(created, key)| Some((key.created_with?, created))));
        for (creator, created) in creations {
            world.tenants.users_mut().vouch(creator, created);
        }
    }
}

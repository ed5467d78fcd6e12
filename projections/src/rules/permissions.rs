//! Applies the table of [permissions](Permission) to facts, so that a replay checks who caused each of them.

use super::provider_keys;
use crate::rejection::{Admitted, Rejection, ensure};
use crate::tenants::Key;
use crate::world::World;
use alloc::format;
use alloc::string::{String, ToString};
use forge_event::{
    Event, Fact, Grantee, InvitationAccepted, JobChange, KeyRevoked, Permission, ProjectId, Reach, Scope, Timestamp,
    UserChanged, UserId, UserRemoved,
};

/// Checks that whoever is behind a fact may cause it.
///
/// A fact without an API key comes from the hub itself. Otherwise the key must be valid at the time `at`, must have
/// permission to act on the fact's target, and must not use the fact to gain more privileges.
pub(super) fn authorise(world: &World, fact: &Fact, at: Timestamp) -> Admitted {
    let permission = permission_for(fact);
    let Some(id) = fact.origin.and_then(|by| by.key) else {
        // While no API key exists, facts are allowed without one, so that the first batch can create the first key.
        let is_allowed = permission.is_none() || world.tenants.keys().next().is_none();
        return ensure(is_allowed, || {
            Rejection::internal("this type of event can only be recorded for a request with an API key")
        });
    };
    let key = world.tenants.key(id).filter(|key| key.is_live(at)).ok_or(Rejection::KeyNotLive(id))?;
    let permission = permission.ok_or_else(|| {
        Rejection::internal("this type of event can only be recorded by the hub itself, not for an API request")
    })?;
    let credential = world.tenants.users().credential(key);
    // The hub stores parts of a submission as temporary blobs, also for a key that may not upload.
    let is_temporary_blob = matches!(&fact.event, Event::BlobRecorded(e) if e.is_implicit);
    let permission =
        if is_temporary_blob && credential.may(Permission::SubmitJobs) { Permission::SubmitJobs } else { permission };
    // The key's reach is how far its permission extends: to nothing, to what is its own, or to everything.
    let reach = credential.reach(permission);
    ensure(reach > Reach::Nothing, || Rejection::forbidden(credential, permission))?;
    // A provider's key acts on agents, tokens, pools and payouts, which belong to a provider and not to a user, so it
    // has its own checks instead of those below.
    if let Some(provider) = key.provider {
        return provider_keys::authorise(provider, &fact.event, &world.agents);
    }
    if let Some(Target { name, project, owner }) = target_of(world, &fact.event) {
        // An auditor's invitation belongs to no project. Its key must still be able to accept that invitation.
        let is_own_invitation = matches!(&fact.event, Event::InvitationAccepted(e) if e.key == id);
        ensure(is_own_invitation || key.sees(project), || Rejection::not_found(&name))?;
        ensure(reach == Reach::Everything || owner == key.user, || world.not_own(permission, &name, owner))?;
    }
    match escalation(world, key, &fact.event, at) {
        Some(reason) => Err(Rejection::Forbidden { permission, reason }),
        None => Ok(()),
    }
}

/// Returns the permission that a fact needs, or `None` if the hub itself records the fact.
fn permission_for(fact: &Fact) -> Option<Permission> {
    let is_from_hub = fact.origin.is_none();
    match &fact.event {
        // The hub itself records a job's intermediate blobs.
        Event::BlobRecorded(e) if e.job.is_some() => None,
        Event::BlobRecorded(e) if e.is_private => Some(Permission::SubmitJobs),
        // A node creates an admin key for whoever can write to its data directory.
        Event::KeyCreated(e) if is_from_hub && e.scopes.contains(&Scope::ClusterAdmin) => None,
        Event::KeyCreated(e) if e.project.is_none() => Some(Permission::OperateCluster),
        Event::KeyCreated(e) if e.user.is_none() => Some(Permission::ManageUsers),
        // A node that returns with an empty disk has its old membership removed, without any API key.
        Event::NodeRemoved(_) if is_from_hub => None,
        // The hub deletes what has expired, and closes a job whose client has vanished.
        Event::BlobDeleted(_) | Event::JobDeleted(_) if is_from_hub => None,
        Event::JobChanged(e) if is_from_hub && e.changes == [JobChange::Closed] => None,
        event => event.permission(),
    }
}

/// The key, user, blob or job that an event acts on, with the project and the user that it belongs to.
struct Target {
    name: String,
    project: Option<ProjectId>,
    owner: Option<UserId>,
}

/// Returns what an event acts on, if that is in the state. For a retired job, the node that takes the request checks
/// the owner.
fn target_of(world: &World, event: &Event) -> Option<Target> {
    let tenants = &world.tenants;
    Some(match event {
        Event::KeyCreated(e) => Target { name: "the new key".into(), project: e.project, owner: e.user },
        Event::KeyRevoked(KeyRevoked { key: id }) | Event::InvitationAccepted(InvitationAccepted { key: id, .. }) => {
            let key = tenants.key(*id)?;
            Target { name: format!("key {id}"), project: key.project, owner: key.user }
        }
        Event::UserChanged(UserChanged { user, .. }) | Event::UserRemoved(UserRemoved { user }) => {
            Target { name: format!("user {user}"), project: tenants.users().get(*user)?.project, owner: Some(*user) }
        }
        Event::BlobDeleted(e) => {
            let blob = tenants.blobs().usable(e.project, &e.digest)?;
            Target { name: format!("blob {}", e.digest), project: Some(e.project), owner: blob.owner }
        }
        event => {
            let id = event.job()?;
            let job = world.jobs.get(id)?;
            Target { name: id.to_string(), project: Some(job.project()), owner: tenants.user_of(job.by.key) }
        }
    })
}

/// Describes the privilege escalation if an event would let the key `by` create or revoke a more powerful key.
///
/// Returns `None` if the event is harmless. The description is worded for the client, and "it" there is the key `by`.
fn escalation(world: &World, by: &Key, event: &Event, at: Timestamp) -> Option<String> {
    let missing_scope_in = |scopes: &[Scope]| {
        let scope = scopes.iter().find(|scope| !by.has(**scope))?;
        Some(format!("the request affects a key with the scope `{scope}`, which the calling key lacks"))
    };
    // Acting as a user, or removing one, needs every scope that any of that user's keys has.
    let missing_scope_of_user = |user: UserId| {
        let mut keys = world.tenants.users().keys_of(user).filter(|(_, key)| key.is_live(at));
        keys.find_map(|(_, key)| missing_scope_in(&key.scopes))
    };
    match event {
        // The cluster's operator may do anything. The rules below are for everyone else, such as a project's admin.
        _ if by.has(Scope::ClusterAdmin) => None,
        Event::KeyCreated(e) => {
            // An invitation's expiry does not limit the key that it turns into.
            let end = if e.is_invitation { None } else { e.expires_at };
            if let Some(own_end) = by.expires_at
                && end.is_none_or(|end| end > own_end)
            {
                return Some(format!("it expires at {own_end}, and cannot create a key that lasts longer"));
            }
            let other_user = if e.user == by.user { None } else { e.user };
            // Refuse a key for another user who already has one. Its creator could impersonate that user with it, even
            // after being removed from the project.
            if other_user.is_some_and(|user| world.tenants.users().is_active(user, at)) {
                return Some(
                    "that user has a key, with which they can create others; if it is lost, revoke it first".into(),
                );
            }
            // Likewise for a user who has only been invited so far, because the key would still work after they join.
            if !e.is_invitation && other_user.is_some_and(|user| world.tenants.users().is_invited(user, at)) {
                return Some("that user has been invited, and gets a key by accepting the invitation".into());
            }
            // Some users run jobs in place, which means in their own account and folder on a machine. A key for one of
            // them would give access to that account.
            if other_user.is_some_and(|user| world.scheduler.fleet().runs_in_place(user)) {
                return Some(
                    "that user runs jobs in place (in their own account), so only an operator can give them a new key"
                        .into(),
                );
            }
            missing_scope_in(&e.scopes).or_else(|| missing_scope_of_user(other_user?))
        }
        Event::KeyRevoked(e) => missing_scope_in(&world.tenants.key(e.key)?.scopes),
        Event::UserChanged(UserChanged { user, .. }) | Event::UserRemoved(UserRemoved { user }) => {
            missing_scope_of_user(*user)
        }
        _ => None,
    }
}

impl World {
    /// Returns the rejection for an API key that acts on `thing`, which belongs to someone else, although the key's
    /// `permission` covers only what its own user owns.
    pub fn not_own(&self, permission: Permission, thing: &str, owner: Option<UserId>) -> Rejection {
        let is_for_admins = permission.grantees().iter().any(|grantee| matches!(grantee, Grantee::Admin(_)));
        let reason = match owner.and_then(|owner| self.tenants.users().get(owner)) {
            Some(owner) if is_for_admins => format!("{thing} belongs to {}; ask them or an administrator", owner.name),
            Some(owner) => format!("{thing} belongs to {}; submit a job of your own", owner.name),
            None => format!("{thing} is shared or does not belong to you; ask an administrator"),
        };
        Rejection::Forbidden { permission, reason }
    }
}

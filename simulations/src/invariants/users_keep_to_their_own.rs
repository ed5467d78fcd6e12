//! A member changes nobody else's job and no user, an invitation works once, and a removed user does nothing further.
//! Nobody reads a colleague's private upload.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, EventIndex, JobId, KeyId, Role, UserId, UserRole};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct UsersKeepToTheirOwn {
    holders: BTreeMap<KeyId, UserId>,
    invitations: BTreeSet<KeyId>,
    /// The roles of the users who have not been removed.
    roles: BTreeMap<UserId, UserRole>,
    owners: BTreeMap<JobId, UserId>,
}

impl UsersKeepToTheirOwn {
    fn is_allowed(&self, key: KeyId, event: &Event) -> bool {
        let user = self.holders[&key];
        let Some(role) = self.roles.get(&user) else { return false };
        let is_own = event.job().and_then(|job| self.owners.get(&job)).is_none_or(|owner| *owner == user);
        match event {
            Event::InvitationAccepted(e) => e.key == key && self.invitations.contains(&key),
            _ if self.invitations.contains(&key) => false,
            Event::UserChanged(_) | Event::UserRemoved(_) => *role == UserRole::Admin,
            Event::TasksAdded(_) => is_own,
            _ => is_own || *role == UserRole::Admin,
        }
    }

    fn apply(&mut self, index: EventIndex, key: Option<KeyId>, event: &Event) {
        match event {
            Event::KeyCreated(e) => {
                let user = e.user.unwrap_or(UserId::from_event(index));
                self.holders.insert(KeyId::from_event(index), user);
                if e.is_invitation {
                    self.invitations.insert(KeyId::from_event(index));
                }
                self.roles.entry(user).or_insert(e.role);
            }
            Event::InvitationAccepted(e) => drop(self.invitations.remove(&e.key)),
            Event::UserChanged(e) => self.roles.extend(e.role.map(|role| (e.user, role))),
            Event::UserRemoved(e) => drop(self.roles.remove(&e.user)),
            Event::JobSubmitted(_) => self.owners.extend(key.map(|key| (JobId::from_event(index), self.holders[&key]))),
            _ => {}
        }
    }
}

impl Invariant for UsersKeepToTheirOwn {
    fn name(&self) -> &'static str {
        "users_keep_to_their_own"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        if let Observation::PrivateBlobRead(key) = observation {
            return Err(format!("{key} has read a colleague's private upload"));
        }
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        // A batch's facts precede its decisions, so a fact's position among the events is also its index in `facts`.
        for (position, (index, event)) in batch.batch.events().enumerate() {
            let key = batch.batch.facts.get(position).and_then(|fact| fact.origin?.key);
            ensure(key.is_none_or(|key| self.is_allowed(key, event)), || {
                format!("{key:?} caused event {index}: {event:?}")
            })?;
            if let Event::ShardAssigned(e) = event {
                let has_owner = self.owners.get(&e.job).is_none_or(|owner| self.roles.contains_key(owner));
                ensure(has_owner || e.role != Role::Work, || format!("event {index} assigns work of a removed user"))?;
            }
            self.apply(index, key, event);
        }
        Ok(())
    }
}

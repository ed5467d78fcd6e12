//! Users and their API keys.
//!
//! Neither users nor keys are ever removed from the state, because jobs and events refer to them. The number that
//! requests can create is therefore limited.
//!
//! An *operator* has a key with the scope `cluster:admin`, and a *permanent admin* is such a key that does not expire.
//! An *administrator* is a user with the role `Admin` in one project. A *provider key* belongs to a provider of agents,
//! and has no user. An *invitation* is a key that has no scopes until its holder accepts it with a new secret. A key's
//! *issuer* is the user who gave its holder access.
//!
//! A *fact* is an event that reports something from outside. The `admit` functions check a fact before it enters the
//! log, so that applying it cannot fail.

use crate::cluster::Now;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{
    Credential, Digest, Event, EventIndex, JobId, KeyCreated, KeyId, ProjectId, ProviderId, Scope, Timestamp, UserId,
    UserRole,
};
use serde::{Deserialize, Serialize};

/// Once a user has had this many keys, only an operator can create more.
const USER_KEYS_MAX: usize = 1000;
/// Once a project's users have had this many keys in total, only an operator can create more.
const PROJECT_KEYS_MAX: u32 = 100_000;

/// A person or a service.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct User {
    /// Unique among the project's users who have not been removed.
    pub name: String,
    /// `None` for the holder of cluster-wide keys.
    pub project: Option<ProjectId>,
    pub role: UserRole,
    /// The `user.removed` event.
    pub removed: Option<EventIndex>,
}

/// An API key. Only the digest of its secret is stored.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Key {
    pub label: String,
    /// `None` for a provider key.
    pub user: Option<UserId>,
    /// The user who gave the key's holder access, or `None` if a node did. A key that a user creates for themselves
    /// inherits this value from the key that they used.
    pub issued_by: Option<UserId>,
    pub created_with: Option<KeyId>,
    pub created_at: Timestamp,
    /// Whether the key has yet to be accepted. Until then, its scopes do not apply.
    pub is_invitation: bool,
    pub scopes: Vec<Scope>,
    /// `None` for a cluster-wide key or a provider key.
    pub project: Option<ProjectId>,
    /// Set for a provider key, which has no scopes.
    pub provider: Option<ProviderId>,
    pub expires_at: Option<Timestamp>,
    pub digest: Digest,
    pub revoked: Option<EventIndex>,
}

impl Key {
    /// Returns whether the key is neither revoked nor expired at time `at`.
    pub fn is_live(&self, at: Timestamp) -> bool {
        self.revoked.is_none() && self.expires_at.is_none_or(|end| at < end)
    }

    /// Returns whether the key has a scope. An invitation has none until it is accepted.
    pub fn has(&self, scope: Scope) -> bool {
        !self.is_invitation && self.scopes.contains(&scope)
    }

    /// Returns what determines the key's permissions, given the [role](Users::role_of) of its user.
    pub fn credential(&self, role: Option<UserRole>) -> Credential<'_> {
        match role {
            _ if self.is_invitation => Credential::Invitation,
            Some(role) => Credential::User(role, &self.scopes),
            None => Credential::Provider,
        }
    }

    /// Returns whether the key can see what belongs to a project or, for `None`, to the whole cluster.
    pub fn sees(&self, project: Option<ProjectId>) -> bool {
        self.has(Scope::ClusterAdmin) || (project.is_some() && project == self.project)
    }

    /// Returns whether the key can create other keys until it is revoked. A cluster always has such a key.
    pub fn is_permanent_admin(&self) -> bool {
        self.has(Scope::ClusterAdmin) && self.revoked.is_none() && self.expires_at.is_none()
    }

    /// Returns the project whose limits the key's requests count towards, or `None` for a cluster-wide key.
    ///
    /// A provider's key gets a pseudo-project with the provider's number. IDs are event indexes, so no real project has
    /// the same number.
    pub fn tenant(&self) -> Option<ProjectId> {
        self.project.or(self.provider.map(|provider| ProjectId(provider.0)))
    }
}

/// All users and API keys.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Users {
    users: CowMap<UserId, User>,
    /// The users who have not been removed, by [`name_key`].
    names: CowMap<(ProjectId, Digest), UserId>,
    /// The unfinished jobs of removed users, each with the `user.removed` event.
    orphans: CowMap<JobId, EventIndex>,
    keys: CowMap<KeyId, Key>,
    user_keys: CowSet<(UserId, KeyId)>,
    key_counts: CowMap<ProjectId, u32>,
    /// The keys for which [`Key::is_permanent_admin`] holds.
    permanent_admins: CowSet<KeyId>,
    /// The keys that have started an agent or a pool that runs jobs in place, or have approved another key.
    #[serde(default)]
    starters: CowSet<KeyId>,
    /// For each of those keys, the other keys that its agents serve, each with the key that created or approved it.
    #[serde(default)]
    vouchers: CowMap<(KeyId, KeyId), KeyId>,
}

impl_root!(Users { users, names, orphans, keys, user_keys, key_counts, permanent_admins, starters, vouchers });

fn name_key(project: Option<ProjectId>, name: &str) -> (ProjectId, Digest) {
    (project.unwrap_or_default(), Digest::of(name.as_bytes()))
}

impl Users {
    /// Returns a user even if they have been removed.
    pub fn get(&self, id: UserId) -> Option<&User> {
        self.users.get(&id)
    }

    /// Returns a project's users, including removed ones, oldest first.
    pub fn of_project(&self, project: ProjectId) -> impl DoubleEndedIterator<Item = (UserId, &User)> {
        self.users.iter().filter(move |(_, user)| user.project == Some(project)).map(|(id, user)| (*id, user))
    }

    /// Returns the user who has exactly this name, unless they have been removed.
    pub fn named(&self, project: Option<ProjectId>, name: &str) -> Option<UserId> {
        self.names.get(&name_key(project, name)).copied()
    }

    pub(super) fn key(&self, id: KeyId) -> Option<&Key> {
        self.keys.get(&id)
    }

    pub(super) fn keys(&self) -> impl DoubleEndedIterator<Item = (KeyId, &Key)> {
        self.keys.iter().map(|(id, key)| (*id, key))
    }

    /// Returns all keys that a user has ever had.
    pub fn keys_of(&self, user: UserId) -> impl Iterator<Item = (KeyId, &Key)> {
        self.user_keys.of(user).filter_map(|id| Some((*id, self.key(*id)?)))
    }

    /// Returns whether a user has a key that works, other than an invitation.
    pub fn is_active(&self, user: UserId, at: Timestamp) -> bool {
        self.keys_of(user).any(|(_, key)| key.is_live(at) && !key.is_invitation)
    }

    /// Returns whether a user has an invitation that can still be accepted.
    pub fn is_invited(&self, user: UserId, at: Timestamp) -> bool {
        self.keys_of(user).any(|(_, key)| key.is_live(at) && key.is_invitation)
    }

    /// Returns the properties of a key that determine its permissions.
    pub fn credential<'k>(&self, key: &'k Key) -> Credential<'k> {
        key.credential(self.role_of(key))
    }

    /// Returns the role of a key's user, or `None` for a provider key.
    pub fn role_of(&self, key: &Key) -> Option<UserRole> {
        Some(self.get(key.user?)?.role)
    }

    /// Returns whether an agent that the key `starter` has started may run the jobs of `key` in place. That takes a
    /// chain of unrevoked keys from `starter` to `key`, each of which has created or approved the next.
    pub(crate) fn is_served(&self, starter: KeyId, key: KeyId) -> bool {
        let chain = core::iter::successors(Some(key), |id| self.vouchers.get(&(starter, *id)).copied());
        chain.take_while(|id| self.key(*id).is_some_and(|link| link.revoked.is_none())).any(|id| id == starter)
    }

    /// Records that a key has started an agent or a pool in place, which serves the keys that it creates from now on.
    pub(crate) fn add_starter(&mut self, key: KeyId) {
        self.starters.insert(key);
    }

    /// Makes the agents that serve `voucher` serve `key` too, if the two keys belong to the same user.
    pub(crate) fn vouch(&mut self, voucher: KeyId, key: KeyId) {
        let Some(user) = self.key(key).and_then(|key| key.user) else { return };
        // A key that is served already keeps its voucher, so that no chain becomes a cycle.
        let gains_key = |starter: &KeyId| {
            self.starters.contains(starter) && self.is_served(*starter, voucher) && !self.is_served(*starter, key)
        };
        let starters = Vec::from_iter(self.user_keys.of(user).copied().filter(gains_key));
        for starter in starters {
            self.vouchers.insert((starter, key), voucher);
        }
    }

    /// Returns the oldest unfinished job whose owner has been removed.
    pub(crate) fn first_orphan(&self) -> Option<JobId> {
        self.orphans.first_key().copied()
    }

    pub(crate) fn add_orphan(&mut self, job: JobId, removed: EventIndex) {
        self.orphans.insert(job, removed);
    }

    /// Removes a job that is ending from the list of removed users' jobs. Returns the event that removed the job's
    /// owner, or `None` if the job was not listed.
    pub(crate) fn remove_orphan(&mut self, job: JobId) -> Option<EventIndex> {
        self.orphans.remove(&job)
    }

    fn require(&self, id: UserId) -> Result<&User, Rejection> {
        self.get(id).filter(|user| user.removed.is_none()).ok_or_else(|| Rejection::not_found(format!("user {id}")))
    }

    /// Checks a fact about users or keys. Whether the key `by` may cause it has been checked already.
    pub(crate) fn admit(&self, event: &Event, by: Option<&Key>, at: Timestamp) -> Admitted {
        match event {
            Event::KeyCreated(e) => self.admit_key(e, by),
            Event::KeyRevoked(e) => {
                let action = "revoke the key";
                let key = self.key(e.key).ok_or_else(|| Rejection::not_found(e.key))?;
                ensure(key.revoked.is_none(), || Rejection::invalid_transition(action, "it is already revoked"))?;
                // Only an operator may revoke the last key of a project's last administrator, since an operator can
                // issue a new one.
                let is_operator = by.is_some_and(|by| by.has(Scope::ClusterAdmin));
                // The last condition holds if the user has no other key that works.
                if !is_operator
                    && let Some(user) = key.user
                    && self.keys_of(user).all(|(id, other)| id == e.key || !other.is_live(at) || other.is_invitation)
                {
                    self.check_admin_remains(action, user, at)?;
                }
                self.check_operator_remains(action, &[e.key])
            }
            Event::UserChanged(e) => {
                let user = self.require(e.user)?;
                if let Some(name) = &e.name
                    && *name != user.name
                {
                    self.check_new_name("/name", user.project, name)?;
                }
                match e.role {
                    Some(UserRole::Member) => self.check_admin_remains("change the role", e.user, at),
                    _ => Ok(()),
                }
            }
            Event::UserRemoved(e) => {
                let action = "remove the user";
                self.check_admin_remains(action, e.user, at)?;
                self.check_operator_remains(action, &Vec::from_iter(self.keys_of(e.user).map(|(id, _)| id)))
            }
            Event::InvitationAccepted(e) => {
                let key = self.key(e.key).filter(|key| key.is_invitation && key.is_live(at));
                let key = key.ok_or(Rejection::KeyNotLive(e.key))?;
                ensure(key.digest != e.digest, || {
                    Rejection::out_of_range("/secret", "must differ from the invitation's secret")
                })
            }
            other => unreachable!("{} is not a fact about users", other.name()),
        }
    }

    /// Checks a new key's scopes and holder, and the limits on keys. `by` is the key that creates it.
    fn admit_key(&self, e: &KeyCreated, by: Option<&Key>) -> Admitted {
        check_name("/label", &e.label)?;
        if e.provider.is_some() {
            return ensure(e.scopes.is_empty() && e.project.is_none() && e.user.is_none() && !e.is_invitation, || {
                Rejection::out_of_range("/provider", "a provider key cannot have scopes, a project or a user")
            });
        }
        ensure(!e.scopes.is_empty() && e.scopes.is_sorted_by(|a, b| a < b), || {
            Rejection::out_of_range("/scopes", "must list at least one scope, without duplicates")
        })?;
        ensure(!e.is_invitation || e.expires_at.is_some(), || Rejection::internal("an invitation must expire"))?;
        // The key is for an existing user of the same project. Otherwise it creates a user, who is named by the label.
        match e.user {
            Some(id) => ensure(self.require(id)?.project == e.project, || Rejection::not_found(format!("user {id}")))?,
            None => self.check_new_name(if e.is_invitation { "/name" } else { "/label" }, e.project, &e.label)?,
        }
        // Keys are never forgotten, so their number is limited. Keys without a project are counted under the default
        // ID.
        let project_count = self.key_counts.get(&e.project.unwrap_or_default()).copied().unwrap_or(0);
        let user_count = e.user.map_or(0, |user| self.user_keys.of(user).take(USER_KEYS_MAX).count());
        let has_room = project_count < PROJECT_KEYS_MAX && user_count < USER_KEYS_MAX;
        ensure(has_room || by.is_none_or(|by| by.has(Scope::ClusterAdmin)), || Rejection::QuotaExceeded {
            detail: format!(
                "too many API keys: a user can have {USER_KEYS_MAX} keys and a project {PROJECT_KEYS_MAX}, including \
                 revoked ones; ask an operator to create this one"
            ),
        })
    }

    /// Checks that a user's name is valid, not reserved, and unique within the project.
    ///
    /// `pointer` is the JSON pointer to the request's field that a rejection names.
    fn check_new_name(&self, pointer: &str, project: Option<ProjectId>, name: &str) -> Admitted {
        check_name(pointer, name)?;
        let is_reserved = matches!(name, "self" | "*") || name.parse::<UserId>().is_ok() || name.trim() != name;
        ensure(!is_reserved, || {
            let detail = "a user's name cannot be `self`, `*` or an ID such as `u9`, or start or end with a space";
            Rejection::out_of_range(pointer, detail)
        })?;
        match self.named(project, name) {
            Some(id) => Err(Rejection::out_of_range(pointer, format!("user {id} is already named `{name}`"))),
            None => Ok(()),
        }
    }

    /// Checks that a user is not the only administrator who can still act for their project.
    ///
    /// `action` says in a rejection what the request was trying to do. An administrator can act while they have a key
    /// that works.
    fn check_admin_remains(&self, action: &str, id: UserId, at: Timestamp) -> Admitted {
        let user = self.require(id)?;
        let is_active_admin =
            |id| self.get(id).is_some_and(|user| user.role == UserRole::Admin) && self.is_active(id, at);
        // A user without a project holds cluster-wide keys, which `check_operator_remains` protects instead.
        let Some(project) = user.project else { return Ok(()) };
        if !is_active_admin(id) {
            return Ok(());
        }
        ensure(self.names.of(project).any(|(_, other)| *other != id && is_active_admin(*other)), || {
            let reason =
                format!("{} is the project's last administrator; give another user the role `admin` first", user.name);
            Rejection::invalid_transition(action, reason)
        })
    }

    /// Checks that a `cluster:admin` key without an expiry remains once the keys in `ending` are revoked. A remaining
    /// key that expires would only postpone locking the operators out.
    fn check_operator_remains(&self, action: &str, ending: &[KeyId]) -> Admitted {
        ensure(self.permanent_admins.iter().any(|key| !ending.contains(key)), || {
            let reason = "that would end the last key with `cluster:admin` that does not expire, and lock operators \
                out of the cluster; create another one first, or invite another operator";
            Rejection::invalid_transition(action, reason)
        })
    }

    /// Applies an event about users or keys, which the key `by` has caused.
    pub(crate) fn apply(&mut self, event: &Event, by: Option<KeyId>, now: Now) {
        let index = now.index;
        match event {
            Event::KeyCreated(e) => self.create_key(e, by, now),
            Event::KeyRevoked(e) => {
                self.change_key(e.key, |key| key.revoked = Some(index));
                // Invitations that were created with this key, and have not been accepted, end with it.
                self.revoke_where(index, |key| key.is_invitation && key.created_with == Some(e.key));
            }
            Event::InvitationAccepted(e) => self.change_key(e.key, |key| {
                // The invitation becomes a normal key, with the secret that its holder has chosen.
                key.is_invitation = false;
                key.expires_at = None;
                key.digest = e.digest;
            }),
            Event::UserChanged(e) => {
                let user = self.users.get_mut(&e.user).expect("admitted with this user");
                user.role = e.role.unwrap_or(user.role);
                if let Some(name) = &e.name {
                    self.names.remove(&name_key(user.project, &user.name));
                    self.names.insert(name_key(user.project, name), e.user);
                    user.name.clone_from(name);
                }
                if e.role == Some(UserRole::Member) {
                    self.revoke_invitations_from(e.user, index);
                }
            }
            Event::UserRemoved(e) => {
                let user = self.users.get_mut(&e.user).expect("admitted with this user");
                user.removed = Some(index);
                self.names.remove(&name_key(user.project, &user.name));
                self.revoke_where(index, |key| key.user == Some(e.user));
                self.revoke_invitations_from(e.user, index);
            }
            other => unreachable!("{} is not an event about users", other.name()),
        }
    }

    /// Adds a key, and a new user if it names neither a user nor a provider. An invitation replaces earlier ones.
    ///
    /// `by` is the key with which the request was made. A new user is named by the key's label.
    fn create_key(&mut self, e: &KeyCreated, by: Option<KeyId>, now: Now) {
        let index = now.index;
        let creator = by.and_then(|id| self.key(id));
        // A key that users create for themselves inherits the issuer of the key that they used.
        let issued_by = creator.and_then(|key| if key.user == e.user { key.issued_by } else { key.user });
        let KeyCreated { label, mut user, role, is_invitation, scopes, project, provider, expires_at, digest } =
            e.clone();
        if user.is_none() && provider.is_none() {
            let id = UserId::from_event(index);
            user = Some(id);
            self.names.insert(name_key(project, &label), id);
            self.users.insert(id, User { name: label.clone(), project, role, removed: None });
        } else if is_invitation {
            // A user has at most one open invitation, so the new one ends any earlier one.
            self.revoke_where(index, |key| key.is_invitation && key.user == user);
        }
        let id = KeyId::from_event(index);
        let key = Key {
            label,
            user,
            issued_by,
            created_with: by,
            created_at: now.at,
            is_invitation,
            scopes,
            project,
            provider,
            expires_at,
            digest,
            revoked: None,
        };
        // This index lets admission refuse to end the last key that can operate the cluster.
        self.permanent_admins.set_member(id, key.is_permanent_admin());
        self.keys.insert(id, key);
        if let Some(user) = user {
            self.user_keys.insert((user, id));
            *self.key_counts.get_or_default(project.unwrap_or_default()) += 1;
        }
        if let Some(creator) = by {
            self.vouch(creator, id);
        }
    }

    fn change_key(&mut self, id: KeyId, change: impl FnOnce(&mut Key)) {
        let key = self.keys.get_mut(&id).expect("admitted with this key");
        change(key);
        self.permanent_admins.set_member(id, key.is_permanent_admin());
    }

    /// Revokes the unaccepted invitations that a user has issued to others, so that a former administrator cannot
    /// regain access with an invitation that they have kept.
    fn revoke_invitations_from(&mut self, user: UserId, index: EventIndex) {
        self.revoke_where(index, |key| key.is_invitation && key.issued_by == Some(user) && key.user != Some(user));
    }

    pub(super) fn revoke_where(&mut self, index: EventIndex, is_ended: impl Fn(&Key) -> bool) {
        let ended = self.keys().filter(|(_, key)| key.revoked.is_none() && is_ended(key));
        for id in Vec::from_iter(ended.map(|(id, _)| id)) {
            self.change_key(id, |key| key.revoked = Some(index));
        }
    }
}

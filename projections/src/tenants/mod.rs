//! Projects and what they own: quotas, users, API keys, idempotency keys and blobs.
//!
//! A client sends an *idempotency key* so that a repeated request takes effect only once. Such keys are remembered for
//! a day, and are unique within a *scope*: the project or the provider of the API key. In a `RequestOrigin`, `key` is
//! the API key and `idempotency` is the digest of the idempotency key. A *blob* is a stored file, addressed by its
//! digest.

mod admit;
mod blobs;
mod project;
mod task_blobs;
mod user_storage;
mod users;

pub use blobs::{Blob, BlobUsage, Blobs, PIN_TIME_MAX};
pub(crate) use blobs::{BlobRole, Outputs};
pub(crate) use project::next_midnight;
pub use project::{ACCUMULATOR_BYTES_MAX, BLOB_BYTES_MAX, BLOB_COUNT_MAX, Project};
pub use task_blobs::TaskBlobs;
pub(crate) use task_blobs::Upload;
pub use users::{Key, User, Users};

use crate::adapter::UploadLimit;
use crate::cluster::Now;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use core::ops::Index;
use forge_event::{
    Credits, Digest, DurationMs, Elapsed, Event, EventIndex, JobId, KeyId, ProjectId, RequestOrigin, Timestamp, UserId,
};
use serde::{Deserialize, Serialize};

/// How long an idempotency key is remembered.
pub const IDEMPOTENCY_MS: DurationMs = DurationMs(24 * 3600 * 1000);
/// Maximum number of idempotency keys remembered for one project or provider.
pub const IDEMPOTENCY_COUNT_MAX: u64 = 1_250_000;
/// Maximum number of idempotency keys remembered for one user. It is below the project's limit, so that one user cannot
/// use up that limit. At this limit, a new key is accepted only if it can replace an expired one.
const USER_IDEMPOTENCY_COUNT_MAX: u64 = 1_000_000;

/// A committed request that carried an idempotency key.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct PriorRequest {
    /// The request's fingerprint.
    pub request: Option<Digest>,
    /// The event that the request produced.
    pub index: EventIndex,
    pub expires_at: Elapsed,
    /// The user towards whose limit the key counts.
    user: Option<UserId>,
}

/// All projects and API keys.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Tenants {
    projects: CowMap<ProjectId, Project>,
    users: Users,
    /// Keyed by [`Tenants::idempotency_scope`] and the digest of the idempotency key.
    requests: CowMap<(ProjectId, Digest), PriorRequest>,
    request_counts: CowMap<ProjectId, u64>,
    user_request_counts: CowMap<UserId, u64>,
    request_expiries: CowSet<(Elapsed, ProjectId, Digest)>,
    /// The remembered idempotency keys, by project and then in order of expiry.
    project_request_expiries: CowSet<(ProjectId, (Elapsed, Digest))>,
    blobs: Blobs,
    cluster_retention: Option<DurationMs>,
}

impl_root!(Tenants {
    projects,
    users,
    requests,
    request_counts,
    user_request_counts,
    request_expiries,
    project_request_expiries,
    blobs;
    cluster_retention
});

impl Index<ProjectId> for Tenants {
    type Output = Project;

    /// Returns a project even if it has been deleted.
    fn index(&self, id: ProjectId) -> &Project {
        self.projects.get(&id).expect("events refer only to existing projects")
    }
}

impl Tenants {
    /// Returns a project unless it has been deleted.
    pub fn project(&self, id: ProjectId) -> Option<&Project> {
        self.projects.get(&id).filter(|project| project.deleted.is_none())
    }

    /// Returns the projects that have not been deleted.
    pub fn projects(&self) -> impl DoubleEndedIterator<Item = (ProjectId, &Project)> {
        self.projects.iter().filter(|(_, project)| project.deleted.is_none()).map(|(id, project)| (*id, project))
    }

    /// Returns the IDs of all projects, including deleted ones.
    pub fn project_ids(&self) -> impl Iterator<Item = ProjectId> {
        self.projects.keys().copied()
    }

    /// Returns an API key, even if it has expired or been revoked.
    pub fn key(&self, id: KeyId) -> Option<&Key> {
        self.users.key(id)
    }

    /// Returns the user who holds a key, and thus owns the jobs that it has submitted.
    pub fn user_of(&self, key: Option<KeyId>) -> Option<UserId> {
        self.key(key?)?.user
    }

    /// Returns the name of the user who holds a key.
    pub fn owner(&self, key: Option<KeyId>) -> Option<&str> {
        Some(&self.users.get(self.user_of(key)?)?.name)
    }

    /// Returns how many idempotency keys count towards a user's limit, including expired ones that await eviction.
    pub fn idempotency_key_count(&self, user: UserId) -> u64 {
        self.user_request_counts.get(&user).copied().unwrap_or(0)
    }

    /// Returns the users of all projects.
    pub fn users(&self) -> &Users {
        &self.users
    }

    pub(crate) fn users_mut(&mut self) -> &mut Users {
        &mut self.users
    }

    /// Returns all API keys, oldest first.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = (KeyId, &Key)> {
        self.users.keys()
    }

    /// Returns the retention period that the operator has set for all projects.
    pub fn cluster_retention(&self) -> Option<DurationMs> {
        self.cluster_retention
    }

    /// Returns the index of all projects' blobs.
    pub fn blobs(&self) -> &Blobs {
        &self.blobs
    }

    pub(crate) fn blobs_mut(&mut self) -> &mut Blobs {
        &mut self.blobs
    }

    /// Returns how much more a project may store: for a client, or for a `job`.
    ///
    /// What jobs write may take a project up to twice its quota, so that running work is not thrown away. No single
    /// blob may exceed the quota, so a project that is within its quota has room for any one blob that a job writes.
    pub fn blob_quota_left(&self, id: ProjectId, job: Option<JobId>) -> UploadLimit {
        let Some(project) = self.project(id) else { return UploadLimit::default() };
        let used = self.blobs.usage(id);
        let factor = if job.is_some() { 2 } else { 1 };
        // The room is capped at the quota, so that no single blob can exceed it.
        let room = |quota: u64, used: u64| quota.saturating_mul(factor).saturating_sub(used).min(quota);
        UploadLimit {
            bytes: room(project.blob_bytes_max(), used.bytes),
            blobs: room(project.blob_count_max(), used.count),
        }
    }

    pub(crate) fn set_blob_quota_full(&mut self, id: ProjectId, is_full: bool) {
        self.project_mut(id).is_blob_quota_full = is_full;
    }

    /// Returns the scope within which the idempotency keys of requests with this API key are unique: the key's project
    /// or provider (its [tenant](Key::tenant)), or `p0` for a cluster-wide key.
    pub fn idempotency_scope(&self, key: Option<KeyId>) -> ProjectId {
        key.and_then(|id| self.key(id)?.tenant()).unwrap_or_default()
    }

    /// Returns the request that was committed with this idempotency key, unless the key has expired.
    pub fn prior_request(&self, scope: ProjectId, idempotency: Digest, at: Elapsed) -> Option<&PriorRequest> {
        self.requests.get(&(scope, idempotency)).filter(|prior| at < prior.expires_at)
    }

    /// Applies an event about projects.
    pub(crate) fn apply(&mut self, event: &Event, index: EventIndex) {
        match event {
            Event::ProjectCreated(e) => drop(self.projects.insert(ProjectId::from_event(index), Project::of(e, index))),
            Event::ProjectChanged(e) => {
                let project = self.project_mut(e.project);
                project.weight = e.weight.unwrap_or(project.weight);
                project.is_unlimited = e.is_unlimited.unwrap_or(project.is_unlimited);
                if let Some(name) = &e.name {
                    project.name.clone_from(name);
                }
            }
            // Lowering a quota does not reclaim anything that is already in use.
            Event::QuotaSet(e) => {
                let project = self.project_mut(e.project);
                project.quota = e.quota;
                project.quota_set = index;
            }
            Event::ProjectRetentionSet(e) => self.project_mut(e.project).retention = e.period,
            // `None` leaves the period as it is, whereas `Some(None)` removes the limit.
            Event::RetentionChanged(e) => self.cluster_retention = e.period.unwrap_or(self.cluster_retention),
            Event::ProjectDeleted(e) => {
                self.project_mut(e.project).deleted = Some(index);
                self.users.revoke_where(index, |key| key.project == Some(e.project));
            }
            other => unreachable!("{} is not an event about tenants", other.name()),
        }
    }

    /// Counts an event of a project, and returns its sequence number within the project.
    pub(crate) fn count_event(&mut self, id: ProjectId) -> u64 {
        let project = self.project_mut(id);
        project.seq += 1;
        project.seq
    }

    pub(crate) fn count_submission(&mut self, id: ProjectId, at: Timestamp) {
        self.project_mut(id).count_submission(at);
    }

    /// Counts reserved credits against the project's daily limit.
    pub(crate) fn spend(&mut self, id: ProjectId, amount: Credits, now: Now) {
        self.project_mut(id).spend(amount, now);
    }

    /// Subtracts unused credits from a project's spending for the day, if the event `reserved` reserved them on that
    /// same day.
    pub(crate) fn unspend(&mut self, id: ProjectId, amount: Credits, reserved: EventIndex) {
        self.project_mut(id).unspend(amount, reserved);
    }

    /// Records the idempotency key of the request that produced the current event, if it had one.
    pub(crate) fn remember(&mut self, by: &RequestOrigin, now: Now) {
        let Some(idempotency) = by.idempotency else { return };
        // Each new key evicts up to two expired ones, so no single event pays for a full sweep.
        for _ in 0..2 {
            if let Some((_, scope, key)) =
                self.request_expiries.first().copied().filter(|(end, ..)| *end <= now.elapsed)
            {
                self.forget(scope, key);
            }
        }
        let scope = self.idempotency_scope(by.key);
        let expires_at = now.elapsed.after(IDEMPOTENCY_MS);
        // The same key may still be stored from an earlier request that has expired.
        self.forget(scope, idempotency);
        // A project at its limit is admitted only if one of its keys has expired. Remove that key, which the sweep may
        // not have reached yet.
        if let Some(expired) = self.expired_request(scope, now.elapsed) {
            self.forget(scope, expired);
        }
        // There are two expiry indexes: this one finds a scope's oldest key, and `request_expiries` serves the sweep
        // over all scopes.
        self.project_request_expiries.insert((scope, (expires_at, idempotency)));
        let user = self.user_of(by.key);
        let prior = PriorRequest { request: by.request, index: now.index, expires_at, user };
        self.requests.insert((scope, idempotency), prior);
        self.request_expiries.insert((expires_at, scope, idempotency));
        *self.request_counts.get_or_default(scope) += 1;
        if let Some(user) = user {
            *self.user_request_counts.get_or_default(user) += 1;
        }
    }

    /// Returns a project's oldest idempotency key if it has expired. Its place can then go to a new key.
    fn expired_request(&self, scope: ProjectId, at: Elapsed) -> Option<Digest> {
        let (expires_at, idempotency) = self.project_request_expiries.of(scope).next()?;
        if *expires_at <= at { Some(*idempotency) } else { None }
    }

    /// Drops an idempotency key, if it is remembered, and takes it off the counts of its scope and its user.
    fn forget(&mut self, scope: ProjectId, idempotency: Digest) {
        let Some(prior) = self.requests.remove(&(scope, idempotency)) else { return };
        self.request_expiries.remove(&(prior.expires_at, scope, idempotency));
        self.project_request_expiries.remove(&(scope, (prior.expires_at, idempotency)));
        let count = self.request_counts.get_or_default(scope);
        *count -= 1;
        if *count == 0 {
            self.request_counts.remove(&scope);
        }
        if let Some(user) = prior.user {
            let count = self.user_request_counts.get_or_default(user);
            *count -= 1;
            if *count == 0 {
                self.user_request_counts.remove(&user);
            }
        }
    }

    fn project_mut(&mut self, id: ProjectId) -> &mut Project {
        self.projects.get_mut(&id).expect("events refer only to existing projects")
    }
}

#[cfg(test)]
mod tests {
    use forge_event::{KeyCreated, ProjectCreated, Scope};

    use super::*;
    use crate::rejection::{Admitted, Rejection};

    /// Creates a project and an API key for it.
    fn create_project(tenants: &mut Tenants, index: u64) -> (ProjectId, KeyId) {
        let project = ProjectId(index);
        let scopes = Scope::ALL.to_vec();
        tenants.apply(&ProjectCreated { name: "p".into(), quota: None, weight: 1 }.into(), EventIndex(index));
        let key = KeyCreated { label: "k".into(), scopes, project: Some(project), ..KeyCreated::default() };
        tenants.users.apply(&key.into(), None, Now { index: EventIndex(index + 1), ..Now::default() });
        (project, KeyId(index + 1))
    }

    fn submit(tenants: &mut Tenants, key: KeyId, idempotency: u8, at_ms: u64) -> Admitted {
        let by = RequestOrigin { key: Some(key), idempotency: Some(Digest::of(&[idempotency])), request: None };
        tenants.admit_request(&by, Elapsed(at_ms))?;
        tenants.remember(&by, Now { index: EventIndex(100), elapsed: Elapsed(at_ms), ..Now::default() });
        Ok(())
    }

    #[test]
    fn user_leaves_idempotency_keys_for_colleagues() {
        let mut tenants = Tenants::default();
        let (project, greedy) = create_project(&mut tenants, 1);
        let colleague = KeyCreated { label: "colleague".into(), project: Some(project), ..KeyCreated::default() };
        tenants.users.apply(&colleague.into(), None, Now { index: EventIndex(3), ..Now::default() });
        let user = tenants.user_of(Some(greedy)).expect("the key has a user");
        tenants.request_counts.insert(project, USER_IDEMPOTENCY_COUNT_MAX - 1);
        tenants.user_request_counts.insert(user, USER_IDEMPOTENCY_COUNT_MAX - 1);

        assert_eq!(submit(&mut tenants, greedy, 0, 0), Ok(()));
        assert_eq!(submit(&mut tenants, greedy, 1, 10), Err(Rejection::IdempotencyFull));
        assert_eq!(submit(&mut tenants, KeyId(3), 2, 10), Ok(()));
        assert_eq!(submit(&mut tenants, greedy, 1, IDEMPOTENCY_MS.0), Ok(()));
        assert_eq!(tenants.user_request_counts.get(&user), Some(&USER_IDEMPOTENCY_COUNT_MAX));
        let repeated = submit(&mut tenants, KeyId(3), 2, IDEMPOTENCY_MS.0);
        assert_eq!(repeated, Err(Rejection::IdempotencyKeyReuse { first: EventIndex(100) }));
    }

    #[test]
    fn project_at_the_idempotency_limit_can_submit_once_for_each_expired_key() {
        let mut tenants = Tenants::default();
        let (_, other) = create_project(&mut tenants, 1);
        let (full, key) = create_project(&mut tenants, 3);
        // Each submission evicts only two expired keys, oldest first. These 20 older keys of another project ensure
        // that this eviction does not reach the keys of the project that is at its limit.
        for n in 0..20 {
            submit(&mut tenants, other, n, 0).expect("the key is accepted");
        }
        tenants.request_counts.insert(full, IDEMPOTENCY_COUNT_MAX - 3);
        for (n, at_ms) in [(0, 10), (1, 10), (2, 20)] {
            submit(&mut tenants, key, n, at_ms).expect("the key is accepted");
        }
        let expiry = 10 + IDEMPOTENCY_MS.0;
        assert_eq!(submit(&mut tenants, key, 3, expiry - 1), Err(Rejection::IdempotencyFull));
        assert_eq!(submit(&mut tenants, key, 3, expiry), Ok(()));
        assert_eq!(submit(&mut tenants, key, 4, expiry), Ok(()));
        assert_eq!(submit(&mut tenants, key, 5, expiry), Err(Rejection::IdempotencyFull));
        assert_eq!(tenants.request_counts.get(&full), Some(&IDEMPOTENCY_COUNT_MAX));
    }
}

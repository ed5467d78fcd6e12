//! Projects with their API keys, blobs and remembered requests; providers and their agents' enrolment tokens.

pub use super::blobs::{BLOB_BYTES_MAX, BLOB_COUNT_MAX, Blob, Blobs};

use super::aggregator::ACCUMULATOR_BYTES_MAX;
use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// How long an Idempotency-Key is remembered.
pub const IDEMPOTENCY_MS: DurationMs = DurationMs(24 * 3600 * 1000);
/// Blobs that a project may upload to one node at the same time, unless its quota says otherwise.
pub const UPLOADS_MAX: u32 = 64;
/// Idempotency-Keys remembered for one project.
pub const IDEMPOTENCY_COUNT_MAX: u64 = 1_000_000;

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Project {
    pub name: String,
    pub quota: Quota,
    /// The event that set the quota.
    pub quota_set: EventIndex,
    /// Share of the agents, relative to the weights of other projects.
    pub weight: u16,
    /// Number of the project's events. Each export shows an event's number in its project.
    pub seq: u64,
    /// Held for open jobs. Units: micro-credits.
    pub escrow: u128,
    pub remembered_count: u64,
    /// Total length of the recorded blobs.
    pub blob_bytes: u64,
    pub blob_count: u64,
    /// Upper bounds of the accumulators of open jobs, together. Units: bytes.
    pub accumulator_bytes: u64,
    /// Sum of [`Job::started_count`](super::jobs::Job::started_count); the quota's `shards` limits it.
    pub started_count: u64,
    /// Open jobs. This field and the three below are not in snapshots, see `transitions/restore.rs`.
    #[serde(skip)]
    pub open_count: u64,
    /// Open jobs without a plan.
    #[serde(skip)]
    pub unplanned_count: u64,
    /// Planned shards of open jobs without an accepted result.
    #[serde(skip)]
    pub remaining_count: u64,
    /// Expected accumulators of jobs that are not admitted yet. Units: bytes.
    #[serde(skip)]
    pub expected_accumulator_bytes: u64,
}

impl Project {
    /// The project right after it was created.
    pub fn of(e: &ProjectCreated, index: EventIndex) -> Project {
        let quota = Quota { credits: e.quota, ..Quota::default() };
        Project { name: e.name.clone(), quota, quota_set: index, weight: e.weight, ..Project::default() }
    }

    pub fn blob_bytes_max(&self) -> u64 {
        self.quota.blob_bytes.unwrap_or(BLOB_BYTES_MAX)
    }

    pub fn blob_count_max(&self) -> u64 {
        self.quota.blob_count.unwrap_or(BLOB_COUNT_MAX)
    }

    pub fn accumulator_bytes_max(&self) -> u64 {
        self.quota.vmem_bytes.unwrap_or(ACCUMULATOR_BYTES_MAX)
    }

    pub fn uploads_max(&self) -> u32 {
        self.quota.uploads.unwrap_or(UPLOADS_MAX)
    }

    /// Further shards that the quota lets agents start.
    pub fn shards_left(&self) -> u64 {
        self.quota.shards.map_or(u64::MAX, |most| most.saturating_sub(self.started_count))
    }
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Key {
    pub label: String,
    pub scopes: Vec<Scope>,
    /// `None`: a key for the whole cluster.
    pub project: Option<ProjectId>,
    pub expires_at: Option<Timestamp>,
    pub digest: Digest,
    pub revoked: Option<EventIndex>,
}

impl Key {
    pub fn is_live(&self, at: Timestamp) -> bool {
        self.revoked.is_none() && self.expires_at.is_none_or(|end| at < end)
    }

    pub fn has(&self, scope: Scope) -> bool {
        self.scopes.contains(&scope)
    }
}

/// A one-time token for an agent.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Enrolment {
    pub provider: ProviderId,
    pub anchor: bool,
    pub expires_at: Timestamp,
    pub token_digest: Digest,
    pub spent: Option<AgentId>,
}

/// A committed request that had an Idempotency-Key.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct Remembered {
    pub request: Option<Digest>,
    /// The event that the request became.
    pub index: EventIndex,
    pub expires_at: Timestamp,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Projects {
    pub projects: CowMap<ProjectId, Project>,
    pub keys: CowMap<KeyId, Key>,
    pub providers: CowMap<ProviderId, ProviderCreated>,
    /// By the position of `enrolment.created`.
    pub enrolments: CowMap<EventIndex, Enrolment>,
    pub enrolment_tokens: CowMap<Digest, EventIndex>,
    /// By project (`p0`: cluster keys) and key digest.
    pub remembered: CowMap<(ProjectId, Digest), Remembered>,
    pub(crate) remembered_until: CowMap<(Timestamp, ProjectId, Digest), ()>,
    pub blobs: Blobs,
}

impl Projects {
    /// The project that remembers the requests of a key; `p0` for cluster keys.
    pub fn memory_of(&self, key: Option<KeyId>) -> ProjectId {
        key.and_then(|k| self.keys.get(&k)).and_then(|k| k.project).unwrap_or_default()
    }

    /// The request that was committed with this Idempotency-Key, unless it expired.
    pub fn recall(&self, project: ProjectId, idempotency: Digest, at: Timestamp) -> Option<&Remembered> {
        self.remembered.get(&(project, idempotency)).filter(|r| at < r.expires_at)
    }

    pub(crate) fn remember(&mut self, project: ProjectId, idempotency: Digest, what: Remembered, at: Timestamp) {
        // Each new key removes up to two expired ones: no event pays for a sweep over all of them.
        for _ in 0..2 {
            match self.remembered_until.first() {
                Some(((until, ..), ())) if *until <= at => {
                    if let Some(((_, project, key), ())) = self.remembered_until.pop_first() {
                        self.forget(project, key);
                    }
                }
                _ => break,
            }
        }
        if let Some(old) = self.remembered.remove(&(project, idempotency)) {
            self.remembered_until.remove(&(old.expires_at, project, idempotency));
            self.count_remembered(project, -1);
        }
        self.remembered.insert((project, idempotency), what);
        self.remembered_until.insert((what.expires_at, project, idempotency), ());
        self.count_remembered(project, 1);
    }

    fn forget(&mut self, project: ProjectId, idempotency: Digest) {
        if self.remembered.remove(&(project, idempotency)).is_some() {
            self.count_remembered(project, -1);
        }
    }

    fn count_remembered(&mut self, project: ProjectId, change: i64) {
        if let Some(project) = self.projects.get_mut(&project) {
            project.remembered_count = project.remembered_count.saturating_add_signed(change);
        }
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[
            self.projects.root(),
            self.keys.root(),
            self.providers.root(),
            self.enrolments.root(),
            self.enrolment_tokens.root(),
            self.remembered.root(),
            self.remembered_until.root(),
            self.blobs.root(),
        ])
    }
}

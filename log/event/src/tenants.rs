//! Tenant events: projects, quotas, users, API keys and blobs.

use crate::digest::Digest;
use crate::id::{AgentId, EventIndex, JobId, KeyId, LeaseId, ProjectId, ProviderId, UserId};
use crate::named;
use crate::time::{DurationMs, Timestamp};
use crate::unit::Credits;
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A project was created. The event's index becomes the project's ID.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProjectCreated {
    /// The project's first name. It can be renamed later.
    pub name: String,
    /// Maximum credits reserved at any one time.
    pub quota: Option<Credits>,
    /// Fair-share weight relative to other projects, from 1 to 1000.
    pub weight: u16,
}

/// Changes a project's settings. Where a field is `None`, the setting is kept.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProjectChanged {
    pub project: ProjectId,
    pub name: Option<String>,
    /// The project's fair-share weight. It applies to the shards that are assigned from now on.
    pub weight: Option<u16>,
    /// Whether the project may overdraw its balance.
    pub is_unlimited: Option<bool>,
}

/// A project's limits. Where a field is `None`, the hub's default applies, if there is one.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct Quota {
    /// Credits reserved at any one time.
    pub credits: Option<Credits>,
    /// Concurrently running shards.
    pub shards: Option<u64>,
    /// Total size of the project's blobs.
    pub blob_bytes: Option<u64>,
    pub blob_count: Option<u64>,
    /// Memory for the accumulators of running jobs, which are the running aggregates of their results.
    pub accumulator_bytes: Option<u64>,
    /// Concurrent uploads per node.
    pub uploads: Option<u32>,
    /// Credits reserved for jobs per UTC day.
    pub credits_per_day: Option<Credits>,
    pub submissions_per_minute: Option<u32>,
}

/// Replaces a project's entire quota.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct QuotaSet {
    pub project: ProjectId,
    pub quota: Quota,
    /// The event that set the previous quota, for a compare-and-swap update.
    pub replaces: Option<EventIndex>,
}

/// Sets how long a project keeps its finished jobs and unused uploads.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProjectRetentionSet {
    pub project: ProjectId,
    /// The retention period, or `None` if the project sets no limit of its own.
    pub period: Option<DurationMs>,
}

/// Allows a provider's agents to have a project's programs and files, or disallows them, so that they get none of the
/// project's work. This also applies to unfinished jobs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProjectConsentSet {
    pub project: ProjectId,
    pub provider: ProviderId,
    pub is_allowed: bool,
}

/// Sets whether a project's built-in jobs may take their input files to any provider that it has not disallowed. This
/// also applies to unfinished jobs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProjectOpened {
    pub project: ProjectId,
    pub is_open: bool,
}

/// Allows a provider's agents to run a user's jobs in place, or withdraws that consent. Such a job runs in the user's
/// own folder, so the agent receives the user's environment variables.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct UserConsentSet {
    pub user: UserId,
    pub provider: ProviderId,
    pub is_allowed: bool,
}

/// A project was deleted, and its API keys were revoked. Its jobs and blobs expire at once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProjectDeleted {
    pub project: ProjectId,
    /// The project's available credits, which return to the ledger account `equity:issued`.
    pub balance: Credits,
}

named! {
    /// A kind of access that an API key can be given. See [`Permission`](crate::Permission).
    pub enum Scope {
        JobsRead = "jobs:read",
        JobsWrite = "jobs:write",
        Blobs = "blobs",
        LedgerRead = "ledger:read",
        AuditRead = "audit:read",
        AgentsAdmin = "agents:admin",
        ClusterAdmin = "cluster:admin",
        ..
    }
}

impl Scope {
    /// The scopes that reach no further than one project. The others are for operators.
    pub const OF_PROJECT: [Scope; 4] = [Scope::JobsRead, Scope::JobsWrite, Scope::Blobs, Scope::LedgerRead];
    /// The scopes of an auditor, whose key belongs to no project.
    pub const OF_AUDITOR: [Scope; 3] = [Scope::JobsRead, Scope::LedgerRead, Scope::AuditRead];

    /// Returns the scope with this name, if there is one.
    pub fn named(name: &str) -> Option<Scope> {
        Scope::ALL.into_iter().find(|s| s.name() == name)
    }
}

named! {
    /// What a user may do in their project.
    #[derive(Default)]
    pub enum UserRole {
        #[default]
        Member = "member",
        Admin = "admin",
        ..
    }
}

/// Renames a user or changes their role. Where a field is `None`, the setting is kept.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct UserChanged {
    pub user: UserId,
    pub name: Option<String>,
    pub role: Option<UserRole>,
}

/// Revokes a user's keys and the invitations that they have issued. Their unfinished jobs are then cancelled.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct UserRemoved {
    pub user: UserId,
}

/// Turns an invitation into an ordinary key, which has a new secret and does not expire.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct InvitationAccepted {
    pub key: KeyId,
    /// The digest of the new secret.
    pub digest: Digest,
}

/// An API key or an invitation was created.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct KeyCreated {
    pub label: String,
    /// The user who gets the key. If this is `None` and the key is not a provider key, a new user is created, named
    /// after the key's label.
    pub user: Option<UserId>,
    /// The role of a new user.
    pub role: UserRole,
    /// Whether the key is an invitation, which can only be used to accept it ([`InvitationAccepted`]). It replaces the
    /// user's earlier invitations.
    pub is_invitation: bool,
    /// The kinds of access that the key has. Sorted and deduplicated, and empty for a provider key.
    pub scopes: Vec<Scope>,
    /// The project that the key belongs to. `None` for a cluster-wide key or a provider key.
    pub project: Option<ProjectId>,
    /// Set for a provider key, which can only manage this provider's agents and earnings.
    pub provider: Option<ProviderId>,
    pub expires_at: Option<Timestamp>,
    /// BLAKE3 of the secret, in `derive_key` mode.
    pub digest: Digest,
}

/// An API key was revoked.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct KeyRevoked {
    pub key: KeyId,
}

/// A user vouched for another of their API keys. The agents that run jobs in place for the key that made the request
/// then do so for this key too.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct KeyApproved {
    pub key: KeyId,
}

/// The cluster stores a blob. The same blob may be recorded again, for example to name it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct BlobRecorded {
    pub project: ProjectId,
    pub digest: Digest,
    pub bytes: u64,
    /// The unfinished job that wrote the blob and holds it, or `None` for a client's upload.
    pub job: Option<JobId>,
    /// The agent that uploaded the blob, and the lease on a shard of `job` under which it did so.
    pub uploader: Option<(AgentId, LeaseId)>,
    /// The file name. A blob to which a job gives a name is one of its outputs, and is kept if the job succeeds. A job
    /// with tasks keeps all the blobs that it writes.
    pub name: Option<String>,
    /// The media type, such as `video/mp4`.
    pub media_type: Option<String>,
    /// Whether the upload was skipped because the project already had the blob. The project must still have it when the
    /// event is admitted.
    pub is_reused: bool,
    /// Whether a client uploaded the blob only in order to submit a job. It then belongs to the jobs that use it.
    pub is_implicit: bool,
    /// Whether only the user who stored the blob, and the agents of the jobs that use it, can read it. If the same blob
    /// is also stored without this flag, it is not private, so that nobody can hide a file from colleagues who have it
    /// too.
    pub is_private: bool,
    /// Whether the blob is a *pack*, in which a node has combined the [attachments](crate::Place) (small logs, files
    /// and values) of many results of `job`.
    pub is_pack: bool,
}

/// Deletes an upload that no job holds. If no API key caused the event, the upload's retention period has passed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct BlobDeleted {
    pub project: ProjectId,
    pub digest: Digest,
}

/// A client will use these existing blobs in its next job instead of uploading them again. Each is kept as if the
/// client had just uploaded it for that job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct BlobsClaimed {
    pub project: ProjectId,
    pub digests: Vec<Digest>,
}

//! Tenant events: projects, quotas, API keys and blobs.

use crate::digest::Digest;
use crate::id::*;
use crate::named;
use crate::time::Timestamp;
use crate::unit::Credits;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ProjectCreated {
    pub name: String,
    /// Most credits that may be reserved at once.
    pub quota: Option<Credits>,
    /// Share of the agents relative to other projects, 1 to 1000.
    pub weight: u16,
}

/// Limits of a project. Without a value, the hub's own limit applies, if there is one.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Quota {
    /// Reserved at once.
    pub credits: Option<Credits>,
    /// Shards that agents work on at once.
    pub shards: Option<u64>,
    /// Size of all blobs. Units: bytes.
    pub blob_bytes: Option<u64>,
    pub blob_count: Option<u64>,
    /// Memory for partial results of running jobs. Units: bytes.
    pub vmem_bytes: Option<u64>,
    /// Uploads at once, on each node.
    pub uploads: Option<u32>,
    /// Credits reserved for jobs per UTC day.
    pub credits_per_day: Option<Credits>,
    pub submissions_per_minute: Option<u32>,
}

/// Replaces the whole quota of a project.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct QuotaSet {
    pub project: ProjectId,
    pub quota: Quota,
    /// The event that set the previous quota, for a compare-and-swap update.
    pub replaces: Option<EventIndex>,
}

named! {
    /// A permission of an API key.
    pub enum Scope {
        JobsRead = "jobs:read",
        JobsWrite = "jobs:write",
        Blobs = "blobs",
        LedgerRead = "ledger:read",
        AuditRead = "audit:read",
        AgentsAdmin = "agents:admin",
        ClusterAdmin = "cluster:admin",
    }
}

impl Scope {
    pub fn named(name: &str) -> Option<Scope> {
        Scope::ALL.into_iter().find(|s| s.name() == name)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct KeyCreated {
    pub label: String,
    /// Sorted, without duplicates.
    pub scopes: Vec<Scope>,
    /// `None` for a key of the whole cluster.
    pub project: Option<ProjectId>,
    pub expires_at: Option<Timestamp>,
    /// BLAKE3 of the secret, in `derive_key` mode.
    pub digest: Digest,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct KeyRevoked {
    pub key: KeyId,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BlobRecorded {
    pub project: ProjectId,
    pub digest: Digest,
    pub bytes: u64,
    /// The job that needs the blob between its shards. The blob is deleted when the job ends. `None` for a blob of the project.
    pub job: Option<JobId>,
}

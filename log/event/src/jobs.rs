//! Job events, from submission to completion.

use crate::digest::Digest;
use crate::id::*;
use crate::named;
use crate::unit::Credits;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The requirements of a job for its agents.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct Requirements {
    pub cpu_class: Option<String>,
    pub gpu: Option<String>,
    pub mem_bytes_min: u64,
    /// The agent must be in one of these. Empty for any region. Sorted, without duplicates.
    pub regions: Vec<String>,
    /// The agent must have all of these. Sorted, without duplicates.
    pub software: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Limits {
    pub max_credits: Option<Credits>,
    /// The job fails this long after its submission. Units: milliseconds.
    pub deadline_ms: Option<u64>,
    pub max_attempts: Option<u16>,
}

named! {
    pub enum Assurance {
        Standard = "standard",
        High = "high",
        Critical = "critical",
    }
}

/// The verification that the client asked for.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Verify {
    None,
    Adaptive { assurance: Assurance },
    Redundant { percent: u8 },
    Quorum { copies: u8, agree: u8 },
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct JobSubmitted {
    pub project: ProjectId,
    pub kind: String,
    /// Version of the code that plans, checks and reduces jobs of this kind.
    pub adapter_version: u16,
    pub name: Option<String>,
    /// Sorted by key, without duplicates.
    pub labels: Vec<(String, String)>,
    /// Canonical JSON with all defaults filled in.
    pub spec: Vec<u8>,
    pub shard_cells: Option<u64>,
    pub requirements: Requirements,
    pub limits: Limits,
    pub priority: u8,
    pub allow_wait: bool,
    pub verify: Option<Verify>,
    /// The blobs that `spec` names.
    pub inputs: Vec<Digest>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobAdmitted {
    pub job: JobId,
    pub max_cost: Credits,
}

/// One setting of a job and its new value.
///
/// Append only, as [`Event`](crate::Event).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum JobChange {
    Name(Option<String>),
    /// A label's name and value. `None` removes the label.
    Label(String, Option<String>),
    Priority(u8),
    MaxCredits(Option<Credits>),
    /// Counted from the job's submission. Units: milliseconds.
    Deadline(Option<u64>),
    MaxAttempts(Option<u16>),
    /// A paused job gets no new leases for its shards.
    Paused(bool),
}

impl JobChange {
    /// Its place among the changes of an event, which has each setting at most once.
    pub fn order(&self) -> (u8, &str) {
        match self {
            JobChange::Name(_) => (0, ""),
            JobChange::Label(name, _) => (1, name),
            JobChange::Priority(_) => (2, ""),
            JobChange::MaxCredits(_) => (3, ""),
            JobChange::Deadline(_) => (4, ""),
            JobChange::MaxAttempts(_) => (5, ""),
            JobChange::Paused(_) => (6, ""),
        }
    }
}

/// The client changed an open job. All other settings stay.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobChanged {
    pub job: JobId,
    /// Ascending by [`JobChange::order`], not empty.
    pub changes: Vec<JobChange>,
    pub reason: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobCancelRequested {
    pub job: JobId,
    pub reason: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct EffectStarted {
    pub effect: EffectId,
    /// 1, or 2 after a first failure.
    pub try_number: u8,
    pub node: NodeId,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct EffectFailed {
    pub effect: EffectId,
    pub try_number: u8,
    pub code: String,
    pub detail: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct StagePlanned {
    pub job: JobId,
    pub stage: u16,
    /// The try of `effect.started` that succeeded.
    pub try_number: u8,
    /// Continues the numbers of the previous stage.
    pub shards: crate::runs::Run,
    /// Whether this is the last stage.
    pub last: bool,
    /// The plan, in a format of the job's kind.
    pub plan_body: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobReduced {
    pub job: JobId,
    pub version: u32,
    /// The try of `effect.started` that succeeded.
    pub try_number: u8,
    pub digest: Digest,
    pub bytes: u64,
    /// The result document, unless it is in a blob.
    pub document: Option<Vec<u8>>,
    /// The blobs that it names. They belong to the project now. Sorted, without duplicates.
    pub outputs: Vec<Digest>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobSucceeded {
    pub job: JobId,
    pub version: u32,
    pub digest: Digest,
    pub bytes: u64,
    /// Shards whose results were only checked for plausibility.
    pub structural: u64,
    /// Digest of all events that accepted or voided results of the job.
    pub evidence: Digest,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobFailed {
    pub job: JobId,
    pub code: String,
    pub detail: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobCancelled {
    pub job: JobId,
    pub reason: Option<String>,
}

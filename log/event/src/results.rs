//! Result events: delivery, acceptance and signing.

use crate::digest::Digest;
use crate::id::{AgentId, AttemptNumber, Epoch, JobId, LeaseId};
use crate::named;
use crate::runs::Runs;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The outcome of the structural checks that a node runs on each incoming result. They test the result's form, but not
/// whether it is right.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct Checks {
    /// One bit for each failed check; 0 if all passed.
    pub bits: u32,
}

/// Where the hub has stored a result's *attachment*: the small logs, files and values that the agent sent with the
/// result.
///
/// The result that the agent signs refers to the attachment as if it were a blob of its own. The hub's record of the
/// task refers to this location instead.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub enum Place {
    /// The attachment starts at byte `offset` of the blob `pack`. Such a [pack](crate::BlobRecorded::is_pack) holds the
    /// attachments of many of the job's tasks.
    Packed { pack: Digest, offset: u64 },
    /// The attachment was not stored, because the project's quota had no room for it.
    Refused,
}

/// A run of identical results for consecutive shards.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ResultRun {
    pub count: u32,
    pub digest: Digest,
    /// The result's bytes, or `None` if it is stored as a blob.
    pub inline: Option<Vec<u8>>,
    /// Size of one result.
    pub bytes: u64,
    /// Where the small logs and files that came with the result are stored. `None` if there were none, or if the result
    /// failed its checks.
    pub place: Option<Place>,
    /// The digest of the [assignment](crate::signing::Question) that the agent was given, which it signs together with
    /// the result. `None` in cluster formats 1 and 2.
    pub question: Option<Digest>,
}

/// An agent delivered results. They all belong to one job, have the same attempt number, and had the same outcome in
/// the checks of their form.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ResultReceived {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// The first result's 1-based position in the agent's hash chain. The rest follow consecutively.
    pub position: u64,
    /// The results, in the order of `shards`.
    pub results: Vec<ResultRun>,
    /// The outcome of the structural checks, which test a result's form but not whether it is right.
    pub checks: Checks,
}

named! {
    /// On what basis a result was accepted.
    pub enum Class {
        /// The result passed the checks of its form, and counts towards the job.
        Structural = "structural",
        /// The result recomputes another agent's result for a spot check, and does not count towards the job.
        Recomputed = "recomputed",
    }
}

/// The hub accepted an agent's results, which ends their leases.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ResultAccepted {
    pub job: JobId,
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// `structural` if the results count towards the job, or `recomputed` if they are spot checks.
    pub class: Class,
}

named! {
    /// Why the hub rejected a result.
    pub enum ResultRejection {
        BadResult = "bad_result",
        NoLease = "no_lease",
        Duplicate = "duplicate",
        Closed = "closed",
    }
}

/// The hub rejected an agent's results.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ResultRejected {
    pub job: JobId,
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// Why the results were rejected.
    pub code: ResultRejection,
}

/// An agent signed the hash chain of its results up to position `upto`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ResultsSigned {
    pub agent: AgentId,
    /// The last position of the agent's result chain that the signature covers.
    pub upto: u64,
    /// The hash of the agent's result chain at position `upto`.
    pub head: [u8; 32],
    /// The agent's Ed25519 signature of its ID, `upto` and `head`.
    pub signature: [[u8; 32]; 2],
}

/// The recorded outcome of a delivered result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum ResultOutcome {
    Accepted,
    Rejected(ResultRejection),
    /// Accepted, then voided because the agent did not sign it in time.
    Voided,
}

/// A delivered result that has been committed to the log.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RecordedResult {
    pub lease: LeaseId,
    /// The result's 1-based position in the agent's hash chain.
    pub position: u64,
    pub outcome: ResultOutcome,
}

//! Result events: delivery, acceptance and signing.

use crate::digest::Digest;
use crate::id::*;
use crate::named;
use crate::runs::Runs;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The outcome of the checks that a node makes when it receives a result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Checks {
    /// One bit for each failed check; 0 if all passed.
    pub bits: u32,
}

/// Equal results of consecutive shards.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultRun {
    pub count: u32,
    pub digest: Digest,
    /// The result itself, unless it is in a blob.
    pub inline: Option<Vec<u8>>,
    /// Length of the result.
    pub bytes: u64,
}

/// Results of one agent for one job, with the same attempt number and outcome of the checks.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultReceived {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// Place of the first result in the agent's hash chain, from 1. The others follow.
    pub position: u64,
    /// The results, in the order of `shards`.
    pub results: Vec<ResultRun>,
    pub checks: Checks,
}

named! {
    /// The reason why a result counts as correct.
    pub enum Class {
        /// It passed the checks of a single result.
        Structural = "structural",
        /// It checks another agent's result, and adds nothing to the job.
        Recomputed = "recomputed",
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultAccepted {
    pub job: JobId,
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    pub class: Class,
}

named! {
    pub enum ResultRejection {
        BadResult = "bad_result",
        NoLease = "no_lease",
        Duplicate = "duplicate",
        Closed = "closed",
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultRejected {
    pub job: JobId,
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    pub code: ResultRejection,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultsSigned {
    pub agent: AgentId,
    pub upto: u64,
    #[serde(deserialize_with = "crate::digest::raw")]
    pub head: [u8; 32],
    /// Ed25519 signature of [`crate::signing::message`], in two halves.
    #[serde(deserialize_with = "crate::digest::raw_halves")]
    pub signature: [[u8; 32]; 2],
}

/// What the log says about a delivered result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum ResultOutcome {
    Accepted,
    Rejected(ResultRejection),
    /// Accepted at first, then voided because no seal covered it in time.
    Voided,
}

/// A delivered result that is in the log.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RecordedResult {
    pub lease: LeaseId,
    /// In the agent's chain of results, from 1.
    pub position: u64,
    pub outcome: ResultOutcome,
}

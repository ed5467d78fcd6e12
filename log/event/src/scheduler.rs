//! Scheduler events: leases, failed attempts and checkpoints.

use crate::digest::Digest;
use crate::id::*;
use crate::named;
use crate::results::Checks;
use crate::runs::Runs;
use crate::time::Timestamp;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

named! {
    /// The purpose of an attempt.
    pub enum Role {
        Work = "work",
        Speculative = "speculative",
        SpotCheck = "spot_check",
        Anchor = "anchor",
    }
}

impl Role {
    /// Whether the result becomes part of the job's. The others only check it.
    pub fn is_work(self) -> bool {
        matches!(self, Role::Work | Role::Speculative)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardAssigned {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub shards: Runs,
    pub attempt: AttemptNumber,
    pub role: Role,
    pub deadline: Timestamp,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct LeaseExpired {
    pub job: JobId,
    pub agent: AgentId,
    pub shards: Runs,
    pub attempt: AttemptNumber,
}

named! {
    /// So far only `lost`, `raced` and `cancelled` are written. `lost` also for the leases of a removed agent.
    pub enum RevokeReason {
        Lost = "lost",
        /// Another agent computed the shard first.
        Raced = "raced",
        Cancelled = "cancelled",
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct LeaseRevoked {
    pub job: JobId,
    pub agent: AgentId,
    pub shards: Runs,
    pub attempt: AttemptNumber,
    pub reason: RevokeReason,
}

/// The output of the tool in a failed attempt. The `shard.reported_failed` follows directly.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptLogged {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shard: ShardIndex,
    /// Lines without control characters, at most [`crate::limits::ATTEMPT_LOG_BYTES_MAX`] bytes.
    pub text: String,
}

impl AttemptLogged {
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardReportedFailed {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    pub code: String,
}

impl ShardReportedFailed {
    /// The code for a full disk. The shard itself is fine and goes to another agent.
    pub const DISK_FULL: &str = "agent-disk-full";
    /// Code of an agent that has another build of a program than the job's other shards were computed with.
    pub const OTHER_BUILD: &str = "agent-class-differs";
}

named! {
    pub enum RequeueReason {
        Expired = "expired",
        Revoked = "revoked",
        Failed = "failed",
        Rejected = "rejected",
        Voided = "voided",
        /// The agent's disk was full ([`ShardReportedFailed::DISK_FULL`](crate::ShardReportedFailed::DISK_FULL)).
        DiskFull = "disk-full",
        /// Accepted and signed, but by an agent that gives wrong results, or added up with those of one.
        Recalled = "recalled",
    }
}

impl RequeueReason {
    /// Whether the attempt's checkpoints still count: it was interrupted, but not wrong.
    pub fn leaves_checkpoints(self) -> bool {
        matches!(self, RequeueReason::Expired | RequeueReason::Revoked)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardRequeued {
    pub job: JobId,
    pub shards: Runs,
    pub reason: RequeueReason,
    /// The attempt that ended. For recalled shards, the highest number that any attempt of the job had.
    pub attempt: AttemptNumber,
}

/// The partial result of a running attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CheckpointReceived {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shard: ShardIndex,
    /// Cells that are done since the attempt began.
    pub cells: u64,
    pub digest: Digest,
    pub inline: Vec<u8>,
    pub checks: Checks,
    /// Ed25519 signature of [`crate::signing::checkpoint_message`], in two halves.
    #[serde(deserialize_with = "crate::digest::raw_halves")]
    pub signature: [[u8; 32]; 2],
}

/// The next attempt at a shard starts after the checkpoint of the last one, which becomes part of the result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardResumed {
    pub job: JobId,
    pub shard: ShardIndex,
    /// The agent and attempt that made the checkpoint.
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    /// Number of the shard's cells that are done.
    pub from: u64,
}

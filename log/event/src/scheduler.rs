//! Scheduler events: leases, failed attempts and checkpoints.

use crate::FailureCode;
use crate::digest::Digest;
use crate::endings::RequeueReason;
use crate::id::{AgentId, AttemptNumber, Epoch, EventIndex, JobId, LeaseId, ShardIndex};
use crate::named;
use crate::results::Checks;
use crate::runs::Runs;
use crate::time::{DurationMs, Timestamp};
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

named! {
    /// The purpose of an attempt.
    pub enum Role {
        Work = "work",
        Speculative = "speculative",
        SpotCheck = "spot_check",
        Anchor = "anchor",
        ..
    }
}

impl Role {
    /// Whether the attempt's result counts towards the job, as opposed to verifying another result.
    pub fn is_work(self) -> bool {
        matches!(self, Role::Work | Role::Speculative)
    }
}

/// The scheduler leased shards to an agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ShardAssigned {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub shards: Runs,
    pub attempt: AttemptNumber,
    /// `work` for an ordinary attempt, and `speculative` for a second one that races a slow one. `spot_check` and `anchor`
    /// compute another agent's result again.
    pub role: Role,
    /// When the leases expire unless they are renewed.
    pub deadline: Timestamp,
    /// Each lease is for this many consecutive shards, starting with the one that names it. Only tasks are batched.
    pub batch_size: u32,
}

/// Every bounded search of the scheduler looks at no more than `limit` items from now on.
///
/// No limit may starve any work. Simulations record this event to establish that on a small cluster; the API has no
/// route for it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct SearchesLimited {
    pub limit: u16,
}

/// An agent is still working on leases that are past half of their term, so they get a new term.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LeasesRenewed {
    pub agent: AgentId,
    pub epoch: Epoch,
    /// The `shard.assigned` events that granted the leases, in ascending order.
    pub grants: Vec<EventIndex>,
}

/// Leases reached their deadline without a result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LeaseExpired {
    pub job: JobId,
    pub agent: AgentId,
    pub shards: Runs,
    pub attempt: AttemptNumber,
}

named! {
    /// Why the hub revoked a lease.
    pub enum RevokeReason {
        /// The agent disconnected or was removed.
        Lost = "lost",
        /// Another attempt finished the shard first, or goes on while this one was preempted.
        Raced = "raced",
        /// The job has ended, or the task is being cancelled.
        Cancelled = "cancelled",
        /// The project or the agent's owner withdrew their consent to the task.
        Disallowed = "disallowed",
        /// The job has no credits left for the task.
        Unfunded = "unfunded",
        /// The agent reported a preemption, but the task has had as many as it may.
        PreemptedTooOften = "preempted_too_often",
    }
}

/// The hub took leases back from an agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct LeaseRevoked {
    pub job: JobId,
    pub agent: AgentId,
    pub shards: Runs,
    pub attempt: AttemptNumber,
    /// Why the hub took the leases back.
    pub reason: RevokeReason,
}

/// The scheduler asks an agent to hand a task back unless it has started. The lease stays live until the agent does so.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct MoveRequested {
    pub job: JobId,
    pub agent: AgentId,
    pub shard: ShardIndex,
    pub attempt: AttemptNumber,
    /// The idle agent that is expected to start the task sooner.
    pub target: AgentId,
}

impl MoveRequested {
    /// Returns the lease of the attempt that the event is about.
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

/// An operator changed the scheduler's settings.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct SchedulingChanged {
    /// How long a task of someone below their fair share may wait before other tasks are stopped for it. `None` turns
    /// preemption off.
    pub preempt_after: Option<DurationMs>,
}

impl SchedulingChanged {
    pub const PREEMPT_AFTER_MAX: DurationMs = DurationMs(30 * 86_400_000);
}

/// The scheduler tells an agent to stop a task, so that someone else gets their fair share. The lease stays live until
/// the agent delivers the task's result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct PreemptionOrdered {
    pub job: JobId,
    pub agent: AgentId,
    pub shard: ShardIndex,
    pub attempt: AttemptNumber,
    /// The job that gets the task's resources.
    pub for_job: JobId,
    /// The waiting shard of that job. Several tasks may be stopped for the same one.
    pub for_shard: ShardIndex,
}

impl PreemptionOrdered {
    /// Returns the lease of the attempt that the event is about.
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

/// Diagnostic output of a failed attempt. The matching `shard.reported_failed` follows immediately.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AttemptLogged {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shard: ShardIndex,
    /// At most [`crate::limits::ATTEMPT_LOG_BYTES_MAX`] bytes, with no control characters other than newlines.
    pub text: String,
}

impl AttemptLogged {
    /// Returns the lease of the attempt that the event is about.
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

/// An agent reported that it could not compute some shards.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ShardReportedFailed {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// The failure code that the agent has reported.
    pub code: FailureCode,
    /// The agent's promise that these tasks have not started, and never will under this lease. Only that lets a task
    /// which runs in place be attempted again.
    pub never_started: bool,
}

/// Shards went back into the queue for another attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ShardRequeued {
    pub job: JobId,
    pub shards: Runs,
    /// How the last attempt ended.
    pub reason: RequeueReason,
    /// The attempt that ended. For recalled shards, the job's highest attempt number so far.
    pub attempt: AttemptNumber,
}

/// A task that has just been requeued gets no further attempt. It counts as failed, and its job goes on.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ShardAbandoned {
    pub job: JobId,
    /// The agent of the last attempt.
    pub agent: AgentId,
    pub shards: Runs,
    pub cause: crate::Abandonment,
}

/// A job has set an agent aside, because its tasks fail there while another agent can run them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentExcluded {
    pub job: JobId,
    pub agent: AgentId,
    pub until: Timestamp,
    /// The failed attempt that shows what is wrong with the agent.
    pub task: ShardIndex,
    pub attempt: AttemptNumber,
}

/// An agent's exclusion from a job is over: its time is up, or the job cannot go on without it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentReadmitted {
    pub job: JobId,
    pub agent: AgentId,
}

/// The partial result of a running attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct CheckpointReceived {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempt: AttemptNumber,
    pub shard: ShardIndex,
    /// Cells completed since the attempt started.
    pub cells: u64,
    pub digest: Digest,
    pub inline: Vec<u8>,
    pub checks: Checks,
    /// See [`ResultRun::question`](crate::ResultRun::question).
    pub question: Option<Digest>,
    /// Ed25519 signature of [`crate::signing::checkpoint_message`], in two halves.
    pub signature: [[u8; 32]; 2],
}

/// The shard's next attempt resumes from a checkpoint, which becomes part of the result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ShardResumed {
    pub job: JobId,
    pub shard: ShardIndex,
    /// The agent that produced the checkpoint.
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    /// Number of cells already completed.
    pub from: u64,
}

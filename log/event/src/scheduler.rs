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
    /// The purpose of the attempt: `work` for an ordinary attempt, and `speculative` for a second attempt that races a
    /// slow one. `spot_check` and `anchor` compute another agent's result again.
    pub role: Role,
    /// When the leases expire unless they are renewed.
    pub deadline: Timestamp,
    /// How many consecutive shards each lease covers, starting with the shard in the lease's ID. It is more than 1 only
    /// for tasks.
    pub batch_size: u32,
}

/// From now on, each of the scheduler's bounded searches looks at no more than `limit` items.
///
/// Only simulations record this event; the API has no route for it. They use it to test, on a small cluster, that no
/// work waits forever just because a search has reached its bound.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct SearchesLimited {
    pub limit: u16,
}

/// An agent is still working on leases that are more than halfway to their deadline, so they get a new deadline.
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
        /// Another attempt finished the shard first, or is still running after this attempt was preempted.
        Raced = "raced",
        /// The job has ended, or the task is being cancelled.
        Cancelled = "cancelled",
        /// The project or the agent's owner no longer allows the task to run on this agent.
        Disallowed = "disallowed",
        /// The job has no credits left for the task.
        Unfunded = "unfunded",
        /// The agent reported that it had stopped the task early, but the task has already reached its limit on such
        /// preemptions.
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
    /// How long a task may wait, while its user or project has less than a fair share of the cluster, before other
    /// tasks are stopped to make room for it. `None` turns preemption off.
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
    /// The waiting shard of `for_job`. Several tasks may be stopped to make room for the same shard.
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
    /// Whether the agent promises that these tasks have not started, and never will under this lease. A task that runs
    /// in place, in the user's own folder, is attempted again only after this promise, because it must not run twice.
    pub never_started: bool,
}

/// Shards went back into the queue for another attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ShardRequeued {
    pub job: JobId,
    pub shards: Runs,
    /// How the last attempt ended.
    pub reason: RequeueReason,
    /// The attempt that ended. If the shards' results were taken back from a distrusted agent, this is the job's
    /// highest attempt number so far.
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

/// An agent gets no more of a job's tasks for a while, because they fail on this agent while another agent can run
/// them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentExcluded {
    pub job: JobId,
    pub agent: AgentId,
    pub until: Timestamp,
    /// The failed attempt that shows what is wrong with the agent.
    pub task: ShardIndex,
    pub attempt: AttemptNumber,
}

/// An agent may run a job's tasks again: the period of its exclusion has ended, or the job cannot go on without it.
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
    /// The number of cells (the smallest units of a shard's work) that have been completed since the attempt started.
    pub cells: u64,
    pub digest: Digest,
    pub inline: Vec<u8>,
    pub checks: Checks,
    /// The digest of the assignment that the agent was given; see [`ResultRun::question`](crate::ResultRun::question).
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
    /// The number of cells (the smallest units of a shard's work) that are already completed.
    pub from: u64,
}

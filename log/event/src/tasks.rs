//! Events about tasks, which are the rows or calls of a client's own program.

use crate::{
    AgentId, AttemptNumber, Digest, DurationMs, Epoch, JobId, LeaseId, Run, Runs, ShardIndex, Timestamp, named,
};
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

named! {
    /// What an attempt at a task is doing. It goes through these in order.
    #[derive(Default)]
    pub enum Phase {
        /// Its agent has not reported on it yet, or has no free CPU.
        #[default]
        Assigned = "assigned",
        /// Downloading its inputs.
        Fetching = "fetching",
        /// Installing its job's software, or waiting for another task to do so. See [`is_set_aside_by_build`].
        Building = "building",
        Running = "running",
        /// Its program has ended, and its outputs and its result are on their way.
        Delivering = "delivering",
        ..
    }
}

/// A task normally gives up its CPUs while an agent builds its software. Once it has been returned unstarted this many
/// times, it keeps them. In a busy cluster it could otherwise build on one agent after another and never run.
const SET_ASIDE_COUNT_MAX: AttemptNumber = 3;

/// Returns whether reporting [`Phase::Building`] sets a lease aside. `number` is the attempt number that users see.
///
/// Such a lease gives up its reservation, and never starts its program: the agent hands it back when the build ends.
pub fn is_set_aside_by_build(lease: LeaseId, number: AttemptNumber) -> bool {
    lease.attempt.saturating_sub(number) < SET_ASIDE_COUNT_MAX
}

/// Returns the memory that a build may use, and that is reserved for it, given that of its task.
pub fn build_memory_bytes(task_memory_bytes: u64) -> u64 {
    task_memory_bytes.clamp(256 << 20, 2 << 30)
}

/// An agent's report on one of its attempts.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AttemptStatus {
    pub lease: LeaseId,
    pub phase: Phase,
    /// How long the attempt's program has run.
    pub ran: DurationMs,
    /// Set once the agent has decided to start only this many tasks of a batch. The others are queued again.
    pub batch_size: Option<u32>,
    /// How many bytes of files the agent has transferred so far. All of its attempts share one link, and so one count.
    pub transferred_bytes: u64,
}

/// Attempts have entered another phase, or have shortened their batch. Short attempts end before they are observed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AttemptsObserved {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempts: Vec<AttemptStatus>,
}

/// An agent has delivered the logs of an attempt whose lease the hub had ended. This changes no outcome and no charge.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AttemptSalvaged {
    pub job: JobId,
    pub agent: AgentId,
    pub shard: ShardIndex,
    pub attempt: AttemptNumber,
    /// The salvaged result, encoded like the job's other results.
    pub result: Vec<u8>,
}

impl AttemptSalvaged {
    /// Returns the lease of the attempt that the event is about.
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

/// An agent is stopping a task that may save a checkpoint, and will say with [`AttemptSalvaged`] whether it has.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AttemptSaving {
    pub job: JobId,
    pub agent: AgentId,
    pub shard: ShardIndex,
    pub attempt: AttemptNumber,
}

impl AttemptSaving {
    /// Returns the lease of the attempt that the event is about.
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

/// Lists checkpoints that a retry takes over from the dependency that it [resumes](crate::Dependency::resumes). A long
/// list is split over several such events, called parts, which all precede the job's plan.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct TasksResumed {
    pub job: JobId,
    /// The checkpoints, in ascending order of tasks across all parts.
    pub checkpoints: Vec<TaskCheckpoint>,
    /// The number of tasks whose newest checkpoint has not arrived, so that they go back to an older one or to the
    /// start.
    pub undelivered_count: u32,
}

impl TasksResumed {
    /// Maximum number of `checkpoints` in one part.
    pub const PART_MAX: usize = 512;
    /// Maximum number of checkpoints across all `TasksResumed` events of a job.
    pub const TASKS_MAX: usize = 16_384;
}

/// The state that a task has saved.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct TaskCheckpoint {
    pub task: ShardIndex,
    pub digest: Digest,
    /// The job whose attempt has uploaded the blob.
    pub source: JobId,
    pub saved_at: Timestamp,
}

/// A client has added tasks to an open job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct TasksAdded {
    pub job: JobId,
    /// The number of the first task, which identifies the addition. It must equal the job's number of tasks so far.
    pub first: ShardIndex,
    pub count: u32,
    /// A JSON object with the fields whose values differ from the job's spec. Usually those are only the items.
    pub spec_patch: Vec<u8>,
    /// The blobs that the patched spec references and the job does not have yet.
    pub inputs: Vec<Digest>,
    /// The plan for the patched spec, whose tasks count from 0.
    pub plan_body: Vec<u8>,
}

/// A client wants some tasks cancelled. Those that finish first keep their outcome.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct TasksCancelRequested {
    pub job: JobId,
    pub tasks: Runs,
}

/// Tasks were cancelled at their client's request.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct TasksCancelled {
    pub job: JobId,
    pub tasks: Runs,
}

/// The verdict on a task whose result had to be checked on another agent. It bears on nothing outside the job's
/// project.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct TaskSettled {
    pub job: JobId,
    pub task: ShardIndex,
    /// The agents that had the result which stands. If there are none, the task fails as disputed or unconfirmed.
    pub agreeing: Vec<AgentId>,
    /// Whether those agents are as many, and as independent, as the job requires.
    pub is_confirmed: bool,
    /// The agents that had succeeded with another result.
    pub outvoted: Vec<AgentId>,
}

/// Lists results that a job takes over from the dependency that it [reuses](crate::Dependency::reuse). A long list is
/// split over several such events, called parts, which all precede the job's plan.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct TasksReused {
    pub job: JobId,
    /// The reused tasks, in ascending order across all parts.
    pub ranges: Vec<ReusedRange>,
    /// In the last part: why the other tasks have to run.
    pub changes: Vec<ChangedTasks>,
}

impl TasksReused {
    /// Maximum number of `ranges` in one part.
    pub const RANGES_MAX: usize = 1024;
    /// Maximum number of separate ranges that a job's reused tasks form.
    pub const RUNS_MAX: usize = 16_384;
    /// Maximum number of `changes`, and of runs in each of them.
    pub const CHANGES_MAX: usize = 32;
}

/// Consecutive tasks that have the results of consecutive tasks of an earlier job.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ReusedRange {
    pub tasks: Run,
    /// The origin of the first task's result.
    pub origin: RowOrigin,
}

/// Where a reused result comes from.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct RowOrigin {
    /// The job that ran the task, however often the result has been reused since.
    pub job: JobId,
    /// The task's number in that job.
    pub task: ShardIndex,
    /// The latest job whose plan is known to describe what the task ran. A retry can replace inputs, so this is never a
    /// retry.
    pub described_by: JobId,
}

impl RowOrigin {
    /// Returns the origin of the task that is `count` places further on in the same range.
    pub fn advanced_by(self, count: u32) -> RowOrigin {
        RowOrigin { task: self.task + count, ..self }
    }
}

/// Tasks that cannot be reused, for the same reason.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ChangedTasks {
    pub change: TaskChange,
    /// For [`TaskChange::Input`], the first path that differs. `None` if the tasks have too many different ones.
    pub path: Option<String>,
    pub count: u32,
    /// The lowest-numbered tasks with this change. `count` includes those that are not listed.
    pub tasks: Runs,
}

named! {
    /// Why a task cannot have the result of the earlier task with the same parameters.
    pub enum TaskChange {
        /// There is no such task.
        New = "new",
        NotSucceeded = "not_succeeded",
        Command = "command",
        Software = "software",
        Variables = "variables",
        Input = "input",
        Outputs = "outputs",
        /// The task's CPUs, GPUs, secrets, volumes or network.
        Resources = "resources",
        Seed = "seed",
        /// The task's position in the job, which its program could read.
        Number = "number",
        /// What the earlier task ran has been deleted, or is private to another API key.
        Unknown = "unknown",
        /// The reused tasks already form too many ranges, or come from too many jobs.
        Scattered = "scattered",
        /// The earlier task's result, or an input of its job, has been recalled.
        Marked = "marked",
        /// The earlier job was verified less strictly, or not at all.
        Unverified = "unverified",
    }
}

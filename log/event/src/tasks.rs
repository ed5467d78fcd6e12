//! Events about tasks. A task is one run of a client's own program, or one call of a Python function.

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
        /// Installing its job's software, or waiting for another task to do so. See [`is_parked_by_build`].
        Building = "building",
        Running = "running",
        /// Its program has ended, and its outputs and its result are on their way.
        Delivering = "delivering",
        ..
    }
}

/// A task normally gives up its CPUs while an agent builds its software, and is then handed back to the queue. Once it
/// has been handed back unstarted this many times, it keeps its CPUs during the build. In a busy cluster it could
/// otherwise build on one agent after another and never run.
const PARKED_COUNT_MAX: AttemptNumber = 3;

/// Returns whether a lease gives up its reserved resources when its agent reports [`Phase::Building`]. `number` is the
/// attempt number that users see, which does not count leases that were handed back unstarted.
///
/// Such a lease is said to be *parked*. It never starts its program: the agent hands it back when the build ends.
pub fn is_parked_by_build(lease: LeaseId, number: AttemptNumber) -> bool {
    lease.attempt.saturating_sub(number) < PARKED_COUNT_MAX
}

/// Returns the memory that is reserved for building a task's software, which is also the most that the build may use.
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
    /// If the lease covers several tasks and the agent has decided to start only some, how many it starts. The others
    /// are queued again.
    pub batch_size: Option<u32>,
    /// How many bytes of files the agent has transferred so far. The count is for the whole agent, because all of its
    /// attempts share one network link.
    pub transferred_bytes: u64,
}

/// An agent reports that some attempts have entered another phase, such as `running`, or will run fewer tasks than
/// their lease covers. Short attempts end before they are ever reported.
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
    /// The stopped attempt's result, which says where its logs and any checkpoint are. It is encoded like the job's
    /// other results.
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
    /// The number of tasks whose newest checkpoint never reached the hub. They resume from an older checkpoint, or
    /// start from the beginning.
    pub undelivered_count: u32,
}

impl TasksResumed {
    /// Maximum number of `checkpoints` in one event.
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

/// A client has added tasks to an open job, which is a job that accepts more tasks after its submission.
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

/// The hub has decided the outcome of a task whose result had to be checked on another agent. The decision has no
/// consequences outside the job's project.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct TaskSettled {
    pub job: JobId,
    pub task: ShardIndex,
    /// The agents whose result was accepted as the task's outcome. If there are none, the task fails as disputed or
    /// unconfirmed.
    pub agreeing: Vec<AgentId>,
    /// Whether enough agents agree, and are independent enough of each other, to meet the job's verification mode.
    pub is_confirmed: bool,
    /// The agents on which the task succeeded, but with a result that differs from the accepted one.
    pub outvoted: Vec<AgentId>,
}

/// Lists results that a job takes over from the dependency that it [reuses](crate::Dependency::reuse). A long list is
/// split over several such events, called parts, which all precede the job's plan.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct TasksReused {
    pub job: JobId,
    /// The reused tasks, in ascending order across all parts.
    pub ranges: Vec<ReusedRange>,
    /// Why the job's other tasks cannot be reused and have to run. Only the job's last `TasksReused` event has this
    /// list.
    pub changes: Vec<ChangedTasks>,
}

impl TasksReused {
    /// Maximum number of `ranges` in one event.
    pub const RANGES_MAX: usize = 1024;
    /// Maximum number of separate ranges that a job's reused tasks form.
    pub const RUNS_MAX: usize = 16_384;
    /// Maximum number of `changes`, and of ranges of tasks in each of them.
    pub const CHANGES_MAX: usize = 32;
}

/// A range of consecutive tasks that reuse the results of consecutive tasks of an earlier job.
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
    /// The latest job whose plan is known to describe what the task ran. This is never a retry, because a retry can
    /// have other inputs than the tasks whose results it reuses.
    pub described_by: JobId,
}

impl RowOrigin {
    /// Returns the origin of the task that is `count` places further on in the same range.
    pub fn advanced_by(self, count: u32) -> RowOrigin {
        RowOrigin { task: self.task + count, ..self }
    }
}

/// Tasks that all have to run again for the same reason, instead of reusing an earlier job's results.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ChangedTasks {
    pub change: TaskChange,
    /// For [`TaskChange::Input`], the first input path that differs. `None` if the tasks differ in too many different
    /// paths.
    pub path: Option<String>,
    pub count: u32,
    /// The lowest-numbered tasks with this change. `count` includes those that are not listed.
    pub tasks: Runs,
}

named! {
    /// Why a task cannot reuse the result of the earlier job's task with the same parameters.
    pub enum TaskChange {
        /// The earlier job has no task with these parameters.
        New = "new",
        NotSucceeded = "not_succeeded",
        Command = "command",
        Software = "software",
        Variables = "variables",
        Input = "input",
        Outputs = "outputs",
        /// The task's CPUs, GPUs, secrets, volumes or network access have changed.
        Resources = "resources",
        Seed = "seed",
        /// The task's position in the job has changed, and its program could read that position.
        Number = "number",
        /// The tasks cannot be compared, because the earlier task's definition has been deleted or is private to
        /// another API key.
        Unknown = "unknown",
        /// The job has reached a limit on reused results: they already form too many separate ranges, or come from too
        /// many jobs.
        Scattered = "scattered",
        /// The earlier task's result, or an input of its job, is in doubt because an agent behind it was found wrong.
        Marked = "marked",
        /// The earlier result cannot be reused, because its job was verified less strictly than the new job asks for.
        Unverified = "unverified",
    }
}

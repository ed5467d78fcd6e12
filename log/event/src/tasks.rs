//! Events about tasks, which are the rows or calls of a client's own program.

use crate::{AgentId, AttemptNumber, Digest, DurationMs, Epoch, JobId, LeaseId, Runs, ShardIndex, named};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

named! {
    /// What an attempt at a task is doing. It goes through these in order.
    #[derive(Default)]
    pub enum Phase {
        /// Its agent has not reported on it yet, or has no free core.
        #[default]
        Assigned = "assigned",
        /// Downloading its inputs and preparing its environment.
        Fetching = "fetching",
        Running = "running",
        /// Its program has ended, and its outputs and its result are on their way.
        Delivering = "delivering",
    }
}

/// An agent's report on one of its attempts.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptStatus {
    pub lease: LeaseId,
    pub phase: Phase,
    /// How long its program has run.
    pub ran: DurationMs,
    /// Set once the agent has decided to start only this many tasks of a batch. The others are queued again.
    pub batch_size: Option<u32>,
}

/// Attempts have entered another phase, or have shortened their batch. Short attempts end before they are observed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptsObserved {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub attempts: Vec<AttemptStatus>,
}

/// An agent has delivered the logs of an attempt whose lease the hub had ended. This changes no outcome and no charge.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AttemptSalvaged {
    pub job: JobId,
    pub agent: AgentId,
    pub shard: ShardIndex,
    pub attempt: AttemptNumber,
    /// In the encoding of the job's results.
    pub result: Vec<u8>,
}

impl AttemptSalvaged {
    pub fn lease(&self) -> LeaseId {
        LeaseId { job: self.job, shard: self.shard, attempt: self.attempt }
    }
}

/// A client has added tasks to an open job.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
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
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TasksCancelRequested {
    pub job: JobId,
    pub tasks: Runs,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TasksCancelled {
    pub job: JobId,
    pub tasks: Runs,
}

/// Part of what a job takes over from the dependency that it [reuses](crate::Dependency::is_reused). All parts precede
/// its plan.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct TasksReused {
    pub job: JobId,
    /// Counts from 0, so that a new leader can go on where the last one stopped.
    pub part: u32,
    /// The digests and sizes of logs and outputs, which the job now has as if its own tasks had uploaded them.
    pub blobs: Vec<(Digest, u64)>,
    /// In ascending order, across all parts.
    pub tasks: Vec<ReusedTask>,
    /// In the last part: why the other tasks have to run.
    pub changes: Vec<ChangedTasks>,
}

impl TasksReused {
    /// Maximum number of separate ranges that a job's reused tasks form.
    pub const RUNS_MAX: usize = 16_384;
    /// Maximum number of `changes`, and of runs in each of them.
    pub const CHANGES_MAX: usize = 32;
}

/// A task that has the result of an earlier job's.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ReusedTask {
    pub task: ShardIndex,
    /// The attempt that has the result in the earlier job.
    pub from: LeaseId,
    pub agent: AgentId,
    pub result: Vec<u8>,
}

/// Tasks that cannot be reused, for the same reason.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ChangedTasks {
    pub change: TaskChange,
    /// For [`TaskChange::Input`], the first path that differs. `None` if the tasks have too many different ones.
    pub path: Option<String>,
    pub count: u32,
    /// The first of them.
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
        /// Its cores, GPUs, secrets, volumes or network.
        Resources = "resources",
        Seed = "seed",
        /// Its position in the job, which its program reads.
        Number = "number",
        /// What the earlier task ran has been deleted, or is private to another API key.
        Unknown = "unknown",
        /// See [`TasksReused::RUNS_MAX`].
        Scattered = "scattered",
    }
}

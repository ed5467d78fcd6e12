//! The tasks of a command job.

use forge_event::named;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use utoipa::ToSchema;

named! {
    /// The state of a task.
    #[derive(ToSchema, Default)]
    pub enum TaskState {
        /// Waiting for an agent, for the first time or for a retry.
        #[default]
        Queued = "queued",
        /// Assigned to an agent, or finished a moment ago and not yet recorded.
        Running = "running",
        Succeeded = "succeeded",
        Failed = "failed",
        /// The job ended before the task did.
        Cancelled = "cancelled",
    }
}

named! {
    /// Why a task failed.
    #[derive(ToSchema)]
    pub enum Cause {
        /// The program exited with a code other than 0.
        Exit = "exit",
        /// The program was killed by a signal.
        Signal = "signal",
        Timeout = "timeout",
        OutOfMemory = "out_of_memory",
        OutOfDisk = "out_of_disk",
        /// The program succeeded, but nothing matches one of the declared outputs.
        MissingOutput = "missing_output",
        /// An output is a symbolic link or a special file, or has an unsafe name.
        UnsafeOutput = "unsafe_output",
        /// The task has more output files than a result can list.
        TooManyOutputs = "too_many_outputs",
        /// Its agents crashed or stopped responding.
        Lost = "lost",
        /// No agent could start the program.
        NotStarted = "not_started",
    }
}

/// A file that a task has produced. Download it from `/v1/jobs/{id}/tasks/{task}/files/{path}`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TaskOutput {
    /// Relative to the task's folder.
    #[schema(example = "plot.png")]
    pub path: String,
    /// Where the file goes among the outputs of the whole job: `path` if the pattern that declares it differs between all
    /// tasks, and otherwise `path` in a folder named after the task.
    #[schema(example = "17/plot.png")]
    pub saved_path: String,
    pub bytes: u64,
    pub executable: bool,
}

/// One run of a command, with one combination of parameters. Measurements are null until the program has finished.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Task {
    /// The task's number, from 0. It is also the number of its shard.
    pub task: u32,
    pub state: TaskState,
    /// Null unless the task has failed.
    pub cause: Option<Cause>,
    /// Why the task failed, for people to read.
    #[schema(example = "exited with code 3")]
    pub detail: Option<String>,
    pub exit_code: Option<u8>,
    pub signal: Option<u8>,
    /// The task's parameters, in the order of the spec. Every value is a string.
    #[schema(value_type = BTreeMap<String, String>)]
    pub params: Map<String, Value>,
    /// The last line of stdout if that is a JSON object, and otherwise empty.
    #[schema(value_type = Object)]
    pub fields: Map<String, Value>,
    pub duration_ms: Option<u64>,
    pub cpu_ms: Option<u64>,
    pub peak_memory_bytes: Option<u64>,
    pub memory_limit_bytes: Option<u64>,
    /// The agent of the current or last attempt.
    pub agent: Option<String>,
    /// The number of that attempt, from 1.
    pub attempt: Option<u16>,
    pub finished_at: Option<String>,
    pub outputs: Vec<TaskOutput>,
    /// How much the program wrote, including what was omitted from the log.
    pub stdout_bytes: Option<u64>,
    pub stderr_bytes: Option<u64>,
}

/// The number of a job's tasks in each state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TaskCounts {
    /// 0 until the job has been planned.
    pub total: u64,
    pub queued: u64,
    pub running: u64,
    pub succeeded: u64,
    pub failed: u64,
    pub cancelled: u64,
}

/// The tasks that failed with the same cause, exit code and signal.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FailureGroup {
    pub cause: Cause,
    pub exit_code: Option<u8>,
    pub signal: Option<u8>,
    pub count: u64,
    /// The `detail` of the first of these tasks.
    pub detail: String,
    /// The first few of them.
    pub tasks: Vec<u32>,
}

named! {
    /// The object of a task that has a column's values.
    #[derive(ToSchema)]
    pub enum ColumnSource {
        Params = "params",
        Fields = "fields",
    }
}

/// A parameter of a job, or a field that its tasks have printed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskColumn {
    pub source: ColumnSource,
    #[schema(example = "rate")]
    pub name: String,
    /// Whether all values that are not missing are numbers or, for a parameter, strings that hold one.
    pub numeric: bool,
}

impl TaskColumn {
    /// Returns the value of `sort` for this column, such as `params.rate`.
    pub fn key(&self) -> String {
        format!("{}.{}", self.source, self.name)
    }

    /// Returns a task's value in this column.
    pub fn of<'t>(&self, task: &'t Task) -> Option<&'t Value> {
        match self.source {
            ColumnSource::Params => task.params.get(&self.name),
            ColumnSource::Fields => task.fields.get(&self.name),
        }
    }
}

/// An overview of the tasks of a command job.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TaskSummary {
    pub counts: TaskCounts,
    /// The largest group first.
    pub failures: Vec<FailureGroup>,
    /// The parameters in the order of the spec, followed by the fields in the order in which they first appear.
    pub columns: Vec<TaskColumn>,
    /// False if the job is so large that `failures` or `columns` cover only its first tasks. `counts` covers all.
    pub complete: bool,
}

/// The columns that every job's tasks can be sorted by. The others are written `params.NAME` and `fields.NAME`.
pub const SORT_COLUMNS: [&str; 12] = [
    "task",
    "finished",
    "state",
    "cause",
    "exit_code",
    "duration_ms",
    "cpu_ms",
    "peak_memory_bytes",
    "agent",
    "attempt",
    "stdout_bytes",
    "stderr_bytes",
];

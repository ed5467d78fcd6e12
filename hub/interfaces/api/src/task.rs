//! The tasks of a `command` or `python` job.

use crate::attempt::Phase;
use crate::checkpoint::Checkpoint;
use crate::discarded::{DiscardedFiles, DiscardedSummary};
use crate::job::TaskProgress;
use crate::live::LiveUsage;
use crate::readable::{binary_bytes, grouped, span};
use crate::remedy::Suggestion;
use crate::set_aside::AgentFailure;
use crate::task_verification::Assurance;
use crate::text;
use crate::tree::FileEntry;
use forge_event::named;
use forge_tasks::command::{
    Outcome, Outputs, PATH_BYTES_MAX, TREE_ENTRIES_MAX, TaskList, TaskResult, TreeEntry, tree_digest,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Maximum length of a failure's `detail`, which may quote a path.
const DETAIL_BYTES_MAX: usize = 3 * PATH_BYTES_MAX;
/// Maximum number of outputs per task in a task list. This many are stored inline, so listing them reads no blob.
pub const LISTED_OUTPUTS_MAX: usize = Outputs::INLINE_MAX;

/// Which of a job's tasks a listing or a retry covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TaskScope {
    All,
    FailedOnly,
}

impl TaskScope {
    /// Returns the scope that an option such as `--failed` asks for.
    pub fn failed_only_if(is_set: bool) -> TaskScope {
        if is_set { TaskScope::FailedOnly } else { TaskScope::All }
    }
}
/// The signals that have the same number on every Unix.
const SIGNALS: [(u8, &str); 10] = [
    (1, "SIGHUP"),
    (2, "SIGINT"),
    (3, "SIGQUIT"),
    (4, "SIGILL"),
    (6, "SIGABRT"),
    (8, "SIGFPE"),
    (9, "SIGKILL"),
    (11, "SIGSEGV"),
    (13, "SIGPIPE"),
    (15, "SIGTERM"),
];

named! {
    /// The state of a task.
    #[derive(ToSchema, Default)]
    pub enum TaskState {
        /// The task is waiting for one of three things: an agent for its first or next attempt, a rerun that shows
        /// whether its failure was the machine's fault, or the verification of its job.
        #[default]
        Queued = "queued",
        /// Assigned to an agent. Its `phase` says how far it has got.
        Running = "running",
        Succeeded = "succeeded",
        Failed = "failed",
        /// The task was cancelled, or its job ended first.
        Cancelled = "cancelled",
        ..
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
        /// The Python function raised an exception.
        Exception = "exception",
        Timeout = "timeout",
        OutOfMemory = "out_of_memory",
        OutOfDisk = "out_of_disk",
        /// The program succeeded, but nothing matches one of the declared outputs.
        MissingOutput = "missing_output",
        /// The program asked for a checkpoint, but nothing matches one of its `checkpoint` paths.
        MissingCheckpoint = "missing_checkpoint",
        /// An output is a special file or a link that cannot be kept, has an unsafe name, or was still being written.
        UnsafeOutput = "unsafe_output",
        /// The task has more than 100,000 output files.
        TooManyOutputs = "too_many_outputs",
        /// The program ran, but storing what it wrote would have exceeded a quota.
        QuotaExceeded = "quota_exceeded",
        /// The agents that ran the task crashed or stopped responding.
        Lost = "lost",
        /// No agent could start the program, or deliver its result.
        NotStarted = "not_started",
        /// The task was run several times for verification, and too few of the runs agree on any one result.
        Disputed = "disputed",
        /// The task's result had to be confirmed, but no other machine could run it.
        Unconfirmed = "unconfirmed",
        ..
    }
}

/// A file that a task has produced. Download it from `/v1/jobs/{id}/tasks/{task}/files/{path}`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TaskOutput {
    #[serde(flatten)]
    pub entry: FileEntry,
    /// The file's path when the outputs of all tasks are saved together. This is `path` itself if the declared output
    /// pattern is different for every task. Otherwise it is `path` inside a folder named after the task's parameters. A
    /// file that the task changed in a `workdir` without declaring it keeps its `path`, so several tasks may have the
    /// same one.
    #[schema(example = "rate-0.1_run-2/plot.png")]
    pub saved_path: String,
    /// Whether the file is source code or executable. Clients tell the user when they create or change such a file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub code: bool,
    /// Whether the task has made the file readable only by its owner. Clients save such a file with that mode.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
}

impl TaskOutput {
    /// Describes an entry that is saved under `saved_path`.
    pub fn new(entry: FileEntry, saved_path: String) -> TaskOutput {
        TaskOutput { code: crate::saving::is_code(&entry), private: false, entry, saved_path }
    }

    /// Pairs each output file of a task with its `saved_path`. `values` are the task's [`TaskList::values`].
    pub fn list(tasks: &TaskList, task: u32, values: &[String], entries: Vec<TreeEntry>) -> Vec<TaskOutput> {
        let outputs = tasks.saved_paths(task, values, &entries).into_iter().zip(entries);
        outputs.map(|(saved_path, entry)| TaskOutput::new(entry.into(), saved_path)).collect()
    }

    /// Returns the name of the task's own folder if the file is saved inside that folder, and `None` if it is saved at
    /// its plain path.
    pub fn folder(&self) -> Option<&str> {
        self.saved_path.split_once('/').filter(|(_, path)| *path == self.entry.path).map(|(folder, _)| folder)
    }

    /// Returns the path by which later jobs refer to this output of a task.
    pub fn provided_path(&self, task: u32) -> String {
        if self.folder().is_some() { format!("{task}/{}", self.entry.path) } else { self.entry.path.clone() }
    }
}

/// One run of a command with one combination of parameters, or one call of a Python function.
///
/// Measurements are null until the program has finished. If several short calls ran in one batch, each reports the
/// batch's mean values. If a task resumed from a checkpoint, its measurements include the earlier attempts that led up
/// to the checkpoint.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Task {
    /// The task's number, from 0. It is also the number of its shard.
    pub task: u32,
    pub state: TaskState,
    /// Whether other machines have confirmed the task's outcome. Null unless the task has succeeded or failed.
    pub assurance: Option<Assurance>,
    /// What the task is currently doing. Null unless the task is running.
    #[schema(value_type = Option<crate::schema::Phase>)]
    pub phase: Option<Phase>,
    /// The task's current use of resources. Absent unless the task is in the phase `running` or `delivering`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveUsage>,
    /// The category of the task's failure. Null unless the task has failed.
    pub cause: Option<Cause>,
    /// Why the task failed, for people to read.
    #[schema(example = "exited with code 3")]
    pub detail: Option<String>,
    /// Suggested steps to fix the failure. Absent unless the task has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suggestions: Vec<Suggestion>,
    pub exit_code: Option<u8>,
    /// Number of the signal that killed the task's process.
    pub signal: Option<u8>,
    /// The task's parameters, in the order of the spec. Every value is a string.
    #[schema(value_type = BTreeMap<String, String>)]
    pub params: Map<String, Value>,
    /// A command's last line of stdout or a function's return value if that is a JSON object, and otherwise empty.
    #[schema(value_type = Object)]
    pub fields: Map<String, Value>,
    pub duration_ms: Option<u64>,
    pub cpu_ms: Option<u64>,
    /// The most memory that the task used. Null until the program has finished, and also if it ended before the first
    /// sample, which is taken after 20 ms.
    pub peak_memory_bytes: Option<u64>,
    pub memory_limit_bytes: Option<u64>,
    /// The agent of the current or last attempt.
    pub agent: Option<String>,
    /// The host name that the agent reports. Absent once the hub has forgotten the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The number of the current or last attempt, from 1. `/v1/shards/{job}.{task}` lists all of the task's attempts.
    pub attempt: Option<u16>,
    pub finished_at: Option<String>,
    /// The task's output files, sorted by path. In a list of tasks, this is empty if `output_count` exceeds 24; get the
    /// task itself to see them.
    pub outputs: Vec<TaskOutput>,
    pub output_count: u32,
    /// True if the task has failed in a verified job, and its unverified output is therefore hidden. To read that
    /// output, request a specific attempt with the `of_attempt` parameter. Absent if false.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub outputs_withheld: bool,
    /// The folder in which this task's version of a file is saved if tasks have written different contents to the same
    /// path. Absent unless the spec has a `workdir`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// Up to 8 of the files that the task has deleted from its copy of the `workdir`. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted: Vec<String>,
    /// How many files the task has deleted from its copy of the `workdir`. Absent if there are none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub deleted_count: u64,
    /// The paths in `outputs` that match no declared output, and were kept only because the task failed. Absent if
    /// there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub undeclared_outputs: Vec<String>,
    /// Files that the command wrote, but that match no declared output and were not kept. Absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discarded: Option<DiscardedFiles>,
    /// The task's latest checkpoint. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Checkpoint>,
    /// True if the task was stopped, and wrote a checkpoint newer than `checkpoint` that has not reached the hub. That
    /// checkpoint is still being uploaded, or has been lost. Absent if false.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub checkpoint_undelivered: bool,
    /// The digest of all `outputs`, or null if none is listed. It covers paths, contents, executable bits and links.
    pub outputs_digest: Option<String>,
    /// How much the program wrote, including what was omitted from the log.
    pub stdout_bytes: Option<u64>,
    pub stderr_bytes: Option<u64>,
    /// The digest of a command's whole stdout, including what was omitted from the log. Null if the command printed
    /// nothing, or if the job is verified but stdout was not part of the comparison.
    pub stdout_digest: Option<String>,
    /// The size of the values and exceptions of a Python task. Get them from `/v1/jobs/{id}/values`.
    pub value_bytes: Option<u64>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl Task {
    /// Returns whether the task has had attempts that its fields do not describe, such as earlier failures. Only then
    /// is it worth reading the task's attempts from the log.
    pub fn has_history(&self) -> bool {
        let describes_last_attempt = self.state == TaskState::Running || self.duration_ms.is_some();
        self.attempt.is_some_and(|attempt| attempt > 1 || !describes_last_attempt)
    }

    /// Returns the phase of a task that is fetching, building or delivering, and otherwise its state.
    pub fn status(&self) -> &'static str {
        match self.phase {
            None | Some(Phase::Assigned) => self.state.name(),
            Some(phase) => phase.name(),
        }
    }

    /// Fills in the task's output fields from the files in `entries`. `values` are the task's [`TaskList::values`].
    pub fn set_outputs(&mut self, tasks: &TaskList, values: &[String], entries: Vec<TreeEntry>) {
        self.outputs_digest = Some(tree_digest(&entries).to_string());
        if self.cause.is_some() && !tasks.has_workdir() {
            self.undeclared_outputs = tasks.undeclared_paths(self.task, values, &entries);
        }
        self.outputs = TaskOutput::list(tasks, self.task, values, entries);
    }
}

/// Why a task failed, as in the fields of [`Task`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskFailure {
    pub cause: Cause,
    pub exit_code: Option<u8>,
    /// Number of the signal that killed the task's process.
    pub signal: Option<u8>,
    /// A description of the failure for people, on one line and without control characters.
    pub detail: String,
}

impl TaskFailure {
    /// Creates a failure without an exit code or a signal. `detail` is reduced to one line.
    pub fn new(cause: Cause, detail: &str) -> TaskFailure {
        TaskFailure { cause, exit_code: None, signal: None, detail: one_line(detail) }
    }

    /// Describes a Python exception, given its type and message.
    pub fn raised(summary: &str) -> TaskFailure {
        TaskFailure::new(Cause::Exception, &format!("raised {summary}"))
    }

    /// Describes the result of an attempt that has failed.
    pub fn of_result(result: TaskResult) -> TaskFailure {
        let failure = TaskFailure::new;
        match result.outcome {
            Outcome::NotStored(why) => failure(Cause::QuotaExceeded, &why),
            Outcome::Interrupted => failure(Cause::Lost, "was stopped when its agent shut down, and is not repeated"),
            Outcome::Checkpointed(_) => failure(Cause::Lost, "was restarted too many times from its checkpoints"),
            Outcome::Exited(code) => {
                TaskFailure { exit_code: Some(code), ..failure(Cause::Exit, &format!("exited with code {code}")) }
            }
            Outcome::Signalled(signal) => {
                let name = SIGNALS.iter().find(|(known, _)| *known == signal).map(|(_, name)| format!(" ({name})"));
                let detail = format!("killed by signal {signal}{}", name.unwrap_or_default());
                TaskFailure { signal: Some(signal), ..failure(Cause::Signal, &detail) }
            }
            Outcome::Raised(summary) => TaskFailure::raised(&summary),
            Outcome::NoReturn => failure(Cause::Exit, "the Python worker ended before the function had returned"),
            Outcome::Timeout => {
                failure(Cause::Timeout, &format!("stopped at its time limit, after {}", span(result.duration_ms)))
            }
            Outcome::OutOfMemory => {
                let [limit, peak] = [result.memory_limit_bytes, result.peak_memory_bytes].map(binary_bytes);
                // Mention the peak only if it is above the limit. A cgroup stops a task at its limit.
                let peak_clause = if result.peak_memory_bytes > result.memory_limit_bytes {
                    format!(", with a peak of {peak}")
                } else {
                    String::new()
                };
                failure(Cause::OutOfMemory, &format!("exceeded its memory limit of {limit}{peak_clause}"))
            }
            Outcome::OutOfDisk => failure(Cause::OutOfDisk, "ran out of disk space"),
            Outcome::MissingOutput { pattern, written, .. } if is_unescaped(&pattern, &written) => {
                failure(Cause::MissingOutput, &escaping_advice("output", &pattern))
            }
            Outcome::MissingCheckpoint { pattern, written, .. } if is_unescaped(&pattern, &written) => {
                failure(Cause::MissingCheckpoint, &escaping_advice("checkpoint", &pattern))
            }
            Outcome::MissingOutput { pattern, written, written_count } => {
                let instead = written_instead(&written, written_count);
                failure(Cause::MissingOutput, &format!("did not produce the output `{pattern}`; it wrote {instead}"))
            }
            Outcome::MissingCheckpoint { pattern, written, written_count } => {
                let instead = written_instead(&written, written_count);
                let detail =
                    format!("exited with code 85, but did not write the checkpoint `{pattern}`; it wrote {instead}");
                failure(Cause::MissingCheckpoint, &detail)
            }
            Outcome::UnsafeOutput(path) => failure(
                Cause::UnsafeOutput,
                &format!(
                    "the output `{path}` is unreadable or a special file, links to something that is not an output, has an unsafe name, \
                     or was still being written"
                ),
            ),
            Outcome::TooManyOutputs => {
                let detail = format!(
                    "exceeded the limit of {} output files, so only some were kept",
                    grouped(TREE_ENTRIES_MAX as u64)
                );
                failure(Cause::TooManyOutputs, &detail)
            }
        }
    }
}

/// Returns whether a pattern would have matched one of the `written` paths if its brackets were not wildcards.
fn is_unescaped(pattern: &str, written: &str) -> bool {
    let mut suffixes = written.lines().filter_map(|path| path.strip_prefix(pattern));
    pattern.contains('[') && suffixes.any(|suffix| suffix.is_empty() || suffix.starts_with('/'))
}

fn escaping_advice(what: &str, pattern: &str) -> String {
    let escaped = pattern.replace('[', "[[]");
    format!("wrote `{pattern}`, but brackets are wildcards; declare the {what} as `{escaped}`")
}

/// Lists the files that a task wrote instead of a missing one. `written` has some of their paths, one per line, and
/// `count` is their total number.
fn written_instead(written: &str, count: u32) -> String {
    let names = Vec::from_iter(written.lines().map(String::from));
    let files = DiscardedFiles { unnamed_count: count.saturating_sub(names.len() as u32), names };
    if count == 0 { "no other files".into() } else { files.list() }
}

/// Shortens a message to one line without control characters.
pub fn one_line(detail: &str) -> String {
    text::clean(detail, DETAIL_BYTES_MAX).replace(['\n', '\t'], " ")
}

/// The tasks that failed with the same cause, exit code, signal and type of exception.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FailureGroup {
    pub cause: Cause,
    pub exit_code: Option<u8>,
    pub signal: Option<u8>,
    pub count: u64,
    /// The `detail` of the first of these tasks.
    pub detail: String,
    /// Suggested steps to fix the failure.
    pub suggestions: Vec<Suggestion>,
    /// The numbers of the first few tasks in the group.
    pub tasks: Vec<u32>,
}

named! {
    /// Which of a task's two maps, `params` or `fields`, holds a column's values.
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
    /// Whether all values that are not missing are numbers, or strings that hold one. A field is such a string only if
    /// JSON cannot hold its number, as with `Infinity`.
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

/// An overview of the tasks of a job.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TaskSummary {
    pub counts: TaskProgress,
    /// For each value of `assurance` that occurs, the number of tasks that have it.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, u64>)]
    pub by_assurance: BTreeMap<Assurance, u64>,
    /// The failed tasks, grouped by cause, with the largest group first.
    pub failures: Vec<FailureGroup>,
    /// Up to 8 examples of failures that are not final yet, because a rerun on another agent is pending. Their errors
    /// differ from each other and from those in `failures`. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub provisional_failures: Vec<AgentFailure>,
    /// One example failure for each agent that the job has set aside, which means that the agent gets none of its tasks
    /// for a while. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside: Vec<AgentFailure>,
    /// The files that tasks wrote, but that match no declared output and were not kept. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discarded: Option<DiscardedSummary>,
    /// The parameters in the order of the spec, followed by the fields in the order in which they first appear.
    pub columns: Vec<TaskColumn>,
    /// Whether this summary covers everything. False if the tasks have too many fields for `columns`, or the node has
    /// not been able to read all results yet. `counts` always covers all tasks.
    pub complete: bool,
}

/// Maximum number of tasks that one request looks at. A larger job can be sorted only by `task` and `finished`.
pub const SCAN_TASKS_MAX: u64 = 1_000_000;

/// The columns that every job's tasks can be sorted by. The others are written `params.NAME` and `fields.NAME`.
pub const SORT_COLUMNS: [&str; 14] = [
    "task",
    "finished",
    "random",
    "state",
    "assurance",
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Agents write the name of a cause into the record of a failed call.
    #[test]
    fn outcomes_name_their_causes_as_the_api_does() {
        use Outcome::*;
        let name = String::new;
        let of_programs = [Exited(1), Signalled(9), Timeout, OutOfMemory, OutOfDisk];
        let others = [
            MissingOutput { pattern: name(), written: name(), written_count: 1 },
            MissingCheckpoint { pattern: name(), written: name(), written_count: 1 },
            UnsafeOutput(name()),
            TooManyOutputs,
            Raised(name()),
            NoReturn,
        ];
        for outcome in of_programs.into_iter().chain(others) {
            let result = TaskResult { outcome, ..TaskResult::default() };
            assert_eq!(TaskFailure::of_result(result.clone()).cause.name(), result.outcome.cause());
        }
    }
}

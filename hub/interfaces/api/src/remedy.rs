//! Suggestions for what to do about a job that has failed, is waiting or was rejected.
//!
//! Each suggestion has a text that suits every client and, where possible, the same step as a CLI command and as Python
//! code. A client shows the text, followed by its own form of the step. Advice about the input of one job kind comes
//! from [`Adapter::advice`].

use crate::job::Job;
use crate::readable::shell_word;
use crate::task::{Cause, TaskScope};
use forge_contract::adapter::{Adapter, DEFAULT_ADVICE};
use forge_contract::{Adapters, Remedy};
use forge_event::{
    CreditLimit, Credits, DurationMs, EffectFailure, Failure, FailureCode, JobId, JobSubmitted, ShardIndex,
};
use forge_spec::fields::duration;
use forge_tasks::command::{Spec, TIME_LIMIT_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use utoipa::ToSchema;

/// A suggested step for fixing a problem: in words and, where possible, as a CLI command and as Python code.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Suggestion {
    /// What to do, without the syntax of any client.
    #[schema(example = "allow more time")]
    pub change: String,
    /// The CLI command or option that makes the change, if there is one.
    pub command: Option<String>,
    /// The Python call or argument that makes the change, if there is one.
    pub python: Option<String>,
    /// If the step is to retry the job, the limits to raise for that retry. An empty list means to retry it unchanged,
    /// and null that the step is not a retry.
    #[serde(default, deserialize_with = "known_limits")]
    pub retry: Option<Vec<RaisedLimit>>,
    /// If the step is to relax a requirement, how many more agents could then run the job.
    pub additional_agents: Option<u64>,
}

/// The new value of a limit that a job or its tasks have exceeded.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RaisedLimit {
    DeadlineMs(u64),
    MaxCredits(String),
    MemoryBytes(u64),
    DiskBytes(u64),
    TimeLimitMs(u64),
}

/// Deserializes a suggestion's `retry` field. If it has a limit that this release does not know, the result is `None`,
/// so the client shows the suggestion's text without offering the retry.
fn known_limits<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<RaisedLimit>>, D::Error> {
    Ok(serde_json::from_value(serde_json::Value::deserialize(deserializer)?).ok())
}

/// Builds a `Suggestion` from format strings: its text, then optionally its CLI form and its Python form.
macro_rules! row {
    ($change:literal $(, $command:literal $(, $python:literal)?)?) => {
        Suggestion {
            change: format!($change),
            $(command: Some(format!($command)), $(python: Some(format!($python)),)?)?
            ..Suggestion::default()
        }
    };
}

impl Suggestion {
    /// Returns a step that is the same in every client.
    pub fn plain(change: impl Into<String>) -> Suggestion {
        Suggestion { change: change.into(), ..Suggestion::default() }
    }

    /// Returns the suggestion for reading events that an earlier `release` wrote in another format: open an export with
    /// that release.
    pub fn serve_export(release: forge_event::Release) -> Suggestion {
        row!("export the log, and open the export with release {release}", "forge audit serve FILE")
    }

    /// Returns the suggestion for results that `job` has not produced yet.
    pub fn wait_for(job: &str) -> Suggestion {
        row!("wait for the job to finish", "forge job wait {job}", "hub.job('{job}').wait()")
    }

    /// Returns the suggestion for taking results that are incomplete or in doubt.
    pub fn accept_partial() -> Suggestion {
        row!("to get the results as they are, set `partial` to true", "--partial", "partial=True")
    }

    /// Returns the step as the CLI shows it.
    pub fn for_cli(&self) -> String {
        match (&self.command, self.additional_agents) {
            (Some(command), _) => format!("{}: {command}", self.change),
            (_, Some(count)) => {
                format!("{} ({} would match)", self.change, crate::readable::counted(count, "more agent"))
            }
            _ => self.change.clone(),
        }
    }

    /// Suggests retrying a job with higher limits. With `failed_only`, the tasks that succeeded do not run again.
    pub fn retry(change: &str, id: &str, scope: TaskScope, limits: Vec<RaisedLimit>) -> Suggestion {
        let failed_only = scope == TaskScope::FailedOnly;
        let options = limits.iter().map(|limit| match limit {
            RaisedLimit::DeadlineMs(ms) => ("deadline", duration::show(DurationMs(*ms))),
            RaisedLimit::MaxCredits(credits) => ("max_credits", credits.clone()),
            RaisedLimit::MemoryBytes(bytes) => ("memory", size(*bytes)),
            RaisedLimit::DiskBytes(bytes) => ("disk", size(*bytes)),
            RaisedLimit::TimeLimitMs(ms) => ("time_limit", duration::show(DurationMs(*ms))),
        });
        let flags: String =
            options.clone().map(|(name, value)| format!(" --{} {value}", name.replace('_', "-"))).collect();
        let arguments = options.map(|(name, value)| format!("{name}='{value}'")).collect::<Vec<_>>().join(", ");
        let failed_flag = if failed_only { " --failed" } else { "" };
        let row = row!("{change}", "forge job retry {id}{failed_flag}{flags}", "hub.job('{id}').retry({arguments})");
        Suggestion { retry: Some(limits), ..row }
    }
}

impl RaisedLimit {
    /// Returns the raised limit for retrying a task that failed with `cause`: twice the memory, disk space or time
    /// limit that it exceeded. Returns `None` if the cause is not such a limit, or if the limit cannot be raised.
    pub fn against(cause: Cause, job: &Job, spec: &Spec) -> Option<RaisedLimit> {
        let doubled = |value: u64| if value > 0 { Some(value.saturating_mul(2)) } else { None };
        let (memory, disk) = job.shard_resources.map_or((0, 0), |task| (task.memory_bytes, task.disk_bytes));
        match cause {
            // If each task takes its limit from a parameter, there is no single limit to double.
            Cause::OutOfMemory if spec.memory_from.is_some() => None,
            Cause::Timeout if spec.time_limit_from.is_some() => None,
            // With `max_memory_bytes`, a task has already been tried with more than the job reserves.
            Cause::OutOfMemory => {
                doubled(memory.max(spec.options.max_memory_bytes.unwrap_or(0))).map(RaisedLimit::MemoryBytes)
            }
            Cause::OutOfDisk => doubled(disk).map(RaisedLimit::DiskBytes),
            Cause::Timeout if spec.options.time_limit < TIME_LIMIT_MAX => {
                doubled(spec.options.time_limit.0).map(|ms| RaisedLimit::TimeLimitMs(ms.min(TIME_LIMIT_MAX.0)))
            }
            _ => None,
        }
    }
}

/// Formats a size as an option's value, rounded up to a whole MiB.
pub(crate) fn size(bytes: u64) -> String {
    match bytes.div_ceil(1 << 20) {
        mib if mib.is_multiple_of(1024) => format!("{}GiB", mib / 1024),
        mib => format!("{mib}MiB"),
    }
}

/// The facts about a failed job that its remedies depend on.
pub struct FailedJob<'a> {
    pub submitted: &'a JobSubmitted,
    pub has_added_tasks: bool,
    pub has_succeeded_tasks: bool,
    /// Returns the memory that a shard reserves.
    pub memory_bytes_of: &'a dyn Fn(ShardIndex) -> u64,
}

/// Returns what to do about a job that has failed. A limit that it exceeded is doubled.
pub fn of_job(id: JobId, failure: &Failure, job: &FailedJob<'_>, adapters: &dyn Adapters) -> Vec<Suggestion> {
    if job.submitted.recheck.is_some() {
        // A recheck job, which only cluster formats 1 and 2 have, cannot be retried.
        return Vec::new();
    }
    let retry_with = |change, limits| {
        if job.has_added_tasks {
            row!("{change}; tasks were added to this job, so it cannot be retried: submit a new job")
        } else {
            Suggestion::retry(change, &id.to_string(), TaskScope::failed_only_if(job.has_succeeded_tasks), limits)
        }
    };
    let retry = |change| retry_with(change, Vec::new());
    match failure {
        Failure::Cancelled(_) => Vec::new(),
        Failure::Deadline(limit) => {
            let longer = RaisedLimit::DeadlineMs(limit.0.saturating_mul(2).max(1000));
            vec![retry_with("allow more time, including any wait for agents", vec![longer])]
        }
        Failure::Dependency { job: dependency, .. } => {
            let folder = job
                .submitted
                .after
                .iter()
                .find(|after| after.job == *dependency)
                .and_then(|after| after.folder.as_deref());
            let folder_suffix = folder.map_or(String::new(), |folder| format!("={}", shell_word(folder)));
            vec![
                row!(
                    "find out why {dependency} did not succeed",
                    "forge job show {dependency}",
                    "hub.job('{dependency}').explain()"
                ),
                row!(
                    "retry that job, and run this job after the retry",
                    "forge job retry {id} --after JOB{folder_suffix}",
                    "hub.job('{id}').retry(after=JOB)"
                ),
            ]
        }
        Failure::Unconfirmed if forge_tasks::has_tasks(&job.submitted.kind) => of_cause(Cause::Unconfirmed),
        Failure::Unconfirmed | Failure::Effect(_, EffectFailure::WrongOutput(_)) => vec![
            row!("see what the agents reported", "forge logs {id}"),
            row!("see which agents are quarantined, and remove the faulty one", "forge agent list"),
            retry(
                "connect an anchor (a trusted agent) that can run the job, so that it can settle disputes, then retry",
            ),
        ],
        Failure::NotReproducible(_) => of_cause(Cause::Disputed),
        Failure::Internal(fault) => vec![
            row!("ask an operator to report the bug", "forge audit events {fault}"),
            retry("retry, in case the bug depends on timing"),
        ],
        Failure::NoPrice(_) => vec![retry("ask an operator to set a price for this kind, then retry")],
        Failure::Credits { project, cost, limit, .. } => match limit {
            CreditLimit::Job { max, .. } => {
                let higher = Credits(max.0.max(cost.0).saturating_mul(2)).to_string();
                let higher = RaisedLimit::MaxCredits(higher.trim_end_matches('0').trim_end_matches('.').into());
                vec![retry_with("raise the job's credit limit", vec![higher])]
            }
            _ => vec![
                row!("check the project's credits and quota", "forge project show {project}"),
                retry("ask an operator for more credits or a higher quota, then retry"),
            ],
        },
        Failure::ShardCrashed(shard) => {
            let reserved = Some((job.memory_bytes_of)(*shard)).filter(|bytes| *bytes > 0);
            let more = reserved.map(|bytes| RaisedLimit::MemoryBytes(bytes.saturating_mul(2)));
            vec![retry_with("if the shard ran out of memory, reserve more", Vec::from_iter(more))]
        }
        Failure::Attempts { last: Some(last), .. } if !of_code(last.code).is_empty() => of_code(last.code),
        Failure::Attempts { .. } | Failure::TooManyRecalls => vec![
            row!("see why the attempts failed", "forge logs {id}"),
            retry("check that the agents are healthy, then retry"),
        ],
        Failure::Tasks { .. } => vec![
            row!("see how each task ended", "forge job show {id}", "hub.job('{id}').tasks()"),
            retry("fix the cause or raise the limit, then run the tasks that did not succeed"),
        ],
        Failure::TaskTooLarge(..) => {
            vec![
                row!("ask for less CPU or memory in the task's parameters, or connect a larger agent"),
                Remedy::AllowWait.into(),
            ]
        }
        Failure::TasksNotStarted { .. } => vec![
            row!(
                "to try the other tasks regardless, set a failure limit",
                "--max-failures N",
                "hub.options(max_failures=N)"
            ),
            retry("fix what kept the tasks from starting, then retry"),
        ],
        Failure::Effect(_, EffectFailure::TooManyInputs { dependency: job, .. }) => {
            vec![row!("have {job} write fewer files, or wait for it without its files", "--after {job}=")]
        }
        Failure::Effect(_, EffectFailure::Memory { pointer, .. }) if pointer == "/shard_cells" => {
            hub_memory("use fewer, larger shards")
        }
        Failure::AccumulatorQuota { .. } | Failure::Effect(..) | Failure::Permanent { .. } => match failure.code() {
            FailureCode::EffectCrashed => {
                vec![retry("retry if the nodes stopped for another reason, or else report a bug")]
            }
            FailureCode::BlobUnreadable
            | FailureCode::BlobUnwritable
            | FailureCode::JobUnreadable
            | FailureCode::Overloaded => {
                vec![retry("check that the hub's nodes are healthy, then retry")]
            }
            code if !of_code(code).is_empty() => of_code(code),
            code => {
                let adapter = adapters.adapter(&job.submitted.kind, job.submitted.adapter_version);
                let advice = adapter.map_or(DEFAULT_ADVICE, |adapter| Adapter::advice(adapter, code));
                vec![row!("{advice}")]
            }
        },
    }
}

/// Returns what to do about work that exceeds a node's memory budget. `fix` says how the job would need less.
pub fn hub_memory(fix: &str) -> Vec<Suggestion> {
    vec![row!("{fix}, or ask the operator to raise the nodes' work memory", "--work-memory SIZE")]
}

/// Returns what to do about any task that has failed with this cause.
pub fn of_cause(cause: Cause) -> Vec<Suggestion> {
    vec![match cause {
        Cause::Exit | Cause::Exception => {
            row!("check stderr; if the failure is temporary, allow retries", "--retries N", "hub.options(retries=N)")
        }
        Cause::Signal => row!("check stderr to see why the program crashed or was killed"),
        Cause::Timeout => row!("raise the time limit", "--time-limit DURATION", "hub.options(time_limit=...)"),
        Cause::OutOfMemory => {
            let grow = row!(
                "let tasks that need it retry with more memory",
                "--max-memory SIZE",
                "hub.options(max_memory=...)"
            );
            return vec![row!("reserve more memory", "--memory SIZE", "hub.options(memory=...)"), grow];
        }
        Cause::MissingOutput => {
            let correct_path = row!(
                "submit the job again with outputs relative to the program's working directory",
                "forge run --output PATH",
                "outputs="
            );
            let keep_stdout = row!(
                "if the file should hold what a command prints, keep its stdout instead",
                "forge run --stdout PATH",
                "hub.run(stdout=...)"
            );
            return vec![correct_path, keep_stdout];
        }
        Cause::MissingCheckpoint => {
            row!(
                "submit the job again with the path where the program saves its state",
                "forge run --checkpoint PATH",
                "checkpoint="
            )
        }
        Cause::UnsafeOutput => {
            row!("make the link's target an output too, leave the file out, or wait for the process that writes it")
        }
        Cause::TooManyOutputs => row!("put the files into an archive, and declare that as the output"),
        Cause::NotStarted => row!("check that the agents can run the program and install what it needs"),
        Cause::Disputed => {
            return vec![
                row!("seed all random numbers, and keep times, host names and absolute paths out of the results"),
                row!(
                    "if the machines differ in CPUs or libraries, require a software name that only identical machines \
                     declare",
                    "--software NAME",
                    "hub.options(software=...)"
                ),
                row!("if only two machines took part, connect a third that can break the tie, then retry"),
            ];
        }
        Cause::Unconfirmed => row!("connect an independent machine that can run the job, then retry"),
        Cause::OutOfDisk => return of_code(FailureCode::InputsTooLarge),
        Cause::Unknown => return Vec::new(),
        Cause::Lost => return of_code(FailureCode::Lost),
        Cause::QuotaExceeded => return of_code(FailureCode::BlobQuotaExceeded),
    }]
}

/// Returns the suggestion to submit a job again with these output `patterns`, which must contain no quotes. It has to
/// be a new submission, because a retry cannot change a job's outputs.
pub(crate) fn declare_outputs(patterns: &BTreeSet<String>, are_required: bool) -> Suggestion {
    let flag = if are_required { "--output " } else { "--set optional_outputs=" };
    let flags: String = patterns.iter().map(|pattern| format!(" {flag}{}", shell_word(pattern))).collect();
    let list = Vec::from_iter(patterns.iter().map(|pattern| format!("'{pattern}'"))).join(", ");
    let argument =
        if are_required { format!("outputs=[{list}]") } else { format!("set={{'optional_outputs': [{list}]}}") };
    row!(
        "to keep the discarded files, submit the job again with these files as outputs",
        "forge run{flags} …",
        "{argument}"
    )
}

/// Returns how to keep the files that a task has written outside its folder.
pub(crate) fn write_into_folder() -> Suggestion {
    row!("only files in the task's own folder can be kept")
}

/// Returns what to do about a failure code, whatever the job's kind.
pub fn of_code(code: FailureCode) -> Vec<Suggestion> {
    let grant = || {
        row!(
            "if the program is installed, the agent's owner can grant access to it",
            "forge agent run --sandbox-read PATH"
        )
    };
    vec![match code {
        FailureCode::InputsTooLarge => row!("reserve more disk space", "--disk SIZE", "hub.options(disk=...)"),
        FailureCode::AgentDiskFull => row!("free disk space on the agents, or add one that has more, then retry"),
        FailureCode::AgentOutOfMemory => row!("have the agents offer no more memory than is free, then retry"),
        FailureCode::AgentOutOfFiles | FailureCode::AgentOutOfProcesses => {
            row!("raise the limit on open files or processes on the agents' machines, then retry")
        }
        FailureCode::BadCheckpoint => {
            row!("retry without the checkpoints", "forge job retry JOB --failed --from-start", "from_start=True")
        }
        FailureCode::FolderNotShared => {
            row!(
                "without a shared disk, run in a copy of the folder, and use relative paths",
                "--workdir .",
                "hub.options(workdir='.')"
            )
        }
        FailureCode::BlobLost => row!("upload the file again or, if it is an output, submit its job again"),
        FailureCode::Lost => row!("check why the job's agents crashed or disconnected, then retry"),
        FailureCode::ProgramNotFound => {
            let send = row!(
                "install the program on the agents or in the job's image, or submit it as an input and run it as `./NAME`",
                "--input FILE",
                "inputs="
            );
            return vec![send, grant()];
        }
        FailureCode::InterpreterNotFound => {
            row!("use `#!/usr/bin/env NAME` and Unix line endings, or link a binary statically")
        }
        FailureCode::ProgramNotStarted => {
            return vec![row!("check that the program is executable (`chmod +x`)"), grant()];
        }
        FailureCode::ArgumentsTooLong => row!("pass long values as files instead of command-line arguments"),
        FailureCode::LauncherFailed => row!("ask the agent's owner to correct its launcher", "--launcher COMMAND"),
        FailureCode::GpuUnavailable => {
            row!("ask the agent's owner to check its GPUs and CUDA_VISIBLE_DEVICES", "--gpu MODEL")
        }
        FailureCode::NetworkNotAllowed => row!("ask the agent's owner to allow the network", "--allow-network"),
        FailureCode::PythonNotFound => row!("ask the agent's owner to add this version of Python", "--python PATH"),
        FailureCode::AccumulatorBudgetExceeded | FailureCode::EffectTimeout => row!("split the work into smaller jobs"),
        FailureCode::HubMemoryExceeded => return hub_memory("split the work into smaller jobs"),
        FailureCode::BlobQuotaExceeded => {
            row!("ask an operator for a higher quota, or delete blobs or jobs", "forge job delete JOB", "job.delete()")
        }
        _ => return Vec::new(),
    }]
}

mod of_rules;
#[cfg(test)]
mod tests;

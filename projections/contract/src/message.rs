//! The message that users see for each failure. The hub's decision logic must not import this module, so that rewording
//! a message changes no decision or digest.
//!
//! A message says what happened. What to do about it is in `forge_api::remedy`.

use crate::units::size;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{
    Abandonment, ChangedTasks, CreditLimit, Credits, Diagnostic, DurationMs, EffectFailure, EffectId, Expense, Failure,
    FailureCode, JobId, RequeueReason, Resources, TaskChange, gpu,
};

/// Maximum number of task numbers that one message lists. Any further tasks are only counted.
const NAMED_MAX: usize = 4;
const CRASHED: &str = "crashed its agent, and did so again when it was retried alone";

/// Says why a job has no result. For a cancelled job, this is the client's note, which may be empty.
pub fn of_job(id: JobId, failure: &Failure) -> String {
    match failure {
        Failure::Cancelled(note) => note.clone().unwrap_or_default(),
        Failure::Deadline(DurationMs(ms)) => format!("the job did not finish within {ms} ms of its submission"),
        Failure::Dependency { job, was_cancelled: true } => format!("dependency {job} was cancelled"),
        Failure::Dependency { job, .. } => format!("dependency {job} failed"),
        Failure::NoPrice(kind) => format!("no price is set for kind `{kind}`"),
        Failure::Credits { expense, cost, limit, .. } => of_credits(*expense, *cost, *limit),
        Failure::AccumulatorQuota { bytes, quota, others, .. } => {
            let why = match others {
                Some(others) => {
                    format!("but other jobs have reserved {others} of the {quota} bytes in the project's quota")
                }
                None => format!("which exceeds the quota of the project ({quota} bytes)"),
            };
            format!(
                "the job needs up to {bytes} bytes of accumulator memory (for merging its results on the hub), {why}"
            )
        }
        Failure::Effect(effect, failure) => of_effect(*effect, failure),
        Failure::Permanent { shard, attempts, last } if last.code == FailureCode::HubMemoryExceeded => {
            format!("checking shard {id}.{shard} exceeded the hub's memory limit {attempts} times{}", quote(": ", last))
        }
        Failure::Permanent { shard, attempts, last } => {
            format!("shard {id}.{shard} failed {attempts} times{}", quote(": ", last))
        }
        Failure::Attempts { shard, attempts, reason, last } => {
            let last =
                last.as_ref().map_or(String::new(), |last| quote(&format!(". Last error ({}): ", last.code), last));
            let plural = if *attempts == 1 { "" } else { "s" };
            match reason {
                RequeueReason::DiskFull => {
                    format!("shard {id}.{shard} found its agent's disk full {attempts} times{last}")
                }
                _ => format!(
                    "shard {id}.{shard} has no result after {attempts} attempt{plural} (last outcome: {reason}){last}"
                ),
            }
        }
        Failure::ShardCrashed(shard) => format!("shard {id}.{shard} {CRASHED}"),
        Failure::Unconfirmed => "a result had to be confirmed, but no independent agent could reproduce it".into(),
        Failure::NotReproducible(task) => {
            format!(
                "the program is not reproducible: every task checked so far gave different results on different \
                 agents, such as task {task}"
            )
        }
        Failure::Internal(fault) => format!("internal error: the job triggered a bug in the hub (event {fault})"),
        Failure::TooManyRecalls => "the job's shards were rerun too often because agents returned wrong results".into(),

        Failure::TaskTooLarge(task, needs) => {
            format!("task {task} needs {}, which no agent has", describe(*needs))
        }
        Failure::Tasks { total: 1, .. } => "the task failed".into(),
        Failure::Tasks { failed, unfinished: 0, total } => format!("{failed} of {total} tasks failed"),
        Failure::Tasks { failed, unfinished, total } => {
            format!("{failed} of {total} tasks failed, so `max_failures` stopped the job with {unfinished} unfinished")
        }
        Failure::TasksNotStarted { tried, unfinished, last } => format!(
            "no agent could run any of the first {tried} tasks, so the job stopped with {unfinished} unfinished. \
             Last error: {}",
            of_task(last)
        ),
    }
}

/// Says which limit on credits an expense exceeds.
fn of_credits(expense: Expense, cost: Credits, limit: CreditLimit) -> String {
    let why = match limit {
        CreditLimit::Job { max, spent: Credits(0) } => format!("limits.max_credits is {max}"),
        CreditLimit::Job { max, spent } => format!("limits.max_credits is {max} and {spent} credits are already spent"),
        CreditLimit::Balance { available, reserved } => {
            format!("the project has only {available} available ({reserved} reserved)")
        }
        CreditLimit::Daily(limit) => format!("the project is limited to {limit} per day"),
        CreditLimit::Today(left) => format!("the project may spend only {left} more today (UTC)"),
        CreditLimit::Quota { max, reserved } => {
            format!("the project's quota is {max} and {reserved} credits are already reserved")
        }
    };
    match expense {
        Expense::Job => format!("the job may cost up to {cost} credits, but {why}"),
        Expense::NextStage => format!("the job's next stage may cost up to {cost} credits, but {why}"),
        Expense::PlannedStages => format!("the stages planned so far may cost up to {cost} credits, but {why}"),
        Expense::Task => format!("the job's next task needs {cost} credits to start, but {why}"),
    }
}

/// Says why the hub's own work on a job failed, such as planning it or computing its result.
pub fn of_effect(effect: EffectId, failure: &EffectFailure) -> String {
    use EffectFailure::*;
    let work = match effect {
        EffectId::Plan { .. } => "planning",
        EffectId::Reduce { .. } => "computing the job's result",
        EffectId::Check { .. } => "checking a result",
        EffectId::List { .. } => "listing the input files",
    };
    match failure {
        Reported(reported) => reported.text.clone(),
        Memory { pointer, bytes, limit } => {
            let needed = bytes.div_ceil(1 << 20);
            let limit = limit >> 20;
            format!("{pointer}: {work} needs {needed} MiB of memory on the hub, which exceeds the limit of {limit} MiB")
        }
        TimedOut(limit) => format!("{work} timed out after {} s", limit.0 / 1000),
        Panicked => format!("{work} failed with an internal error in the hub, possibly triggered by the job's input"),
        Crashed => format!("{work} was running each time that a node died; the job's input may crash the hub"),
        Overloaded => {
            format!("{work} could not start, because too much of the project's work was already queued on the hub")
        }
        JobUnreadable => format!("{work} failed, because the node cannot read the job"),
        DependencyDeleted(id) => format!("dependency {id} was deleted as this job was submitted"),
        TooManyInputs { dependency, limit } => {
            format!(
                "including those of {dependency}, the job's dependencies have more than {limit} output files, which is \
                 the limit"
            )
        }
        ShardCount(count) => format!("the job's plan has {count} shards; a job must have between 1 and 2^32 - 1"),
        WrongOutput(_) => "the output failed its final check, and no other agent could correct it".into(),
        PlanBytes(bytes) => format!("the job's plan is {bytes} bytes, exceeding the limit of {INLINE_BYTES_MAX}"),
    }
}

/// Says why the hub gave up on a task that has no valid result.
pub fn of_task(abandonment: &Abandonment) -> String {
    match abandonment {
        Abandonment::Reported(reported) if reported.text.trim().is_empty() => "the agent could not run the task".into(),
        Abandonment::Reported(reported) => quote("", reported),
        Abandonment::Lost { attempt, reason: RequeueReason::Revoked } => {
            format!("one agent after another vanished while running it, the last during attempt {attempt}")
        }
        Abandonment::Lost { attempt, reason } => format!("no result after attempt {attempt} ({reason})"),
        Abandonment::InPlace(reason, reported) => {
            let ending = match reported {
                Some(reported) => quote("", reported),
                None if *reason == RequeueReason::Revoked => "The agent restarted, or did not return in time.".into(),
                None => reason.ending().meaning.into(),
            };
            format!(
                "the task may have started, and a task that runs in place (in the user's own folder) is not repeated. \
                 {ending}"
            )
        }
        Abandonment::Crashed => format!("the task {CRASHED}"),
        Abandonment::Disputed => "the task is not reproducible: it gave different results on different agents".into(),
        Abandonment::Unconfirmed => "the task's result had to be confirmed, but no other machine could run it".into(),
    }
}

/// Returns `prefix` and the diagnostic as a single line, or nothing if it has no text.
fn quote(prefix: &str, diagnostic: &Diagnostic) -> String {
    let lines: Vec<&str> = diagnostic.text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    if lines.is_empty() { String::new() } else { format!("{prefix}{}", lines.join("; ")) }
}

/// Lists the non-zero amounts, as in "2 CPUs, 4 GiB of memory and 1 GPU".
pub fn describe(Resources { cpus, memory_bytes, gpu_permille, disk_bytes }: Resources) -> String {
    let mut parts = alloc::vec![format!("{cpus} {}", if cpus == 1 { "CPU" } else { "CPUs" })];
    if memory_bytes > 0 {
        parts.push(size(memory_bytes) + " of memory");
    }
    if gpu_permille > 0 {
        let noun = if gpu_permille == gpu::WHOLE_PERMILLE { "GPU" } else { "GPUs" };
        parts.push(format!("{} {noun}", gpu::Amount(gpu_permille)));
    }
    if disk_bytes > 0 {
        parts.push(size(disk_bytes) + " of disk space");
    }
    match parts.split_last() {
        Some((last, others @ [_, ..])) => alloc::format!("{} and {last}", others.join(", ")),
        _ => parts.concat(),
    }
}

/// Formats a change as ``tasks 2, 5: the input `ref.fa` has changed``.
pub fn of_changed_tasks(changed: &ChangedTasks) -> String {
    let listed_tasks = Vec::from_iter(changed.tasks.iter().take(NAMED_MAX).map(|task| format!("{task}")));
    let more = match changed.count.saturating_sub(listed_tasks.len() as u32) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    format!(
        "{} {}{more}: {}",
        if changed.count == 1 { "task" } else { "tasks" },
        listed_tasks.join(", "),
        of_change(changed)
    )
}

/// Says why some tasks have to run again instead of reusing the results of an earlier job.
pub fn of_change(changed: &ChangedTasks) -> String {
    String::from(match changed.change {
        TaskChange::New => "no earlier task has these parameters",
        TaskChange::NotSucceeded => "the earlier task did not succeed",
        TaskChange::Command => "the command has changed",
        TaskChange::Software => "the image, the packages or the required software have changed",
        TaskChange::Variables => "an environment variable has changed",
        TaskChange::Input if let Some(path) = &changed.path => return format!("the input `{path}` has changed"),
        TaskChange::Input => "an input has changed",
        TaskChange::Outputs => "the declared outputs have changed",
        TaskChange::Resources => "the CPUs, GPUs, secrets, volumes or network access have changed",
        TaskChange::Seed => "the seed has changed",
        TaskChange::Number => "the task number has changed, and the job is not `unnumbered`",
        TaskChange::Unknown => {
            "the earlier job's variables are private to another API key, or it retried a job that has been deleted"
        }
        TaskChange::Scattered => {
            "this job has reached the limit on reused results (too many separate ranges of tasks, or too many source \
             jobs)"
        }
        TaskChange::Marked => {
            "the earlier result depends on a machine that has since been outvoted by other machines or found dishonest"
        }
        TaskChange::Unverified => "the earlier job was not verified as strictly as this job",
    })
}

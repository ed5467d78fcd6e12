//! The failures of a job's tasks by cause, and the command that retries them.

use super::log_reader::{LogReader, text};
use super::{checkpoints, lacks, losses};
use crate::jobs::job_output::Diagnosis;
use crate::jobs::{command_output, explain, verification};
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, join};
use forge_api::job::{Job, JobState};
use forge_api::readable::{counted, credits};
use forge_api::remedy::{RaisedLimit, Suggestion};
use forge_api::set_aside::AgentFailure;
use forge_api::task::{Cause, FailureGroup, Task, TaskScope};
use forge_api::task_log::LogStream;
use forge_client::Request;
use forge_event::FailureCode;
use owo_colors::Style;

/// Maximum number of causes that are shown, and of tasks that are named for each.
const GROUPS_MAX: usize = 8;
const EXAMPLES_MAX: usize = 5;
/// How much of the end of stderr is shown for each cause.
const EXCERPT_BYTES_MAX: u64 = 1024;
const EXCERPT_LINES_MAX: usize = 3;

/// Prints a job's task counts, its failures and what to do about them to stderr, below the table of its tasks. With
/// JSON output, it prints only warnings: doubts about verification, and files that were discarded.
pub async fn print(session: &Session, job: &Job) -> Result<(), Failure> {
    verification::print(session.global.format, job);
    if session.global.format.is_json() {
        if let Some(line) = losses::discarded(&losses::summary(session, job).await?) {
            output::tell(&line);
        }
        return Ok(());
    }
    let id = &job.id;
    let tasks = job.tasks().unwrap_or_default();
    let counts = if tasks.total > 0 { format!(": {}", command_output::counts(&tasks)) } else { String::new() };
    let state = match job.state {
        // The task counts already show that the job has succeeded.
        JobState::Succeeded => String::new(),
        state if state.is_final() => format!(" {state}"),
        state => format!(" is {state}"),
    };
    let cost = if job.credits.unlimited { String::new() } else { format!("; {} credits", credits(&job.credits.spent)) };
    output::err(&format!("{id}{state}{counts}{cost}"));
    let Diagnosis { discarded, failures, replaces_error, help, .. } = diagnose(session, job).await?;
    if let Some(error) = &job.error
        && !replaces_error
        && job.state != JobState::Cancelled
    {
        output::err(&format!("  {}: {}", error.code, output::escaped_line(&error.detail)));
    }
    for line in &failures {
        output::err(&format!("  {line}"));
    }
    losses::warn(job);
    if let Some(line) = &discarded {
        output::tell(line);
    }
    for line in &help {
        output::styled(Style::new().green(), "help:", &format!(" {line}"));
    }
    Ok(())
}

/// Groups a job's failed tasks by cause, each with the end of one task's stderr, and says what to do next.
pub async fn diagnose(session: &Session, job: &Job) -> Result<Diagnosis, Failure> {
    let id = &job.id;
    let tasks = job.tasks().unwrap_or_default();
    let summary = losses::summary(session, job).await?;
    let warning = losses::undelivered(job);
    let discarded = losses::discarded(&summary);
    let groups = summary.failures;
    let mut failures = Vec::new();
    let mut help = Vec::new();
    let mut example_tasks = Vec::new();
    let settings = command_output::settings(job);
    let raised_limit = |group: &FailureGroup| RaisedLimit::against(group.cause, job, settings.as_ref()?);
    let is_program_error = |group: &FailureGroup| matches!(group.cause, Cause::Exit | Cause::Signal | Cause::Exception);
    for group in groups.iter().take(GROUPS_MAX) {
        failures.push(heading(group));
        // Add the hub's suggestions only if neither the stderr excerpt nor the retry command shows what helps.
        if !is_program_error(group) && raised_limit(group).is_none() {
            help.extend(group.suggestions.iter().map(Suggestion::for_cli));
        }
        let Some(first) = group.tasks.first() else { continue };
        let task: Task = session.client.json(Request::get(format!("/v1/jobs/{id}/tasks/{first}"))).await?;
        let stderr = LogReader::new(id, task.task, LogStream::Stderr);
        failures.extend(excerpt(session, stderr, task.stderr_bytes.unwrap_or(0), &group.detail).await?);
        example_tasks.push(task);
    }
    let described_task_count: u64 = groups.iter().take(GROUPS_MAX).map(|group| group.count).sum();
    if tasks.failed > described_task_count {
        failures
            .push(format!("and {} more; see `forge job result {id} --failed`", tasks.failed - described_task_count));
    }
    failures.extend(agent_errors(session, id, "provisional failure on", &summary.provisional_failures).await?);
    failures.extend(agent_errors(session, id, "set aside", &summary.set_aside).await?);

    help.extend(lacks::hints(session, job, &example_tasks).await);
    if example_tasks.iter().any(|task| task.stdout_bytes.max(task.stderr_bytes) > Some(0)) {
        help.push(format!("read their output: forge logs {id} --failed"));
    }
    if let Some(hint) = example_tasks.iter().find_map(|task| losses::withheld_files(id, task)) {
        help.push(hint);
    }
    if let Some(example) = example_tasks.first() {
        help.push(format!("try one on this machine: forge job reproduce {id}.{}", example.task));
    }
    let is_caused_by_tasks = job.error.as_ref().is_some_and(|error| error.code == FailureCode::TasksFailed.name());
    let never_started = tasks.cancelled > 0 && groups.iter().all(|group| group.cause == Cause::NotStarted);
    if job.state == JobState::Failed && (!is_caused_by_tasks || never_started) {
        // Something else has stopped the job, such as its deadline.
        let mut remedies = explain::remedies(job);
        remedies.retain(|remedy| !help.contains(remedy));
        help.extend(remedies);
    } else if job.state.is_final() && tasks.failed + tasks.cancelled > 0 {
        let retry = Suggestion::retry(
            "run what did not succeed",
            id,
            TaskScope::FailedOnly,
            groups.iter().filter_map(raised_limit).collect(),
        );
        help.push(retry.for_cli());
        if groups.iter().any(is_program_error) {
            help.push(match command_output::python_spec(job) {
                Some(_) => "a retry calls the same code; after a change, submit it again from Python".into(),
                None => "add `--input FILE` to the retry for each file that you have changed since".into(),
            });
        }
    }
    help.extend(job.advice.iter().map(Suggestion::for_cli));
    let checkpoints = checkpoints::describe(session, job).await?;
    if !checkpoints.is_empty() && matches!(job.state, JobState::Failed | JobState::Cancelled) {
        help.push(checkpoints::help(id));
    }
    // The list of failed tasks replaces the job's error, unless the failures caused other tasks to be cancelled.
    let replaces_error = is_caused_by_tasks && tasks.failed > 0 && tasks.cancelled == 0;
    Ok(Diagnosis { checkpoints, warning, discarded, failures, replaces_error, help, ..Diagnosis::default() })
}

/// Formats a group as `2 tasks (3, 17): exited with code 1`.
fn heading(group: &FailureGroup) -> String {
    let named = join(group.tasks.iter().take(EXAMPLES_MAX), ", ", ToString::to_string);
    let more = if group.count > group.tasks.len().min(EXAMPLES_MAX) as u64 { ", …" } else { "" };
    let detail = output::escaped_line(&group.detail);
    match group.count {
        1 => format!("task {named}: {detail}"),
        count => format!("{} ({named}{more}): {detail}", counted(count, "task")),
    }
}

/// Names each agent after `label`, with its error. An excerpt of stderr that several agents share is shown once.
async fn agent_errors(
    session: &Session,
    id: &str,
    label: &str,
    failures: &[AgentFailure],
) -> Result<Vec<String>, Failure> {
    let mut lines = Vec::new();
    let mut shown = Vec::new();
    for AgentFailure { machine, task, attempt, detail, stderr_bytes } in failures {
        lines.push(output::escaped_line(&format!("{label} {machine}, task {task}: {detail}")));
        let mut stderr = LogReader::new(id, *task, LogStream::Stderr);
        stderr.pin(*attempt);
        let quoted = excerpt(session, stderr, *stderr_bytes, detail).await?;
        if !shown.contains(&quoted) {
            lines.extend_from_slice(&quoted);
            shown.push(quoted);
        }
    }
    Ok(lines)
}

/// Returns the last few non-blank lines of a log that is `bytes` long, formatted as a quotation to go below a failure's
/// `detail`.
async fn excerpt(session: &Session, mut log: LogReader, bytes: u64, detail: &str) -> Result<Vec<String>, Failure> {
    if bytes == 0 {
        return Ok(Vec::new());
    }
    log.seek(bytes.saturating_sub(EXCERPT_BYTES_MAX));
    let end = text(&log.next(&session.client).await?.bytes);
    let mut lines: Vec<&str> = end.lines().filter(|line| !line.trim().is_empty()).collect();
    lines.drain(..lines.len().saturating_sub(EXCERPT_LINES_MAX));
    // A traceback's last line only repeats the exception.
    lines.pop_if(|line| line.contains(char::is_alphabetic) && detail.ends_with(*line));
    Ok(lines.iter().map(|line| format!("  | {line}")).collect())
}

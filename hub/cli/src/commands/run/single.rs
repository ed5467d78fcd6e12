//! `forge run` without `--each`, which behaves as if the program ran locally: it gives the same output, files and exit
//! code.

use super::RunOptions;
use super::inputs::Inputs;
use crate::jobs::command_output;
use crate::jobs::save::Save;
use crate::jobs::tasks::{self, LogReader};
use crate::jobs::{delivery, verification, watch};
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, INTERRUPTED, NOT_STARTED, OUT_OF_MEMORY, RUN_FAILED, TIMED_OUT};
use crate::terminal::output::{self, Format};
use anyhow::Context as _;
use forge_api::Code;
use forge_api::explain::{Explanation, Reason};
use forge_api::job::{Job, JobState};
use forge_api::readable::bytes;
use forge_api::remedy::{RaisedLimit, Suggestion};
use forge_api::requests::ReasonRequest;
use forge_api::task::{Cause, Task, TaskScope, TaskState};
use forge_api::task_log::LogStream;
use forge_api::tree::{FileType, InputTree};
use forge_client::{Request, RetryPolicy};
use futures::FutureExt;
use futures::future::{try_join, try_join_all};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{ErrorKind, IsTerminal};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

/// Initial pause between two reads of a task's output. While the task is quiet, it doubles up to `POLL_INTERVAL_MAX`.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(800);
const LONG_POLL: Duration = Duration::from_secs(30);
/// How long a job may wait to start before the user is told why, if stderr is a terminal. Otherwise,
/// `EXPLAIN_IN_SCRIPT_AFTER` applies.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);
const EXPLAIN_IN_SCRIPT_AFTER: Duration = Duration::from_secs(30);
/// How long a job may wait for the hub's storage or for a machine before the user is told why. Agents reconnect sooner
/// than this, so a brief interruption prints nothing.
const EXPLAIN_OUTAGE_AFTER: Duration = Duration::from_secs(8);
/// The exit codes of a process that was killed by SIGPIPE and by SIGTERM.
const BROKEN_PIPE: u8 = 141;
const TERMINATED: u8 = 143;

/// Submits the job and relays its task. Ctrl-C detaches, as in every command. SIGTERM and a closed stdout cancel the
/// job, because they come from programs such as `timeout` and `head`, which will not attach again.
pub async fn run(session: &Session, options: &RunOptions, body: &Value, save: Option<Save>) -> CommandResult {
    let mut interrupt = signal(SignalKind::interrupt()).context("handling signals")?;
    let mut terminate = signal(SignalKind::terminate()).context("handling signals")?;
    let has_checkpoints = body["spec"]["checkpoint"].as_array().is_some_and(|paths| !paths.is_empty());
    let mut signalled = async || {
        let exit = tokio::select! {
            biased;
            _ = interrupt.recv() => INTERRUPTED,
            _ = terminate.recv() => TERMINATED,
        };
        session.client.set_retry_policy(RetryPolicy::Limited);
        Failure::silent(exit)
    };
    // A signal does not abort the submission, which the hub may already have accepted. Wait for the response, to get
    // the ID of the job that has to be reported or cancelled.
    let mut submission = std::pin::pin!(session.client.submit(body));
    let (id, done) = tokio::select! {
        biased;
        failure = signalled() => (submission.await?, Err(failure)),
        id = &mut submission => {
            let id = id?;
            let done = tokio::select! {
                biased;
                failure = signalled() => Err(failure),
                done = follow(session, options, &id, has_checkpoints, save) => done,
            };
            (id, done)
        }
    };

    let exit = match done {
        Err(failure) if failure.exit == INTERRUPTED => return Err(watch::detached(session, &id)),
        Err(failure) if [TERMINATED, BROKEN_PIPE].contains(&failure.exit) => failure.exit,
        Err(failure) if failure.is_retryable() => {
            return Err(failure.with_fix(format!("the job goes on; reattach with `forge logs {id} --task 0 --follow`")));
        }
        done => return done,
    };
    session.client.set_retry_policy(RetryPolicy::Limited);
    // Only SIGTERM and a closed stdout get this far, and both cancel the job.
    let reason = ReasonRequest { reason: Some("forge run was interrupted".into()) };
    let cancelled = tokio::select! { biased;
        _ = interrupt.recv() => Err(Failure::silent(INTERRUPTED)),
        cancelled = session.client.send(Request::post(format!("/v1/jobs/{id}/cancel"), &reason)) => {
            cancelled.map_err(Failure::from)
        }
    };
    match cancelled {
        Ok(_) if exit != BROKEN_PIPE => output::note(session.global.format, &format!("cancelled {id}")),
        // A conflict needs no warning, because it means that the job has just finished.
        Err(failure) if failure.exit != crate::terminal::fail::CONFLICT => {
            output::warn(&format!("{id} may still be running; cancel it with `forge cancel {id}`"));
        }
        _ => {}
    }
    Ok(exit)
}

/// Relays the job's only task until it ends, saves its outputs, and returns its exit code.
async fn follow(
    session: &Session,
    options: &RunOptions,
    id: &str,
    resumes: bool,
    mut save: Option<Save>,
) -> CommandResult {
    let format = session.global.format;
    // Only the table formats relay the task's stdout and stderr. With `-o json` and the like, the task's row is printed
    // instead.
    let streams = if format.is_table() { &LogStream::ALL[..] } else { &[] };
    let mut relays: Vec<Relay> = streams.iter().map(|stream| Relay::new(id, *stream, resumes)).collect();
    // Stdout, the first stream, is part of the result. It must not reach a pipe before it has been verified.
    let held_count = usize::from(options.is_verified() && format.is_table());
    let (held, live) = relays.split_at_mut(held_count);
    // Save the outputs while the logs are still being read, which spares a distant user some round trips.
    let wait_and_save = async {
        let Some(task) = final_task(session, id).await? else { return Ok(None) };
        let (Some(save), None) = (&save, &options.workdir) else { return Ok(Some(task)) };
        try_join(
            save.add_tasks(session, id, std::slice::from_ref(&task)),
            remove_deleted_inputs(session, options, id, &task, save),
        )
        .await?;
        Ok::<_, Failure>(Some(task))
    };
    // `map(Ok)` holds back a failure to save until all output has been relayed.
    let (job, task) = try_join(relay_until_finished(session, id, live), wait_and_save.map(Ok)).await?;
    // A task whose runs on different machines disagree has no result of its own, and so no stdout.
    let has_result = matches!(task, Ok(Some(Task { duration_ms: Some(_), .. })));
    if has_result || job.progress.succeeded > 0 {
        relay(session, &job, held).await?;
    }
    verification::print(format, &job);
    if format == Format::Id {
        output::out(&format!("{id}\n"));
    }
    let task = task?.ok_or_else(|| job_failure(&job))?;
    if !format.is_table() && format != Format::Id {
        tasks::print_rows(session, &job, TaskScope::All).await?;
    }
    if let Some(save) = &mut save {
        if options.workdir.is_some() {
            save.add_changes(session, &job, TaskScope::All).await?;
        }
        save.finish(id).await?;
        if options.save.is_some() {
            save.warn_if_empty("the task wrote none of its outputs");
        }
    }
    tasks::note_reuse(format, &job);
    tasks::losses::warn(&job);
    if task.discarded.is_some()
        && let Some(line) = tasks::losses::discarded(&tasks::losses::summary(session, &job).await?)
    {
        output::tell(&line);
    }
    if task.state == TaskState::Failed {
        for hint in tasks::lacks::hints(session, &job, std::slice::from_ref(&task)).await {
            output::note(format, &format!("help: {hint}"));
        }
    }
    if let Some(step) = tasks::losses::withheld_files(id, &task) {
        output::note(format, &step);
    }
    if task.checkpoint.is_some() && task.state != TaskState::Succeeded {
        output::note(format, &tasks::checkpoints::help(id));
    }
    let code = exit_code(&job, &task)?;
    if code == 0 {
        delivery::check_not_recalled(&job)?;
    }
    for advice in &job.advice {
        output::hint(format, &advice.for_cli());
    }
    let expects_repeats = ["retries", "max_memory_bytes"].iter().any(|name| options.task.given.get(name).is_some());
    let is_damaged = |stdout: &Relay| stdout.has_gap || (stdout.has_repeat && !expects_repeats);
    // If the relayed stdout has a gap or repeated output, fail although the task succeeded. A program that reads it
    // from a pipe or a file could not tell otherwise.
    if code == 0 && relays.first().is_some_and(is_damaged) && !std::io::stdout().is_terminal() {
        let detail = format!("{id} succeeded, but its stdout was not relayed exactly");
        return Err(Failure::new(RUN_FAILED, "incomplete_output", detail)
            .with_fix("to get the exact output, keep all of it with `--stdout FILE`"));
    }
    Ok(code)
}

/// Waits for the job's only task to end. Returns `None` if the job has ended without one.
async fn final_task(session: &Session, id: &str) -> Result<Option<Task>, Failure> {
    let path = format!("/v1/jobs/{id}/tasks/0?wait={}s", LONG_POLL.as_secs());
    let mut has_job_ended = false;
    loop {
        let task = match session.client.json::<Task>(Request { wait: LONG_POLL, ..Request::get(&path) }).await {
            Err(forge_client::Error::Problem(problem)) if problem.code == Code::NotFound => None,
            task => Some(task?),
        };
        if has_job_ended
            || task.as_ref().is_some_and(|task| matches!(task.state, TaskState::Succeeded | TaskState::Failed))
        {
            return Ok(task);
        }
        // Once the job has ended, the task is read one more time, to get its last state.
        has_job_ended = session.client.poll_job(id, Duration::ZERO).await?.state.is_final();
    }
}

/// Moves aside the input files that the task has deleted from a folder that is also an output.
async fn remove_deleted_inputs(
    session: &Session,
    options: &RunOptions,
    id: &str,
    task: &Task,
    save: &Save,
) -> Result<(), Failure> {
    if task.outputs.is_empty() || options.inputs.is_empty() {
        return Ok(());
    }
    let given: InputTree = session.client.json(Request::get(format!("/v1/jobs/{id}/inputs"))).await?;
    let declared = Inputs::new(&options.all_outputs());
    let kept = BTreeSet::from_iter(task.outputs.iter().map(|output| &output.entry.path));
    let files = given.files.iter().filter(|file| file.r#type != FileType::Folder);
    // An input that matches an output pattern comes back as an output, unless the task has deleted it.
    let deleted = Vec::from_iter(files.filter(|file| declared.is_output(&file.path) && !kept.contains(&file.path)));
    // The outputs of a task that has failed may be incomplete.
    if task.state == TaskState::Succeeded {
        for file in &deleted {
            save.remove_input(task.task, file);
        }
    }
    save.warn_of_kept(deleted.iter().map(|file| &file.path));
    Ok(())
}

/// Relays the task's output until the job has ended, then relays the rest and returns the job.
async fn relay_until_finished(session: &Session, id: &str, relays: &mut [Relay]) -> Result<Job, Failure> {
    // A separate long poll notices the job's end at once, whichever other request is under way.
    let finished = async {
        loop {
            let job = session.client.poll_job(id, LONG_POLL).await?.into_inner();
            if job.state.is_final() {
                return Ok(job);
            }
        }
    };
    let job = tokio::select! { biased;
        job = finished => job,
        job = relay_while_running(session, id, relays) => job,
    }?;
    relay(session, &job, relays).await.map(|()| job)
}

/// Relays all that the task has printed so far. Cancel safe.
async fn relay(session: &Session, job: &Job, relays: &mut [Relay]) -> Result<(), Failure> {
    let mut has_more = job.tasks().is_some_and(|tasks| tasks.total > 0);
    while has_more {
        let steps = relays.iter_mut().map(|relay| relay.step(session, job.state.is_final()));
        let has_more_by_stream = try_join_all(steps).await?;
        has_more = has_more_by_stream.contains(&true);
    }
    Ok(())
}

/// Polls the job until it has ended, relaying new output and explaining a long wait.
async fn relay_while_running(session: &Session, id: &str, relays: &mut [Relay]) -> Result<Job, Failure> {
    let usual_delay = if std::io::stderr().is_terminal() { EXPLAIN_AFTER } else { EXPLAIN_IN_SCRIPT_AFTER };
    // When to print the current reason for waiting. It is `None` once that reason has been printed.
    let mut explain_at = None;
    let mut last_wait_reason = None;
    let mut interval = POLL_INTERVAL_MIN;
    loop {
        let job = session.client.poll_job(id, interval).await?.into_inner();
        interval = (2 * interval).min(POLL_INTERVAL_MAX);
        // Tell the user why the job waits, once the same reason has lasted a while. For `WaitingForMachines`, a new
        // text also counts as a new reason, because a pool's error changes only the text.
        let wait_reason = job.waiting_reason.as_ref().map(|reason| match reason.code {
            Reason::WaitingForMachines => (reason.code, Some(reason.text.clone())),
            code => (code, None),
        });
        if wait_reason != last_wait_reason {
            let is_outage = matches!(
                wait_reason,
                Some((
                    Reason::WaitingForStorage
                        | Reason::WaitingForAgents
                        | Reason::WaitingForMachines
                        | Reason::AgentShortage
                        | Reason::OutlastsAgents,
                    _
                ))
            );
            explain_at = Some(Instant::now() + if is_outage { EXPLAIN_OUTAGE_AFTER } else { usual_delay });
            last_wait_reason = wait_reason;
        }
        if let Some(reason) = &job.waiting_reason
            && explain_at.is_some_and(|at| Instant::now() >= at)
        {
            output::note(session.global.format, &format!("{id} is waiting: {}", reason.text));
            if reason.code == Reason::ProjectLimit {
                print_suggestions(session, id).await;
            }
            explain_at = None;
        }
        if job.state.is_final() {
            return Ok(job);
        }
        relay(session, &job, relays).await?;
    }
}

/// Prints the hub's suggestions for getting a waiting job to start. A failed request is ignored, and the command keeps
/// following the job.
async fn print_suggestions(session: &Session, id: &str) {
    let request = Request::get(format!("/v1/jobs/{id}/explain"));
    let Ok(explanation) = session.client.json::<Explanation>(request).await else { return };
    for suggestion in &explanation.suggestions {
        output::note(session.global.format, &format!("help: {}", suggestion.for_cli()));
    }
}

/// Returns the exit code of the task's program. If the program did not exit by itself, for example because it timed out
/// or never started, returns a failure that says why.
fn exit_code(job: &Job, task: &Task) -> CommandResult {
    if task.state == TaskState::Succeeded {
        return Ok(0);
    }
    let Some(cause) = task.cause else { return Err(job_failure(job)) };
    let failure = |exit: u8| {
        let detail = task.detail.as_deref().unwrap_or("the task failed");
        Failure::new(exit, &cause.name().replace('_', "-"), format!("{}: {detail}", job.id))
            .with_remedies(&remedies(job, task, cause))
    };
    match cause {
        Cause::Exit => Ok(task.exit_code.filter(|code| *code != 0).unwrap_or(RUN_FAILED)),
        Cause::Signal => {
            let debug = format!("debug it on this machine: forge job reproduce {}", job.id);
            failure(RUN_FAILED).with_fix(debug).print(Format::Table);
            // Shells report a signal as 128 plus its number.
            Ok(task.signal.and_then(|signal| signal.checked_add(128)).unwrap_or(RUN_FAILED))
        }
        Cause::Timeout => Err(failure(TIMED_OUT)),
        Cause::OutOfMemory => Err(failure(OUT_OF_MEMORY)),
        Cause::NotStarted => Err(failure(NOT_STARTED)),
        _ => Err(failure(RUN_FAILED)),
    }
}

/// Suggests what to do about a failed task. A task with a checkpoint should be retried, because running the command
/// again with a higher limit would start over.
fn remedies(job: &Job, task: &Task, cause: Cause) -> Vec<Suggestion> {
    if task.checkpoint.is_some()
        && let Some(spec) = command_output::spec(job)
        && let Some(limit) = RaisedLimit::against(cause, job, &spec)
    {
        return vec![Suggestion::retry("go on from the checkpoint", &job.id, TaskScope::FailedOnly, vec![limit])];
    }
    task.suggestions.clone()
}

/// Describes a job that ended before its task did.
fn job_failure(job: &Job) -> Failure {
    match &job.error {
        Some(error) if job.state != JobState::Cancelled => {
            Failure::new(RUN_FAILED, &error.code, format!("{}: {}", job.id, error.detail))
                .with_remedies(&error.suggestions)
        }
        _ => Failure::new(RUN_FAILED, "cancelled", format!("{} was cancelled", job.id)),
    }
}

/// Copies the task's stdout or stderr to the same stream of this process.
struct Relay {
    stream: LogStream,
    reader: LogReader,
    /// Whether an attempt goes on from a checkpoint, instead of printing everything again.
    resumes: bool,
    shown: Shown,
    /// Whether part of the output was skipped, because it exceeded the task's log limit.
    has_gap: bool,
    /// Whether the task was run again and printed something different, so that its output was relayed a second time
    /// from the start.
    has_repeat: bool,
}

impl Relay {
    fn new(id: &str, stream: LogStream, resumes: bool) -> Relay {
        let reader = LogReader::new(id, 0, stream);
        Relay { stream, reader, resumes, shown: Shown::default(), has_gap: false, has_repeat: false }
    }

    /// Relays one chunk, and returns whether there is more to read at once.
    async fn step(&mut self, session: &Session, is_final: bool) -> Result<bool, Failure> {
        let part = if self.resumes {
            self.reader.next_of_all(&session.client).await?
        } else {
            self.reader.next(&session.client).await?
        };
        if part.is_restart {
            self.shown.restart();
        }
        let is_at_end = is_final && !part.has_more;
        let unseen = self.shown.unseen(&part.bytes);
        let is_shorter_than_before = is_at_end && self.shown.is_replaying();
        // If a new attempt prints something else, or less, all of its output is relayed from the start.
        let (Some(unseen), false) = (unseen, is_shorter_than_before) else {
            output::warn(&format!("the task was run again, and its {} starts over", self.stream.name()));
            self.shown = Shown::default();
            self.has_repeat = true;
            self.reader.seek(0);
            return Ok(true);
        };
        if part.omitted_bytes > 0 {
            let omitted = bytes(part.omitted_bytes);
            let stream = self.stream.name();
            output::warn(&format!("{omitted} of {stream} omitted here, because it exceeds `log_limit_bytes`"));
            self.has_gap = true;
        }
        match output::relay(self.stream, unseen) {
            Ok(()) => Ok(part.has_more),
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(Failure::silent(BROKEN_PIPE)),
            Err(error) => Err(Failure::new(RUN_FAILED, "output", format!("failed to write to stdout: {error}"))),
        }
    }
}

/// A hash and byte count of what has been relayed of a stream so far. A task that is run again after losing its agent
/// usually prints the same output, which must not be shown twice.
#[derive(Default)]
struct Shown {
    bytes: blake3::Hasher,
    /// The hash of what a new attempt has printed so far. It is set until that attempt has printed as many bytes as
    /// were already shown, when the two hashes are compared.
    replay: Option<blake3::Hasher>,
}

impl Shown {
    fn restart(&mut self) {
        self.replay = if self.bytes.count() > 0 { Some(blake3::Hasher::new()) } else { None };
    }

    fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Records the next `bytes` of output, and returns the part that has not been shown yet. Returns `None` if a new
    /// attempt has printed something other than the earlier one did.
    fn unseen<'b>(&mut self, mut bytes: &'b [u8]) -> Option<&'b [u8]> {
        // A new attempt first repeats what has been shown. Skip that many bytes, and compare the two hashes.
        if let Some(replay) = &mut self.replay {
            let left_to_replay = self.bytes.count() - replay.count();
            let (repeated, rest) = bytes.split_at(left_to_replay.min(bytes.len() as u64) as usize);
            replay.update(repeated);
            if replay.count() == self.bytes.count() {
                if replay.finalize() != self.bytes.finalize() {
                    return None;
                }
                self.replay = None;
            }
            bytes = rest;
        }
        self.bytes.update(bytes);
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_attempt_continues_where_the_first_stopped() {
        let mut shown = Shown::default();
        assert_eq!(shown.unseen(b"one two"), Some(&b"one two"[..]));
        shown.restart();
        assert_eq!((shown.unseen(b"one "), shown.is_replaying()), (Some(&b""[..]), true));
        assert_eq!((shown.unseen(b"two six"), shown.is_replaying()), (Some(&b" six"[..]), false));
        shown.restart();
        assert_eq!(shown.unseen(b"one two ten"), None);
    }
}

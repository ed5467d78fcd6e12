//! `forge logs` for a command job: what its tasks have printed.

use super::log_reader::{LogReader, Part, text};
use super::rows::{JsonList, Pages};
use crate::jobs::delivery;
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, OTHER};
use crate::terminal::output::{self, escaped_line, join};
use forge_api::delivery::Wanted;
use forge_api::job::Job;
use forge_api::page::{LIMIT_MAX, Page};
use forge_api::readable::bytes;
use forge_api::task::{Task, TaskState};
use forge_api::task_log::LogStream;
use forge_client::{Client, Request};
use futures::future::try_join_all;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between two reads of the running tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of running tasks that are followed, which keeps the request rate within the hub's default limit.
const LIVE_TASKS_MAX: usize = 100;
/// Number of tasks that are read concurrently.
const READS_MAX: usize = 16;
/// A line that is still incomplete at this length is split.
const LINE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of the parameters in a line's prefix.
const PREFIX_CHARS_MAX: usize = 40;

/// What to do with the incomplete line, such as a prompt or a progress bar, at the end of some output.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PartialLine {
    Print,
    AwaitRest,
}

impl PartialLine {
    fn print_if(is_due: bool) -> PartialLine {
        if is_due { PartialLine::Print } else { PartialLine::AwaitRest }
    }
}

/// Which logs to print.
pub struct Selection {
    pub task: Option<u32>,
    /// An attempt of `task`, in place of its latest.
    pub attempt: Option<u16>,
    pub follow: bool,
    pub failed_only: bool,
    /// Whether to print every task's output unchanged and without prefixes, as for a single task.
    pub raw: bool,
    /// What raw output has to cover for the command to succeed.
    pub wanted: Wanted,
}

/// Prints the logs of the tasks that `selection` picks from a job.
pub async fn run(session: &Session, job: &Job, selection: Selection) -> CommandResult {
    let format = session.global.format;
    // Followed logs have no end, so they are printed as NDJSON rather than as one JSON document.
    let list_format = if selection.follow { output::Format::Ndjson } else { format };
    let style = if format.is_json() {
        Style::Json(JsonList::new(list_format))
    } else if selection.raw || selection.task.is_some() {
        Style::Plain
    } else {
        Style::Prefixed
    };
    let mut printer = Printer { session, job: &job.id, style, is_empty: true, is_truncated: false };
    let state = selection.failed_only.then_some(TaskState::Failed);
    match selection.task {
        Some(task) => printer.print_task(task, selection.attempt, selection.follow).await?,
        None if selection.follow => printer.follow(state).await?,
        None => {
            let mut pages = Pages::new(&job.id, state);
            while let Some(tasks) = pages.next::<Task>(&session.client).await? {
                printer.print_tasks(&tasks, &mut BTreeMap::new()).await?;
            }
        }
    }
    match printer.style {
        Style::Json(list) => list.finish(""),
        _ if printer.is_empty => output::err(&format!("no logs: nothing has been printed in {}", job.id)),
        _ => {}
    }
    // The raw output of all tasks is the job's result. It names no tasks, so nothing shows that one is missing.
    if selection.raw && selection.task.is_none() && !selection.failed_only {
        delivery::check(job, selection.wanted)?;
    }
    if selection.raw && printer.is_truncated && selection.wanted != Wanted::Anything {
        let failure = Failure::new(
            OTHER,
            "log_truncated",
            format!("the logs of {} are incomplete, because they exceeded their limit", job.id),
        );
        return Err(failure.with_fix(
            "run the job again with `--stdout FILE`, which keeps everything, or with a higher `--set \
             log_limit_bytes=SIZE`",
        ));
    }
    Ok(0)
}

enum Style {
    /// The bytes as they are, on the stream that they were written to.
    Plain,
    /// Both streams on stdout, with the task before each line.
    Prefixed,
    Json(JsonList),
}

/// How far a task's stdout and stderr have been read and printed.
struct TaskLog {
    task: u32,
    /// The task's number and parameters.
    label: String,
    streams: [StreamLog; 2],
}

struct StreamLog {
    stream: LogStream,
    reader: LogReader,
    /// The size of the stream, once the task has finished.
    end: Option<u64>,
    /// The start of a line whose end has not been read yet.
    partial: Vec<u8>,
}

impl TaskLog {
    fn new(job: &str, task: &Task) -> TaskLog {
        let mut params =
            escaped_line(&join(&task.params, "", |(name, value)| format!(" {name}={}", output::text(value))));
        output::abbreviate(&mut params, PREFIX_CHARS_MAX);
        let log = |stream| StreamLog {
            stream,
            reader: LogReader::new(job, task.task, stream),
            end: None,
            partial: Vec::new(),
        };
        TaskLog { task: task.task, label: format!("{}{params}", task.task), streams: LogStream::ALL.map(log) }
    }

    /// Reads the next part of each stream. A stream that is known to be empty costs no request.
    async fn read(&mut self, client: &Client) -> Result<Vec<Part>, Failure> {
        let parts = self.streams.iter_mut().map(async |log| match log.end {
            Some(0) => Ok(Part::default()),
            _ => log.reader.next(client).await,
        });
        try_join_all(parts).await
    }
}

impl StreamLog {
    /// Adds bytes, and returns the lines that they complete.
    fn lines(&mut self, bytes: &[u8], partial_line: PartialLine) -> Vec<String> {
        self.partial.extend_from_slice(bytes);
        let complete_bytes = self.partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
        let end = if partial_line == PartialLine::Print || self.partial.len() - complete_bytes > LINE_BYTES_MAX {
            self.partial.len()
        } else {
            complete_bytes
        };
        let lines = text(&self.partial[..end]).lines().map(String::from).collect();
        self.partial.drain(..end);
        lines
    }
}

struct Printer<'a> {
    session: &'a Session,
    job: &'a str,
    style: Style,
    is_empty: bool,
    is_truncated: bool,
}

impl Printer<'_> {
    /// Prints one task's logs so far or, with `follow`, until they are complete.
    async fn print_task(&mut self, task: u32, attempt: Option<u16>, follow: bool) -> Result<(), Failure> {
        let mut log = TaskLog::new(self.job, &Task { task, ..Task::default() });
        if let Some(attempt) = attempt {
            for log in &mut log.streams {
                log.reader.pin(attempt);
            }
        }
        loop {
            let parts = log.read(&self.session.client).await?;
            let is_complete = parts.iter().all(|part| part.is_complete);
            let is_last = !follow || is_complete;
            let has_more = self.print(&mut log, parts, PartialLine::print_if(is_last));
            if has_more {
                continue;
            }
            if is_last {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints the tasks in the order in which they finish, and the running ones as they go, until the job has ended.
    async fn follow(&mut self, state: Option<TaskState>) -> Result<(), Failure> {
        let client = &self.session.client;
        let mut finished_pages = Pages::finished(self.job, state);
        let mut partly_printed_logs = BTreeMap::new();
        let mut has_warned = false;
        let running_tasks_path = format!("/v1/jobs/{}/tasks?state=running&limit={LIVE_TASKS_MAX}", self.job);
        while let Some(tasks) = finished_pages.next::<Task>(client).await? {
            self.print_tasks(&tasks, &mut partly_printed_logs).await?;
            let mut has_more = tasks.len() == LIMIT_MAX;
            if state.is_none() {
                let page: Page<Task> = client.json(Request::get(&running_tasks_path)).await?;
                if page.data.len() == LIVE_TASKS_MAX && page.next_page_token.is_some() && !has_warned {
                    let note = format!("following {LIVE_TASKS_MAX} running tasks; the others appear when they finish");
                    output::note(self.session.global.format, &note);
                    has_warned = true;
                }
                for tasks in page.data.chunks(READS_MAX) {
                    for (mut log, parts) in self.read(tasks, &mut partly_printed_logs).await? {
                        has_more |= self.print(&mut log, parts, PartialLine::AwaitRest);
                        partly_printed_logs.insert(log.task, log);
                    }
                }
            }
            if !has_more {
                // This is a pause that ends early if the job does.
                self.session.client.poll_job(self.job, POLL_INTERVAL).await?;
            }
        }
        for log in partly_printed_logs.values_mut() {
            // Empty parts flush the incomplete lines.
            self.print(log, vec![Part::default(), Part::default()], PartialLine::Print);
        }
        Ok(())
    }

    /// Prints these tasks' logs so far, one task after the other. A task with an entry in `live` has been partly
    /// printed, and continues from there.
    async fn print_tasks(&mut self, tasks: &[Task], live: &mut BTreeMap<u32, TaskLog>) -> Result<(), Failure> {
        let tasks: Vec<Task> = tasks.iter().filter(|task| task.attempt.is_some()).cloned().collect();
        for tasks in tasks.chunks(READS_MAX) {
            for (task, (mut log, mut parts)) in tasks.iter().zip(self.read(tasks, live).await?) {
                // A running task may print faster than it can be read, so its end is what it has printed by now.
                let ends: Vec<u64> = parts.iter().map(|part| part.written_bytes).collect();
                let is_behind =
                    |log: &TaskLog| log.streams.iter().zip(&ends).any(|(log, end)| log.reader.offset() < *end);
                // `print` returns whether there is more to read.
                while self.print(&mut log, parts, PartialLine::Print) && is_behind(&log) {
                    parts = log.read(&self.session.client).await?;
                }
                if let Some(detail) = &task.detail {
                    self.notice(&log, &format!("{}: {detail}", task.state));
                }
            }
        }
        Ok(())
    }

    /// Reads the next parts of several tasks' logs. A log that is in `live` is removed from it, and continues where it
    /// stopped. Any other starts from the beginning.
    async fn read(
        &self,
        tasks: &[Task],
        live: &mut BTreeMap<u32, TaskLog>,
    ) -> Result<Vec<(TaskLog, Vec<Part>)>, Failure> {
        let client = &self.session.client;
        let reads = tasks.iter().map(|task| {
            let mut log = live.remove(&task.task).unwrap_or_else(|| TaskLog::new(self.job, task));
            log.streams[0].end = task.stdout_bytes;
            log.streams[1].end = task.stderr_bytes;
            async move { log.read(client).await.map(|parts| (log, parts)) }
        });
        try_join_all(reads).await
    }

    /// Prints one part of each stream, and returns whether there is more to read at once.
    ///
    /// An incomplete line is always printed if nothing has followed it.
    fn print(&mut self, log: &mut TaskLog, parts: Vec<Part>, partial_line: PartialLine) -> bool {
        for (stream_index, part) in parts.iter().enumerate() {
            let name = log.streams[stream_index].stream.name();
            if part.is_restart {
                self.flush(log, stream_index);
                self.notice(log, &format!("the task was run again, and its {name} starts over"));
            }
            if part.omitted_bytes > 0 {
                self.is_truncated = true;
                self.flush(log, stream_index);
                self.notice(log, &format!("log truncated: {} of {name} omitted", bytes(part.omitted_bytes)));
            }
            let flush = part.bytes.is_empty() || (partial_line == PartialLine::Print && !part.has_more);
            self.write(log, stream_index, &part.bytes, PartialLine::print_if(flush));
        }
        parts.iter().any(|part| part.has_more)
    }

    /// Prints the incomplete line of one stream, if there is one.
    fn flush(&mut self, log: &mut TaskLog, stream_index: usize) {
        self.write(log, stream_index, &[], PartialLine::Print);
    }

    /// Prints bytes of one stream. Only styles that print lines can hold back an incomplete one.
    fn write(&mut self, log: &mut TaskLog, stream_index: usize, bytes: &[u8], partial_line: PartialLine) {
        self.is_empty &= bytes.is_empty();
        let task = log.task;
        let label = &log.label;
        let log = &mut log.streams[stream_index];
        let stream = log.stream;
        match &mut self.style {
            Style::Plain if stream == LogStream::Stdout => output::raw(bytes),
            Style::Plain => output::raw_err(bytes),
            Style::Prefixed => {
                let marker = if stream == LogStream::Stderr { " stderr" } else { "" };
                output::out(&join(log.lines(bytes, partial_line), "", |line| format!("[{label}{marker}] {line}\n")));
            }
            Style::Json(list) => {
                let item = |line: String| json!({"task": task, "stream": stream, "line": line}).to_string();
                list.extend(log.lines(bytes, partial_line).into_iter().map(item));
            }
        }
    }

    /// Prints a message from `forge` itself about a task, such as that its log was truncated, marked so that it is not
    /// mistaken for the task's output.
    fn notice(&mut self, log: &TaskLog, text: &str) {
        self.is_empty = false;
        match &mut self.style {
            Style::Plain => output::warn(&format!("task {}: {}", log.task, escaped_line(text))),
            Style::Prefixed => output::out(&format!("[{} forge] {}\n", log.label, escaped_line(text))),
            Style::Json(list) => list.extend([json!({"task": log.task, "stream": "forge", "line": text}).to_string()]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_characters_may_span_chunks() {
        let [mut log, _] = TaskLog::new("j1", &Task::default()).streams;
        assert_eq!(log.lines(b"one\r\n\n\x1b[31mtw\xc3", PartialLine::AwaitRest), ["one", ""]);
        assert_eq!(log.lines(b"\xb6\x1b[0m\n\x1b]0;title\n10%\r20%", PartialLine::AwaitRest), ["twö", ""]);
        assert_eq!(log.lines(b"", PartialLine::Print), ["10%", "20%"]);
    }
}

//! What a task has printed. A program can print anything, so it is shown as plain text or downloaded as an attachment.

use crate::api::Api;
use crate::components::sentence;
use crate::pages::files;
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::{Path, Query};
use forge_api::readable::{bytes, counted};
use forge_api::task::{Task, TaskState};
use forge_api::task_log::{LogChunk, LogSource, LogStream};
use forge_api::{Code, Problem, text};
use futures::{StreamExt, TryStreamExt, stream};
use maud::{Html, html};
use std::io;

/// How much of the end of a log a task's page shows.
const TAIL_BYTES_MAX: u64 = 64 << 10;
const EXCERPT_BYTES_MAX: u64 = 1024;
const EXCERPT_LINES_MAX: usize = 4;

/// The last part of a task's stdout or stderr, as text for display. `is_cut` says whether earlier output was left out.
struct Tail {
    text: String,
    is_cut: bool,
    /// The last chunk that was read.
    last: LogChunk,
}

fn api_path(job: &str, task: u32) -> String {
    format!("/v1/jobs/{job}/tasks/{task}/log")
}

/// Reads about the last `bytes_max` bytes of a stream, and never returns more than twice that.
async fn tail(api: &Api, path: &str, stream: LogStream, attempt: Option<u16>, bytes_max: u64) -> Result<Tail, Problem> {
    let pin = attempt.map(|number| format!("&of_attempt={number}")).unwrap_or_default();
    let url_at = |offset: u64| format!("{path}?stream={}&offset={offset}{pin}", stream.name());
    let mut last_chunk: LogChunk = api.get(url_at(0)).await?;
    // If the first chunk is too long to show, skip to the end of the log. A short first chunk is either the whole log
    // or the part before the gap that `log_limit_bytes` has cut out, so it is shown along with what follows.
    let is_cut = last_chunk.next_offset > bytes_max;
    if is_cut {
        last_chunk = api.get(url_at(last_chunk.written_bytes.saturating_sub(bytes_max))).await?;
    }
    let mut written = contents(&last_chunk)?;
    if !is_cut && last_chunk.has_more() {
        last_chunk = api.get(format!("{path}?{}{pin}", last_chunk.next_query())).await?;
        written.extend(contents(&last_chunk)?);
    }
    let excess = written.len().saturating_sub(2 * bytes_max as usize);
    let text = displayed(&String::from_utf8_lossy(&written[excess..]));
    Ok(Tail { text, is_cut: is_cut || excess > 0, last: last_chunk })
}

/// Returns the bytes of a chunk of a task's log. If output was dropped just before the chunk, they start with a line
/// such as `[512 bytes omitted]`.
fn contents(chunk: &LogChunk) -> Result<Vec<u8>, Problem> {
    let data = chunk.bytes().ok_or_else(|| Problem::new(Code::Internal, "the API returned a malformed log"))?;
    if chunk.omitted_bytes == 0 {
        return Ok(data);
    }
    let marker = format!("\n[{} omitted]\n", counted(chunk.omitted_bytes, "byte"));
    Ok([marker.into_bytes(), data].concat())
}

/// Returns roughly what a terminal would show: no colors, and only the last state of a line that redraws itself.
fn displayed(written: &str) -> String {
    // An ANSI escape sequence is `ESC [`, any characters from space to `?`, and a final one from `@` to `~`.
    let mut parts = written.split("\u{1b}[");
    let mut plain = String::from(parts.next().unwrap_or_default());
    for part in parts {
        let rest = part.trim_start_matches(|c: char| (' '..='?').contains(&c));
        plain += rest.strip_prefix(|c: char| ('@'..='~').contains(&c)).unwrap_or(rest);
    }
    // A carriage return redraws the line, so keep what follows the last one.
    let lines = plain.split('\n').map(|line| line.trim_end_matches('\r').rsplit('\r').next().unwrap_or_default());
    text::clean(&lines.collect::<Vec<_>>().join("\n"), usize::MAX)
}

/// Returns the last few lines that a task wrote to stderr in `attempt`, or by default in its latest attempt. Returns
/// `None` if there are none, or if they cannot be read.
pub async fn end_of_stderr(session: &Session, job: &str, task: u32, attempt: Option<u16>) -> Option<String> {
    let Tail { text, .. } =
        tail(&session.api, &api_path(job, task), LogStream::Stderr, attempt, EXCERPT_BYTES_MAX).await.ok()?;
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    if lines.is_empty() {
        return None;
    }
    Some(lines[lines.len().saturating_sub(EXCERPT_LINES_MAX)..].join("\n"))
}

/// Renders the end of one of a task's streams.
pub async fn section(session: &Session, job: &str, task: &Task, stream: LogStream) -> Html {
    if !session.may(forge_event::Permission::ReadOutputs) {
        return html! {};
    }
    let tail = tail(&session.api, &api_path(job, task.task), stream, None, TAIL_BYTES_MAX).await;
    let name = stream.name();
    let is_running = task.state == TaskState::Running;
    let written_bytes = tail.as_ref().map_or(0, |tail| tail.last.written_bytes);
    html! {
        // A task's output adds no event to the log, so it would not refresh the page. `data-poll` makes `live.js` poll
        // instead.
        section id=(name) data-poll[is_running] {
            div class="row between" {
                h2 { (name) @if is_running { " " span class="status active small" { "Live" } } }
                @if written_bytes > 0 {
                    span { (files::download_link(&format!("/jobs/{job}/tasks/{}/logs/{name}", task.task), &format!("Download {name}"), written_bytes)) }
                }
            }
            @match &tail {
                Err(problem) => { p class="muted" { (sentence(&problem.detail)) } }
                Ok(Tail { last, .. }) if written_bytes == 0 => { p class="muted" { (why_empty(task, last.source)) } }
                Ok(Tail { text, is_cut, .. }) => {
                    div class="log" role="group" aria-label={ "Contents of " (name) } tabindex="0" { pre { (text) } }
                    @if *is_cut { p class="muted small" { "Showing the end of " (bytes(written_bytes)) "." } }
                }
            }
        }
    }
}

/// Returns the sentence that is shown in place of an empty log.
fn why_empty(task: &Task, source: LogSource) -> &'static str {
    match (source, task.state) {
        (LogSource::Unreachable, _) => "The agent is not responding. The log is kept with the task’s result.",
        (LogSource::Stored, _) => "Empty.",
        (LogSource::Live | LogSource::Unknown, _) => "Nothing so far.",
        (LogSource::None, TaskState::Queued) => "The task is waiting for an agent.",
        (LogSource::None, TaskState::Running) => "Nothing so far.",
        (LogSource::None, _) => "The task ended without a result, so it has no log.",
    }
}

#[derive(serde::Deserialize)]
pub struct Params {
    attempt: Option<u16>,
}

/// Downloads what a task has written to one stream so far. A failure on the way aborts the download.
pub async fn download(
    session: Session,
    Path((id, task, name)): Path<(String, u32, String)>,
    Query(params): Query<Params>,
) -> PageResult {
    let stream = LogStream::ALL.into_iter().find(|stream| stream.name() == name);
    let stream = stream.ok_or_else(|| Problem::not_found("stream"))?;
    let path = api_path(&id, task);
    // From here on, `path` ends in `?` or `&`, ready for the rest of each request's query.
    let path = path + &params.attempt.map_or("?".into(), |attempt| format!("?of_attempt={attempt}&"));
    let first: LogChunk = session.api.get(format!("{path}stream={}", stream.name())).await?;
    let first_bytes = contents(&first)?;
    let end_offset = first.written_bytes;
    let rest = stream::try_unfold((session.api, path, first), move |(mut api, path, previous)| async move {
        if previous.next_offset >= end_offset {
            return Ok(None);
        }
        api.renew_deadline();
        let next: LogChunk = api.get(format!("{path}{}", previous.next_query())).await?;
        if next.restarted || next.next_offset <= previous.next_offset {
            return Err(Problem::new(Code::NotFound, "the rest of the log is unavailable"));
        }
        Ok::<_, Problem>(Some((contents(&next)?, (api, path, next))))
    });
    let chunks = stream::iter([Ok(first_bytes)]).chain(rest).map_err(|problem| io::Error::other(problem.detail));
    Ok(files::attachment(&format!("{id}.{task}.{name}.txt"), "text/plain; charset=utf-8", Body::from_stream(chunks)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colors_and_redrawn_lines_are_removed() {
        let written = "\u{1b}[1;31merror\u{1b}[0m: \u{202e}x\u{7}\r\n10%\r50%\r100%\r\n\tdone\u{1b}[";
        assert_eq!(displayed(written), "error: x\n100%\n\tdone");
    }
}

//! Waiting for jobs and following events. Progress goes to stderr, results to stdout.

use crate::client::Request;
use crate::commands::{CommandResult, Session, job, job_lines};
use crate::fail::{Failure, INTERRUPTED, OTHER, TIMED_OUT};
use crate::output::{self, Column, Format, column, fields, text};
use eventsource_stream::Eventsource;
use futures::StreamExt;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Map, Value};
use std::io::IsTerminal;
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait of one request.
pub const POLL: Duration = Duration::from_secs(20);
/// The hub sends a heartbeat every 15 seconds, so an event stream that is silent for this long is broken.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// Interval between lines of progress, without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// The first of them comes sooner. Short jobs print none.
const FIRST_LINE: Duration = Duration::from_secs(1);
/// Interval between updates of the progress bar.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Longer words are cut in tables. Digests and sentences are not. Units: bytes.
const WORD_BYTES_MAX: usize = 96;
/// Characters that remain of a cut word.
const CUT_WORD_CHARS: usize = 32;

/// Columns of an event.
pub const EVENT_COLUMNS: &[Column] = &[
    column("INDEX", |e| text(&e["id"])),
    fields("TIME"),
    column("TYPE", |e| event_name(e).into()),
    fields("SUBJECT"),
    column("BY KEY", |e| text(&e["authid"])),
    column("DATA", |e| shortened(&e["data"]).to_string()),
];

/// Cuts long words, such as a document in hex, for a table.
fn shortened(data: &Value) -> Value {
    match data {
        Value::String(text) if text.len() > WORD_BYTES_MAX && !text.contains(' ') => {
            let front: String = text.chars().take(CUT_WORD_CHARS).collect();
            format!("{front}… ({} characters)", text.chars().count()).into()
        }
        Value::Array(items) => items.iter().map(shortened).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| (name.clone(), shortened(value))).collect::<Map<_, _>>().into()
        }
        other => other.clone(),
    }
}

fn event_name(event: &Value) -> &str {
    event["type"].as_str().unwrap_or_default().trim_start_matches("hub.forge.").trim_end_matches(".v1")
}

/// Formats an event on one line.
pub fn event_line(format: Format, event: &Value) -> String {
    match format {
        Format::Json | Format::Ndjson => format!("{event}\n"),
        Format::Id => format!("{}\n", text(&event["id"])),
        Format::Table | Format::Wide | Format::Csv => {
            let (id, time) = (text(&event["id"]), text(&event["time"]));
            format!(
                "{id:>8}  {time}  {:<22} {:<10} {}\n",
                event_name(event),
                text(&event["subject"]),
                shortened(&event["data"])
            )
        }
    }
}

/// Waits until a job ends or the command's time is over, and prints the job. The exit code tells how the job ended.
pub async fn wait(session: &Session, id: &str) -> CommandResult {
    let (job, code) = until_end(session, id).await?;
    job::print(session.global.output, &job);
    code.ok_or_else(|| timed_out(id))
}

pub fn timed_out(id: &str) -> Failure {
    Failure::new(TIMED_OUT, "wait-timed-out", format!("{id} has not ended in time; it continues"))
}

/// Waits until a job ends or the command's time is over. Gives the job, and its exit code if it has ended.
pub async fn until_end(session: &Session, id: &str) -> Result<(Value, Option<u8>), Failure> {
    let mut progress = Progress::new(session.global.output);
    // A progress bar needs frequent updates. Otherwise the hub responds when the job ends.
    let poll = if progress.bar.is_some() { POLL_INTERVAL } else { POLL };
    let ended = poll_until_end(session, id, poll, |job| progress.show(job));
    let ended = tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => None,
        ended = ended => Some(ended),
    };
    progress.clear();
    let Some(ended) = ended else {
        print_detached(session, id);
        return Err(Failure::silent(INTERRUPTED));
    };
    let job = ended?;
    let code = job::exit_of(&job);
    Ok((job, code))
}

/// Gives a job as it is when it has ended or the command's time is over. Each request waits for `poll` at most.
pub async fn poll_until_end(
    session: &Session,
    id: &str,
    poll: Duration,
    mut show: impl FnMut(&Value),
) -> Result<Value, Failure> {
    let deadline = session.client.deadline();
    loop {
        let poll = deadline.map_or(poll, |d| d.saturating_duration_since(Instant::now())).min(poll);
        let path = match poll.is_zero() {
            true => format!("/v1/jobs/{id}"),
            false => format!("/v1/jobs/{id}?until=terminal&wait={}ms", poll.as_millis()),
        };
        let job = session.client.json(Request { wait: poll, ..Request::get(path) }).await?;
        show(&job);
        if job::exit_of(&job).is_some() || deadline.is_some_and(|d| Instant::now() >= d) {
            return Ok(without_meta(job));
        }
    }
}

fn without_meta(mut job: Value) -> Value {
    if let Some(job) = job.as_object_mut() {
        job.remove("meta");
    }
    job
}

/// Follows a job until it ends: with a progress bar, or with `-o json` by printing its events.
pub async fn watch(session: &Session, id: &str) -> CommandResult {
    if !session.global.output.is_json() {
        return wait(session, id).await;
    }
    let path = format!("/v1/jobs/{id}/events?until=terminal");
    let mut print = |event: &Value| output::out(&format!("{event}\n"));
    let followed = events(session, &path, &mut print);
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => {
            print_detached(session, id);
            return Err(Failure::silent(INTERRUPTED));
        }
        done = followed => { done?; }
    }
    let job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    Ok(job::exit_of(&job).unwrap_or(OTHER))
}

fn print_detached(session: &Session, id: &str) {
    if !session.global.output.is_json() {
        output::err(&format!("{id} continues.   follow it again: forge watch {id}   stop it: forge job cancel {id}"));
    }
}

/// Passes every event of a stream to `handle` until the hub ends it. Reconnects to another node if the stream breaks.
pub async fn events(session: &Session, path: &str, handle: &mut dyn FnMut(&Value)) -> CommandResult {
    let mut last: Option<String> = None;
    loop {
        let bytes = session.client.stream(path, "text/event-stream", last.as_deref(), SILENCE_MAX).await?;
        let mut stream = bytes.eventsource();
        while let Some(Ok(event)) = stream.next().await {
            match event.event.as_str() {
                "end" => return Ok(0),
                "bye" => break,
                _ => {}
            }
            if let Ok(body) = serde_json::from_str::<Value>(&event.data)
                && body["specversion"].is_string()
            {
                last = Some(event.id.clone());
                handle(&body);
            }
        }
        if session.global.verbose {
            output::err("the stream broke; reconnecting");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Progress of a job: a bar on a terminal, otherwise a line from time to time. Nothing is printed for programs.
pub struct Progress {
    bar: Option<ProgressBar>,
    lines: bool,
    next_line: Instant,
}

impl Progress {
    pub fn new(format: Format) -> Progress {
        let terminal = std::io::stderr().is_terminal() && std::env::var("TERM").is_ok_and(|t| t != "dumb");
        let bar = (terminal && !format.is_json()).then(|| {
            let bar = ProgressBar::with_draw_target(Some(100), ProgressDrawTarget::stderr());
            let style = ProgressStyle::with_template(" {bar:16} {pos} %  {wide_msg}");
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("█▌·"));
            bar
        });
        Progress { bar, lines: !terminal && !format.is_json(), next_line: Instant::now() + FIRST_LINE }
    }

    fn show(&mut self, job: &Value) {
        let waiting = job["waiting_reason"]["text"].as_str().map(|why| format!("  {why}")).unwrap_or_default();
        let state = match job["state"].as_str().unwrap_or_default() {
            "running" => "",
            "verifying" => "  verifying: some results are computed again",
            "reducing" => "  combining the results",
            other => &format!("  {other}"),
        };
        // Only the hub's percentage includes stages that are not planned yet.
        let percent = job["progress"]["percent"].as_u64().unwrap_or(0);
        let line = format!("{}{state}{waiting}", job_lines::progress_line(job));
        if job::exit_of(job).is_none() {
            self.show_line(percent, &text(&job["id"]), &line);
        }
    }

    /// Shows how far `what` is.
    pub fn show_line(&mut self, percent: u64, what: &str, line: &str) {
        if let Some(bar) = &self.bar {
            bar.set_position(percent);
            bar.set_message(output::escaped_line(line));
        } else if self.lines && Instant::now() >= self.next_line {
            self.next_line = Instant::now() + LINE_INTERVAL;
            output::err(&format!("{what}: {percent} %, {line}"));
        }
    }

    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_table_cuts_long_words_but_not_digests_and_sentences() {
        let digest = format!("blake3:{}", "0".repeat(64));
        let detail = "why it failed ".repeat(20);
        let data = json!({"digest": digest, "detail": detail, "document": "7b".repeat(400), "shards": [[0, 7]]});
        let shown = shortened(&data);
        assert_eq!(shown["detail"], data["detail"]);
        assert_eq!((&shown["digest"], &shown["shards"]), (&data["digest"], &data["shards"]));
        assert_eq!(shown["document"], format!("{}… (800 characters)", "7b".repeat(16)));
    }
}

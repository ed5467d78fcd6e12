//! Waiting for a job and following event streams. Progress goes to stderr, results to stdout.

use super::{delivery, diagnosis, job_output, tasks};
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, INTERRUPTED, OTHER, TIMED_OUT, exit_of_state};
use crate::terminal::output::{self, Column, Format, column, field, join, text, wide};
use crate::terminal::progress::Progress;
use forge_api::event::LogEntry;
use forge_api::event_text::describe;
use forge_api::explain::Reason;
use forge_api::job::{Job, JobState};
use forge_client::{Body, Request, RetryPolicy};
use serde_json::{Map, Value};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum duration of one long poll.
pub const LONG_POLL: Duration = Duration::from_secs(20);
/// Interval between progress bar updates.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Strings without spaces are truncated in tables beyond this length, which leaves digests intact.
const WORD_BYTES_MAX: usize = 96;
/// Number of characters kept of a truncated string.
const TRUNCATED_CHARS: usize = 32;

pub const EVENT_COLUMNS: &[Column<LogEntry>] = &[
    field!("INDEX", index),
    field!("TIME", at),
    wide(field!("TYPE", r#type)),
    field!("SUBJECT", subject),
    wide(field!("API KEY", key)),
    column("DESCRIPTION", sentence),
    wide(column("DATA", |event| shortened(&event.data).to_string())),
];

/// Describes an event as the dashboard does.
fn sentence(event: &LogEntry) -> String {
    let user = join(&event.user_name, "", |name| format!("{name}, with "));
    describe(event) + &join(&event.key, "", |key| format!(" (by {user}API key {key})"))
}

/// Truncates long opaque strings, such as hex-encoded documents.
fn shortened(data: &Value) -> Value {
    match data {
        Value::String(text) if text.len() > WORD_BYTES_MAX && !text.contains(' ') => {
            let front: String = text.chars().take(TRUNCATED_CHARS).collect();
            format!("{front}… ({} characters)", text.chars().count()).into()
        }
        Value::Array(items) => items.iter().map(shortened).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| (name.clone(), shortened(value))).collect::<Map<_, _>>().into()
        }
        other => other.clone(),
    }
}

/// Prints an event as one line.
pub fn print_event(format: Format, event: &Body<LogEntry>) {
    let LogEntry { index, at, r#type: name, subject, data, .. } = &**event;
    let subject = text(subject);
    let line = match format {
        Format::Json | Format::Ndjson => return output::json(event),
        Format::Id => index.to_string(),
        Format::Table => format!("{index:>7}  {at}  {subject:<8} {}", sentence(event)),
        Format::Wide | Format::Csv => {
            format!("{index:>7}  {at}  {name:<22} {subject:<8} {}  {}", sentence(event), shortened(data))
        }
    };
    output::out(&format!("{}\n", output::escaped_line(&line)));
}

/// Waits until a job finishes or the command times out, then prints the job. The exit code reflects its state.
pub async fn wait(session: &Session, id: &str) -> CommandResult {
    let job = until_finished(session, id).await?;
    diagnosis::print(session, &job).await;
    delivery::outcome(&job).unwrap_or_else(|| Err(timed_out(id)))
}

/// Waits for a job and prints it or, if it is a command, the table of its tasks.
pub async fn finish(session: &Session, id: &str) -> CommandResult {
    let job = until_finished(session, id).await?;
    if job.tasks().is_some() && session.global.format != Format::Id {
        return tasks::finish(session, &job, None).await;
    }
    diagnosis::print(session, &job).await;
    delivery::outcome(&job).unwrap_or_else(|| Err(timed_out(id)))
}

pub fn timed_out(id: &str) -> Failure {
    Failure::new(TIMED_OUT, "wait_timed_out", format!("timed out waiting for {id}; the job is still active"))
}

/// Shows progress until a job finishes or the command times out, and returns the job's latest state.
pub async fn until_finished(session: &Session, id: &str) -> Result<Body<Job>, Failure> {
    let mut progress = Progress::new(session.global.format);
    // Only a progress bar needs frequent updates.
    let poll = if progress.has_bar() { POLL_INTERVAL } else { LONG_POLL };
    let job = tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => None,
        job = poll_until_finished(session, id, poll, |job| show_progress(&mut progress, job)) => Some(job),
    };
    progress.clear();
    job.unwrap_or_else(|| Err(detached(session, id)))
}

/// Long-polls a job, for at most `wait_max` per request, until it finishes or the command times out.
pub async fn poll_until_finished(
    session: &Session,
    id: &str,
    wait_max: Duration,
    mut on_update: impl FnMut(&Job),
) -> Result<Body<Job>, Failure> {
    session.stay_with_job();
    let deadline = session.client.deadline();
    loop {
        let wait = match deadline {
            Some(deadline) => deadline.saturating_duration_since(Instant::now()).min(wait_max),
            None => wait_max,
        };
        let job = match session.client.poll_job(id, wait).await {
            // With unlimited retries, the client gives up on an unavailable hub only when `--timeout` expires, so
            // report a timeout.
            Err(forge_client::Error::Unavailable(_)) if session.client.retry_policy() == RetryPolicy::Unlimited => {
                return Err(timed_out(id));
            }
            job => job?,
        };
        on_update(&job);
        if exit_of_state(job.state).is_some() || deadline.is_some_and(|d| Instant::now() >= d) {
            return Ok(job.without_field("wait_timed_out"));
        }
    }
}

/// Prints a job's events as JSON until it finishes.
pub async fn watch(session: &Session, id: &str) -> CommandResult {
    // Fetch the job only to fail if it does not exist. An auditor may query the events of any ID, so the request below
    // would not report that.
    session.client.json::<Job>(Request::get(format!("/v1/jobs/{id}"))).await?;
    let path = format!("/v1/events?subject={id}&until=terminal");
    let mut print = |event: &Body<LogEntry>| output::json(event);
    tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => return Err(detached(session, id)),
        done = events(session, &path, &mut print) => { done?; }
    }
    let job: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    delivery::outcome(&job).unwrap_or(Ok(OTHER))
}

/// Handles Ctrl-C while following a job.
pub fn detached(session: &Session, id: &str) -> Failure {
    if !session.global.format.is_json() {
        output::err(&format!(
            "detached from {id}; reattach with `forge watch {id}`, or cancel it with `forge cancel {id}`"
        ));
    }
    Failure::silent(INTERRUPTED)
}

/// Passes each event to `handle` until the hub ends the stream.
pub async fn events(session: &Session, path: &str, handle: &mut dyn FnMut(&Body<LogEntry>)) -> CommandResult {
    session.stay_with_job();
    Ok(session.client.follow(path, handle).await.map(|()| 0)?)
}

fn show_progress(progress: &mut Progress, job: &Job) {
    if exit_of_state(job.state).is_some() {
        return;
    }
    let status = match (&job.waiting_reason, job.state) {
        (Some(reason), state) if reason.code == Reason::ProjectLimit => {
            format!("  {state}: {}; see `forge explain {}`", reason.text, job.id)
        }
        (Some(reason), state) => format!("  {state}: {}", reason.text),
        (None, JobState::Running) => String::new(),
        (None, state) => format!("  {state}"),
    };
    // Unlike the shard counts, the hub's percentage includes stages that have not been planned yet.
    progress.show_line(job.progress.percent, &job.id, &format!("{}{status}", job_output::progress_line(job)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn long_opaque_strings_are_truncated_but_digests_and_prose_are_not() {
        let digest = format!("blake3:{}", "0".repeat(64));
        let detail = "why it failed ".repeat(20);
        let data = json!({"digest": digest, "detail": detail, "document": "7b".repeat(400), "shards": [[0, 7]]});
        let shown = shortened(&data);
        assert_eq!(shown["detail"], data["detail"]);
        assert_eq!((&shown["digest"], &shown["shards"]), (&data["digest"], &data["shards"]));
        assert_eq!(shown["document"], format!("{}… (800 characters)", "7b".repeat(16)));
    }
}

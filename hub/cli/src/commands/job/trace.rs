//! `forge job events --trace`: exports jobs as OpenTelemetry traces.
//!
//! Spans are derived from the event log on demand, so any past job can be traced and tracing adds no overhead.

use crate::arguments::global::url_of;
use crate::jobs::watch;
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure, NOT_FOUND, UNAVAILABLE};
use crate::terminal::output;
use forge_api::attempt::{Attempt, AttemptOutcome};
use forge_api::change::{TRACEPARENT, trace_and_span};
use forge_api::event::LogEntry;
use forge_api::job::Job;
use forge_api::shard::Shard;
use forge_api::text::time;
use forge_client::{Body, Request, cause_of, path};
use forge_event::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum number of shards in a trace.
const SHARDS_MAX: usize = 2_000;
/// Maximum number of finished jobs queued for a slow collector.
const QUEUE_MAX: usize = 10_000;
const SEND_TIMEOUT: Duration = Duration::from_secs(20);
/// OTLP's `SPAN_KIND_INTERNAL` and `STATUS_CODE_ERROR`.
const INTERNAL: u8 = 1;
const ERROR: u8 = 2;
const TRACE_ID_BYTES: usize = 16;
const SPAN_ID_BYTES: usize = 8;

/// Prints the trace of a job, or sends it to a collector.
pub async fn run(session: &Session, id: &str, collector: Option<&str>) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    let trace = read(session, &id).await?;
    match collector {
        Some(url) => send(url, &trace).await?,
        None => output::json(&trace),
    }
    Ok(0)
}

/// Sends the trace of each job in the project as it finishes.
pub async fn follow(session: &Session, collector: &str) -> CommandResult {
    let head = session.client.list::<LogEntry>("/v1/events?order=desc", 1).await?.as_of_index;
    let types = Some("job.succeeded,job.failed,job.cancelled".to_owned());
    let path = path("/v1/events", &[("after", Some(head.to_string())), ("type", types)]);
    let (queue, mut queued_jobs) = mpsc::channel(QUEUE_MAX);
    // Kept outside `export`, so that the job can be reported as unsent if that future is dropped midway.
    let mut job_being_sent = None;
    let report_unsent = |id: &str| {
        output::err(&format!("failed to export {id}; retry with `forge job events {id} --trace-to {collector}`"))
    };
    let mut enqueue = |event: &Body<LogEntry>| {
        let id = event.subject.clone().unwrap_or_default();
        if queue.try_send(id.clone()).is_err() {
            report_unsent(&id);
        }
    };
    let export = async {
        while let Some(id) = queued_jobs.recv().await {
            let id: &String = job_being_sent.insert(id);
            let sent = async { send(collector, &read(session, id).await?).await };
            match sent.await {
                Ok(()) => output::out(&format!("{id}\n")),
                // An admin key receives the events of all projects, but can only read the jobs of its own.
                Err(failure) if failure.exit == NOT_FOUND => {}
                Err(failure) => {
                    failure.print(session.global.format);
                    report_unsent(id);
                }
            }
            job_being_sent = None;
        }
    };
    let followed = tokio::select! {
        biased;
        followed = watch::events(session, &path, &mut enqueue) => followed,
        () = export => Ok(0),
    };
    // The hub is no longer reachable, so the remaining traces cannot be built.
    let unsent = job_being_sent.into_iter().chain(std::iter::from_fn(|| queued_jobs.try_recv().ok()));
    for id in unsent {
        report_unsent(&id);
    }
    followed
}

/// Fetches a job and its first shards, and builds their trace.
async fn read(session: &Session, id: &str) -> Result<Value, Failure> {
    let job: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    let page = session.client.list(&format!("/v1/jobs/{id}/shards"), SHARDS_MAX).await?;
    if page.next_page_token.is_some() {
        output::hint(
            session.global.format,
            &format!("the trace of {id} is truncated to its first {SHARDS_MAX} shards"),
        );
    }
    let shards: Vec<Shard> = page.data.into_iter().map(Body::into_inner).collect();
    Ok(trace(&job, &shards, session.as_of()))
}

/// Sends a trace to an OTLP/HTTP collector.
async fn send(collector: &str, trace: &Value) -> Result<(), Failure> {
    let url = format!("{}/v1/traces", url_of(collector));
    let failed = |cause: String| Failure::new(UNAVAILABLE, "collector", format!("failed to send to {url}: {cause}"));
    let client = reqwest::Client::builder().timeout(SEND_TIMEOUT).build().map_err(|error| failed(cause_of(&error)))?;
    let response = client.post(&url).json(trace).send().await.map_err(|error| failed(cause_of(&error)))?;
    match response.status() {
        status if status.is_success() => Ok(()),
        status => Err(failed(format!("{status} {}", response.text().await.unwrap_or_default()))),
    }
}

/// Builds an OTLP/JSON request with a root span for the job and a child span for each attempt.
/// See <https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding>.
fn trace(job: &Job, shards: &[Shard], now: Timestamp) -> Value {
    // The trace context of the request that submitted the job, if it had one.
    let parent = job.labels.get(TRACEPARENT).and_then(|label| trace_and_span(label));
    let derived_trace_id = id(&[&job.id, &job.created_at], TRACE_ID_BYTES);
    let trace_id = parent.map_or(&*derived_trace_id, |(trace_id, _)| trace_id);
    // IDs are deterministic, so exporting a job twice is harmless.
    let root_span_id = id(&[trace_id, &job.id], SPAN_ID_BYTES);
    let mut root_span = json!({
        "traceId": trace_id, "spanId": root_span_id, "name": format!("job {}", job.kind), "kind": INTERNAL,
        "startTimeUnixNano": nanoseconds(Some(&job.created_at), now),
        "endTimeUnixNano": nanoseconds(job.ended_at.as_deref(), now),
        "attributes": attributes(&[
            ("forge.job", &job.id), ("forge.project", &job.project), ("forge.name", job.name.as_deref().unwrap_or_default()),
            ("forge.state", job.state.name()), ("forge.credits", &job.credits.spent),
        ]),
    });
    if let Some((_, parent_span)) = parent {
        root_span["parentSpanId"] = parent_span.into();
    }
    if let Some(error) = &job.error {
        root_span["status"] = json!({"code": ERROR, "message": format!("{}: {}", error.code, error.detail)});
    }
    let mut spans_by_agent: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for attempt in shards.iter().flat_map(|shard| &shard.attempts) {
        spans_by_agent.entry(&attempt.agent).or_default().push(attempt_span(attempt, trace_id, &root_span_id, now));
    }
    let resource = |name: &str, instance: &str, spans: Vec<Value>| {
        json!({"resource": {"attributes": attributes(&[("service.name", name), ("service.instance.id", instance)])},
            "scopeSpans": [{"scope": {"name": "forge", "version": env!("CARGO_PKG_VERSION")}, "spans": spans}]})
    };
    let agent_resources = spans_by_agent.into_iter().map(|(agent, spans)| resource("forge-agent", agent, spans));
    let resources: Vec<Value> =
        std::iter::once(resource("forge-hub", "", vec![root_span])).chain(agent_resources).collect();
    json!({"resourceSpans": resources})
}

fn attempt_span(attempt: &Attempt, trace: &str, parent: &str, now: Timestamp) -> Value {
    let outcome = attempt.outcome.map(AttemptOutcome::name).unwrap_or_default();
    let mut span = json!({
        "traceId": trace, "spanId": id(&[trace, &attempt.id], SPAN_ID_BYTES), "parentSpanId": parent,
        "name": format!("shard {}", attempt.id), "kind": INTERNAL,
        "startTimeUnixNano": nanoseconds(Some(&attempt.started_at), now),
        "endTimeUnixNano": nanoseconds(attempt.finished_at.as_deref(), now),
        "attributes": attributes(&[("forge.role", attempt.role.name()), ("forge.outcome", outcome)]),
    });
    if attempt.failed {
        let reason = attempt.detail.as_deref().unwrap_or(outcome);
        span["status"] = json!({"code": ERROR, "message": reason});
    }
    span
}

/// Derives a hex ID of the given length from `names`.
fn id(names: &[&str], bytes: usize) -> String {
    let digest = blake3::hash(names.join("\n").as_bytes()).to_hex();
    digest[..2 * bytes].to_owned()
}

/// Converts an API timestamp to Unix nanoseconds. `None` means `now`.
fn nanoseconds(at: Option<&str>, now: Timestamp) -> String {
    let at = at.and_then(|at| time(at).ok()).unwrap_or(now);
    (at.0 * 1_000_000).to_string()
}

/// Builds OTLP attributes, skipping empty values.
fn attributes(all: &[(&str, &str)]) -> Vec<Value> {
    let given = all.iter().filter(|(_, value)| !value.is_empty());
    given.map(|(key, value)| json!({"key": key, "value": {"stringValue": value}})).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::attempt::Role;
    use forge_api::shard::ShardState;
    use forge_event::{JobId, JobSubmitted};

    fn job() -> Job {
        let labels = vec![(TRACEPARENT.into(), "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".into())];
        let submitted = JobSubmitted { labels, ..JobSubmitted::default() };
        let job = Job::at_submission(JobId(5), &submitted, time("2026-12-20T12:00:00Z").expect("valid timestamp"));
        Job { ended_at: Some("2026-12-20T12:00:07Z".into()), ..job }
    }

    fn shard() -> Shard {
        let attempt = |n: u16, outcome| Attempt {
            id: format!("j5.0.{n}"),
            n,
            role: Role::Work,
            agent: format!("a{n}"),
            queued_at: None,

            started_at: format!("2026-12-20T12:00:0{n}Z"),
            finished_at: Some("2026-12-20T12:00:06Z".into()),
            outcome: Some(outcome),
            failed: outcome == AttemptOutcome::Failed,
            wrong: false,
            detail: None,
            code: None,
            has_logs: false,
            log: None,
            queue_ms: None,
            run_ms: None,
            assigned_index: 6,
        };
        let attempts = vec![attempt(1, AttemptOutcome::Failed), attempt(2, AttemptOutcome::Accepted)];
        let id = "j5.0".into();
        let state = ShardState::Completed;
        Shard {
            host: None,
            id,
            stage: 0,
            state,
            percent: None,
            agent: None,
            attempts,
            attempts_complete: true,
            failed_attempts: 1,
        }
    }

    #[test]
    fn spans_nest_under_the_submitting_request() {
        let trace = trace(&job(), &[shard()], Timestamp(0));
        let spans = |at: usize| &trace["resourceSpans"][at]["scopeSpans"][0]["spans"][0];
        let root = spans(0);
        let failed = spans(1);
        let accepted = spans(2);
        assert_eq!(root["traceId"], "4bf92f3577b34da6a3ce929d0e0e4736");
        assert_eq!(root["parentSpanId"], "00f067aa0ba902b7");
        assert_eq!(root["startTimeUnixNano"], "1797768000000000000");
        assert_eq!(root["endTimeUnixNano"], "1797768007000000000");
        for attempt in [failed, accepted] {
            assert_eq!((&attempt["traceId"], &attempt["parentSpanId"]), (&root["traceId"], &root["spanId"]));
        }
        assert_eq!((&failed["status"]["code"], &accepted["status"]), (&json!(2), &Value::Null));
        assert_ne!(failed["spanId"], accepted["spanId"]);
    }

    #[test]
    fn job_without_traceparent_starts_a_new_trace() {
        let mut job = job();
        job.labels.clear();
        let root = &trace(&job, &[], Timestamp(0))["resourceSpans"][0]["scopeSpans"][0]["spans"][0];
        assert_eq!(root["traceId"].as_str().map(str::len), Some(32));
        assert_eq!((root["spanId"].as_str().map(str::len), &root["parentSpanId"]), (Some(16), &Value::Null));
    }
}

//! `forge job trace`: jobs as OpenTelemetry traces. All spans come from the event log, so jobs of last year have them too,
//! and neither the hub nor its agents spend time on them.

use super::{CommandResult, Session};
use crate::client::{Request, path};
use crate::fail::{Failure, NOT_FOUND, UNAVAILABLE};
use crate::failed_attempts::cause_of;
use crate::{ids, output, watch};
use anyhow::Context as _;
use forge_api::change::{TRACEPARENT, trace_and_span};
use forge_api::job::Job;
use forge_api::shard::{Attempt, Shard};
use forge_api::text::time;
use forge_event::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;

/// A trace has the attempts at this many shards at most, the first ones.
const SHARDS_MAX: usize = 2_000;
/// Ended jobs that wait for a slow collector.
const QUEUE_MAX: usize = 10_000;
/// A collector answers within this time.
const SEND_WAIT: Duration = Duration::from_secs(20);
/// Values of OTLP: a span within a program, and the status of one that failed.
const INTERNAL: u8 = 1;
const ERROR: u8 = 2;

/// Prints the trace of a job, or sends it to a collector.
pub async fn run(session: &Session, id: &str, collector: Option<&str>) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    let trace = read(session, &id).await?;
    match collector {
        Some(url) => send(url, &trace).await?,
        None => output::out(&format!("{trace}\n")),
    }
    Ok(0)
}

/// Sends the trace of each job of the project that ends from now on.
pub async fn follow(session: &Session, collector: &str) -> CommandResult {
    let now = session.client.json(Request::get("/v1/events?order=desc&limit=1")).await?;
    let types = Some("job.succeeded,job.failed,job.cancelled".to_owned());
    let path = path("/v1/events", &[("after", Some(output::text(&now["as_of_index"]))), ("type", types)]);
    let (ended, mut jobs) = mpsc::channel(QUEUE_MAX);
    let mut sending = None;
    let repeat =
        |id: &str| output::err(&format!("{id} was not sent. Send it again: forge job trace {id} --to {collector}"));
    let mut add = |event: &Value| {
        let id = output::text(&event["subject"]);
        if ended.try_send(id.clone()).is_err() {
            repeat(&id);
        }
    };
    let export = async {
        while let Some(id) = jobs.recv().await {
            let id: &String = sending.insert(id);
            let sent = async { send(collector, &read(session, id).await?).await };
            match sent.await {
                Ok(()) => output::out(&format!("{id}\n")),
                // An operator's key follows the events of all projects, but sees the jobs of its own.
                Err(failure) if failure.exit == NOT_FOUND => {}
                Err(failure) => {
                    failure.print(session.global.output);
                    repeat(id);
                }
            }
            sending = None;
        }
    };
    let followed = tokio::select! {
        biased;
        followed = watch::events(session, &path, &mut add) => followed,
        () = export => Ok(0),
    };
    // Traces are read from the hub, which does not answer any more.
    let unsent = sending.into_iter().chain(std::iter::from_fn(|| jobs.try_recv().ok()));
    unsent.for_each(|id| repeat(&id));
    followed
}

async fn read(session: &Session, id: &str) -> Result<Value, Failure> {
    let job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    let job = Job::deserialize(&job).context("reading the job")?;
    let all: [(&str, Option<String>); 0] = [];
    let mut page = session.client.pages(&format!("/v1/jobs/{id}/shards"), &all, SHARDS_MAX).await?;
    let shards: Vec<Shard> = serde_json::from_value(page["data"].take()).context("reading the shards")?;
    if page["next_page_token"].is_string() {
        output::hint(
            session.global.output,
            &format!("{id} has more than {SHARDS_MAX} shards: the trace has the first ones"),
        );
    }
    Ok(trace(&job, &shards, session.client.moment()))
}

/// Sends a trace to a collector of the OpenTelemetry protocol, over HTTP.
async fn send(collector: &str, trace: &Value) -> Result<(), Failure> {
    let url = format!("{}/v1/traces", collector.trim_end_matches('/'));
    let refused = |cause: String| Failure::new(UNAVAILABLE, "collector", format!("{url}: {cause}"));
    let client = reqwest::Client::builder().timeout(SEND_WAIT).build().map_err(|error| refused(cause_of(&error)))?;
    let sent = client.post(&url).json(trace).send().await;
    let answer = sent.map_err(|error| refused(cause_of(&error)))?;
    match answer.status() {
        status if status.is_success() => Ok(()),
        status => Err(refused(format!("{status} {}", answer.text().await.unwrap_or_default()))),
    }
}

/// The JSON form of an OTLP request: a span for the job, and one for each attempt below it.
/// See <https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding>.
fn trace(job: &Job, shards: &[Shard], now: Timestamp) -> Value {
    // The request that submitted the job.
    let parent = job.labels.get(TRACEPARENT).and_then(|label| trace_and_span(label));
    let own = id(&[&job.id, &job.created_at], 16);
    let trace = parent.map_or(&*own, |(trace, _)| trace);
    // The same job always has the same ids, so it can be sent again.
    let root = id(&[trace, &job.id], 8);
    let mut span = json!({
        "traceId": trace, "spanId": root, "name": format!("job {}", job.kind), "kind": INTERNAL,
        "startTimeUnixNano": nanoseconds(Some(&job.created_at), now),
        "endTimeUnixNano": nanoseconds(job.ended_at.as_deref(), now),
        "attributes": attributes(&[
            ("forge.job", &job.id), ("forge.project", &job.project), ("forge.name", job.name.as_deref().unwrap_or_default()),
            ("forge.state", job.state.name()), ("forge.credits", &job.credits.spent),
        ]),
    });
    if let Some((_, span_of_request)) = parent {
        span["parentSpanId"] = span_of_request.into();
    }
    if let Some(error) = &job.error {
        span["status"] = json!({"code": ERROR, "message": format!("{}: {}", error.code, error.detail)});
    }
    let mut agents: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for attempt in shards.iter().flat_map(|shard| &shard.attempts) {
        agents.entry(&attempt.agent).or_default().push(attempt_span(attempt, trace, &root, now));
    }
    let resource = |name: &str, instance: &str, spans: Vec<Value>| {
        json!({"resource": {"attributes": attributes(&[("service.name", name), ("service.instance.id", instance)])},
            "scopeSpans": [{"scope": {"name": "forge", "version": env!("CARGO_PKG_VERSION")}, "spans": spans}]})
    };
    let agents = agents.into_iter().map(|(agent, spans)| resource("forge-agent", agent, spans));
    let all: Vec<Value> = std::iter::once(resource("forge-hub", "", vec![span])).chain(agents).collect();
    json!({"resourceSpans": all})
}

fn attempt_span(attempt: &Attempt, trace: &str, parent: &str, now: Timestamp) -> Value {
    let outcome = attempt.outcome.map(|outcome| outcome.name()).unwrap_or_default();
    let mut span = json!({
        "traceId": trace, "spanId": id(&[trace, &attempt.id], 8), "parentSpanId": parent,
        "name": format!("shard {}", attempt.id), "kind": INTERNAL,
        "startTimeUnixNano": nanoseconds(Some(&attempt.started), now),
        "endTimeUnixNano": nanoseconds(attempt.finished.as_deref(), now),
        "attributes": attributes(&[("forge.role", attempt.role.name()), ("forge.outcome", outcome)]),
    });
    if matches!(outcome, "failed" | "rejected" | "expired" | "voided" | "recalled") {
        let reason = attempt.log.as_deref().or(attempt.reason.as_deref()).unwrap_or(outcome);
        span["status"] = json!({"code": ERROR, "message": reason});
    }
    span
}

/// Hexadecimal digits that stand for `names`.
fn id(names: &[&str], bytes: usize) -> String {
    let digest = blake3::hash(names.join("\n").as_bytes()).to_hex();
    digest[..2 * bytes].to_owned()
}

/// A time of the API as OTLP writes it; `None` is now.
fn nanoseconds(at: Option<&str>, now: Timestamp) -> String {
    let at = at.and_then(|at| time(at).ok()).unwrap_or(now);
    (at.0 * 1_000_000).to_string()
}

/// Those that are not empty.
fn attributes(all: &[(&str, &str)]) -> Vec<Value> {
    let given = all.iter().filter(|(_, value)| !value.is_empty());
    given.map(|(key, value)| json!({"key": key, "value": {"stringValue": value}})).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::shard::{AttemptOutcome, AttemptSeconds, Role, ShardState};

    fn job() -> Job {
        let job = json!({"id": "j5", "project": "p4", "kind": "null", "name": null, "state": "succeeded", "waiting_reason": null,
            "progress": {"planned": 1, "queued": 0, "running": 0, "verified": 1, "failed": 0, "failed_attempts": 1, "percent": 100},
            "credits": {"escrow": "0.000000", "spent": "0.100000"}, "plan_digest": null, "result": null, "error": null,
            "created_index": 5, "updated_index": 9, "created_at": "2026-12-20T12:00:00Z", "updated_at": "2026-12-22T12:00:00Z",
            "ended_at": "2026-12-20T12:00:07Z",
            "priority": 5, "labels": {"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}});
        Job::deserialize(job).expect("a job")
    }

    fn shard() -> Shard {
        let attempt = |n: u16, outcome| Attempt {
            id: format!("j5.0.{n}"),
            n,
            role: Role::Work,
            agent: format!("a{n}"),
            queued: None,

            started: format!("2026-12-20T12:00:0{n}Z"),
            finished: Some("2026-12-20T12:00:06Z".into()),
            outcome: Some(outcome),
            reason: None,
            log: None,
            seconds: AttemptSeconds::default(),
            assigned_index: 6,
        };
        let attempts = vec![attempt(1, AttemptOutcome::Failed), attempt(2, AttemptOutcome::Accepted)];
        let (id, state) = ("j5.0".into(), ShardState::Verified);
        Shard { id, stage: 0, state, agent: None, attempts, attempts_complete: true, failed_attempts: 1 }
    }

    #[test]
    fn a_job_belongs_to_the_trace_of_its_request_and_its_attempts_to_the_job() {
        let trace = trace(&job(), &[shard()], Timestamp(0));
        let spans = |at: usize| &trace["resourceSpans"][at]["scopeSpans"][0]["spans"][0];
        let (root, failed, accepted) = (spans(0), spans(1), spans(2));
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
    fn without_a_request_trace_a_job_has_its_own() {
        let mut job = job();
        job.labels.clear();
        let root = &trace(&job, &[], Timestamp(0))["resourceSpans"][0]["scopeSpans"][0]["spans"][0];
        assert_eq!(root["traceId"].as_str().map(str::len), Some(32));
        assert_eq!((root["spanId"].as_str().map(str::len), &root["parentSpanId"]), (Some(16), &Value::Null));
    }
}

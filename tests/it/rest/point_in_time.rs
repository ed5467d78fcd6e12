//! Point-in-time reads: `?at=` reproduces an earlier response, except for live progress, subject to current permissions.

use forge_tests::{Client, Job, LocalCluster, PROJECT, call_option_job, is_full, null_job};
use futures::future::join_all;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Maximum number of responses that are rechecked without `FORGE_FULL`.
const CHECKED_MAX: usize = 120;

/// A response recorded from the live state.
struct Recorded {
    path: String,
    index: u64,
    bytes: Vec<u8>,
}

fn at(path: &str, point: impl std::fmt::Display) -> String {
    format!("{path}{}at={point}", if path.contains('?') { '&' } else { '?' })
}

/// Returns the routes that accept `at`, with the IDs of existing objects filled in.
async fn routes(client: &Client, jobs: &[String], agent: &str, provider: &str) -> Vec<String> {
    let openapi = client.get("/openapi.json?internal=true").await.is(200).json();
    let mut found = Vec::new();
    for (path, item) in openapi["paths"].as_object().expect("the OpenAPI document has paths") {
        let parameters = item["get"]["parameters"].as_array().into_iter().flatten();
        if !parameters.clone().any(|parameter| parameter["name"] == "at") {
            continue;
        }
        let key = client.key.split('_').nth(2).expect("a key contains its ID");
        for job in jobs {
            let id = match path.split('/').nth(2) {
                Some("jobs") => job.clone(),
                Some("shards") => format!("{job}.0"),
                Some("agents") => agent.to_owned(),
                Some("providers") => provider.to_owned(),
                Some("projects") => PROJECT.to_owned(),
                Some("keys") => key.to_owned(),
                _ => String::new(),
            };
            found.push(path.replace("{id}", &id).replace("{n}", "1"));
        }
    }
    found.extend(jobs.iter().map(|job| format!("/v1/events?subject={job}&order=desc")));
    found.push("/v1/ledger/accounts?all=true".into());
    found.sort();
    found.dedup();
    found
}

async fn has_finished(client: &Client, job: &str) -> bool {
    let state = client.get(&format!("/v1/jobs/{job}")).await.is(200).text("state");
    ["succeeded", "failed", "cancelled"].contains(&state.as_str())
}

/// Removes the fields that include progress within running shards, which is not in the log.
fn without_live_progress(body: &str) -> Value {
    fn strip(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(strip),
            Value::Object(fields) => {
                fields.retain(|name, _| !["percent", "remaining_ms"].contains(&name.as_str()));
                fields.values_mut().for_each(strip);
            }
            _ => {}
        }
    }
    let mut value = serde_json::from_str(body).unwrap_or_else(|_| body.into());
    strip(&mut value);
    value
}

/// Repeats an evenly spaced sample of the recorded requests with `?at=` and compares the responses.
async fn check(client: &Client, recorded: &[Recorded]) {
    let step = if is_full() { 1 } else { recorded.len().div_ceil(CHECKED_MAX) };
    for Recorded { path, index, bytes } in recorded.iter().step_by(step) {
        let again = client.get(&at(path, index)).await.is(200);
        let then = String::from_utf8_lossy(bytes);
        let now = String::from_utf8_lossy(&again.bytes);
        assert!(
            without_live_progress(&then) == without_live_progress(&now),
            "{path} at {index}\nwas {then}\nnow {now}"
        );
        assert_eq!(again.index(), *index, "{path}");
        let caching = again.header("cache-control");
        assert_eq!(caching, Some("private, max-age=31536000, immutable"), "{path} should be cacheable indefinitely");
    }
}

#[tokio::test]
async fn point_in_time_reads_match_recorded_responses() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let agents = cluster.start_agents(3, 1).await;
    let provider = client.get("/v1/providers").await.is(200).json()["data"][0]["id"].clone();
    let mut jobs = Vec::new();
    for body in [null_job(100, 50_000), call_option_job(200_000, json!(4_000)), null_job(1_000, 1_000_000)] {
        jobs.push(Job::submit(&client, body).await.id);
    }
    let routes = routes(&client, &jobs, &agents[0], provider.as_str().expect("a provider ID")).await;
    assert!(routes.len() > 40, "{routes:?}");

    let mut recorded = Vec::new();
    let mut round = 0;
    let (rounds, responses) = if is_full() { (24, 1000) } else { (3, 100) };
    while !has_finished(&client, &jobs[0]).await || !has_finished(&client, &jobs[1]).await || round < rounds {
        match round {
            1 => cluster.kill_agent(&agents[1]).await,
            2 => drop(client.post(&format!("/v1/jobs/{}/cancel", jobs[2]), json!({"reason": "enough"})).await.is(200)),
            _ => drop(Job::submit(&client, null_job(3, 0)).await),
        }
        round += 1;
        for path in &routes {
            let response = client.get(path).await;
            if response.status == 200 {
                recorded.push(Recorded { path: path.clone(), index: response.index(), bytes: response.bytes.to_vec() });
            }
        }
    }
    let indexes: BTreeSet<u64> = recorded.iter().map(|response| response.index).collect();
    assert!(indexes.len() > 10, "too few distinct log indexes: {indexes:?}");
    assert!(recorded.len() >= responses, "only {} responses were recorded", recorded.len());
    check(&client, &recorded).await;

    // A restarted node reads the history from disk.
    cluster.kill_node("n1").await;
    cluster.start_node("n1").await;
    recorded.truncate(routes.len());
    check(&cluster.client(), &recorded).await;
}

#[tokio::test]
async fn at_accepts_a_timestamp() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(1, 0)).await;
    let path = format!("/v1/jobs/{}", job.id);
    let created = client.get(&path).await.is(200).text("created_at");
    client.post(&format!("{path}/cancel"), json!({})).await.is(200);
    let then = client.get(&at(&path, &created)).await.is(200);
    assert!(then.text("state") != "cancelled", "{}", then.json());
    assert_eq!(client.get(&at(&path, "2020-01-01T00:00:00Z")).await.is(404).problem(), "not_found");
    assert_eq!(client.get(&at(&path, "2120-01-01T00:00:00Z")).await.is(404).problem(), "not_found");
    assert_eq!(client.get(&at(&path, "yesterday")).await.is(400).problem(), "invalid_request");
    assert_eq!(client.get(&at(&path, then.index() + 1_000_000)).await.is(404).problem(), "not_found");

    let etag = then.header("etag").expect("an ETag").to_owned();
    let again = client.send(reqwest::Method::GET, &at(&path, &created), &[("if-none-match", &etag)], None).await;
    assert!(again.is(304).bytes.is_empty());
}

#[tokio::test]
async fn point_in_time_reads_enforce_current_permissions() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let other = cluster.project("other").await;
    let outsider = admin.with_key(&cluster.key(&other, &["jobs:read", "ledger:read"]).await);
    let before = admin.get("/v1/jobs").await.index();
    let job = Job::submit(&admin, null_job(1, 0)).await;
    let path = format!("/v1/jobs/{}", job.id);
    let after = admin.get(&path).await.is(200).index();
    assert_eq!(admin.get(&at(&path, before)).await.is(404).problem(), "not_yet_created");
    for point in [before, after] {
        assert_eq!(
            outsider.get(&at(&path, point)).await.is(404).problem(),
            "not_found",
            "the job belongs to another project"
        );
        assert_eq!(outsider.get(&at("/v1/jobs", point)).await.is(200).json()["data"], json!([]));
        assert_eq!(outsider.get(&at("/v1/providers", point)).await.is(403).problem(), "forbidden");
    }
    // Current permissions apply, not those at the requested index.
    let key = outsider.key.split('_').nth(2).expect("a key contains its ID").to_owned();
    admin.delete(&format!("/v1/keys/{key}")).await.is(200);
    assert_eq!(outsider.get(&at("/v1/jobs", after)).await.is(401).problem(), "unauthenticated");
}

#[tokio::test]
async fn routes_without_history_reject_at() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    for path in ["/v1/cluster", "/v1/activity", "/v1/log/export"] {
        assert_eq!(client.get(&at(path, 3)).await.is(400).problem(), "point_in_time_unsupported", "{path}");
    }
    assert_eq!(client.post("/v1/jobs?at=3", null_job(1, 0)).await.is(400).problem(), "point_in_time_unsupported");
    let job = Job::submit(&client, null_job(1, 0)).await;
    client.get(&format!("/v1/jobs/{}?at={}&wait=5s", job.id, &job.id[1..])).await.is(400);
}

#[tokio::test]
async fn point_in_time_reads_do_not_disturb_live_reads() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    cluster.start_agents(1, 4).await;
    Job::submit(&client, null_job(20_000, 0)).await.finished(&client).await;
    let end = client.get("/v1/jobs").await.index();
    let statuses = join_all((1..=100).map(async |n| {
        let point = end * n / 100;
        let past = client.get(&at("/v1/jobs/summary", point)).await;
        let present: Value = client.get("/v1/jobs/summary").await.is(200).json();
        assert!(present["as_of_index"].as_u64() >= Some(end), "{present}");
        assert!(past.status == 200 || past.header("retry-after").is_some(), "{point}: {}", past.status);
        past.status
    }));
    assert!(statuses.await.contains(&200));
}

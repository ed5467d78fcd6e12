//! Submitting, planning, watching and cancelling jobs.

use forge_event::Digest;
use forge_tests::{Job, LocalCluster, PROJECT, call_option_job, npy_matrix, null_job, put_blob, until, until_true};
use reqwest::Method;
use serde_json::{Value, json};

#[tokio::test]
async fn submitted_job_produces_a_result() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(2, 2).await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(500, 0)).await;
    assert_eq!(&job.result(&client).await[..], br#"{"kind":"null","format":1,"shards":500}"#);
    let shown = client.get(&format!("/v1/jobs/{}", job.id)).await.json();
    assert_eq!(
        (shown["progress"]["succeeded"].as_u64(), shown["progress"]["percent"].as_u64()),
        (Some(500), Some(100))
    );
    assert_eq!(shown["credits"]["escrow"], "0.000000");
    super::ledger::assert_balanced(&cluster).await;
}

#[tokio::test]
async fn planning_commits_nothing_and_a_changed_plan_is_rejected() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let before = client.get("/v1/jobs").await.index();
    let plan = client.post("/v1/plans", call_option_job(100_000, json!(500))).await.is(200).json();
    assert_eq!(plan["shards"]["count"], 200);
    assert_eq!(client.get("/v1/jobs").await.json()["data"], json!([]));
    let events = client.get(&format!("/v1/log?from={}", before + 1)).await.is(200).json();
    assert!(!events["data"].to_string().contains("job.submitted"), "a plan submitted a job: {events}");
    let mut body = call_option_job(100_000, json!(500));
    body["expect_plan"] = json!("blake3:0000");
    let changed = client.post("/v1/jobs", body.clone()).await;
    assert_eq!(changed.clone().is(409).problem(), "plan_changed");
    assert_eq!((&changed.json()["actual"], &changed.json()["expected"]), (&plan["digest"], &json!("blake3:0000")));
    body["expect_plan"] = plan["digest"].clone();
    for (pointer, value) in [("/spec/params/strike", json!(90)), ("/spec/seed", json!(12_345))] {
        let mut other = body.clone();
        let (object, name) = pointer.rsplit_once('/').expect("a pointer");
        other.pointer_mut(object).expect("the job has this object")[name] = value;
        assert_eq!(client.post("/v1/jobs", other).await.is(409).problem(), "plan_changed", "{pointer}");
    }
    for (name, value) in [("verify", json!({"mode": "none"})), ("limits", json!({"max_credits": "5"}))] {
        let mut other = body.clone();
        other[name] = value;
        assert_eq!(client.post("/v1/jobs", other).await.is(409).problem(), "plan_changed", "{name}");
    }
    client.post("/v1/jobs", body).await.is(201);
}

#[tokio::test]
async fn multi_stage_progress_is_monotonic_and_the_plan_digest_is_stable() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let definite = npy_matrix(96, 96, |i, j| if i == j { 200.0 } else { 1.0 });
    let digest = Digest::of(&definite).to_string();
    put_blob(&client, &digest, definite).await;
    let body = json!({"kind": "blas", "spec": {"op": "cholesky", "dtype": "f64", "A": digest, "tile": [8, 8]}});
    let plan = client.post("/v1/plans", body.clone()).await.is(200).json();
    assert_eq!(plan["credits"]["high"], json!(null), "the price of the first stage is not a maximum");
    let mut limited = body.clone();
    limited["limits"] = json!({"max_credits": "5"});
    assert_eq!(client.post("/v1/plans", limited).await.is(200).json()["credits"]["high"], "5.000000");
    let job = Job::submit(&client, body).await;
    let mut highest = 0;
    let mut seen = Vec::new();
    let mut digests = std::collections::BTreeSet::new();
    until_true("the job finishes", async || {
        let shown = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json();
        let listed = client.get("/v1/jobs").await.is(200).json()["data"][0].clone();
        for job in [shown, listed] {
            let percent = job["progress"]["percent"].as_u64().expect("a number");
            assert!(percent >= highest, "{percent} after {highest}");
            assert_eq!(percent == 100, job["state"] == "succeeded", "{job}");
            digests.extend(job["plan_digest"].as_str().map(String::from));
            highest = percent;
            seen.push(percent);
        }
        highest == 100
    })
    .await;
    assert_eq!(digests.len(), 1, "{digests:?}");
    assert!(seen.iter().any(|percent| (1..100).contains(percent)), "{seen:?}");
}

#[tokio::test]
async fn cancellation_takes_effect_before_the_response() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(100_000, 1000)).await;
    let path = format!("/v1/jobs/{}", job.id);
    assert_eq!(client.get(&format!("{path}/result")).await.is(409).problem(), "not_finished");
    cluster.start_agents(1, 2).await;
    until_true("a shard is completed", async || job.completed(&client).await > 0).await;
    let cancelled = client.post(&format!("{path}/cancel"), json!({"reason": "enough"})).await.is(200);
    assert_eq!(cancelled.text("state"), "cancelled");
    let events = client.get(&format!("/v1/events?subject={}&type=job.cancelled", job.id)).await.is(200).json();
    assert_eq!(events["data"].as_array().map(Vec::len), Some(1));
    assert_eq!(client.post(&format!("{path}/cancel"), json!({})).await.is(200).text("state"), "cancelled");
    assert_eq!(client.get(&format!("{path}/result")).await.is(409).problem(), "no_result");
    let escrow = client.get(&path).await.json()["credits"]["escrow"].clone();
    assert_eq!(escrow, "0.000000");
    let other = Job::submit(&client, null_job(1, 0)).await;
    other.finished(&client).await;
    let late = client.post(&format!("/v1/jobs/{}/cancel", other.id), json!({})).await.is(409);
    assert_eq!(late.problem(), "invalid_transition");
}

#[tokio::test]
async fn job_without_enough_credits_fails_with_quota_exceeded() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let unfunded = cluster.project("poor").await;
    let admin = cluster.client();
    let client = admin.with_key(&cluster.key(&unfunded, &["jobs:read", "jobs:write"]).await);
    let job = client.post("/v1/jobs", call_option_job(100_000, json!(100))).await;
    // The job is either rejected immediately or fails after planning. It never runs.
    match job.status {
        201 => {
            let finished = Job { id: job.text("id") }.finished(&client).await;
            assert_eq!(
                (finished["state"].as_str(), finished["error"]["code"].as_str()),
                (Some("failed"), Some("quota_exceeded"))
            );
        }
        _ => assert_eq!(job.is(409).problem(), "quota_exceeded"),
    }
    let mut capped = call_option_job(100_000, json!(100));
    capped["limits"] = json!({"max_credits": "0.000001"});
    let capped = Job::submit(&admin, capped).await.finished(&admin).await;
    assert_eq!(capped["error"]["code"], "quota_exceeded", "{capped}");
}

#[tokio::test]
async fn project_quotas_are_enforced() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 8).await;
    let admin = cluster.client();
    let path = format!("/v1/projects/{PROJECT}/quota");
    let first = admin.get(&path).await.is(200);
    assert_eq!((&first.json()["limits"]["shards"], &first.json()["used"]["shards"]), (&json!(null), &json!(0)));
    let seen = first.header("etag").expect("an ETag").to_owned();
    let set = |body: Value, etag: &str| {
        let admin = &admin;
        let path = &path;
        let etag = etag.to_owned();
        async move { admin.send(Method::PUT, path, &[("if-match", &*etag)], Some(body)).await }
    };
    let quota = json!({"credits": null, "shards": 2, "blob_bytes": 10, "blob_count": null, "accumulator_bytes": null, "uploads": 3,
        "credits_per_day": null, "submissions_per_minute": null});
    let changed = set(quota.clone(), &seen).await.is(200);
    assert_eq!((&changed.json()["quota"], &changed.json()["limits"]["uploads"]), (&quota, &json!(3)));
    assert_eq!(set(json!({}), &seen).await.is(412).problem(), "stale_etag");
    let wrong = set(json!({"shards": -1, "upload": 1}), "*").await.is(422).json();
    let faults = wrong["errors"].as_array().expect("a list").iter().map(|fault| fault["pointer"].clone());
    assert_eq!(Value::from_iter(faults), json!(["#/upload", "#/shards"]), "{wrong}");
    let client = admin.with_key(&cluster.key(PROJECT, &["jobs:read", "jobs:write", "blobs"]).await);
    let own = client.send(Method::PUT, &path, &[], Some(quota)).await.is(403);
    assert_eq!(own.problem(), "forbidden");

    let blob = b"eleven bytes".to_vec();
    let digest = Digest::of(&blob).to_string();
    let rejected = client.try_send(Method::PUT, &format!("/v1/blobs/{digest}"), &[], Some(blob)).await;
    assert_eq!(rejected.expect("a response").is(409).problem(), "quota_exceeded");
    set(json!({"shards": 2, "uploads": 0}), "*").await.is(200);
    let digest = Digest::of(b"small").to_string();
    let rejected = client.try_send(Method::PUT, &format!("/v1/blobs/{digest}"), &[], Some(b"small".to_vec())).await;
    assert_eq!(rejected.expect("a response").is(429).problem(), "rate_limited");
    let job = Job::submit(&client, null_job(6, 50_000)).await;
    let reason = until("two shards are running", async || {
        let used = client.get(&path).await.is(200).json()["used"]["shards"].as_u64();
        let explanation = client.get(&format!("/v1/shards/{}.5/explain", job.id)).await;
        if used == Some(2) && explanation.status == 200 { Some(explanation.json()["reason"].clone()) } else { None }
    });
    assert_eq!(reason.await, "project_limit");
    job.result(&client).await;
    assert_eq!(client.get(&path).await.is(200).json()["used"]["shards"], 0);
}

#[tokio::test]
async fn deadline_fails_a_queued_job() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut body = null_job(5, 0);
    body["limits"] = json!({"deadline": "1s"});
    body["allow_wait"] = json!(true);
    let finished = Job::submit(&client, body).await.finished(&client).await;
    assert_eq!(finished["state"], "failed", "{finished}");
    assert_eq!(finished["credits"]["escrow"], "0.000000");
}

#[tokio::test]
async fn explain_reports_why_a_job_is_queued() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut body = null_job(5, 0);
    body["allow_wait"] = json!(true);
    let job = Job::submit(&client, body).await;
    let path = format!("/v1/jobs/{}/explain", job.id);
    let explanation = until("the job is queued", async || {
        let explanation = client.get(&path).await.is(200).json();
        if explanation["state"] == "queued" { Some(explanation) } else { None }
    })
    .await;
    assert!(
        explanation["headline"].is_string() && explanation["funnel"].is_array() && explanation["reason"].is_string(),
        "{explanation}"
    );
    let shard = client.get(&format!("/v1/shards/{}.0/explain", job.id)).await.is(200).json();
    assert_eq!(shard["subject"], format!("{}.0", job.id));
    let job = client.get(&format!("/v1/jobs/{}", job.id)).await.json();
    assert_eq!(job["waiting_reason"]["code"], explanation["reason"]);
    assert_eq!(job["waiting_reason"]["text"], explanation["headline"]);
    let list = client.get("/v1/jobs").await.is(200).json();
    assert_eq!(list["data"][0]["waiting_reason"], job["waiting_reason"]);
}

#[tokio::test]
async fn long_poll_returns_when_the_job_finishes_or_on_timeout() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(20, 0)).await;
    let path = format!("/v1/jobs/{}", job.id);
    let timed_out = client.get(&format!("{path}?wait=1s&until=terminal")).await.is(200);
    assert_eq!(
        (timed_out.json()["wait_timed_out"].as_bool(), timed_out.header("preference-applied")),
        (Some(true), Some("wait=1"))
    );
    cluster.start_agents(1, 1).await;
    let headers = [("prefer", "wait=30")];
    let finished = client.send(Method::GET, &format!("{path}?until=terminal"), &headers, None).await.is(200);
    assert_eq!(
        (finished.text("state").as_str(), finished.json()["wait_timed_out"].as_bool()),
        ("succeeded", Some(false))
    );
}

#[tokio::test]
async fn cancellation_honours_if_match() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let id = Job::submit(&client, null_job(4, 0)).await.id;
    let path = format!("/v1/jobs/{id}/cancel");
    let stale = [("if-match", "\"j1-0\"")];
    let rejected = client.send(reqwest::Method::POST, &path, &stale, Some(json!({}))).await.is(412);
    assert_eq!(rejected.problem(), "stale_etag");
    // Without agents, the job does not change once it is queued.
    let etag = until("the job is queued", async || {
        let job = client.get(&format!("/v1/jobs/{id}")).await;
        if job.json()["state"] == "queued" { Some(job.header("etag").expect("an ETag").to_owned()) } else { None }
    })
    .await;
    client.send(reqwest::Method::POST, &path, &[("if-match", &etag)], Some(json!({}))).await.is(200);
}

#[tokio::test]
async fn job_records_the_trace_context_of_its_submission() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let submit = async |span: &str| {
        let parent = format!("00-{trace}-{span}-01");
        let headers = [("traceparent", parent.as_str()), ("idempotency-key", "traced")];
        let response = client.send(Method::POST, "/v1/jobs", &headers, Some(null_job(2, 0))).await.is(201);
        assert_eq!(response.header("forge-request-id"), Some(trace));
        response.json()
    };
    let first = submit("00f067aa0ba902b7").await;
    assert_eq!(first["labels"]["traceparent"], format!("00-{trace}-00f067aa0ba902b7-01"));
    assert_eq!(submit("aaaaaaaaaaaaaaaa").await, first, "a retry with a different span must return the same job");
    client.post("/v1/jobs", null_job(2, 0)).await.is(201);
    let found = client.get(&format!("/v1/jobs?search={trace}")).await.is(200).json();
    let found: Vec<&Value> = found["data"].as_array().expect("a list").iter().map(|job| &job["id"]).collect();
    assert_eq!(found, [&first["id"]]);
}

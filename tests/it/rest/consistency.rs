//! Log indexes, read consistency and ETags.

use forge_tests::{Job, LocalCluster, null_job};
use reqwest::Method;
use serde_json::json;

#[tokio::test]
async fn responses_report_their_log_index() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let before = client.get("/v1/jobs").await.index();
    let written = client.post("/v1/jobs", null_job(1, 0)).await.is(201);
    let created_index: u64 = written.text("id")[1..].parse().expect("a job ID contains its log index");
    assert!(
        created_index > before && written.index() >= created_index,
        "job index {created_index}, response index {}, index of the preceding read {before}",
        written.index()
    );
    assert_eq!(written.json()["created_index"], created_index);
    let read = client.get("/v1/jobs").await.is(200);
    assert!(
        read.index() >= written.index() && read.header("forge-age-ms").is_none(),
        "a read after index {} got {:?}",
        written.index(),
        read.headers
    );
    let local = client.get("/v1/jobs?consistency=local").await.is(200);
    assert!(
        local.header("forge-age-ms").is_some_and(|ms| ms.parse::<u64>().is_ok()),
        "a local read has no Forge-Age-Ms header: {:?}",
        local.headers
    );
}

#[tokio::test]
async fn unreachable_min_index_returns_replica_behind() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let current = client.get("/v1/jobs").await.index();
    let get_at_least = async |index: u64, path: &str| {
        client.send(Method::GET, path, &[("forge-min-index", &index.to_string())], None).await
    };
    get_at_least(current, "/v1/jobs").await.is(200);
    get_at_least(current, "/v1/state/digest").await.is(200);
    let behind = get_at_least(current + 1_000_000, "/v1/jobs?consistency=local").await.is(503);
    assert_eq!(behind.problem(), "replica_behind");
}

#[tokio::test]
async fn etag_identifies_a_job_version() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(2, 0)).await;
    let path = format!("/v1/jobs/{}", job.id);
    cluster.start_agents(1, 1).await;
    job.finished(&client).await;
    let shown = client.get(&path).await.is(200);
    let etag = shown.header("etag").expect("an ETag").to_owned();
    assert!(etag.starts_with(&format!("\"{}@", job.id)), "{etag}");
    let same = client.send(Method::GET, &path, &[("if-none-match", &etag)], None).await;
    assert!(same.is(304).bytes.is_empty());
    client.send(Method::GET, &path, &[("if-none-match", "\"j1@1\"")], None).await.is(200);
    let result = client.get(&format!("{path}/result")).await.is(200);
    let digest = result.header("etag").expect("an ETag").to_owned();
    let same = client.send(Method::GET, &format!("{path}/result"), &[("if-none-match", &digest)], None).await;
    same.is(304);
}

#[tokio::test]
async fn state_digest_reports_its_index_and_tracks_the_state() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let one = client.get("/v1/state/digest").await.is(200).json();
    assert!(one["digest"].as_str().is_some_and(|d| d.starts_with("blake3:") && d.len() == 71), "{one}");
    assert!(one["parts"]["ledger"].is_string() && one["index"].is_u64(), "{one}");
    let written = client.post("/v1/projects", json!({"name": "x"})).await.is(201).index();
    let two = client.get("/v1/state/digest").await.is(200).json();
    assert!(two["index"].as_u64() >= Some(written), "the digest does not include index {written}: {two}");
    assert_ne!(one["digest"], two["digest"]);
    assert_ne!(one["parts"]["tenants"], two["parts"]["tenants"]);
}

//! A request with an `Idempotency-Key` is applied once, no matter how often it is sent.

use forge_tests::{Job, LocalCluster, null_job};
use serde_json::json;

#[tokio::test]
async fn replay_returns_the_original_response_byte_for_byte() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let first = client.post_once("/v1/jobs", "a-b-c", null_job(4, 0)).await.is(201);
    let id = first.text("id");
    assert_eq!(first.header("location"), Some(format!("/v1/jobs/{id}").as_str()));
    assert!(
        first.header("idempotency-replayed").is_none(),
        "the first response is marked as a replay: {:?}",
        first.headers
    );
    cluster.start_agents(1, 1).await;
    Job { id: id.clone() }.finished(&client).await;
    // The job has since finished, but the replay still returns the original response.
    let again = client.post_once("/v1/jobs", "a-b-c", null_job(4, 0)).await.is(201);
    assert_eq!(again.header("idempotency-replayed"), Some("true"));
    assert_eq!(again.bytes, first.bytes);
    assert_eq!(client.get("/v1/jobs").await.json()["data"].as_array().map(Vec::len), Some(1));
}

#[tokio::test]
async fn replay_ignores_field_order_but_not_field_values() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let first = client.post_once("/v1/projects", "k", json!({"name": "x", "weight": 7})).await.is(201);
    let headers = [("idempotency-key", "k")];
    let swapped = Some(br#" {"weight":7, "name":"x"} "#.to_vec());
    let swapped = client.try_send(reqwest::Method::POST, "/v1/projects", &headers, swapped).await;
    assert_eq!(swapped.expect("a response").is(201).text("id"), first.text("id"));
    let other = client.post_once("/v1/projects", "k", json!({"name": "y", "weight": 7})).await.is(422);
    assert_eq!(other.problem(), "idempotency_key_reuse");
    let elsewhere = client.post_once("/v1/providers", "k", json!({"name": "x"})).await.is(422);
    assert_eq!(elsewhere.problem(), "idempotency_key_reuse");
}

#[tokio::test]
async fn rejected_request_does_not_consume_its_key() {
    let cluster = LocalCluster::start().await;
    let unfunded = cluster.project("poor").await;
    let client = cluster.client().with_key(&cluster.key(&unfunded, &["jobs:read", "jobs:write"]).await);
    client.post_once("/v1/jobs", "k", json!({"kind": "null", "spec": {"shards": 0}})).await.is(422);
    client.post_once("/v1/jobs", "k", null_job(2, 0)).await.is(201);
}

#[tokio::test]
async fn concurrent_requests_with_one_key_create_one_job() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let all = futures::future::join_all((0..40).map(|_| client.post_once("/v1/jobs", "crowd", null_job(2, 0)))).await;
    let mut ids = Vec::new();
    for response in all {
        match response.status {
            201 => ids.push(response.text("id")),
            _ => assert_eq!(response.is(409).problem(), "idempotency_in_flight"),
        }
    }
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 1);
    assert_eq!(client.get("/v1/jobs").await.json()["data"].as_array().map(Vec::len), Some(1));
}

#[tokio::test]
async fn idempotency_keys_survive_a_node_crash() {
    let mut cluster = LocalCluster::start().await;
    let first = cluster.client().post_once("/v1/jobs", "k", null_job(2, 0)).await.is(201);
    cluster.kill_node("n1").await;
    cluster.start_node("n1").await;
    cluster.leader().await;
    let again = cluster.client().post_once("/v1/jobs", "k", null_job(2, 0)).await.is(201);
    assert_eq!((again.bytes.clone(), again.header("idempotency-replayed")), (first.bytes.clone(), Some("true")));
}

#[tokio::test]
async fn cancellation_is_replayed() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let path = format!("/v1/jobs/{}/cancel", Job::submit(&client, null_job(4, 0)).await.id);
    let first = client.post_once(&path, "stop", json!({"reason": "a"})).await.is(200);
    assert!(
        first.header("idempotency-replayed").is_none(),
        "the first response is marked as a replay: {:?}",
        first.headers
    );
    let again = client.post_once(&path, "stop", json!({"reason": "a"})).await.is(200);
    assert_eq!(again.header("idempotency-replayed"), Some("true"));
    let other = client.post_once(&path, "stop", json!({"reason": "b"})).await.is(422);
    assert_eq!(other.problem(), "idempotency_key_reuse");
}

#[tokio::test]
async fn agent_drain_is_replayed() {
    let mut cluster = LocalCluster::start().await;
    let agent = cluster.start_agents(1, 1).await.remove(0);
    let client = cluster.client();
    let path = format!("/v1/agents/{agent}/drain");
    let first = client.post_once(&path, "out", json!({})).await.is(200);
    assert_eq!(first.text("state"), "draining");
    let again = client.post_once(&path, "out", json!({})).await.is(200);
    assert_eq!(again.header("idempotency-replayed"), Some("true"));
}

//! A task has one history of attempts, which does not depend on the log.

use crate::upgraded_history::prune;
use forge_event::CLUSTER_FORMAT;
use forge_tests::{Client, Job, LocalCluster, ManualAgent, PROJECT, until};
use reqwest::Method;
use serde_json::{Value, json};
use std::io::Write;

fn command(spec: Value) -> Value {
    json!({"kind": "command", "spec": spec, "requirements": {"memory_bytes": 64 << 20}})
}

/// Returns the attempts at a job's first task, which must be complete.
async fn attempts(client: &Client, job: &Job) -> Value {
    let response = client.get(&format!("/v1/shards/{}.0", job.id)).await.is(200);
    assert_eq!(response.header("forge-warning"), None);
    assert_eq!(response.json()["attempts_complete"], true);
    response.json()["attempts"].take()
}

fn outline(attempt: &Value) -> Value {
    json!([attempt["n"], attempt["role"], attempt["outcome"], attempt["detail"]])
}

#[tokio::test]
async fn attempts_survive_an_upgrade_and_pruning() {
    let mut cluster = LocalCluster::start_with("[testing]\nsegment_events = 8\n".into(), Vec::new()).await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client();
    let spec = json!({"argv": ["sh", "-c", "echo trying; [ $FORGE_ATTEMPT = 2 ] || exit 3"], "retries": 1});
    let job = Job::submit(&client, command(spec)).await;
    job.finished(&client).await;
    let history = attempts(&client, &job).await;
    assert_eq!(outline(&history[0]), json!([1, "work", "task_failed", "exited with code 3"]));
    assert_eq!(outline(&history[1]), json!([2, "work", "accepted", null]));
    assert_eq!(history[1]["queued_at"], history[0]["finished_at"]);
    for attempt in [&history[0], &history[1]] {
        assert!(attempt["queue_ms"].is_u64() && attempt["run_ms"].is_u64(), "{attempt}");
        assert_eq!(attempt["has_logs"], true);
    }
    let past = client.get(&format!("/v1/shards/{}.0?at={}", job.id, history[0]["assigned_index"])).await.is(200).json();
    assert_eq!(outline(&past["attempts"][0]), json!([1, "work", null, null]));
    assert_eq!(past["attempts"][1], Value::Null);

    cluster.drain_node("n1").await;
    let settings = std::fs::File::options().append(true).open(format!("{}/node.toml", cluster.data_dir("n1")));
    writeln!(settings.expect("open node.toml"), "cluster_format = {}", CLUSTER_FORMAT + 1).expect("edit node.toml");
    cluster.start_node("n1").await;
    cluster.provider().await;
    let client = cluster.client();
    assert_eq!(attempts(&client, &job).await, history);

    let upgraded = client.get("/v1/log/pruning").await.is(200).json()["unreadable_index"].as_u64().expect("an index");
    prune(&cluster, upgraded).await;
    assert_eq!(attempts(&client, &job).await, history);
}

async fn manual_agent(cluster: &mut LocalCluster) -> ManualAgent {
    let provider = cluster.provider().await;
    let consent = format!("/v1/projects/{PROJECT}/providers/{provider}");
    cluster.client().send(Method::PUT, &consent, &[], None).await.is(200);
    let token = cluster.agent_token(&provider).await;
    let (_, dir) = cluster.enrol(&token).await;
    ManualAgent::connect_for_commands(&dir, PROJECT).await
}

#[tokio::test]
async fn hand_back_after_a_failed_speculative_attempt_reuses_no_number() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let slow = manual_agent(&mut cluster).await;
    // A job's first task is a straggler after half of its time limit.
    let job = Job::submit(&client, command(json!({"argv": ["true"], "speculate": true, "time_limit": "2s"}))).await;
    let first = slow.attempt().await;
    let other = manual_agent(&mut cluster).await;
    other.attempt().await.failed("out-of-luck", "no luck").await;
    first.failed("not_started_in_time", "").await;

    let history = until("the task is assigned again", async || {
        let history = attempts(&client, &job).await;
        if history[1]["role"] == "work" { Some(history) } else { None }
    })
    .await;
    assert_eq!(outline(&history[0]), json!([2, "speculative", "failed", "no luck"]));
    assert_eq!(outline(&history[1]), json!([3, "work", null, null]));
    let task = client.get(&format!("/v1/jobs/{}/tasks/0", job.id)).await.is(200).json();
    assert_eq!(task["attempt"], 3);
}

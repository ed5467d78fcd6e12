//! The error output of a failed attempt is visible only to the job's project.

use forge_tests::{Job, LocalCluster, ManualAgent, null_job};
use serde_json::json;
use std::path::Path;

#[tokio::test]
async fn tool_output_appears_in_the_error_the_explanation_and_the_attempt_log() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let provider = cluster.provider().await;
    let token = cluster.agent_token(&provider).await;
    let (_, dir) = cluster.enrol(&token).await;
    let agent = ManualAgent::connect(Path::new(&dir), 1).await;
    let mut body = null_job(1, 0);
    body["limits"] = json!({"agent_retries": 0});
    let job = Job::submit(&client, body).await;
    let stderr = "\u{1b}[31min.mp4: moov atom not found\u{7}\r\nInvalid data found";
    agent.attempt().await.failed("tool-failed", stderr).await;
    let log = "[31min.mp4: moov atom not found\nInvalid data found";
    let finished = job.finished(&client).await;
    let detail = finished["error"]["detail"].as_str().expect("a failed job has an error detail");
    assert!(
        detail.ends_with("Last error (agent_error): [31min.mp4: moov atom not found; Invalid data found"),
        "{detail}"
    );
    for subject in [format!("/v1/jobs/{}/explain", job.id), format!("/v1/shards/{}.0/explain", job.id)] {
        let explanation = client.get(&subject).await.is(200).json();
        assert!(
            explanation["headline"].as_str().is_some_and(|line| line.contains("moov atom not found")),
            "{explanation}"
        );
        assert_eq!(explanation["last_failure"], json!({"attempt": format!("{}.0.1", job.id), "log": log}));
    }
    let shard = client.get(&format!("/v1/shards/{}.0", job.id)).await.is(200).json();
    assert_eq!(shard["attempts"][0]["log"], log);
    let path = format!("/v1/shards/{}.0", job.id);
    let other = cluster.project("other").await;
    let outsider = client.with_key(&cluster.key(&other, &["jobs:read"]).await);
    assert_eq!(outsider.get(&path).await.is(404).problem(), "not_found");
}

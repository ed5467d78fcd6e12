//! What tasks print: following it, its limit, and the URLs and the quota under which it is stored.

use forge_api::task_log::{LogChunk, LogSource};
use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, ManualAgent, PROJECT, put_blob, until, until_true};
use reqwest::Method;
use serde_json::{Value, json};

fn shell(script: &str) -> Value {
    json!({"kind": "command", "spec": {"argv": ["sh", "-c", script]}, "requirements": {"memory_bytes": 64 << 20}})
}

async fn chunk(client: &Client, job: &Job, query: &str) -> LogChunk {
    let response = client.get(&format!("/v1/jobs/{}/tasks/0/log?{query}", job.id)).await.is(200);
    serde_json::from_value(response.json()).expect("a chunk")
}

/// Follows standard output to its end. Returns it with `?` for each omitted byte.
async fn follow(client: &Client, job: &Job) -> Vec<u8> {
    let mut seen = Vec::new();
    let mut query = String::new();
    until_true("the log is complete", async || {
        let chunk = chunk(client, job, &query).await;
        seen.resize(seen.len() + chunk.omitted_bytes as usize, b'?');
        seen.extend(chunk.bytes().expect("valid data"));
        query = chunk.next_query();
        chunk.complete
    })
    .await;
    seen
}

#[tokio::test]
async fn running_task_is_read_through_every_node_but_only_by_its_project() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client();
    let job = Job::submit(&client, shell("echo out; printf 'err\\377' >&2; exec sleep 600")).await;
    for node in cluster.running_nodes() {
        let node = cluster.client_of(&node);
        let printed = async || Some(chunk(&node, &job, "stream=stderr&offset=1").await).filter(|c| c.next_offset == 4);
        let live = until("the task has printed", printed).await;
        assert_eq!((live.bytes(), live.source, live.complete), (Some(b"rr\xff".to_vec()), LogSource::Live, false));
    }
    let restarted = chunk(&client, &job, "offset=2&attempt=9").await;
    assert_eq!((restarted.data.as_str(), restarted.attempt, restarted.restarted), ("out\n", Some(1), true));

    let path = |rest: &str| format!("/v1/jobs/{}/tasks/{rest}", job.id);
    let outsider = client.with_key(&cluster.key(&cluster.project("other").await, &["jobs:read"]).await);
    outsider.get(&path("0/log")).await.is(404);
    client.get(&path("1/log")).await.is(404);
    client.get(&path("0/log?stream=stdin")).await.is(400);
    assert!(client.post(&format!("/v1/jobs/{}/cancel", job.id), json!({})).await.status < 300);
    until_true("the log of the cancelled task ends", async || chunk(&client, &job, "").await.complete).await;
}

#[tokio::test]
async fn every_byte_is_delivered_once_or_counted_as_omitted() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client();
    let printed: Vec<u8> = (1..=100_000).flat_map(|number| format!("{number}\n").into_bytes()).collect();
    let whole = Job::submit(&client, shell("seq 1 100000")).await;
    assert!(follow(&client, &whole).await == printed);

    let mut limited = shell("seq 1 100000");
    limited["spec"]["log_limit_bytes"] = 100.into();
    let limited = Job::submit(&client, limited).await;
    limited.finished(&client).await;
    let expected = [&printed[..50], &vec![b'?'; printed.len() - 100], &printed[printed.len() - 50..]].concat();
    assert!(follow(&client, &limited).await == expected);
    let silent = chunk(&client, &limited, "stream=stderr").await;
    assert_eq!((silent.written_bytes, silent.source, silent.complete), (0, LogSource::Stored, true));
}

#[tokio::test]
async fn log_that_exceeds_the_quota_fails_its_task_and_says_why() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client();
    let mut body = shell("seq 1 10000");
    let quota = Some(json!({"blob_bytes": 10_000}));
    client.send(Method::PUT, &format!("/v1/projects/{PROJECT}/quota"), &[], quota).await.is(200);
    body["limits"] = json!({"agent_retries": 0});
    let job = Job::submit(&client, body).await;
    assert_eq!(job.finished(&client).await["error"]["code"], "tasks_failed");
    let task = client.get(&format!("/v1/jobs/{}/tasks/0", job.id)).await.is(200);
    assert_eq!(task.text("cause"), "quota_exceeded");
    assert!(task.text("detail").contains("blob quota"), "{}", task.json());
    assert!(chunk(&client, &job, "").await.complete);
}

#[tokio::test]
async fn task_reads_the_blobs_of_its_job_and_no_others_while_it_has_its_lease() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let provider = cluster.provider().await;
    client.send(Method::PUT, &format!("/v1/projects/{PROJECT}/providers/{provider}"), &[], None).await.is(200);
    let (_, dir) = cluster.enrol(&cluster.agent_token(&provider).await).await;
    let agent = ManualAgent::connect_for_commands(&dir, PROJECT).await;
    let put = async |contents: &[u8]| {
        let digest = Digest::of(contents).to_string();
        put_blob(&client, &digest, contents.to_vec()).await;
        digest
    };
    let input = put(b"input").await;
    let unrelated = put(b"unrelated").await;
    let mut body = shell("cat in");
    let manifest = json!([{"path": "in", "digest": input, "bytes": 5}]).to_string();
    body["spec"]["inputs"] = put(manifest.as_bytes()).await.into();
    Job::submit(&client, body).await;

    let attempt = agent.attempt().await;
    let query = attempt.assign.blobs.clone().and_then(|access| access.read_query).expect("a task may read");
    let anonymous = client.with_key("");
    let send =
        async |method, digest: &str| anonymous.send(method, &format!("/v1/blobs/{digest}?{query}"), &[], None).await;
    assert_eq!(send(Method::HEAD, &input).await.is(200).header("content-length"), Some("5"));
    assert_eq!(&send(Method::GET, &input).await.is(200).bytes[..], b"input");
    send(Method::GET, &unrelated).await.is(404);
    assert!(send(Method::DELETE, &input).await.status >= 400);
    attempt.failed("out-of-luck", "").await;
    send(Method::GET, &input).await.is(403);
}

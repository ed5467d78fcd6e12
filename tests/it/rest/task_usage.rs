//! What tasks use while they run and in the end, and raising their time limit.

use forge_api::live::LiveUsage;
use forge_tests::{Client, Job, LocalCluster, until, until_true};
use reqwest::Method;
use serde_json::{Value, json};

fn shell(script: &str, time_limit: &str) -> Value {
    let spec = json!({"argv": ["sh", "-c", script], "time_limit": time_limit, "checkpoint": ["state"]});
    json!({"kind": "command", "spec": spec, "requirements": {"memory_bytes": 256 << 20}})
}

async fn task(client: &Client, job: &Job) -> Value {
    client.get(&format!("/v1/jobs/{}/tasks/0", job.id)).await.json()
}

async fn live(client: &Client, job: &Job, is_wanted: impl Fn(&LiveUsage) -> bool) -> LiveUsage {
    let read =
        async || serde_json::from_value::<LiveUsage>(task(client, job).await["live"].clone()).ok().filter(&is_wanted);
    until("the task has been sampled", read).await
}

#[tokio::test]
async fn every_node_shows_what_a_task_uses_and_a_raised_limit_outlives_the_leader() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_command_agents(1, 1).await;
    let leader = cluster.leader().await;
    let client = cluster.client_of(&cluster.follower().await);
    // `sleep` never reads the pipe, so `dd` blocks with its buffer allocated. The task thus uses 64 MiB and almost no
    // CPU.
    let job = Job::submit(&client, shell("dd if=/dev/zero bs=64M count=1 | sleep 600", "10m")).await;
    for node in cluster.running_nodes() {
        let is_settled = |live: &LiveUsage| live.memory_bytes >= Some(64 << 20) && live.cpus < Some(0.2);
        let live = live(&cluster.client_of(&node), &job, is_settled).await;
        assert!(live.memory_bytes < Some(80 << 20), "{live:?}");
        assert_eq!((live.elapsed_ms + live.time_left_ms, live.reserved.memory_bytes), (600_000, 256 << 20));
    }

    let path = format!("/v1/jobs/{}", job.id);
    let set = async |limit: Value| client.send(Method::PATCH, &path, &[], Some(json!({"time_limit": limit}))).await;
    for rejected in [json!("9m"), json!("31d"), Value::Null] {
        assert_eq!(set(rejected).await.is(422).json()["errors"][0]["pointer"], "#/time_limit");
    }
    set(json!("2h")).await.is(200);
    assert_eq!(client.get(&path).await.json()["request"]["spec"]["time_limit"], "2h");
    cluster.kill_node(&leader).await;
    assert_eq!(live(&client, &job, |_| true).await.time_limit_ms, 7_200_000);
}

#[tokio::test]
async fn resumed_task_runs_up_to_its_raised_limit_and_counts_all_of_its_time() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client();
    let job = Job::submit(&client, shell("[ -e state ] && exec sleep 600; sleep 2; touch state; exit 85", "11s")).await;
    until_true("the task has resumed", async || task(&client, &job).await["attempt"] == 2).await;
    let live = live(&client, &job, |_| true).await;
    assert_eq!((live.elapsed_ms + live.time_left_ms, live.remaining_ms), (11_000, None));

    let path = format!("/v1/jobs/{}", job.id);
    let changed = client.send(Method::PATCH, &path, &[], Some(json!({"time_limit": "13s"}))).await.is(200).json();
    assert_eq!(changed["progress"]["remaining_ms"], Value::Null, "a checkpoint says nothing about the task's length");
    job.finished(&client).await;
    let task = task(&client, &job).await;
    assert!(task["cause"] == "timeout" && task["attempt"] == 2 && task["live"].is_null(), "{task}");
    assert!((13_000..15_000).contains(&task["duration_ms"].as_u64().expect("a duration")), "{task}");

    let retry = client.post(&format!("{path}/retry"), json!({})).await.is(201).json();
    let retry = client.get(&format!("/v1/jobs/{}", retry["id"].as_str().expect("an ID"))).await.json();
    assert_eq!(retry["request"]["spec"]["time_limit"], "13s");
}

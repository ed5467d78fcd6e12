//! Progress within running shards, and the resources that they reserve.

use crate::quic::enrolled;
use forge_agent::attempt::AgentHost;
use forge_agent::host::Stop;
use forge_agent::{AgentConfig, AgentHandle, Executor, Fleet, Registry};
use forge_event::LeaseId;
use forge_tests::{Attempt, Client, Job, LocalCluster, ManualAgent, null_job, until, until_true};
use reqwest::Method;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// A shard duration that is longer than any test waits.
const LONG_US: u64 = 60_000_000;

/// Waits until a job's percentage reaches `percent_min`, and returns its progress.
async fn progress_from(client: &Client, job: &Job, percent_min: u64) -> Value {
    until("the job makes progress", async || {
        let progress = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json()["progress"].take();
        if progress["percent"].as_u64() >= Some(percent_min) { Some(progress) } else { None }
    })
    .await
}

#[tokio::test]
async fn progress_reported_to_one_node_is_visible_on_all() {
    let mut cluster = LocalCluster::start().await;
    cluster.add_node().await;
    let (dir, _) = enrolled(&mut cluster).await;
    let mut agent = ManualAgent::connect(&dir, 2).await;
    let job = Job::submit(&cluster.client(), null_job(4, LONG_US)).await;
    let attempts = [agent.attempt().await, agent.attempt().await];
    let path = format!("/v1/jobs/{}", job.id);
    let before = cluster.client().get(&path).await.is(200);
    assert_eq!(before.json()["progress"]["remaining_ms"], Value::Null);

    // The agent claims more than a whole shard, and progress on a shard that it does not hold.
    let [first, second] = attempts.each_ref().map(|attempt| attempt.assign.lease);
    agent.report(&[(first, 500), (second, u16::MAX), (LeaseId { shard: 3, ..first }, 900)]).await;
    for node in cluster.running_nodes() {
        let client = cluster.client_of(&node);
        let progress = progress_from(&client, &job, 1).await;
        assert_eq!((&progress["percent"], &progress["succeeded"]), (&json!(37), &json!(0)), "{node}: {progress}");
        assert!(progress["remaining_ms"].is_u64(), "{node} has no ETA: {progress}");
        assert_eq!(client.get("/v1/jobs").await.is(200).json()["data"][0]["progress"], progress);
        let shards = client.get(&format!("{path}/shards")).await.is(200).json();
        let percents = [first.shard, second.shard, 3].map(|shard| shards["data"][shard as usize]["percent"].as_u64());
        assert_eq!(percents, [Some(50), Some(99), None], "{shards}");
    }

    let client = cluster.client();
    let etag = before.header("etag").expect("an ETag");
    let now = client.send(Method::GET, &path, &[("if-none-match", etag)], None).await.is(200);
    let past = client.get(&format!("{path}?at={}", now.index())).await.is(200).json();
    assert_eq!((&past["progress"]["running"], &past["progress"]["percent"]), (&json!(2), &json!(0)), "{past}");

    let [_running, failing] = attempts;
    failing.failed("io", "disk error").await;
    let progress = progress_from(&client, &job, 0).await;
    assert_eq!(progress["percent"], 12, "a failed attempt must not count: {progress}");
}

#[tokio::test]
async fn furthest_work_attempt_counts_and_spot_checks_do_not() {
    let mut cluster = LocalCluster::start().await;
    let provider = cluster.provider().await;
    let token = cluster.agent_token(&provider).await;
    let (_, dir) = cluster.enrol(&token).await;
    let (anchor_dir, _) = enrolled(&mut cluster).await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(2, 1_000_000)).await;

    // An agent on probation returns one shard, and stalls on the other.
    let mut agent = ManualAgent::connect(&dir, 1).await;
    let mut done = agent.attempt().await;
    let checked = done.assign.lease;
    let (digest, result) = done.result();
    done.write(&result).await;
    done.response().await;
    let stalled = agent.attempt().await;

    // The anchor gets two attempts: a spot check of the finished shard once its result is signed, and a speculative
    // attempt at the stalled shard.
    let mut anchor = ManualAgent::connect(&anchor_dir, 2).await;
    agent.sign(checked, &digest).await;
    let mut attempts: Vec<Attempt> = Vec::new();
    for shard in [checked.shard, stalled.assign.lease.shard] {
        while attempts.iter().all(|attempt| attempt.assign.lease.shard != shard) {
            attempts.push(anchor.attempt().await);
        }
    }
    let claim = |lease: LeaseId| (lease, if lease.shard == checked.shard { 900 } else { 200 });
    anchor.report(&attempts.iter().map(|attempt| claim(attempt.assign.lease)).collect::<Vec<_>>()).await;
    assert_eq!(progress_from(&client, &job, 51).await["percent"], 60);
    agent.report(&[(stalled.assign.lease, 500)]).await;
    assert_eq!(progress_from(&client, &job, 61).await["percent"], 75);
}

/// Runs `null` shards, and counts how many run at once.
#[derive(Clone, Default)]
struct Concurrency {
    now: Arc<AtomicU32>,
    peak: Arc<AtomicU32>,
}

impl Executor for Concurrency {
    fn kind(&self) -> &str {
        "null"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        self.peak.fetch_max(self.now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        let result = forge_agent::executors::null::run(payload, host);
        self.now.fetch_sub(1, Ordering::SeqCst);
        result
    }
}

impl Concurrency {
    /// Starts an agent with 16 GiB of memory that runs only this executor.
    async fn start_agent(&self, cluster: &mut LocalCluster, cpus: u32) -> AgentHandle {
        let (dir, _) = enrolled(cluster).await;
        let registry = Registry::default().with(self.clone());
        let kinds = vec!["null".into()];
        let config = AgentConfig { cpus, memory_bytes: 16 << 30, kinds, registry, ..AgentConfig::new(&dir) };
        let agent = Fleet::default().start(config).await.expect("the agent starts");
        agent.ready().await.expect("the session is up");
        agent
    }

    async fn reaches(&self, count: u32) {
        until_true(&format!("{count} shards run at once"), async || self.now.load(Ordering::SeqCst) == count).await;
    }
}

#[tokio::test]
async fn agent_with_128_cpus_runs_100_long_shards_at_once() {
    let mut cluster = LocalCluster::start().await;
    let concurrency = Concurrency::default();
    let agent = concurrency.start_agent(&mut cluster, 128).await;
    let client = cluster.client();
    Job::submit(&client, null_job(100, LONG_US)).await;
    concurrency.reaches(100).await;
    let shown = client.get(&format!("/v1/agents/{}", agent.agent_id())).await.is(200).json();
    assert_eq!((&shown["reserved"]["cpus"], &shown["capacity"]["cpus"]), (&json!(100), &json!(128)), "{shown}");
    agent.stop();
}

#[tokio::test]
async fn shards_that_need_most_of_the_memory_run_one_at_a_time() {
    let mut cluster = LocalCluster::start().await;
    let concurrency = Concurrency::default();
    let agent = concurrency.start_agent(&mut cluster, 8).await;
    let client = cluster.client();
    let submit = async |sleep_us| {
        let mut request = null_job(4, sleep_us);
        request["requirements"] = json!({"cpus": 2, "memory_bytes": 14u64 << 30, "disk_bytes": 1 << 20});
        Job::submit(&client, request).await
    };
    submit(50_000).await.result(&client).await;
    assert_eq!(concurrency.peak.load(Ordering::SeqCst), 1);

    let long = submit(LONG_US).await;
    concurrency.reaches(1).await;
    let one = json!({"cpus": 2, "memory_bytes": 14u64 << 30, "gpus": 0, "disk_bytes": 1 << 20});
    let job = client.get(&format!("/v1/jobs/{}", long.id)).await.is(200).json();
    assert_eq!((&job["progress"]["running"], &job["shard_resources"]), (&json!(1), &one), "{job}");
    let shown = client.get(&format!("/v1/agents/{}", agent.agent_id())).await.is(200).json();
    assert_eq!((&shown["reserved"], &shown["kinds"]), (&one, &json!(["null"])), "{shown}");
    assert_eq!(shown["capacity"]["memory_bytes"], 16u64 << 30);
    agent.stop();
}

#[tokio::test]
async fn shard_that_is_running_whenever_its_agent_dies_fails_its_job() {
    let mut cluster = LocalCluster::start().await;
    let (dir, _) = enrolled(&mut cluster).await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(1, LONG_US)).await;
    for _ in 0..2 {
        let agent = cluster.run_agent(&dir).await;
        progress_from(&client, &job, 1).await;
        agent.kill().await.expect("the agent is running");
    }
    let _agent = cluster.run_agent(&dir).await;
    let finished = job.finished(&client).await;
    assert_eq!(finished["error"]["code"], "shard_crashed", "{finished}");
}

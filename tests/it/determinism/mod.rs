//! Results are bit-identical for a given spec, regardless of sharding, cluster size and crashes.

mod dishonest_agent;
mod jobs;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod older_cpu;

use bytes::Bytes;
use forge_adapters::Registry;
use forge_projections::replay::{Options, verify};
use forge_tests::{Job, LocalCluster, call_option_job, is_full, until, until_true};
use jobs::{Case, cases, cases_of_size, sharded, storms};
use serde_json::{Value, json};

/// Returns a job that runs long enough for the test to kill nodes and agents.
fn large() -> Value {
    monte_carlo_job(if is_full() { 40_000_000 } else { 800_000 })
}

fn monte_carlo_job(samples: u64) -> Value {
    let mut body = call_option_job(samples, Value::Null);
    body["spec"]["exact_tail"] = json!(false);
    body
}

async fn run(cluster: &LocalCluster, body: Value) -> Bytes {
    let client = cluster.client();
    Job::submit(&client, body).await.result(&client).await
}

#[tokio::test]
async fn result_is_independent_of_shard_size_and_node_count() {
    let mut one = LocalCluster::start().await;
    one.start_agents(2, 2).await;
    // Few enough for shards of a single sample.
    let samples = if is_full() { 600 } else { 150 };
    let reference = run(&one, call_option_job(samples, Value::Null)).await;
    let document: Value = serde_json::from_slice(&reference).expect("a result is JSON");
    assert_eq!((document["kind"].as_str(), document["samples"].as_u64()), (Some("monte_carlo"), Some(samples)));
    for cells in [json!(1), json!(7), json!(64)] {
        assert_eq!(
            run(&one, call_option_job(samples, cells.clone())).await,
            reference,
            "{cells} cells per shard on one node"
        );
    }
    let mut three = LocalCluster::start_three().await;
    three.start_agents(3, 1).await;
    for cells in [Value::Null, json!(7), json!(64)] {
        assert_eq!(
            run(&three, call_option_job(samples, cells.clone())).await,
            reference,
            "{cells} cells per shard on three nodes"
        );
    }
}

#[tokio::test]
async fn results_of_every_kind_are_independent_of_sharding() {
    let mut cluster = LocalCluster::start().await.with_software();
    cluster.start_agents(1, 2).await;
    for Case { name, jobs } in cases_of_size(&cluster.client(), 64).await {
        let reference = run(&cluster, jobs[0].clone()).await;
        assert_eq!(run(&cluster, jobs[3].clone()).await, reference, "{name}");
    }
}

#[tokio::test]
async fn result_is_unaffected_by_crashes() {
    let mut one = LocalCluster::start().await;
    one.start_agents(1, 2).await;
    let reference = run(&one, large()).await;
    drop(one);

    let mut three = LocalCluster::start_three().await;
    let agents = three.start_agents(3, 1).await;
    let client = three.client();
    let job = Job::submit(&client, sharded(large(), json!(5000))).await;
    until_true("the job is running", async || job.completed(&client).await >= 20).await;
    let leader = three.leader().await;
    three.kill_agent(&agents[0]).await;
    three.kill_node(&leader).await;
    three.leader().await;
    let client = three.client();
    assert_eq!(job.result(&client).await, reference);
    let log = three.export(&client).await;
    let report = verify(&log, &Registry, Options { recheck: true, ..Options::default() });
    assert_eq!(report.fault, None, "the log must replay byte for byte");
    assert_eq!(report.ledger_sum(), 0);
}

/// Runs two jobs with a single long shard each: one stores its results in the log, the other in blobs.
#[tokio::test]
#[ignore = "needs shards that compute for seconds"]
async fn shard_resumes_from_the_checkpoint_of_a_dead_agent() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(3, 1).await;
    let client = cluster.client();
    let (samples, members): (u64, u64) = if is_full() { (400_000_000, 200_000) } else { (40_000_000, 8_000) };
    let cases = [(monte_carlo_job(samples), samples), (storms(&client, members).await, members + 1)];
    let mut jobs = Vec::new();
    for (body, cells) in &cases {
        let mut body = sharded(body.clone(), json!(cells));
        // With verification enabled, only checkpoints from anchors are used.
        body["verify"] = json!({"mode": "none"});
        // This rules out speculative attempts. On a busy machine one starts before the first checkpoint, and would finish
        // the shard without resuming it.
        body["limits"] = json!({"max_concurrency": 1});
        jobs.push(Job::submit(&client, body).await);
    }
    let events = async |job: &Job, kind: &str| {
        let path = format!("/v1/events?subject={}&type={kind}", job.id);
        client.get(&path).await.is(200).json()["data"].as_array().expect("a list").clone()
    };
    for job in &jobs {
        let agent = until("the shard has a checkpoint", async || {
            events(job, "checkpoint.received").await.first()?["data"]["agent"].as_str().map(str::to_owned)
        });
        cluster.kill_agent(&agent.await).await;
    }
    for (job, (body, cells)) in jobs.iter().zip(&cases) {
        let result = job.result(&client).await;
        let checkpoints = events(job, "checkpoint.received").await;
        let resumed = events(job, "shard.resumed").await;
        assert!(!resumed.is_empty(), "the shard never resumed: {:?}", events(job, "shard.assigned").await);
        let first_attempt =
            checkpoints.iter().filter(|event| event["data"]["attempt"] == resumed[0]["data"]["attempt"]);
        let from = resumed.first().and_then(|event| event["data"]["from"].as_u64());
        assert!(from.is_some_and(|from| from >= cells / 16), "{resumed:?}");
        let last = first_attempt.filter_map(|event| event["data"]["cells"].as_u64()).max();
        assert_eq!(from, last, "the shard must resume from the last checkpoint");
        let again = run(&cluster, sharded(body.clone(), json!(cells.div_ceil(8)))).await;
        assert_eq!(again, result, "the result must match a run with eight shards");
    }
    let log = cluster.export(&client).await;
    let report = verify(&log, &Registry, Options { recheck: true, ..Options::default() });
    assert_eq!(report.fault, None, "the checkpoints in the log must pass their checks on replay");
}

/// Maximum number of reductions that can be paused at once: a hub runs at most six effects per project concurrently.
const PAUSED_MAX: usize = 6;

/// Runs a job of each kind with several shardings. The leader is killed after the first reductions but before their
/// results are recorded, and an agent is killed while computing a shard.
#[tokio::test]
#[ignore = "runs every kind several times, in many shards"]
async fn results_of_every_kind_are_unaffected_by_crashes() {
    let mut one = LocalCluster::start().await.with_software();
    one.start_agents(2, 1).await;
    let client = one.client();
    let mut references = Vec::new();
    for Case { name, jobs } in cases(&client).await {
        references.push((name, run(&one, jobs[0].clone()).await));
    }
    drop(one);

    let mut three = LocalCluster::start_three().await.with_software();
    let mut agents = three.start_agents(4, 1).await;
    let leader = three.leader().await;
    three.pause_reductions(&leader);
    let client = three.client();
    let cases = cases(&client).await;
    let mut submitted = Vec::new();
    for Case { name, jobs } in cases.iter().take(PAUSED_MAX) {
        submitted.push((*name, Job::submit(&client, jobs[1].clone()).await));
    }
    for (name, job) in &submitted {
        let reduction = format!("{}:reduce", job.id);
        until_true(&format!("{name} is reduced"), async || three.paused_reductions(&leader).contains(&reduction)).await;
        let state = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).text("state");
        assert_eq!(state, "reducing", "{name}");
    }
    three.kill_node(&leader).await;
    three.leader().await;

    let client = three.client();
    for Case { name, jobs } in &cases {
        // The first two shardings of each job have been run already. Submit the last one now, or all with
        // `FORGE_FULL=1`.
        let variant_count = if is_full() { jobs.len() } else { 1 };
        for job in jobs.iter().rev().take(variant_count) {
            submitted.push((*name, Job::submit(&client, job.clone()).await));
        }
    }
    let victim = agents.remove(0);
    until("the agent holds a lease", async || {
        let agent = client.get(&format!("/v1/agents/{victim}")).await.is(200).json();
        agent["leases"].as_u64().filter(|leases| *leases > 0)
    })
    .await;
    three.kill_agent(&victim).await;
    for (name, job) in submitted {
        let reference = references.iter().find(|(n, _)| *n == name).expect("every case has a reference");
        assert_eq!(job.result(&client).await, reference.1, "{name}");
    }
}

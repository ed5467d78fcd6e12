//! A result's bytes depend on the spec alone, not on shards, nodes or crashes.

mod convicted;
mod jobs;

use bytes::Bytes;
use forge_adapters::Registry;
use forge_projections::replay::{Options, verify};
use forge_tests::*;
use jobs::{Case, cases, cut, storms};
use serde_json::{Value, json};

/// Samples of a job that is small enough for shards of one sample.
const SMALL: u64 = 600;

/// A job that is long enough to kill nodes and agents while it runs.
fn large() -> Value {
    of_many(if is_full() { 40_000_000 } else { 2_000_000 })
}

fn of_many(samples: u64) -> Value {
    let mut body = call_option_job(samples, Value::Null);
    body["spec"]["exact_tail"] = json!(false);
    body
}

async fn run(cluster: &LocalCluster, body: Value) -> Bytes {
    let client = cluster.client();
    Job::submit(&client, body).await.result(&client).await
}

#[tokio::test]
async fn shard_size_and_number_of_nodes_do_not_show() {
    let mut one = LocalCluster::start().await;
    one.start_agents(2, 2).await;
    let reference = run(&one, call_option_job(SMALL, Value::Null)).await;
    let document: Value = serde_json::from_slice(&reference).expect("a result is JSON");
    assert_eq!((document["kind"].as_str(), document["samples"].as_u64()), (Some("monte_carlo"), Some(SMALL)));
    for cells in [json!(1), json!(7), json!(64)] {
        assert_eq!(
            run(&one, call_option_job(SMALL, cells.clone())).await,
            reference,
            "{cells} cells a shard on one node"
        );
    }
    let mut three = LocalCluster::start_three().await;
    three.start_agents(3, 1).await;
    for cells in [Value::Null, json!(7), json!(64)] {
        assert_eq!(
            run(&three, call_option_job(SMALL, cells.clone())).await,
            reference,
            "{cells} cells a shard on three nodes"
        );
    }
}

#[tokio::test]
async fn who_died_does_not_show() {
    let mut one = LocalCluster::start().await;
    one.start_agents(1, 2).await;
    let reference = run(&one, large()).await;
    drop(one);

    let mut three = LocalCluster::start_three().await;
    let agents = three.start_agents(3, 1).await;
    let client = three.client();
    let job = Job::submit(&client, cut(large(), json!(5000))).await;
    until("the job is under way", async || (job.verified(&client).await >= 20).then_some(())).await;
    let leader = three.leader().await;
    three.kill_agent(&agents[0]).await;
    three.kill_node(&leader).await;
    three.leader().await;
    let client = three.client();
    assert_eq!(job.result(&client).await, reference);
    let log = three.export(&client).await;
    let report = verify(&log, &Registry, Options { recheck: true, ..Options::default() });
    assert_eq!(report.fault, None, "the log of all this is derived again to the byte");
    assert_eq!(report.ledger_sum(), 0);
}

/// Two jobs with a single long shard each: one with results in the log, the other with results in blobs.
#[tokio::test]
async fn a_shard_goes_on_where_an_agent_that_died_left_it() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(3, 1).await;
    let client = cluster.client();
    let (samples, members): (u64, u64) = if is_full() { (400_000_000, 200_000) } else { (8_000_000, 8_000) };
    let cases = [(of_many(samples), samples), (storms(&client, members).await, members + 1)];
    let mut jobs = Vec::new();
    for (body, cells) in &cases {
        let mut body = cut(body.clone(), json!(cells));
        // Where results are checked, only checkpoints of anchors count.
        body["verify"] = json!({"mode": "none"});
        jobs.push(Job::submit(&client, body).await);
    }
    let events = async |job: &Job, kind: &str| {
        let path = format!("/v1/jobs/{}/events?type={kind}", job.id);
        client.get(&path).await.is(200).json()["data"].as_array().expect("a list").clone()
    };
    for job in &jobs {
        let agent = until("its only shard left a checkpoint", async || {
            events(job, "checkpoint.received").await.first()?["data"]["agent"].as_str().map(str::to_owned)
        });
        cluster.kill_agent(&agent.await).await;
    }
    for (job, (body, cells)) in jobs.iter().zip(&cases) {
        let result = job.result(&client).await;
        let left = events(job, "checkpoint.received").await;
        let resumed = events(job, "shard.resumed").await;
        let of_first = left.iter().filter(|event| event["data"]["attempt"] == resumed[0]["data"]["attempt"]);
        let from = resumed.first().and_then(|event| event["data"]["from"].as_u64());
        assert!(from.is_some_and(|from| from >= cells / 16), "{resumed:?}");
        let last = of_first.filter_map(|event| event["data"]["cells"].as_u64()).max();
        assert_eq!(from, last, "it goes on behind the last one");
        let again = run(&cluster, cut(body.clone(), json!(cells.div_ceil(8)))).await;
        assert_eq!(again, result, "to the bits of a run in eight shards");
    }
    let log = cluster.export(&client).await;
    let report = verify(&log, &Registry, Options { recheck: true, ..Options::default() });
    assert_eq!(report.fault, None, "the checkpoints of the log pass their checks again");
}

/// Reductions that can be paused at once: a hub runs at most six effects of a project concurrently.
const HELD_MAX: usize = 6;

/// Runs a job of each kind, cut into shards in several ways. The leader is killed after the first reductions, before their results
/// are recorded, and an agent is killed while it computes a shard.
#[tokio::test]
async fn who_died_does_not_show_in_any_adapter() {
    let mut one = LocalCluster::start().await;
    one.start_agents(2, 1).await;
    let client = one.client();
    let mut references = Vec::new();
    for Case { name, jobs } in cases(&client).await {
        references.push((name, run(&one, jobs[0].clone()).await));
    }
    drop(one);

    let mut three = LocalCluster::start_three().await;
    let mut agents = three.start_agents(4, 1).await;
    let leader = three.leader().await;
    three.pause_reductions(&leader);
    let client = three.client();
    let cases = cases(&client).await;
    let mut submitted = Vec::new();
    for Case { name, jobs } in cases.iter().take(HELD_MAX) {
        submitted.push((*name, Job::submit(&client, jobs[1].clone()).await));
    }
    for (name, job) in &submitted {
        let reduction = format!("{}:reduce:1", job.id);
        until(&format!("{name} is reduced"), async || {
            three.paused_reductions(&leader).contains(&reduction).then_some(())
        })
        .await;
        let state = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).text("state");
        assert_eq!(state, "reducing", "{name}");
    }
    three.kill_node(&leader).await;
    three.leader().await;

    let client = three.client();
    for Case { name, jobs } in &cases {
        // The first two ways ran above.
        let ways = if is_full() { jobs.len() } else { 1 };
        for job in jobs.iter().rev().take(ways) {
            submitted.push((*name, Job::submit(&client, job.clone()).await));
        }
    }
    let dying = agents.remove(0);
    until("an agent that will die is at work", async || {
        let agent = client.get(&format!("/v1/agents/{dying}")).await.is(200).json();
        agent["leases"].as_u64().filter(|leases| *leases > 0)
    })
    .await;
    three.kill_agent(&dying).await;
    for (name, job) in submitted {
        let reference = references.iter().find(|(n, _)| *n == name).expect("each has a reference");
        assert_eq!(job.result(&client).await, reference.1, "{name}");
    }
}

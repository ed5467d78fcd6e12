//! Pruning takes effect on every node, and reads of pruned history fail clearly.

use forge_tests::{Client, EventStream, Job, LocalCluster, null_job, until, until_true};
use serde_json::json;

async fn wait_until_pruned(client: &Client, last: u64) {
    let is_pruned = async || client.get("/v1/log/pruning").await.is(200).json()["pruned_index"] == last;
    until_true("the node has pruned", is_pruned).await;
}

/// Runs a job and retires it. Later jobs stay in the state.
async fn retired_job(client: &Client) -> Job {
    let retire_after = async |delay: &str| {
        let body = Some(json!({"retire_after": delay}));
        client.send(reqwest::Method::PATCH, "/v1/cluster/retention", &[], body).await.is(200);
    };
    retire_after("0s").await;
    let job = Job::submit(client, null_job(1, 0)).await;
    let retirements = async || client.get("/v1/events?type=job.retired").await.is(200).json();
    until_true("the job has retired", async || retirements().await["data"][0].is_object()).await;
    retire_after("1h").await;
    job
}

#[tokio::test]
async fn pruned_history_is_gone_from_every_node_and_the_rest_is_intact() {
    let mut cluster = LocalCluster::start_with("[testing]\nsegment_events = 8\n".into(), Vec::new()).await;
    let follower = cluster.add_node().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client_of("n1");
    let retired = retired_job(&client).await;
    let retired_result = retired.result(&client).await;
    let job = Job::submit(&client, null_job(4, 0)).await;
    let result = job.result(&client).await;
    let finished = client.get("/v1/cluster").await.index();
    let prunable = until("the job's events are archived", async || {
        cluster.provider().await;
        let status = client.get("/v1/log/pruning?before=2999-01-01").await.is(200).json();
        if status["prunable"]["last"].as_u64() > Some(finished) { Some(status["prunable"].clone()) } else { None }
    })
    .await;
    let last = prunable["last"].as_u64().expect("an index");
    let head = client.get(&format!("/v1/log?from={last}&limit=1")).await.is(200).json()["data"][0]["hash"].take();
    let other = client.get("/v1/log?from=1&limit=1").await.is(200).json()["data"][0]["hash"].take();
    let state = client.get(&format!("/v1/state/digest?at={last}")).await.is(200).json();
    let statement = client.get("/v1/ledger/statements").await.is(200).json();

    let prune = async |first: u64, last: u64, head: &serde_json::Value| {
        client.post("/v1/log/pruning", json!({"first": first, "last": last, "head": head})).await
    };
    for (first, last, head) in [(2, last, &head), (1, last - 1, &head), (1, last, &other)] {
        assert_eq!(prune(first, last, head).await.is(409).problem(), "invalid_transition", "{first} to {last}");
    }
    prune(1, last, &head).await.is(200);
    wait_until_pruned(&client, last).await;
    // A restart empties the cache of past states.
    cluster.kill_node(&follower).await;
    cluster.start_node(&follower).await;
    until_true("the two nodes have a quorum", async || client.get("/v1/cluster").await.status == 200).await;
    let joiner = cluster.add_node().await;

    for node in ["n1", &follower, &joiner] {
        let client = cluster.client_of(node);
        wait_until_pruned(&client, last).await;
        let is_complete = async || client.get("/v1/cluster").await.is(200).json()["incomplete"] == false;
        until_true("the node has the remaining log", is_complete).await;
        let first_segment = format!("{}/log/archive/{:020}.segment", cluster.data_dir(node), 1);
        until("the segment is deleted", async || std::fs::metadata(&first_segment).err()).await;
        for path in [
            format!("/v1/state/digest?at={}", last - 1),
            format!("/v1/log?from={last}&limit=1"),
            format!("/v1/events?after={}", last - 1),
            format!("/v1/events?subject={}&type=job.submitted", job.id),
            format!("/v1/jobs/{}/audit", job.id),
            format!("/v1/jobs/{}/audit", retired.id),
            "/v1/log/export?from=1".into(),
            "/v1/jobs?at=2020-01-01".into(),
            "/v1/ledger/statements?from=2020-01-01".into(),
        ] {
            let response = client.get(&path).await.is(410);
            assert_eq!((response.problem(), &response.json()["pruned_index"]), ("history_pruned".into(), &json!(last)));
        }
        assert_eq!(client.get(&format!("/v1/state/digest?at={last}")).await.is(200).json(), state, "{node}");
        for path in ["/v1/events", "/v1/log"] {
            let first = client.get(path).await.is(200).json()["data"][0].clone();
            assert_eq!(first["index"], last + 1, "{node}{path}: {first}");
        }
        let now = client.get("/v1/ledger/statements").await.is(200).json();
        assert_eq!((&now["opening"], &now["closing"]), (&statement["closing"], &statement["closing"]), "{now}");
        let shards = client.get(&format!("/v1/jobs/{}/shards", job.id)).await.is(200).json();
        assert_eq!(shards["data"][0]["attempts_complete"], false, "{shards}");
        assert_eq!(job.result(&client).await, result);
        // The retired job's events were pruned before the last node joined. That node can serve its result only if
        // snapshots include retired jobs.
        assert_eq!(retired.result(&client).await, retired_result, "{node}");
        let path = format!("/v1/events?subject={}&until=terminal", job.id);
        EventStream::open(&client, &path, None).await.until("end").await;
    }
}

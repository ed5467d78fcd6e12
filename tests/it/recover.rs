//! Disaster recovery from a single surviving node after the quorum is lost.

use forge_adapters::Registry;
use forge_projections::replay::{Options, verify};
use forge_tests::{Job, LocalCluster, PROJECT, null_job, until};
use reqwest::Method;
use serde_json::json;

#[tokio::test]
async fn sole_survivor_is_recovered_and_its_log_verifies() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_agents(1, 2).await;
    let before = Job::submit(&cluster.client(), null_job(20, 0)).await;
    let result = before.result(&cluster.client()).await;
    let survivor = cluster.follower().await;
    let mut lost = cluster.running_nodes();
    lost.retain(|node| *node != survivor);
    // Stop the node that will survive, and run another job without it. After the recovery, the agent has then delivered
    // results that the cluster knows nothing of.
    cluster.client_of(&survivor).get("/v1/jobs").await.is(200);
    cluster.kill_node(&survivor).await;
    cluster.leader().await;
    let forgotten = Job::submit(&cluster.client(), null_job(20, 0)).await;
    forgotten.result(&cluster.client()).await;
    let seen = cluster.client().get("/v1/jobs").await.is(200).index();
    for node in &lost {
        cluster.destroy_node(node).await;
    }
    assert_eq!(cluster.recover(&survivor, false).await, Ok(lost));
    cluster.start_node(&survivor).await;
    cluster.leader().await;

    let client = cluster.client();
    assert_eq!(before.result(&client).await, result);
    // The agent connects to the remaining node, which still knows its key.
    Job::submit(&client, null_job(20, 0)).await.result(&client).await;
    client.get(&format!("/v1/jobs/{}", forgotten.id)).await.is(404);
    client.send(Method::GET, "/v1/jobs", &[("forge-min-index", &*seen.to_string())], None).await.is(200);
    for list in ["/v1/log?limit=50", "/v1/log?limit=50&order=desc", "/v1/events?limit=50&order=desc"] {
        let mut types = String::new();
        let mut page = client.get(list).await.is(200).json();
        for _ in 0..100 {
            types.extend(page["data"].as_array().into_iter().flatten().filter_map(|event| event["type"].as_str()));
            let Some(token) = page["next_page_token"].as_str() else { break };
            page = client.get(&format!("{list}&page_token={token}")).await.is(200).json();
        }
        let counts = ["prices.changed", "cluster.recovered", "job.succeeded"].map(|name| types.matches(name).count());
        assert_eq!(counts, [1, 1, 2], "{list} must cross the skipped indices");
    }
    let log = cluster.export(&client).await;
    let report = verify(&log, &Registry, Options { recheck: true, ..Options::default() });
    assert_eq!(report.fault, None);
    let joiner = cluster.add_node().await;
    cluster.add_node().await;
    let joiner = cluster.client_of(&joiner);
    let counted = until("the new node counts events", async || {
        let metrics = String::from_utf8_lossy(&joiner.get("/metrics").await.is(200).bytes).into_owned();
        let count = metrics.lines().find_map(|line| line.strip_prefix("forge_events_total "))?;
        count.parse::<u64>().ok().filter(|count| *count > 0)
    })
    .await;
    assert!(counted < 1_000_000, "{counted} includes the skipped indices");
    let status = cluster.client().get("/v1/cluster").await.is(200).json();
    assert_eq!(status["members"].as_array().map(Vec::len), Some(3), "{status}");
}

#[tokio::test]
async fn live_cluster_is_not_recovered_and_removed_nodes_cannot_rejoin() {
    let mut cluster = LocalCluster::start_three().await;
    let survivor = cluster.follower().await;
    let mut old = cluster.running_nodes();
    old.retain(|node| *node != survivor);
    cluster.kill_node(&survivor).await;
    let rejected = cluster.recover(&survivor, false).await.expect_err("the other nodes are running");
    assert!(old.iter().all(|node| rejected.contains(node.as_str())), "{rejected}");
    cluster.start_node(&survivor).await;
    cluster.leader().await;
    cluster.kill_node(&survivor).await;

    for node in &old {
        cluster.kill_node(node).await;
    }
    assert_eq!(cluster.recover(&survivor, true).await, Ok(old.clone()));
    cluster.start_node(&survivor).await;
    cluster.leader().await;
    // The two old nodes are a majority of the old cluster and could elect a leader.
    for node in &old {
        cluster.start_node(node).await;
    }
    for node in &old {
        cluster.wait_for_exit(node).await;
    }
    cluster.client_of(&survivor).post("/v1/projects", json!({"name": "x"})).await.is(201);
    cluster.kill_node(&survivor).await;
    cluster.recover(&survivor, false).await.expect_err("the recovered cluster has no lost nodes");
}

#[tokio::test]
async fn single_node_recovers_from_a_disk_failure() {
    let mut cluster = LocalCluster::start().await;
    let project = cluster.client().post("/v1/projects", json!({"name": "kept"})).await.is(201).text("id");
    cluster.kill_node("n1").await;
    let marker = format!("{}/log/poisoned", cluster.data_dir("n1"));
    std::fs::write(&marker, "an fsync failed").expect("write the poison marker");
    let rejected = cluster.failing_start("n1", Vec::new()).await;
    assert!(rejected.contains("an fsync failed"), "{rejected}");
    assert_eq!(cluster.recover("n1", false).await, Ok(Vec::new()));
    cluster.start_node("n1").await;
    cluster.leader().await;
    cluster.client().get(&format!("/v1/projects/{project}")).await.is(200);
    assert!(!std::path::Path::new(&marker).exists(), "the poison marker was not removed");
}

#[tokio::test]
async fn files_of_a_job_whose_deletion_was_lost_can_be_deleted() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client();
    client.send(Method::PATCH, "/v1/cluster/retention", &[], Some(json!({"retire_after": "0s"}))).await.is(200);
    let spec = json!({"argv": ["seq", "100000"], "stdout": "numbers"});
    let job = json!({"kind": "command", "spec": spec, "requirements": {"memory_bytes": 64 << 20}});
    let path = format!("/v1/jobs/{}", Job::submit(&client, job).await.id);
    let has_retired = async || client.get("/v1/events?type=job.retired").await.json()["data"].get(0).map(|_| ());
    until("the job retires", has_retired).await;

    // Roll back only the log, so that `jobs.redb` has seen a deletion that the recovery loses.
    let log = format!("{}/log", cluster.data_dir("n1"));
    let earlier = format!("{log}.earlier");
    cluster.drain_node("n1").await;
    assert!(std::process::Command::new("cp").args(["-a", &log, &earlier]).status().expect("run cp").success());
    cluster.start_node("n1").await;
    cluster.leader().await;
    cluster.client().delete(&path).await.is(204);
    cluster.drain_node("n1").await;
    std::fs::remove_dir_all(&log).expect("remove the log");
    std::fs::rename(&earlier, &log).expect("put the earlier log back");
    assert_eq!(cluster.recover("n1", true).await, Ok(Vec::new()));
    cluster.start_node("n1").await;
    cluster.leader().await;

    let client = cluster.client();
    let quota = format!("/v1/projects/{PROJECT}/quota");
    client.get(&path).await.is(404);
    assert_ne!(client.get(&quota).await.is(200).json()["used"]["blob_count"], 0);
    client.delete(&path).await.is(204);
    assert_eq!(client.get(&quota).await.is(200).json()["used"]["blob_count"], 0);
    client.delete(&path).await.is(404);
}

//! Cluster membership and failover: adding, replacing and losing nodes, and changing the leader.

use forge_hub::cluster::join::JoinError;
use forge_hub::node::init::{self, InitError, Settings};
use forge_hub::node::restore;
use forge_hub::storage::backup::BackupFolder;
use forge_tests::{Client, Job, LocalCluster, is_full, null_job, put_blob, until, until_true};
use futures::StreamExt;
use serde_json::{Value, json};

/// Returns the index and digest of a node's state, at `index` or later.
async fn digest(cluster: &LocalCluster, node: &str, index: u64) -> (u64, String) {
    let headers = [("forge-min-index", &*index.to_string())];
    let response = cluster.client_of(node).send(reqwest::Method::GET, "/v1/state/digest", &headers, None).await.is(200);
    assert_eq!(response.header("forge-node"), Some(node), "the request was forwarded to another node");
    (response.json()["index"].as_u64().expect("an index"), response.text("digest"))
}

/// Asserts that all running nodes have the same state and the same log.
async fn assert_replicas_agree(cluster: &LocalCluster) {
    // Nodes may apply events between requests, so retry until all report the same index.
    until_true("all nodes report the same index", async || {
        let index = cluster.client().get("/v1/jobs").await.index();
        let mut seen = Vec::new();
        for node in cluster.running_nodes() {
            seen.push(digest(cluster, &node, index).await);
        }
        let is_same_index = seen.iter().all(|(i, _)| *i == seen[0].0);
        if is_same_index {
            assert!(seen.iter().all(|(_, d)| *d == seen[0].1), "{seen:?}");
        }
        is_same_index
    })
    .await;
    let to = cluster.client().get("/v1/jobs").await.index();
    let path = format!("/v1/log/export?to={to}");
    let headers = [("forge-min-index", &*to.to_string())];
    let mut exports = Vec::new();
    for node in cluster.running_nodes() {
        let response = cluster.client_of(&node).send(reqwest::Method::GET, &path, &headers, None).await;
        exports.push(response.is(200).bytes.clone());
    }
    assert!(exports.iter().all(|e| *e == exports[0] && e.len() > 500), "exports of the same range must be identical");
}

#[tokio::test]
async fn one_node_grows_to_three_and_keeps_its_log() {
    let mut cluster = LocalCluster::start().await;
    let before = Job::submit(&cluster.client(), null_job(3, 0)).await;
    let log = cluster.export(&cluster.client()).await;
    cluster.add_node().await;
    cluster.add_node().await;
    assert_eq!(cluster.running_nodes(), ["n1", "n2", "n3"]);
    let grown = cluster.export(&cluster.client_of("n3")).await;
    // The earlier export must be a prefix of the new one, except for its trailer, which contains the event count and
    // lies within the last 128 bytes.
    let kept = log.len() - 128;
    assert_eq!(grown[..kept], log[..kept]);
    cluster.start_agents(2, 2).await;
    before.result(&cluster.client_of("n2")).await;
    let status = cluster.client_of("n3").get("/v1/cluster").await.is(200).json();
    assert_eq!((status["quorum"]["size"].as_u64(), status["members"].as_array().map(Vec::len)), (Some(2), Some(3)));
    assert_replicas_agree(&cluster).await;
}

#[tokio::test]
async fn join_token_is_single_use() {
    let mut cluster = LocalCluster::start().await;
    let token = cluster.client().post("/v1/cluster/members", json!({})).await.is(201).text("token");
    cluster.add_node_with(&token).await;
    let dir = cluster.new_dir();
    let settings = Settings::default();
    let joined = init::join(&dir, &token.parse().expect("a token"), settings).await;
    assert!(matches!(joined, Err(InitError::Join(JoinError::Spent))), "{joined:?}");
    let left = std::fs::read_dir(&dir).expect("a directory").flatten().map(|entry| entry.file_name());
    assert_eq!(Vec::from_iter(left), ["joining"], "a rejected join leaves only the mark of its attempt");
    let members = cluster.client().get("/v1/cluster").await.is(200).json()["members"].clone();
    assert_eq!(members.as_array().map(Vec::len), Some(2));
}

/// Returns a member's status as reported by the node `via`.
async fn member(cluster: &LocalCluster, via: &str, node: &str) -> Value {
    let status = cluster.client_of(via).get("/v1/cluster?consistency=local").await.is(200).json();
    let found = status["members"].as_array().and_then(|all| all.iter().find(|m| m["id"] == node).cloned());
    found.unwrap_or_default()
}

/// Writes through one node until `seen` returns true. Every write must succeed.
async fn write_until(cluster: &LocalCluster, via: &str, what: &str, mut seen: impl AsyncFnMut() -> bool) {
    let client = cluster.client_of(via);
    until_true(what, async || {
        client.post("/v1/projects", json!({"name": "x"})).await.is(201);
        seen().await
    })
    .await;
}

#[tokio::test]
async fn second_node_votes_once_it_has_caught_up_and_can_recover_every_write() {
    let mut cluster = LocalCluster::start().await;
    let token = cluster.client().post("/v1/cluster/members", json!({})).await.is(201).text("token");
    let second = cluster.create_node(&token).await;
    // The node was admitted but never started.
    write_until(&cluster, "n1", "the node that never started is marked lost", async || {
        member(&cluster, "n1", &second).await["state"] == "lost"
    })
    .await;
    assert_eq!(member(&cluster, "n1", &second).await["role"], "learner");
    cluster.start_node(&second).await;
    cluster.wait_for_voter(&second).await;
    let client = cluster.client_of("n1");
    let status = client.get("/v1/cluster").await.is(200).json();
    assert_eq!(status["quorum"]["size"], 2, "{status}");
    assert!(status["warnings"].to_string().contains("need each other"), "{status}");

    let digest = forge_event::Digest::of(b"kept").to_string();
    put_blob(&client, &digest, b"kept".to_vec()).await;
    cluster.destroy_node("n1").await;
    cluster.kill_node(&second).await;
    assert_eq!(cluster.recover(&second, false).await, Ok(vec!["n1".to_owned()]));
    cluster.start_node(&second).await;
    cluster.leader().await;
    assert_eq!(cluster.client_of(&second).get(&format!("/v1/blobs/{digest}")).await.is(200).bytes, "kept");
}

#[tokio::test]
async fn every_node_reports_lost_members_and_its_readiness() {
    let mut cluster = LocalCluster::start_three().await;
    let lost = cluster.follower().await;
    cluster.kill_node(&lost).await;
    for node in cluster.running_nodes() {
        until_true(&format!("{node} marks {lost} as lost"), async || {
            member(&cluster, &node, &lost).await["state"] == "lost"
        })
        .await;
        cluster.client_of(&node).get("/readyz").await.is(200);
    }
    cluster.start_node(&lost).await;
    for node in cluster.running_nodes() {
        until_true(&format!("{node} marks {lost} as healthy"), async || {
            member(&cluster, &node, &lost).await["state"] == "healthy"
        })
        .await;
    }
    let last = cluster.leader().await;
    for node in cluster.running_nodes().into_iter().filter(|node| *node != last) {
        cluster.kill_node(&node).await;
    }
    // Raft still considers the surviving node the leader, so the readiness check has to notice the lost majority
    // itself.
    until_true("a leader without a majority is not ready", async || {
        cluster.client_of(&last).get("/readyz").await.status == 503
    })
    .await;
    let status = cluster.client_of(&last).get("/v1/cluster?consistency=local").await.is(200).json();
    assert!(status["leader"].is_null(), "{status}");
    assert_local_backup_restores(&cluster.client_of(&last)).await;
}

/// Takes a backup of a node that has no blobs, archive segments or leader.
async fn assert_local_backup_restores(client: &Client) {
    let [backups, scratch] = [(); 2].map(|()| tempfile::tempdir().expect("create temp dir"));
    let folder = BackupFolder::lock(backups.path()).expect("lock");
    let mut receiver = folder.receive().expect("start a backup");
    receiver.push(&client.get("/v1/backup?consistency=local").await.is(200).bytes).expect("receive");
    let backup = folder.check(receiver).expect("the backup is complete");
    restore::verify(&backup, scratch.path()).await.expect("the backup restores to the node's state");
    let metrics = String::from_utf8_lossy(&client.get("/metrics").await.is(200).bytes).into_owned();
    let sent = metrics.lines().find_map(|line| line.strip_prefix("forge_backup_sent_timestamp_seconds "));
    assert!(sent.is_some_and(|seconds| seconds != "0"), "{sent:?}");
}

#[tokio::test]
async fn persistent_condition_is_logged_once() {
    // The default log filter of `forge hub start`.
    let environment = vec![("FORGE_TEST_LOG".to_owned(), "info,audit=warn,openraft=off".to_owned())];
    let mut cluster = LocalCluster::start_with(String::new(), environment).await;
    cluster.add_node().await;
    cluster.add_node().await;
    let leader = cluster.leader().await;
    let others: Vec<String> = cluster.running_nodes().into_iter().filter(|node| *node != leader).collect();
    let file = format!("{}/stderr.log", cluster.data_dir(&leader));
    let read_log = || std::fs::read_to_string(&file).expect("read the node's stderr");
    let before = read_log().len();
    for node in &others {
        cluster.kill_node(node).await;
    }
    let client = cluster.client_of(&leader);
    // The request fails after a few seconds, during which the leader keeps retrying.
    let (status, _) = tokio::join!(
        async { client.post("/v1/projects", json!({"name": "x"})).await.status },
        until_true("the leader marks both followers as lost", async || {
            let one = member(&cluster, &leader, &others[0]).await;
            let two = member(&cluster, &leader, &others[1]).await;
            one["state"] == "lost" && two["state"] == "lost"
        })
    );
    assert!(matches!(status, 503 | 504), "a write without a majority got {status}");
    for node in &others {
        cluster.start_node(node).await;
    }
    cluster.leader().await;
    client.post_with_retry("/v1/projects", "after", json!({"name": "y"})).await.is(201);
    let output = &read_log()[before..];
    let count = |what: &str| output.lines().filter(|line| line.contains(what)).count();
    assert_eq!(count("node is unreachable"), 2, "{output}");
    // On a slow disk, the leader may become unable to commit several times. It must log that once each time, so every
    // such line but the last is followed by a recovery.
    assert!(count("leader cannot commit batches") <= count("leader is committing batches again") + 1, "{output}");
    assert!(output.lines().count() < 30, "{output}");
}

#[tokio::test]
async fn any_node_serves_any_request() {
    let mut cluster = LocalCluster::start_three().await;
    let follower = cluster.follower().await;
    let client = cluster.client_of(&follower);
    cluster.start_agents(1, 2).await;
    let created = client.post("/v1/jobs", null_job(5, 0)).await.is(201);
    assert_eq!(created.header("forge-node"), Some(&*follower));
    let job = Job { id: created.text("id") };
    // Read your writes, on the same node and on the others.
    let index = created.index().to_string();
    for node in cluster.running_nodes() {
        let path = format!("/v1/jobs/{}?consistency=local", job.id);
        let on_node = cluster.client_of(&node);
        on_node.send(reqwest::Method::GET, &path, &[("forge-min-index", &index)], None).await.is(200);
        on_node.get(&format!("/v1/jobs/{}", job.id)).await.is(200);
    }
    job.result(&client).await;
    let project = client.post("/v1/projects", json!({"name": "x"})).await.is(201).text("id");
    cluster.client().get(&format!("/v1/projects/{project}")).await.is(200);
    assert_replicas_agree(&cluster).await;
}

#[tokio::test]
async fn jobs_continue_across_leadership_transfers() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_agents(2, 2).await;
    let job = Job::submit(&cluster.client(), null_job(400, 2000)).await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let next = cluster.follower().await;
        // Send the request to the old leader, the new leader and the third node in turn.
        let third = cluster.running_nodes().into_iter().find(|n| *n != leader && *n != next).expect("a third node");
        let via = [&leader, &next, &third][round];
        let term = cluster.client().get("/v1/cluster").await.json()["term"].as_u64();
        let body = json!({"node": next});
        let transferred = cluster.client_of(via).post("/v1/cluster/leader/transfer", body).await.is(200);
        assert_eq!((transferred.text("leader"), transferred.header("forge-node")), (next.clone(), Some(&**via)));
        let status = cluster.client_of(&next).get("/v1/cluster").await.is(200).json();
        assert_eq!(status["leader"], next.as_str());
        assert!(status["term"].as_u64() > term, "the term did not advance past {term:?}: {status}");
    }
    job.result(&cluster.client()).await;
    assert_replicas_agree(&cluster).await;
}

#[tokio::test]
async fn killed_leader_is_replaced_and_rejoins() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_agents(2, 2).await;
    let job = Job::submit(&cluster.client(), null_job(600, 2000)).await;
    let acknowledged = cluster.client().post_once("/v1/projects", "kept", json!({"name": "kept"})).await.is(201);
    let leader = cluster.leader().await;
    cluster.kill_node(&leader).await;
    let again = cluster.client().post_with_retry("/v1/projects", "kept", json!({"name": "kept"})).await.is(201);
    assert_eq!((again.bytes.clone(), again.header("idempotency-replayed")), (acknowledged.bytes.clone(), Some("true")));
    cluster.start_node(&leader).await;
    job.result(&cluster.client()).await;
    assert_replicas_agree(&cluster).await;
}

#[tokio::test]
async fn cluster_tolerates_another_failure_after_replacing_a_node() {
    let mut cluster = LocalCluster::start_three().await;
    let lost = cluster.follower().await;
    cluster.kill_node(&lost).await;
    let remaining = cluster.running_nodes();
    let risky = cluster.client_of(&remaining[0]).delete(&format!("/v1/cluster/members/{}", remaining[1])).await;
    assert_eq!(risky.is(409).problem(), "quorum_at_risk", "removing a healthy node would lose the quorum");
    cluster.client().delete(&format!("/v1/cluster/members/{lost}")).await.is(200);
    let new = cluster.add_node().await;
    assert_ne!(new, lost, "node IDs must not be reused");
    until_true("the lost node is no longer a member", async || {
        let members = cluster.client().get("/v1/cluster").await.json()["members"].clone();
        members.as_array().is_some_and(|members| members.iter().all(|m| m["id"] != lost.as_str()))
    })
    .await;
    assert_replicas_agree(&cluster).await;
    let next = cluster.leader().await;
    cluster.kill_node(&next).await;
    cluster.leader().await;
    cluster.client().post_with_retry("/v1/projects", "after", json!({"name": "x"})).await.is(201);
}

#[tokio::test]
async fn without_quorum_writes_fail_and_local_reads_succeed() {
    let mut cluster = LocalCluster::start_three().await;
    let written = cluster.client().post("/v1/projects", json!({"name": "x"})).await.is(201);
    let last = cluster.follower().await;
    for node in cluster.running_nodes().into_iter().filter(|n| *n != last) {
        cluster.kill_node(&node).await;
    }
    let client = cluster.client_of(&last);
    let index = written.index().to_string();
    let path = format!("/v1/projects/{}?consistency=local", written.text("id"));
    client.send(reqwest::Method::GET, &path, &[("forge-min-index", &index)], None).await.is(200);
    client.get("/v1/state/digest").await.is(200);
    client.get("/v1/log/export").await.is(200);
    client.get("/v1/cluster?consistency=local").await.is(200);
    let (rejected, read) = tokio::join!(client.post("/v1/projects", json!({"name": "y"})), client.get("/v1/projects"));
    assert!(
        matches!((rejected.status, rejected.problem().as_str()), (503, "no_leader") | (504, "outcome_unknown")),
        "a write without a majority got {rejected:?}"
    );
    assert_eq!(read.is(503).problem(), "no_leader");
}

#[tokio::test]
async fn write_interrupted_by_quorum_loss_is_resolved_by_its_idempotency_key() {
    let mut cluster = LocalCluster::start_three().await;
    let leader = cluster.leader().await;
    let client = cluster.client_of(&leader);
    let others: Vec<String> = cluster.running_nodes().into_iter().filter(|n| *n != leader).collect();
    let post = async |at: usize| {
        let path = "/v1/projects";
        let key = format!("write-{at}");
        (at, client.post_once(path, &key, json!({"name": format!("x{at}")})).await)
    };
    // Write continuously, so that some requests are in flight when the quorum is lost.
    let writes = async {
        let mut in_flight = futures::stream::iter(0..).map(post).buffer_unordered(8);
        while let Some((at, response)) = in_flight.next().await {
            match response.status {
                201 => {}
                503 => assert_eq!(response.problem(), "no_leader"),
                _ => return (at, response),
            }
        }
        unreachable!("the stream of writes is infinite")
    };
    let killed = async {
        for node in &others {
            cluster.kill_node(node).await;
        }
    };
    let ((at, unknown), ()) = tokio::join!(writes, killed);
    assert_eq!(unknown.clone().is(504).problem(), "outcome_unknown");
    assert_eq!(unknown.json()["outcome"], "unknown");
    for node in &others {
        cluster.start_node(node).await;
    }
    cluster.leader().await;
    let path = "/v1/projects";
    let key = format!("write-{at}");
    cluster.client().post_with_retry(path, &key, json!({"name": format!("x{at}")})).await.is(201);
    let page = cluster.client().get(&format!("/v1/projects?name=x{at}")).await.is(200).json();
    assert_eq!(page["data"].as_array().map(Vec::len), Some(1), "the write must be applied exactly once");
}

#[tokio::test]
async fn acknowledged_writes_survive_a_crash_of_all_nodes() {
    let mut cluster = LocalCluster::start_three().await;
    let mut kept = Vec::new();
    for at in 0..10 {
        kept.push(cluster.client().post("/v1/projects", json!({"name": format!("x{at}")})).await.is(201).text("id"));
    }
    let nodes = cluster.running_nodes();
    for node in &nodes {
        cluster.kill_node(node).await;
    }
    for node in &nodes {
        cluster.start_node(node).await;
    }
    cluster.leader().await;
    for project in kept {
        cluster.client().get(&format!("/v1/projects/{project}")).await.is(200);
    }
    assert_replicas_agree(&cluster).await;
}

#[tokio::test]
async fn submissions_retried_across_failovers_create_one_job_each() {
    let (kills, submissions) = if is_full() { (20, 1000) } else { (2, 40) };
    let mut cluster = LocalCluster::start_three().await;
    for round in 0..kills {
        let leader = cluster.leader().await;
        let clients: Vec<Client> = cluster.running_nodes().iter().map(|n| cluster.client_of(n)).collect();
        let share = round * submissions / kills..(round + 1) * submissions / kills;
        let retried = futures::future::join_all(share.map(|at| submit_with_retry(clients.clone(), at)));
        let (_, ()) = tokio::join!(retried, cluster.kill_node(&leader));
        cluster.start_node(&leader).await;
    }
    cluster.leader().await;
    let mut jobs = 0;
    let mut path = "/v1/jobs?limit=500".to_owned();
    loop {
        let page = cluster.client().get(&path).await.is(200).json();
        jobs += page["data"].as_array().map_or(0, Vec::len);
        let Some(token) = page["next_page_token"].as_str() else { break };
        path = format!("/v1/jobs?limit=500&page_token={token}");
    }
    assert_eq!(jobs, submissions);
}

/// Retries a submission round-robin across the nodes, with the same `Idempotency-Key`, until one responds with 201.
async fn submit_with_retry(clients: Vec<Client>, at: usize) {
    let key = format!("submission-{at}");
    let body = null_job(1, 0).to_string().into_bytes();
    let mut next = at;
    until(&format!("{key} is accepted"), async || {
        next += 1;
        let client = &clients[next % clients.len()];
        let headers = [("idempotency-key", &*key)];
        let response = client.try_send(reqwest::Method::POST, "/v1/jobs", &headers, Some(body.clone())).await.ok()?;
        assert!(matches!(response.status, 201 | 409 | 429 | 500 | 503 | 504), "{response:?}");
        if response.status == 201 { Some(()) } else { None }
    })
    .await;
}

#[tokio::test]
async fn new_leader_detects_a_node_that_died_with_its_agents() {
    let mut cluster = LocalCluster::start_three().await;
    let leader = cluster.leader().await;
    let mut on_node = Vec::new();
    // Agents choose their node at random, so keep starting agents until one is connected to the leader.
    while on_node.is_empty() {
        cluster.start_agents(1, 1).await;
        let agents = cluster.client().get("/v1/agents").await.is(200).json();
        let on_leader = agents["data"].as_array().expect("a list").iter().filter(|agent| agent["node"] == *leader);
        on_node.extend(on_leader.filter_map(|agent| agent["id"].as_str().map(str::to_owned)));
    }
    cluster.kill_node(&leader).await;
    for agent in on_node {
        cluster.kill_agent(&agent).await;
    }
    cluster.leader().await;
    let client = cluster.client();
    until_true("the new leader marks the node as lost", async || {
        let events = client.get("/v1/events?type=node.lost").await.is(200).json();
        events["data"].as_array().is_some_and(|found| !found.is_empty())
    })
    .await;
}

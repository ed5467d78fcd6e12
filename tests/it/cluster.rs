//! Clusters: adding, replacing and losing nodes, and changing the leader.

use forge_hub::cluster::join::JoinError;
use forge_hub::node::config::Listen;
use forge_hub::node::init::{self, InitError, Settings};
use forge_tests::*;
use futures::StreamExt;
use serde_json::{Value, json};

/// Index and digest of a node's state, at `index` or later.
async fn digest(cluster: &LocalCluster, node: &str, index: u64) -> (u64, String) {
    let headers = [("forge-min-index", &*index.to_string())];
    let answer = cluster.client_of(node).send(reqwest::Method::GET, "/v1/state/digest", &headers, None).await.is(200);
    assert_eq!(answer.header("forge-node"), Some(node), "answered by the node asked");
    (answer.json()["index"].as_u64().expect("an index"), answer.text("digest"))
}

/// Checks that all running nodes have the same state and the same log.
async fn agree(cluster: &LocalCluster) {
    // Nodes may apply events between two requests: repeat until all respond for the same index.
    until("all nodes were seen at one index", async || {
        let index = cluster.client().get("/v1/jobs").await.index();
        let mut seen = Vec::new();
        for node in cluster.running_nodes() {
            seen.push(digest(cluster, &node, index).await);
        }
        let level = seen.iter().all(|(i, _)| *i == seen[0].0);
        level.then(|| assert!(seen.iter().all(|(_, d)| *d == seen[0].1), "{seen:?}"))
    })
    .await;
    let to = cluster.client().get("/v1/jobs").await.index();
    let path = format!("/v1/log/export?to={to}");
    let headers = [("forge-min-index", &*to.to_string())];
    let mut exports = Vec::new();
    for node in cluster.running_nodes() {
        let answer = cluster.client_of(&node).send(reqwest::Method::GET, &path, &headers, None).await;
        exports.push(answer.is(200).bytes.clone());
    }
    assert!(exports.iter().all(|e| *e == exports[0] && e.len() > 500), "exports are equal for equal bounds");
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
    // The trailer differs, because it has the number of events.
    let kept = log.len() - 128;
    assert_eq!(grown[..kept], log[..kept]);
    cluster.start_agents(2, 2).await;
    before.result(&cluster.client_of("n2")).await;
    let status = cluster.client_of("n3").get("/v1/cluster").await.is(200).json();
    assert_eq!((status["quorum"]["size"].as_u64(), status["members"].as_array().map(Vec::len)), (Some(2), Some(3)));
    agree(&cluster).await;
}

#[tokio::test]
async fn a_used_node_token_admits_nobody_else() {
    let mut cluster = LocalCluster::start().await;
    let token = cluster.client().post("/v1/cluster/members", json!({})).await.is(201).text("token");
    cluster.add_node_with(&token).await;
    let folder = cluster.new_folder();
    let settings = Settings { listen: Listen::default(), advertise: None, plain_rest: false };
    let joined = init::join(&folder, &token.parse().expect("a token"), settings).await;
    assert!(matches!(joined, Err(InitError::Join(JoinError::Spent))), "{joined:?}");
    assert!(!folder.exists(), "a refused join leaves a folder");
    let members = cluster.client().get("/v1/cluster").await.is(200).json()["members"].clone();
    assert_eq!(members.as_array().map(Vec::len), Some(2));
}

/// A member's status, according to the node `asked`.
async fn member(cluster: &LocalCluster, asked: &str, node: &str) -> Value {
    let status = cluster.client_of(asked).get("/v1/cluster?consistency=local").await.is(200).json();
    let found = status["members"].as_array().and_then(|all| all.iter().find(|m| m["id"] == node).cloned());
    found.unwrap_or_default()
}

/// Writes on one node until `seen`; each write must succeed.
async fn write_until(cluster: &LocalCluster, asked: &str, what: &str, mut seen: impl AsyncFnMut() -> bool) {
    let client = cluster.client_of(asked);
    until(what, async || {
        client.post("/v1/projects", json!({"name": "x"})).await.is(201);
        seen().await.then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_second_node_counts_for_nothing_until_a_third_is_there() {
    let mut cluster = LocalCluster::start().await;
    let token = cluster.client().post("/v1/cluster/members", json!({})).await.is(201).text("token");
    let second = cluster.create_node(&token).await;
    // The node was admitted but never started.
    write_until(&cluster, "n1", "the node that never ran is missed", async || {
        member(&cluster, "n1", &second).await["state"] == "lost"
    })
    .await;
    assert_eq!(member(&cluster, "n1", &second).await["role"], "learner");
    cluster.start_node(&second).await;
    cluster.wait_for_voter(&second).await;
    assert_eq!(member(&cluster, "n1", &second).await["voter"], false, "two voters would need each other");
    cluster.kill_node(&second).await;
    write_until(&cluster, "n1", "the second node is missed", async || {
        member(&cluster, "n1", &second).await["state"] == "lost"
    })
    .await;
    cluster.start_node(&second).await;
    let third = cluster.add_node().await;
    for node in ["n1", &second, &third] {
        until(&format!("{node} votes"), async || (member(&cluster, "n1", node).await["voter"] == true).then_some(()))
            .await;
    }
}

#[tokio::test]
async fn every_node_shows_who_is_lost_and_whether_it_is_ready() {
    let mut cluster = LocalCluster::start_three().await;
    let lost = cluster.follower().await;
    cluster.kill_node(&lost).await;
    for node in cluster.running_nodes() {
        until(&format!("{node} misses {lost}"), async || {
            (member(&cluster, &node, &lost).await["state"] == "lost").then_some(())
        })
        .await;
        cluster.client_of(&node).get("/readyz").await.is(200);
    }
    cluster.start_node(&lost).await;
    for node in cluster.running_nodes() {
        until(&format!("{node} sees {lost} again"), async || {
            (member(&cluster, &node, &lost).await["state"] == "healthy").then_some(())
        })
        .await;
    }
    let last = cluster.leader().await;
    for node in cluster.running_nodes().into_iter().filter(|node| *node != last) {
        cluster.kill_node(&node).await;
    }
    // For Raft this node is still the leader.
    until("a leader without a majority is not ready", async || {
        (cluster.client_of(&last).get("/readyz").await.status == 503).then_some(())
    })
    .await;
    let status = cluster.client_of(&last).get("/v1/cluster?consistency=local").await.is(200).json();
    assert!(status["leader"].is_null(), "{status}");
}

#[tokio::test]
async fn a_state_that_lasts_is_logged_once() {
    // As `forge hub run` logs.
    let environment = vec![("FORGE_TEST_LOG".to_owned(), "info,audit=warn,openraft=error".to_owned())];
    let mut cluster = LocalCluster::start_with(String::new(), environment).await;
    cluster.add_node().await;
    cluster.add_node().await;
    let leader = cluster.leader().await;
    let others: Vec<String> = cluster.running_nodes().into_iter().filter(|node| *node != leader).collect();
    let file = format!("{}/stderr.log", cluster.folder_of(&leader));
    let said = || std::fs::read_to_string(&file).expect("it was written");
    let before = said().len();
    for node in &others {
        cluster.kill_node(node).await;
    }
    let client = cluster.client_of(&leader);
    // The request fails after some seconds. The leader retries meanwhile.
    let (status, _) = tokio::join!(
        async { client.post("/v1/projects", json!({"name": "x"})).await.status },
        until("the leader misses both", async || {
            let (one, two) = (member(&cluster, &leader, &others[0]).await, member(&cluster, &leader, &others[1]).await);
            (one["state"] == "lost" && two["state"] == "lost").then_some(())
        })
    );
    assert!(matches!(status, 503 | 504), "a write without a majority got {status}");
    for node in &others {
        cluster.start_node(node).await;
    }
    cluster.leader().await;
    client.post_until_answered("/v1/projects", "after", json!({"name": "y"})).await.is(201);
    let said = &said()[before..];
    let count = |what: &str| said.lines().filter(|line| line.contains(what)).count();
    assert_eq!(count("node is unreachable"), 2, "{said}");
    // On a slow disk it may happen again, but each time has one line.
    assert!(count("leader cannot commit batches") <= count("leader is committing batches again") + 1, "{said}");
    assert!(said.lines().count() < 30, "{said}");
}

#[tokio::test]
async fn any_node_takes_any_call() {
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
        let there = cluster.client_of(&node);
        there.send(reqwest::Method::GET, &path, &[("forge-min-index", &index)], None).await.is(200);
        there.get(&format!("/v1/jobs/{}", job.id)).await.is(200);
    }
    job.result(&client).await;
    let project = client.post("/v1/projects", json!({"name": "x"})).await.is(201).text("id");
    cluster.client().get(&format!("/v1/projects/{project}")).await.is(200);
    agree(&cluster).await;
}

#[tokio::test]
async fn leadership_is_handed_over_and_work_goes_on() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_agents(2, 2).await;
    let job = Job::submit(&cluster.client(), null_job(400, 2000)).await;
    for round in 0..3 {
        let (leader, next) = (cluster.leader().await, cluster.follower().await);
        // Ask the old leader, the new one, and the third node in turn.
        let third = cluster.running_nodes().into_iter().find(|n| *n != leader && *n != next).expect("there are three");
        let asked = [&leader, &next, &third][round];
        let term = cluster.client().get("/v1/cluster").await.json()["term"].as_u64();
        let body = json!({"node": next});
        let handed = cluster.client_of(asked).post("/v1/cluster/leader/transfer", body).await.is(200);
        assert_eq!((handed.text("leader"), handed.header("forge-node")), (next.clone(), Some(&**asked)));
        let status = cluster.client_of(&next).get("/v1/cluster").await.is(200).json();
        assert_eq!(status["leader"], next.as_str());
        assert!(status["term"].as_u64() > term, "the term is not later than {term:?}: {status}");
    }
    job.result(&cluster.client()).await;
    agree(&cluster).await;
}

#[tokio::test]
async fn a_killed_leader_is_replaced_and_returns_with_what_it_knew() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_agents(2, 2).await;
    let job = Job::submit(&cluster.client(), null_job(600, 2000)).await;
    let acknowledged = cluster.client().post_once("/v1/projects", "kept", json!({"name": "kept"})).await.is(201);
    let leader = cluster.leader().await;
    cluster.kill_node(&leader).await;
    let again = cluster.client().post_until_answered("/v1/projects", "kept", json!({"name": "kept"})).await.is(201);
    assert_eq!((again.bytes.clone(), again.header("idempotency-replayed")), (acknowledged.bytes.clone(), Some("true")));
    cluster.start_node(&leader).await;
    job.result(&cluster.client()).await;
    agree(&cluster).await;
}

#[tokio::test]
async fn a_lost_node_is_replaced_and_the_cluster_bears_the_next_loss() {
    let mut cluster = LocalCluster::start_three().await;
    let lost = cluster.follower().await;
    cluster.kill_node(&lost).await;
    let two = cluster.running_nodes();
    let risky = cluster.client_of(&two[0]).delete(&format!("/v1/cluster/members/{}", two[1])).await;
    assert_eq!(risky.is(409).problem(), "quorum-at-risk", "one of the two that are left would be alone");
    cluster.client().delete(&format!("/v1/cluster/members/{lost}")).await.is(200);
    let new = cluster.add_node().await;
    assert_ne!(new, lost, "a node's id is not used twice");
    until("the lost node is no member any longer", async || {
        let members = cluster.client().get("/v1/cluster").await.json()["members"].clone();
        members.as_array()?.iter().all(|m| m["id"] != lost.as_str()).then_some(())
    })
    .await;
    agree(&cluster).await;
    let next = cluster.leader().await;
    cluster.kill_node(&next).await;
    cluster.leader().await;
    cluster.client().post_until_answered("/v1/projects", "after", json!({"name": "x"})).await.is(201);
}

#[tokio::test]
async fn without_a_majority_writes_are_refused_and_local_reads_go_on() {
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
    let (refused, unread) = tokio::join!(client.post("/v1/projects", json!({"name": "y"})), client.get("/v1/projects"));
    assert!(
        matches!((refused.status, refused.problem().as_str()), (503, "no-leader") | (504, "outcome-unknown")),
        "a write without a majority got {refused:?}"
    );
    assert_eq!(unread.is(503).problem(), "no-leader");
}

#[tokio::test]
async fn a_write_that_loses_its_majority_on_the_way_is_unknown_and_is_settled_by_its_key() {
    let mut cluster = LocalCluster::start_three().await;
    let leader = cluster.leader().await;
    let client = cluster.client_of(&leader);
    let others: Vec<String> = cluster.running_nodes().into_iter().filter(|n| *n != leader).collect();
    let post = async |at: usize| {
        let (path, key) = ("/v1/projects", format!("write-{at}"));
        (at, client.post_once(path, &key, json!({"name": format!("x{at}")})).await)
    };
    // A steady flow of writes, so that some are in progress when the majority is lost.
    let writes = async {
        let mut under_way = futures::stream::iter(0..).map(post).buffer_unordered(8);
        while let Some((at, answer)) = under_way.next().await {
            match answer.status {
                201 => {}
                503 => assert_eq!(answer.problem(), "no-leader"),
                _ => return (at, answer),
            }
        }
        unreachable!("writes are endless")
    };
    let killed = async {
        for node in &others {
            cluster.kill_node(node).await;
        }
    };
    let ((at, unknown), ()) = tokio::join!(writes, killed);
    assert_eq!(unknown.clone().is(504).problem(), "outcome-unknown");
    assert_eq!(unknown.json()["outcome"], "unknown");
    for node in &others {
        cluster.start_node(node).await;
    }
    cluster.leader().await;
    let (path, key) = ("/v1/projects", format!("write-{at}"));
    cluster.client().post_until_answered(path, &key, json!({"name": format!("x{at}")})).await.is(201);
    let page = cluster.client().get(&format!("/v1/projects?name=x{at}")).await.is(200).json();
    assert_eq!(page["data"].as_array().map(Vec::len), Some(1), "applied once, whatever became of the first try");
}

#[tokio::test]
async fn all_nodes_lose_power_and_nothing_acknowledged_is_lost() {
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
    agree(&cluster).await;
}

#[tokio::test]
async fn submissions_retried_across_leader_kills_make_one_job_each() {
    let (kills, submissions) = if is_full() { (20, 1000) } else { (2, 40) };
    let mut cluster = LocalCluster::start_three().await;
    for round in 0..kills {
        let leader = cluster.leader().await;
        let clients: Vec<Client> = cluster.running_nodes().iter().map(|n| cluster.client_of(n)).collect();
        let share = round * submissions / kills..(round + 1) * submissions / kills;
        let retried = futures::future::join_all(share.map(|at| submit_until_answered(clients.clone(), at)));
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

/// Sends one submission to the nodes in turn until one responds with 201, always with the same Idempotency-Key.
async fn submit_until_answered(clients: Vec<Client>, at: usize) {
    let key = format!("submission-{at}");
    let body = null_job(1, 0).to_string().into_bytes();
    let mut next = at;
    until(&format!("{key} is answered"), async || {
        next += 1;
        let client = &clients[next % clients.len()];
        let headers = [("idempotency-key", &*key)];
        let answer = client.try_send(reqwest::Method::POST, "/v1/jobs", &headers, Some(body.clone())).await.ok()?;
        assert!(matches!(answer.status, 201 | 409 | 429 | 500 | 503 | 504), "{answer:?}");
        (answer.status == 201).then_some(())
    })
    .await;
}

#[tokio::test]
async fn agents_that_died_with_their_leader_are_missed() {
    let mut cluster = LocalCluster::start_three().await;
    let leader = cluster.leader().await;
    let mut there = Vec::new();
    // Agents choose their node at random.
    while there.is_empty() {
        cluster.start_agents(1, 1).await;
        let agents = cluster.client().get("/v1/agents").await.is(200).json();
        let on_leader = agents["data"].as_array().expect("a list").iter().filter(|agent| agent["node"] == *leader);
        there.extend(on_leader.filter_map(|agent| agent["id"].as_str().map(str::to_owned)));
    }
    cluster.kill_node(&leader).await;
    for agent in there {
        cluster.kill_agent(&agent).await;
    }
    cluster.leader().await;
    let client = cluster.client();
    until("the new leader misses the node", async || {
        let events = client.get("/v1/events?type=node.lost").await.is(200).json();
        events["data"].as_array().is_some_and(|found| !found.is_empty()).then_some(())
    })
    .await;
}

//! Files survive the replacement of nodes and damage to their disks, and a loss is reported as one.

use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, is_full, put_blob, until, until_true};
use futures::StreamExt;
use reqwest::Method;
use serde_json::{Value, json};
use std::fs;

fn contents(number: usize, bytes: usize) -> Vec<u8> {
    Digest::of(&number.to_le_bytes()).0.repeat(bytes / 32)
}

async fn upload(client: &Client, contents: Vec<u8>) -> String {
    let digest = Digest::of(&contents).to_string();
    put_blob(client, &digest, contents).await;
    format!("/v1/blobs/{digest}")
}

async fn status(client: &Client, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    until(what, async || Some(client.get("/v1/cluster").await.json()).filter(&holds)).await
}

/// Waits until the cluster tolerates a failure. Copying gigabytes takes minutes, so progress restarts the timeout.
async fn tolerates_one(client: &Client) {
    let is_tolerant = |cluster: &Value| cluster["quorum"]["failure_tolerance"] == 1;
    let missing = |cluster: &Value| -> u64 {
        let members = cluster["members"].as_array().into_iter().flatten();
        members.filter_map(|member| member["files"]["missing"].as_u64()).sum()
    };
    let mut fewest = u64::MAX;
    loop {
        let has_progressed = |cluster: &Value| is_tolerant(cluster) || (1..fewest).contains(&missing(cluster));
        let cluster = status(client, "a failure is tolerated", has_progressed).await;
        if is_tolerant(&cluster) {
            return;
        }
        fewest = missing(&cluster);
    }
}

fn command(script: &str, tasks: u64) -> Value {
    let spec = json!({"argv": ["sh", "-c", script], "each": [{"name": "n", "from": 1, "to": tasks}], "optional_outputs": ["out"]});
    json!({"kind": "command", "spec": spec, "requirements": {"memory_bytes": 64 << 20}})
}

/// Flips a bit wherever a file below `path` contains `marker`. Returns the number of places.
fn rot(path: impl AsRef<std::path::Path>, marker: &[u8]) -> usize {
    if let Ok(entries) = fs::read_dir(&path) {
        return entries
            .flatten()
            .filter(|entry| entry.file_name() != "incoming")
            .map(|entry| rot(entry.path(), marker))
            .sum();
    }
    let mut bytes = fs::read(&path).expect("a readable file");
    let places = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(marker)));
    places.iter().for_each(|at| bytes[*at] ^= 1);
    if !places.is_empty() {
        fs::write(path, bytes).expect("a writable file");
    }
    places.len()
}

async fn remove(client: &Client, node: &str) {
    let path = format!("/v1/cluster/members/{node}");
    until_true("the removal is accepted", async || client.delete(&path).await.json()["removed"] == true).await;
}

#[tokio::test]
async fn only_node_hands_over_its_files_before_it_exits() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let paths: Vec<String> =
        futures::stream::iter(0..50).then(|n| upload(&client, contents(n, 300_000))).collect().await;
    let next = cluster.add_node().await;
    // Files must survive even a forced removal, which skips the safety check.
    client.delete("/v1/cluster/members/n1?force_i_understand=true").await.is(200);
    cluster.wait_for_exit("n1").await;
    for (n, path) in paths.iter().enumerate() {
        assert!(cluster.client_of(&next).get(path).await.is(200).bytes == contents(n, 300_000));
    }
}

#[tokio::test]
async fn removed_node_hands_over_the_last_intact_copy() {
    let mut cluster = LocalCluster::start_three().await;
    let client = cluster.client_of("n1");
    tolerates_one(&client).await;
    let path = upload(&client, b"dose=1000".to_vec()).await;
    for node in ["n1", "n2", "n3"] {
        cluster.client_of(node).get(&path).await.is(200);
    }
    for node in ["n1", "n2"] {
        assert_eq!(rot(format!("{}/blobs", cluster.data_dir(node)), b"dose=1000"), 1);
    }
    remove(&client, "n3").await;
    cluster.wait_for_exit("n3").await;
    assert_eq!(client.get(&path).await.is(200).bytes, "dose=1000");
}

#[tokio::test]
#[ignore = "replaces three nodes under load"]
async fn all_nodes_are_replaced_in_turn_while_jobs_run() {
    let (count, tasks) = if is_full() { (10_000, 600) } else { (60, 40) };
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_command_agents(1, 2).await;
    let client = cluster.client();
    let paths: Vec<String> =
        futures::stream::iter(0..count).map(|n| upload(&client, contents(n, 200_000))).buffered(8).collect().await;
    let job = Job::submit(&client, command("sleep 0.5; echo {task} > out", tasks)).await;
    for old in cluster.running_nodes() {
        tolerates_one(&cluster.client()).await;
        cluster.destroy_node(&old).await;
        cluster.leader().await;
        remove(&cluster.client(), &old).await;
        let token = cluster.client().post("/v1/cluster/members", json!({})).await.is(201).text("token");
        let new = cluster.add_node_with(&token).await;
        tolerates_one(&cluster.client()).await;
        cluster.wait_for_voter(&new).await;
        // Run a job before replacing the next node. The agent has to be connected for that, and so learns the new
        // node's address before all the nodes that it knows are gone.
        Job::submit(&cluster.client(), command("touch out", 1)).await.finished(&cluster.client()).await;
    }
    let client = cluster.client();
    tolerates_one(&client).await;
    for (n, path) in paths.iter().enumerate() {
        assert!(client.get(path).await.is(200).bytes == contents(n, 200_000), "file {n}");
    }
    assert_eq!(job.finished(&client).await["state"], "succeeded");
    for task in 0..tasks {
        assert_eq!(
            client.get(&format!("/v1/jobs/{}/tasks/{task}/files/out", job.id)).await.is(200).bytes,
            format!("{task}\n")
        );
    }
}

#[tokio::test]
async fn damage_is_repaired_from_a_peer_or_else_reported_with_its_jobs() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client_of("n1");
    let script = "seq 120000 > out; echo dose=$((999 + 1)) >> out; echo total=$((999 + 1)); touch spare$((999 + 1))";
    let job = Job::submit(&client, command(script, 1)).await;
    job.result(&client).await;
    let task = format!("/v1/jobs/{}/tasks/0", job.id);
    let file = format!("{task}/files/out");
    let blobs = ["n1", "n2", "n3"].map(|node| format!("{}/blobs", cluster.data_dir(node)));
    let whole = client.get(&file).await.is(200).bytes.clone();
    for (range, first) in [("bytes=0-", 0), ("bytes=700000-", 700_000)] {
        assert_eq!(rot(&blobs[0], b"dose=1000"), 1);
        assert!(client.send(Method::GET, &file, &[("range", range)], None).await.is(206).bytes == whole[first..]);
    }
    assert_eq!(rot(&blobs[0], b"total=1000"), 1);
    assert_eq!(client.get(&format!("{task}/log")).await.is(200).text("data"), "total=1000\n");

    cluster.drain_node("n2").await;
    assert!(rot(format!("{}/jobs.redb", cluster.data_dir("n2")), b"spare1000") > 0);
    cluster.start_node("n2").await;
    let name = until("the row is repaired", async || {
        cluster.client_of("n2").get(&task).await.json()["discarded"]["names"][0].as_str().map(String::from)
    });
    assert_eq!(name.await, "spare1000");

    tolerates_one(&client).await;
    assert_eq!(blobs.map(|folder| rot(folder, b"total=1000")), [1; 3]);
    assert_eq!(client.get(&file).await.is(404).problem(), "blob_lost");
    assert_eq!(client.get("/v1/cluster").await.json()["damage"]["lost"][0]["jobs"], json!([job.id]));
    client.delete(&format!("/v1/jobs/{}", job.id)).await.is(204);
    status(&client, "the loss no longer matters", |cluster| cluster["damage"].is_null()).await;
}

#[tokio::test]
async fn failing_node_says_so_and_an_isolated_one_serves_nothing() {
    let mut cluster = LocalCluster::start_three().await;
    let client = cluster.client_of("n1");
    let incoming = format!("{}/blobs/incoming", cluster.data_dir("n3"));
    tolerates_one(&client).await;
    until("the disk is broken", async || fs::remove_dir(&incoming).and_then(|()| fs::write(&incoming, "")).ok()).await;
    let path = upload(&client, contents(0, 64)).await;
    let degraded = status(&client, "n3 is degraded", |cluster| cluster["members"][2]["state"] == "degraded").await;
    assert!(
        degraded["quorum"]["failure_tolerance"] == 0 && degraded["members"][2]["files"]["error"].is_string(),
        "{degraded}"
    );
    assert_eq!(client.delete("/v1/cluster/members/n2").await.is(409).problem(), "quorum_at_risk");
    fs::remove_file(&incoming).expect("mend the disk");
    tolerates_one(&client).await;

    let isolated = cluster.client_of("n3");
    let digest = path.trim_start_matches("/v1/blobs/");
    let signed = isolated.post("/v1/blobs/sign", json!({"op": "get", "digest": digest})).await.is(200).text("url");
    let signed = &signed[signed.find("/v1/").expect("a path")..];
    isolated.get(signed).await.is(200);
    cluster.kill_node("n1").await;
    cluster.kill_node("n2").await;
    for path in [&*path, signed] {
        isolated.get(path).await.is(503);
    }
}

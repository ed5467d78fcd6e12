//! The signed URLs of an assignment: what they allow, and when they stop working.

use forge_event::Digest;
use forge_protocol::BlobAccess;
use forge_tasks::command::Payload;
use forge_tests::{Attempt, Client, Job, LocalCluster, ManualAgent, PROJECT, Response, npy_matrix, put_blob};
use reqwest::Method;
use serde_json::json;

/// Size of the only tile of the job.
const TILE_BYTES: usize = 4 * 4 * 8;

/// An agent with a lease on the only shard of a matrix product.
struct Leased {
    /// Keeps the session open.
    agent: ManualAgent,
    id: String,
    attempt: Attempt,
    access: BlobAccess,
    input: Vec<u8>,
}

async fn lease(cluster: &mut LocalCluster) -> Leased {
    let client = cluster.client();
    let token = cluster.agent_token(&allowed_provider(cluster).await).await;
    let (_, dir) = cluster.enrol(&token).await;
    let id = forge_agent::Stored::load(&dir).expect("the agent is enrolled").agent.to_string();
    let agent = ManualAgent::connect(&dir, 1).await;
    let input = npy_matrix(4, 4, |i, j| (i + j) as f64);
    let matrix = Digest::of(&input).to_string();
    put_blob(&client, &matrix, input.clone()).await;
    Job::submit(&client, json!({"kind": "blas", "spec": {"op": "gemm", "dtype": "f64", "A": matrix, "B": matrix}}))
        .await;
    let attempt = agent.attempt().await;
    let access = attempt.assign.blobs.clone().expect("the job has inputs");
    Leased { agent, id, attempt, access, input }
}

async fn download(node: &Client, access: &BlobAccess, headers: &[(&str, &str)]) -> Response {
    let path = format!("/v1/blobs/{}?{}", access.read[0].digest, access.read[0].query);
    node.with_key("").send(Method::GET, &path, headers, None).await
}

fn upload_path(access: &BlobAccess, output: &[u8]) -> String {
    format!("/v1/blobs/{}?{}", Digest::of(output), access.write_query)
}

async fn upload(node: &Client, access: &BlobAccess, output: &[u8]) -> Response {
    let path = upload_path(access, output);
    node.with_key("").try_send(Method::PUT, &path, &[], Some(output.to_vec())).await.expect("a response")
}

async fn allowed_provider(cluster: &LocalCluster) -> String {
    let provider = cluster.provider().await;
    cluster
        .client()
        .send(Method::PUT, &format!("/v1/projects/{PROJECT}/providers/{provider}"), &[], None)
        .await
        .is(200);
    provider
}

async fn agent_for_tasks(cluster: &mut LocalCluster) -> ManualAgent {
    let (_, dir) = cluster.enrol(&cluster.agent_token(&allowed_provider(cluster).await).await).await;
    ManualAgent::connect_for_commands(&dir, PROJECT).await
}

async fn assert_denied(node: &Client, access: &BlobAccess) {
    assert_eq!(download(node, access, &[]).await.is(403).problem(), "bad_signature");
    assert_eq!(upload(node, access, b"late").await.is(403).problem(), "bad_signature");
}

#[tokio::test]
async fn urls_work_by_range_and_end_with_the_lease() {
    let mut cluster = LocalCluster::start().await;
    let Leased { agent, attempt, access, input, .. } = lease(&mut cluster).await;
    let node = cluster.client();
    assert_eq!(download(&node, &access, &[]).await.is(200).bytes, input);
    assert_eq!(download(&node, &access, &[("range", "bytes=130-137")]).await.is(206).bytes, input[130..138]);
    attempt.failed("out-of-luck", "").await;
    assert_denied(&node, &access).await;
    // The job is still unfinished, and the same agent gets the shard again.
    let retry = agent.attempt().await;
    download(&node, retry.assign.blobs.as_ref().expect("the job has inputs"), &[]).await.is(200);
    assert_denied(&node, &access).await;
}

#[tokio::test]
async fn urls_end_with_the_removal_of_the_agent() {
    let mut cluster = LocalCluster::start().await;
    let leased = lease(&mut cluster).await;
    let node = cluster.client();
    download(&node, &leased.access, &[]).await.is(200);
    node.post(&format!("/v1/agents/{}/remove", leased.id), json!({"reason": "stolen"})).await.is(200);
    assert_denied(&node, &leased.access).await;
}

#[tokio::test]
async fn shard_limits_uploads_in_total_on_all_nodes() {
    let mut cluster = LocalCluster::start_three().await;
    let leased = lease(&mut cluster).await;
    let nodes: Vec<Client> = cluster.running_nodes().iter().map(|node| cluster.client_of(node)).collect();
    let too_large = upload(&nodes[0], &leased.access, &[1; TILE_BYTES + 1]).await;
    assert_eq!(too_large.is(413).problem(), "payload_too_large");
    upload(&nodes[0], &leased.access, &[1; TILE_BYTES]).await.is(201);
    for node in &nodes {
        assert_eq!(upload(node, &leased.access, &[2]).await.is(413).problem(), "payload_too_large");
        // An upload whose response was lost can be repeated anywhere.
        upload(node, &leased.access, &[1; TILE_BYTES]).await.is(201);
    }
}

#[tokio::test]
async fn agent_cannot_probe_for_existing_blobs() {
    let mut cluster = LocalCluster::start().await;
    let leased = lease(&mut cluster).await;
    let node = cluster.client();
    let existing = [7; TILE_BYTES];
    put_blob(&node, &Digest::of(&existing).to_string(), existing.to_vec()).await;
    node.with_key("").send(Method::HEAD, &upload_path(&leased.access, &existing), &[], None).await.is(403);
    upload(&node, &leased.access, &existing).await.is(201);
    // A blob that already exists counts against the lease's upload limit just like a new one.
    upload(&node, &leased.access, &[8; TILE_BYTES]).await.is(413);
}

#[tokio::test]
async fn output_can_arrive_in_parts_that_resume_and_share_its_limit() {
    let mut cluster = LocalCluster::start().await;
    let leased = lease(&mut cluster).await;
    let node = cluster.client().with_key("");
    let output = Vec::from_iter(0..TILE_BYTES as u8);
    let path = upload_path(&leased.access, &output);
    let put = async |headers: &[(&str, &str)], range: std::ops::Range<usize>| {
        node.try_send(Method::PUT, &path, headers, Some(output[range].to_vec())).await.expect("a response")
    };
    put(&[("forge-part", "8")], 0..1).await.is(400);
    put(&[("forge-part", "7")], 0..TILE_BYTES).await.is(204);
    put(&[("forge-part", "1")], 50..TILE_BYTES).await.is(204);
    assert_eq!(put(&[("forge-part", "7"), ("upload-offset", "1")], 0..0).await.json()["upload_offset"], 0);
    put(&[("forge-part", "0")], 0..20).await.is(204);
    assert_eq!(put(&[("forge-part", "0"), ("upload-offset", "50")], 0..0).await.json()["upload_offset"], 20);
    put(&[("forge-part", "0"), ("upload-offset", "20")], 20..50).await.is(204);
    put(&[("forge-join", "1"), ("forge-part", "0")], 0..0).await.is(400);
    put(&[("forge-join", "2"), ("upload-offset", "1")], 0..0).await.is(400);
    assert_eq!(put(&[("forge-join", "2")], 0..0).await.is(201).json()["bytes"], TILE_BYTES);
    assert_eq!(put(&[("forge-join", "2")], 0..0).await.problem(), "digest_mismatch");
}

#[tokio::test]
async fn parts_in_place_fit_the_limit_of_one_output() {
    let mut cluster = LocalCluster::start().await;
    let leased = lease(&mut cluster).await;
    let node = cluster.client().with_key("");
    let output = Vec::from_iter(0..TILE_BYTES as u8);
    let path = upload_path(&leased.access, &output);
    let size = TILE_BYTES.to_string();
    let put = async |name: &str, number: usize, body: &[u8]| {
        let number = number.to_string();
        let headers = [(name, number.as_str()), ("forge-size", size.as_str())];
        node.try_send(Method::PUT, &path, &headers, Some(body.to_vec())).await.expect("a response")
    };
    let send = async |contents: &[u8], part_count: usize| {
        for part in (0..part_count).rev() {
            put("forge-part", part, &contents[TILE_BYTES * part / 8..TILE_BYTES * (part + 1) / 8]).await.is(204);
        }
        put("forge-join", 8, &[]).await
    };
    assert_eq!(send(&output, 7).await.problem(), "digest_mismatch");
    assert_eq!(send(&[0; TILE_BYTES], 8).await.problem(), "digest_mismatch");
    assert_eq!(send(&output, 8).await.is(201).json()["bytes"], TILE_BYTES);
}

#[tokio::test]
async fn lease_opens_the_files_of_its_own_task_only() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let agent = agent_for_tasks(&mut cluster).await;
    let put = async |contents: &[u8]| {
        let digest = Digest::of(contents).to_string();
        put_blob(&client, &digest, contents.to_vec()).await;
        digest
    };
    let shared = put(b"all").await;
    let private = [b"one", b"two"].map(|contents| Digest::of(contents).to_string());
    let both = put(b"onetwo").await;
    let manifest = json!([
        {"path": "all", "digest": shared, "bytes": 3},
        {"path": "p0", "digest": private[0], "bytes": 3, "blob": both, "shared": false},
        {"path": "p1", "digest": private[1], "bytes": 3, "blob": both, "offset": 3, "shared": false},
    ]);
    let inputs = put(manifest.to_string().as_bytes()).await;
    let each = json!([{"name": "n", "from": 0, "to": 1}]);
    let spec = json!({"argv": ["wc", "p{n}"], "each": each, "task_inputs": ["p{n}"], "inputs": inputs});
    Job::submit(&client, json!({"kind": "command", "spec": spec, "requirements": {"memory_bytes": 64 << 20}})).await;

    let attempt = agent.attempt().await;
    let payload = Payload::decode(&attempt.assign.payload).expect("a command's payload");
    let query = attempt.assign.blobs.clone().and_then(|access| access.read_query).expect("a task may read");
    let anonymous = client.with_key("");
    let own = &private[payload.task as usize];
    let foreign = &private[1 - payload.task as usize];
    let program = payload.program.digest.to_string();
    for (digest, status) in [(&program, 200), (&shared, 200), (own, 200), (foreign, 404), (&both, 404)] {
        for suffix in ["", "/blocks"] {
            anonymous.send(Method::GET, &format!("/v1/blobs/{digest}{suffix}?{query}"), &[], None).await.is(status);
        }
    }
}

#[tokio::test]
async fn lease_can_neither_read_nor_detect_what_attempts_have_uploaded() {
    let function = Digest::of(b"function").to_string();
    let items = json!({"base64": "AQAAAAAAAAAAAAAAAAAAAAUAAAAAAAAASS0zCi4="});
    let call = json!({"python": "3.12", "function": function, "items": items});
    for (kind, spec, function_status) in [("python", call, 200), ("command", json!({"argv": ["true"]}), 404)] {
        let mut cluster = LocalCluster::start().await;
        let client = cluster.client();
        let agent = agent_for_tasks(&mut cluster).await;
        put_blob(&client, &function, b"function".to_vec()).await;
        Job::submit(&client, json!({"kind": kind, "spec": spec, "requirements": {"memory_bytes": 64 << 20}})).await;
        let attempt = agent.attempt().await;
        let access = attempt.assign.blobs.clone().expect("a task has access to blobs");
        upload(&client, &access, b"output").await.is(201);

        let anonymous = client.with_key("");
        anonymous.send(Method::GET, &upload_path(&access, b"function"), &[], None).await.is(function_status);
        let path = upload_path(&access, b"output");
        anonymous.send(Method::GET, &path, &[], None).await.is(404);
        let head = anonymous.try_send(Method::HEAD, &path, &[], None).await.expect("a response").is(404);
        assert_eq!(head.header("upload-offset"), Some("0"), "as for a blob that does not exist");
    }
}

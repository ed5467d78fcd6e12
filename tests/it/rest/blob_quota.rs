//! The blob quota limits what is written to a node's disk, not only what is recorded.

use bytes::Bytes;
use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, PROJECT, npy_matrix, put_blob, until_true};
use reqwest::Method;
use serde_json::json;
use std::path::Path;

async fn set_quota(client: &Client, bytes: usize) {
    client
        .send(Method::PUT, &format!("/v1/projects/{PROJECT}/quota"), &[], Some(json!({"blob_bytes": bytes})))
        .await
        .is(200);
}

fn path_of(blob: &[u8]) -> String {
    format!("/v1/blobs/{}", Digest::of(blob))
}

/// Returns the total size of the files in the first node's blob directory.
fn bytes_on_disk(cluster: &LocalCluster) -> u64 {
    let list = |dir: &Path| std::fs::read_dir(dir).expect("a directory").flatten();
    let folders = list(&Path::new(cluster.data_dir(&cluster.running_nodes()[0])).join("blobs"));
    folders.flat_map(|folder| list(&folder.path())).filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

#[tokio::test]
async fn interrupted_uploads_never_add_up_to_more_than_the_quota() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let node = cluster.running_nodes().remove(0);
    set_quota(&client, 250_000).await;
    for byte in 0..4 {
        client.put_partially(&path_of(&[byte]), vec![byte; 100_000]).await;
        assert!(bytes_on_disk(&cluster) <= 250_000, "{} bytes", bytes_on_disk(&cluster));
        // The node also accounts for what it finds after a restart.
        if byte % 2 == 1 {
            cluster.kill_node(&node).await;
            cluster.start_node(&node).await;
            cluster.leader().await;
        }
    }
    let newest = client.send(Method::HEAD, &path_of(&[3]), &[], None).await;
    assert_eq!(newest.header("upload-offset"), Some("100000"), "the newest upload can be resumed");
    // Partial uploads do not keep the project from using its quota.
    let whole = vec![9; 250_000];
    put_blob(&client, &Digest::of(&whole).to_string(), whole).await;
    assert_eq!(bytes_on_disk(&cluster), 250_000);
}

#[tokio::test]
async fn concurrent_uploads_share_the_quota() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    set_quota(&client, 250_000).await;
    let first = Bytes::from(vec![1; 200_000]);
    let second = vec![2; 200_000];
    let (finish, finished) = tokio::sync::oneshot::channel::<()>();
    let sending = client.put_with_pause(&path_of(&first), first.slice(..100_000), finished, first.slice(100_000..));
    until_true("the first half arrives", async || bytes_on_disk(&cluster) == 100_000).await;
    let put =
        async || client.try_send(Method::PUT, &path_of(&second), &[], Some(second.clone())).await.expect("a response");
    assert_eq!(put().await.is(429).problem(), "rate_limited");
    finish.send(()).expect("the upload is waiting");
    assert_eq!(sending.await.expect("the sender does not panic"), 201);
    assert_eq!(put().await.is(409).problem(), "quota_exceeded");
    assert_eq!(bytes_on_disk(&cluster), 200_000);
}

#[tokio::test]
async fn announced_size_takes_no_quota() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    set_quota(&client, 250_000).await;
    client.put_partially(&path_of(&[1]), vec![1; 100_000]).await;
    let announcement = [("upload-offset", "250000"), ("content-length", "0")];
    until_true("the node notices the interruption, and finds that the announced size fits", async || {
        let response = client.try_send(Method::PUT, &path_of(&[2]), &announcement, Some(Vec::new())).await;
        response.expect("a response").problem() == "offset_mismatch"
    })
    .await;
    assert_eq!(bytes_on_disk(&cluster), 100_000, "the interrupted upload is kept");
}

/// Uploads a column of ones, and returns the job that multiplies it by its transpose and the size of the upload.
async fn outer_product(client: &Client) -> (serde_json::Value, usize) {
    let column = npy_matrix(100, 1, |_, _| 1.0);
    let digest = Digest::of(&column).to_string();
    let bytes = column.len();
    put_blob(client, &digest, column).await;
    (json!({"kind": "blas", "spec": {"op": "syrk", "A": digest}}), bytes)
}

/// The size of the only tile of the job from `outer_product`.
const TILE_BYTES: usize = 8 * 100 * 100;

/// Waits until `count` of a job's shards have succeeded, and it says that it waits for the quota.
async fn until_held_back(client: &Client, job: &Job, count: u64) {
    until_true("the job waits for the quota", async || {
        let status = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json();
        assert!(status["error"].is_null(), "{status}");
        status["progress"]["succeeded"] == count && status["waiting_reason"]["code"] == "project_limit"
    })
    .await;
}

#[tokio::test]
async fn adapters_write_nothing_beyond_twice_the_quota() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let (job, input_bytes) = outer_product(&client).await;
    let other = vec![7; TILE_BYTES / 2];
    put_blob(&client, &Digest::of(&other).to_string(), other.clone()).await;
    let quota = input_bytes + TILE_BYTES;
    set_quota(&client, quota).await;
    let failed = Job::submit(&client, job.clone()).await.finished(&client).await;
    assert_eq!(failed["error"]["code"], "blob_quota_exceeded", "{failed}");
    assert_eq!(failed["progress"]["succeeded"], 1, "{failed}");
    assert!(bytes_on_disk(&cluster) <= 2 * quota as u64, "{} bytes", bytes_on_disk(&cluster));
    // The job's own tile fills the quota, which must not stop it.
    client.send(Method::DELETE, &path_of(&other), &[], None).await.is(204);
    Job::submit(&client, job).await.result(&client).await;
}

#[tokio::test]
async fn tasks_wait_for_the_quota_and_none_fails() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 4).await;
    let client = cluster.client();
    // Four tasks start together, and twice the quota has room for only two of their outputs.
    set_quota(&client, 400_000).await;
    let argv = ["sh", "-c", "head -c 300000 /dev/urandom"];
    let spec = json!({"argv": argv, "each": [{"name": "n", "from": 1, "to": 8}]});
    let body = json!({"kind": "command", "spec": spec, "requirements": {"memory_bytes": 64 << 20}});
    let job = Job::submit(&client, body).await;
    until_held_back(&client, &job, 2).await;
    assert!(bytes_on_disk(&cluster) <= 800_000, "{} bytes", bytes_on_disk(&cluster));
    set_quota(&client, 4_000_000).await;
    let finished = job.finished(&client).await;
    assert_eq!(finished["state"], "succeeded", "{finished}");
}

#[tokio::test]
async fn adapters_need_no_quota_for_a_blob_that_the_project_has() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let (job, input_bytes) = outer_product(&client).await;
    let output = npy_matrix(100, 100, |_, _| 1.0);
    // Twice this has room for the tile, but not for a second output.
    set_quota(&client, input_bytes + output.len() + 1).await;
    put_blob(&client, &Digest::of(&output).to_string(), output).await;
    Job::submit(&client, job).await.result(&client).await;
}

#[tokio::test]
async fn shard_whose_output_exceeds_the_whole_quota_fails_its_job() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let (job, _) = outer_product(&client).await;
    set_quota(&client, TILE_BYTES - 1).await;
    let job = Job::submit(&client, job).await.finished(&client).await;
    assert_eq!(job["error"]["code"], "blob_quota_exceeded", "{job}");
    assert!(job["error"]["detail"].as_str().is_some_and(|detail| detail.contains("cannot upload")), "{job}");
}

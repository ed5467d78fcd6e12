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

#[tokio::test]
async fn adapters_write_nothing_beyond_the_quota() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let (job, input_bytes) = outer_product(&client).await;
    set_quota(&client, input_bytes + TILE_BYTES + TILE_BYTES / 2).await;
    let job = Job::submit(&client, job).await.finished(&client).await;
    assert_eq!(
        (&job["error"]["code"], &job["progress"]["succeeded"]),
        (&json!("blob_quota_exceeded"), &json!(1)),
        "{job}"
    );
    assert!(bytes_on_disk(&cluster) <= (input_bytes + TILE_BYTES) as u64, "{} bytes", bytes_on_disk(&cluster));
}

#[tokio::test]
async fn adapters_need_no_quota_for_a_blob_that_the_project_has() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let (job, input_bytes) = outer_product(&client).await;
    let output = npy_matrix(100, 100, |_, _| 1.0);
    set_quota(&client, input_bytes + TILE_BYTES + output.len()).await;
    put_blob(&client, &Digest::of(&output).to_string(), output).await;
    Job::submit(&client, job).await.result(&client).await;
}

#[tokio::test]
async fn shard_whose_output_exceeds_the_quota_fails_its_job() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let input = npy_matrix(200, 200, |row, column| (row + 2 * column) as f64);
    set_quota(&client, input.len() + 1000).await;
    let matrix = Digest::of(&input).to_string();
    put_blob(&client, &matrix, input).await;
    let spec = json!({"op": "syrk", "dtype": "f64", "A": matrix});
    let job = Job::submit(&client, json!({"kind": "blas", "spec": spec})).await.finished(&client).await;
    assert_eq!(job["error"]["code"], "blob_quota_exceeded", "{job}");
    assert!(job["error"]["detail"].as_str().is_some_and(|detail| detail.contains("cannot upload")), "{job}");
}

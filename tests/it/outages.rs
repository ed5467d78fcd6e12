//! The exceptions to the rule that the hub's trouble is never the job's, and the ways to keep a disk from filling up.
//!
//! The rule itself is tested by the matrix in `tests/outages`.

use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, npy_matrix, null_job, pause, put_blob, until, until_true};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

async fn upload(client: &Client, blob: Vec<u8>) -> Digest {
    let digest = Digest::of(&blob);
    put_blob(client, &digest.to_string(), blob).await;
    digest
}

fn square(digest: Digest) -> Value {
    json!({"kind": "blas", "spec": {"op": "syrk", "dtype": "f64", "A": digest.to_string()}})
}

/// Waits until the only node is in the middle of a reduction.
async fn wait_for_reduction(cluster: &LocalCluster) {
    let marker = until("the node reduces", async || cluster.paused_reductions("n1").pop()).await;
    fs::remove_file(Path::new(cluster.data_dir("n1")).join(pause::PAUSED).join(marker)).expect("remove the marker");
}

#[tokio::test]
async fn job_fails_after_three_crashes_but_not_after_orderly_restarts() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    cluster.pause_reductions("n1");
    let job = Job::submit(&cluster.client(), null_job(1, 0)).await;
    for is_crash in [false, false, false, true, true, true] {
        wait_for_reduction(&cluster).await;
        if is_crash {
            cluster.kill_node("n1").await;
        } else {
            cluster.drain_node("n1").await;
        }
        cluster.start_node("n1").await;
    }
    let failed = job.finished(&cluster.client()).await;
    assert_eq!(failed["error"]["code"], "effect_crashed", "{failed}");
}

#[tokio::test]
async fn lost_file_fails_its_job_and_is_no_longer_listed_once_it_reappears() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let matrix = npy_matrix(4, 4, |i, j| (i + j) as f64);
    let input = upload(&client, matrix.clone()).await;
    let job = Job::submit(&client, square(input)).await;
    let file = Path::new(cluster.data_dir("n1")).join("blobs").join(&input.hex()[..2]).join(input.hex());
    fs::remove_file(&file).expect("remove the input");
    cluster.start_agents(1, 1).await;
    let failed = job.finished(&client).await;
    assert_eq!(failed["state"], "failed", "{failed}");
    let damage = async || client.get("/v1/cluster").await.json()["damage"].clone();
    assert_eq!(damage().await["lost"][0]["digest"], input.to_string());

    fs::write(file, matrix).expect("restore the input");
    until_true("the file is found", async || damage().await.is_null()).await;
    Job::submit(&client, square(input)).await.result(&client).await;
}

#[tokio::test]
async fn open_job_closes_once_its_client_is_silent_and_still_runs_its_tasks() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let body = json!({
        "kind": "command",
        "spec": {"argv": ["true"]},
        "requirements": {"memory_bytes": 64 << 20},
        "limits": {"idle_timeout": "4s"},
        "open": true,
        "allow_wait": true,
    });
    let attended = Job::submit(&client, body.clone()).await;
    let abandoned = Job::submit(&client, body).await;
    let is_open = async |job: &Job| client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json()["open"] == true;
    until_true("the abandoned job is closed", async || {
        client.post(&format!("/v1/jobs/{}/keepalive", attended.id), json!({})).await.is(204);
        !is_open(&abandoned).await
    })
    .await;
    assert!(is_open(&attended).await);

    cluster.start_command_agents(1, 1).await;
    abandoned.result(&client).await;
}

#[tokio::test]
async fn usage_predicts_what_deleting_a_job_frees() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let mut jobs = Vec::new();
    for size in [20, 200] {
        let input = upload(&client, npy_matrix(size, size, |i, j| (i * j) as f64)).await;
        let job = Job::submit(&client, square(input)).await;
        job.result(&client).await;
        jobs.push(job.id);
    }
    let usage = async || client.get("/v1/blobs/usage").await.is(200).json();
    let bytes = |value: &Value| value.as_u64().expect("a size");
    let before = usage().await;
    let largest = &before["jobs"][0];
    assert_eq!(largest["id"], jobs[1]);
    assert!(bytes(&largest["exclusive_bytes"]) > 200 * 200 * 8, "{before}");

    client.delete(&format!("/v1/jobs/{}", jobs[1])).await.is(204);
    assert_eq!(bytes(&before["bytes"]) - bytes(&usage().await["bytes"]), bytes(&largest["exclusive_bytes"]));
}

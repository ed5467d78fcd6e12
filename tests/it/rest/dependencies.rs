//! Jobs that run after others, and specs that refer to the output files of earlier jobs.

use super::retirement::{retire_at_once, wait_until_retired};
use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, npy_matrix, null_job, put_blob};
use serde_json::{Value, json};

fn after(job: &str) -> Value {
    let mut body = null_job(1, 0);
    body["after"] = json!([{"job": job}]);
    body
}

fn gram_matrix_of(input: &str) -> Value {
    json!({"kind": "blas", "spec": {"op": "syrk", "dtype": "f64", "A": input}})
}

async fn rejection(client: &Client, body: Value) -> Value {
    client.post("/v1/jobs", body).await.is(422).json()["errors"][0]["code"].take()
}

#[tokio::test]
async fn job_waits_for_its_dependency_and_reads_its_output_after_it_has_retired() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    retire_at_once(&client).await;
    let matrix = npy_matrix(2, 2, |row, column| (row + column) as f64);
    let digest = Digest::of(&matrix).to_string();
    put_blob(&client, &digest, matrix).await;
    let first = Job::submit(&client, gram_matrix_of(&digest)).await.id;
    let second = Job::submit(&client, after(&first)).await;

    let waiting = client.get(&format!("/v1/jobs/{}", second.id)).await.is(200).json();
    assert_eq!((&waiting["state"], &waiting["waiting_for"]), (&json!("queued"), &json!([first])));
    assert_eq!(waiting["waiting_reason"]["code"], "waiting_for_dependencies");
    let output = format!("{first}:C.npy");
    assert_eq!(rejection(&client, gram_matrix_of(&output)).await, "not_finished");

    cluster.start_agents(1, 1).await;
    second.result(&client).await;
    wait_until_retired(&client, 2).await;
    let mut body = gram_matrix_of(&output);
    body["after"] = json!([{"job": first}]);
    let third = Job::submit(&client, body).await.finished(&client).await;
    let document = client.get(&format!("/v1/jobs/{first}/result")).await.is(200).json();
    assert_eq!((&third["state"], &third["inputs"][0]["digest"]), (&json!("succeeded"), &document["C"]["digest"]));
    assert_eq!(rejection(&client, gram_matrix_of(&format!("{first}:D.npy"))).await, "blob_missing");

    let other = cluster.project("other").await;
    let outsider = client.with_key(&cluster.key(&other, &["jobs:read", "jobs:write"]).await);
    for body in [after(&first), after("j999999"), gram_matrix_of(&output)] {
        assert_eq!(rejection(&outsider, body).await, "unknown_job");
    }
}

#[tokio::test]
async fn job_whose_dependency_was_cancelled_is_retried_after_another_one() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let first = Job::submit(&client, null_job(1, 0)).await.id;
    let second = Job::submit(&client, after(&first)).await;
    client.post(&format!("/v1/jobs/{first}/cancel"), json!({})).await.is(200);
    let error = &second.finished(&client).await["error"];
    assert_eq!(error["code"], "dependency_failed");
    assert_eq!(error["detail"], format!("dependency {first} was cancelled"));
    assert_eq!(error["suggestions"][1]["python"], format!("hub.job('{}').retry(after=JOB)", second.id));

    let retry = format!("/v1/jobs/{}/retry", second.id);
    assert_eq!(client.post(&retry, json!({})).await.is(422).json()["errors"][0]["code"], "dependency_failed");
    let again = client.post(&format!("/v1/jobs/{first}/retry"), json!({})).await.is(201).text("id");
    let retried = client.post(&retry, json!({"after": [{"job": again}]})).await.is(201).json();
    assert_eq!(retried["after"], json!([{"job": again, "folder": null}]));
}

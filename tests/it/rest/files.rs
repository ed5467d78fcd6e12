//! File names and media types from upload to download, and result documents that are too large for the log.

use forge_event::Digest;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_tests::{Client, Job, LocalCluster, call_option_job, npy_matrix};
use reqwest::Method;
use serde_json::{Value, json};

async fn upload(client: &Client, blob: &[u8], headers: &[(&str, &str)]) -> String {
    let digest = Digest::of(blob).to_string();
    let response = client.try_send(Method::PUT, &format!("/v1/blobs/{digest}"), headers, Some(blob.to_vec())).await;
    assert_eq!(response.expect("a response").text("digest"), digest);
    digest
}

/// Returns the `Content-Disposition` and `Content-Type` of a download.
async fn labels(client: &Client, digest: &str) -> [String; 2] {
    let response =
        client.send(Method::GET, &format!("/v1/blobs/{digest}"), &[("accept-encoding", "gzip")], None).await.is(200);
    assert_eq!(Digest::of(&response.bytes).to_string(), digest, "a blob is never compressed");
    ["content-disposition", "content-type"].map(|name| response.header(name).unwrap_or_default().into())
}

#[tokio::test]
async fn blob_has_the_name_and_media_type_of_its_latest_upload() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let blob = b"lat,lon\n".repeat(1000);
    let digest = upload(&client, &blob, &[]).await;
    assert_eq!(labels(&client, &digest).await, ["attachment", "application/octet-stream"]);
    let hostile = ("content-disposition", "attachment; filename*=UTF-8''..%2F..%2Fst%C3%A4dte%0D%0A.csv");
    upload(&client, &blob, &[hostile, ("content-type", "application/octet-stream")]).await;
    let sanitized = "attachment; filename=\"st_dte__.csv\"; filename*=UTF-8''st%C3%A4dte__.csv";
    assert_eq!(labels(&client, &digest).await, [sanitized, "text/csv"]);
    upload(&client, &blob, &[("content-disposition", "attachment; filename=towns"), ("content-type", "text/x-towns")])
        .await;
    upload(&client, &blob, &[]).await;
    assert_eq!(labels(&client, &digest).await, ["attachment; filename=\"towns\"", "text/x-towns"]);
    let other = client.with_key(&cluster.key(&cluster.project("other").await, &["blobs"]).await);
    upload(&other, &blob, &[]).await;
    assert_eq!(labels(&other, &digest).await[0], "attachment", "names belong to a project");
}

#[tokio::test]
async fn job_shows_its_input_names_and_names_its_outputs() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let matrix = npy_matrix(4, 4, |i, j| (i * j) as f64);
    let mut runs = Vec::new();
    for name in ["monday.npy", "tuesday.npy"] {
        let digest =
            upload(&client, &matrix, &[("content-disposition", &format!("attachment; filename={name}"))]).await;
        let job =
            Job::submit(&client, json!({"kind": "blas", "spec": {"op": "syrk", "dtype": "f64", "A": digest}})).await;
        runs.push((name, job.result(&client).await, job));
    }
    assert_eq!(runs[0].1, runs[1].1, "a name must not change the result");
    for (name, _, job) in &runs {
        let input = json!({"field": "A", "digest": Digest::of(&matrix), "bytes": matrix.len(), "name": name,
            "media_type": "application/x-npy"});
        assert_eq!(client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json()["inputs"], json!([input]));
    }
    let document: Value = serde_json::from_slice(&runs[0].1).expect("JSON");
    let output = document["C"]["digest"].as_str().expect("a digest");
    assert_eq!(labels(&client, output).await, ["attachment; filename=\"C.npy\"", "application/x-npy"]);
}

#[tokio::test]
async fn histogram_too_large_for_the_log_is_served_with_its_summary() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let mut request = call_option_job(2000, Value::Null);
    request["spec"]["hist"]["edges"] = (0..=2000).map(|edge| f64::from(edge) / 16.0).collect();
    let job = Job::submit(&client, request).await;
    let document = job.result(&client).await;
    assert!(document.len() > INLINE_BYTES_MAX, "{} bytes", document.len());
    let result = job.finished(&client).await["result"].take();
    assert_eq!((&result["digest"], &result["bytes"]), (&json!(Digest::of(&document)), &json!(document.len())));
    let document: Value = serde_json::from_slice(&document).expect("JSON");
    assert_eq!(result["value"], document["mean"]["value"], "{result}");
}

#[tokio::test]
#[ignore = "stores more files than a result can list"]
async fn every_file_of_a_long_output_list_is_kept() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let mut members = Vec::new();
    for member in 0..8 {
        let value = |_, point: usize| f64::from(Digest::of(&[member, point as u8]).0[0]);
        members.push(upload(&client, &npy_matrix(1, 16, value), &[]).await);
    }
    let members: Vec<&String> = members.iter().cycle().take(512).collect();
    let spec = json!({"members": members, "layout": "npy", "weights": "none", "modes": 7, "mask": "nan",
        "outputs": ["eofs", "reconstruction"], "waive": ["repeated_samples"]});
    let document = Job::submit(&client, json!({"kind": "climate_pca", "spec": spec})).await.result(&client).await;
    let document: Value = serde_json::from_slice(&document).expect("JSON");
    let files = document["reconstruction"].as_array().expect("a list");
    assert_eq!(files.len(), 512);
    for file in &files[..8] {
        let [disposition, _] = labels(&client, file["digest"].as_str().expect("a digest")).await;
        assert!(disposition.starts_with("attachment; filename=\"reconstruction."), "{disposition}");
    }
}

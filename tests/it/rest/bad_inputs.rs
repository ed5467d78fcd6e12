//! Invalid inputs are rejected with a pointer to the field and a suggested fix, and have no side effects.
//!
//! The cases come from `projections/adapters/tests/it/bad_input`. Some faults only fail the job at run time:
//! - `ffmpeg`: whatever takes ffmpeg to find, such as `input_unreadable`, `input_damaged`, `no_video`, `encode_failed`,
//!   and `unsupported_codec` outside WebM;
//! - `climate_pca`: faults in values or in NetCDF files, `rank_deficient` and `not_converged`;
//! - `blas`: `not_positive_definite`.

#[path = "../../../projections/adapters/tests/it/bad_input/mod.rs"]
mod bad_input;

use bad_input::{Cases, Rejected};
use forge_tests::{LocalCluster, Response, put_blob};
use futures::{StreamExt, stream};
use reqwest::Method;
use serde_json::{Value, json};
use std::path::Path;

/// Number of concurrent requests.
const CONCURRENCY: usize = 8;

/// Describes how the response differs from the expected rejection, if it does.
fn mismatch(response: &Response, case: &Rejected) -> Option<String> {
    response.problem();
    let body = response.json();
    let errors = body["errors"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_non_empty = |text: &Value| text.as_str().is_some_and(|text| !text.is_empty());
    let is_expected = response.status == 422
        && errors.len() == 1
        && errors[0]["pointer"] == format!("#{}", case.pointer)
        && errors[0]["code"] == case.code
        && is_non_empty(&errors[0]["detail"])
        && body["suggestions"].as_array().is_some_and(|steps| steps.len() == 1 && is_non_empty(&steps[0]["change"]));
    if is_expected {
        return None;
    }
    let Rejected { what, kind, pointer, code, .. } = case;
    Some(format!("{kind}, {what}: expected {pointer} {code}, got {} {body}", response.status))
}

/// Counts the blob files in a node's data directory.
fn blob_files(dir: &str) -> usize {
    let entries = |dir: &Path| -> Vec<_> {
        std::fs::read_dir(dir).expect("list the directory").map(|entry| entry.expect("an entry").path()).collect()
    };
    let dirs = entries(&Path::new(dir).join("blobs")).into_iter().filter(|path| path.is_dir());
    dirs.filter(|path| path.file_name().is_some_and(|name| name.len() == 2))
        .flat_map(|path| entries(&path))
        .filter(|path| path.extension().is_none())
        .count()
}

#[tokio::test]
async fn invalid_input_is_rejected_at_its_field_without_side_effects() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let cases = Cases::all();
    let digests = cases.blobs.digests();
    let blobs = digests.iter().map(|digest| (digest.to_string(), cases.blobs.get(digest).expect("the blob exists")));
    let puts = blobs.map(|(digest, bytes)| {
        let client = client.clone();
        async move { put_blob(&client, &digest, bytes).await }
    });
    stream::iter(puts).buffer_unordered(CONCURRENCY).collect::<()>().await;
    let snapshot = async || {
        let accounts = client.get("/v1/ledger/accounts?all=true").await.is(200).json();
        (client.get("/v1/state/digest").await.is(200).json()["digest"].clone(), accounts["data"].clone())
    };
    let before = snapshot().await;
    let index = client.get("/v1/jobs").await.is(200).index();
    let requests = cases.rejected.iter().flat_map(|case| ["/v1/jobs", "/v1/plans"].map(|path| (case, path)));
    let responses = requests.map(|(case, path)| {
        let mut body = json!({"kind": case.kind, "spec": case.spec});
        if let Some(cells) = case.shard_cells {
            body["shard_cells"] = json!(cells);
        }
        let client = client.clone();
        async move { mismatch(&client.post(path, body).await, case) }
    });
    let mismatches: Vec<String> =
        stream::iter(responses).buffer_unordered(CONCURRENCY).filter_map(|fault| async { fault }).collect().await;
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    for case in &cases.accepted {
        let plan = client.post("/v1/plans", json!({"kind": case.kind, "spec": case.spec})).await;
        assert_eq!(plan.status, 200, "{}: {}", case.what, plan.json());
    }
    // JSON has no NaN or infinity.
    for literal in ["NaN", "Infinity", "1e999"] {
        let body = format!(r#"{{"kind": "blas", "spec": {{"op": "gemm", "dtype": "f64", "alpha": {literal}}}}}"#);
        let response = client.try_send(Method::POST, "/v1/jobs", &[], Some(body.into_bytes())).await;
        assert_eq!(response.expect("a response").is(400).problem(), "invalid_request", "{literal}");
    }
    // No events or blobs were created.
    let events = client.get(&format!("/v1/log?from={}", index + 1)).await.is(200).json();
    assert_eq!(events["data"], json!([]));
    assert_eq!(client.get("/v1/jobs").await.is(200).json()["data"], json!([]));
    assert_eq!(snapshot().await, before);
    assert_eq!(blob_files(cluster.data_dir("n1")), digests.len());
}

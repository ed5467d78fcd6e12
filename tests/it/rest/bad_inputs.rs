//! Bad inputs are rejected at the right field, with a suggestion, and leave nothing behind.
//!
//! The cases are those of `projections/adapters/tests/bad_input`. Some faults show only while a job runs, and end it:
//! - `ffmpeg`: `input-unreadable`, `input-truncated`, `input-damaged`, `no-video`, `no-frames`, `unsupported-format`,
//!   `resolution-changes`, `negative-pts`, `non-monotonic-timestamps`, `audio-unreadable`, `subtitle-unreadable`, `cues-overlap`, and
//!   `unsupported-codec` for copied tracks;
//! - `climate_pca`: `too-large` and other faults of numbers that are not read in advance, and `rank-deficient`;
//! - `blas`: `not-positive-definite`.

#[path = "../../../projections/adapters/tests/bad_input/mod.rs"]
mod bad_input;

use bad_input::{Cases, Rejected};
use forge_tests::*;
use futures::{StreamExt, stream};
use reqwest::Method;
use serde_json::{Value, json};
use std::path::Path;

/// Concurrent requests.
const AT_ONCE: usize = 8;

/// What is wrong with the response to a bad input, if anything is.
fn fault_of(answer: &Response, case: &Rejected) -> Option<String> {
    answer.problem();
    let body = answer.json();
    let errors = body["errors"].as_array().map(Vec::as_slice).unwrap_or_default();
    let said = |text: &Value| text.as_str().is_some_and(|text| !text.is_empty());
    let sound = answer.status == 422
        && errors.len() == 1
        && errors[0]["pointer"] == format!("#{}", case.pointer)
        && errors[0]["code"] == case.code
        && said(&errors[0]["detail"])
        && body["fix"].as_array().is_some_and(|fix| fix.len() == 1 && fix.iter().all(said));
    let Rejected { what, kind, pointer, code, .. } = case;
    (!sound).then(|| format!("{kind}, {what}: {pointer} {code} is due, the answer is {} {body}", answer.status))
}

/// Number of blob files on a node.
fn blob_files(folder: &str) -> usize {
    let within = |folder: &Path| -> Vec<_> {
        std::fs::read_dir(folder).expect("a node's folder").map(|entry| entry.expect("an entry").path()).collect()
    };
    let folders = within(&Path::new(folder).join("blobs")).into_iter().filter(|path| path.is_dir());
    folders.filter(|path| path.file_name().is_some_and(|name| name.len() == 2)).map(|path| within(&path).len()).sum()
}

#[tokio::test]
async fn a_bad_input_is_refused_at_its_field_and_leaves_nothing_behind() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let cases = Cases::all();
    let digests = cases.blobs.digests();
    let blobs = digests.iter().map(|digest| (digest.to_string(), cases.blobs.get(digest).expect("a case's blob")));
    let puts = blobs.map(|(digest, bytes)| {
        let client = client.clone();
        async move { put_blob(&client, &digest, bytes).await }
    });
    stream::iter(puts).buffer_unordered(AT_ONCE).collect::<()>().await;
    let stands = async || {
        let books = client.get("/v1/ledger/accounts?all=true").await.is(200).json();
        (client.get("/v1/state/digest").await.is(200).json()["digest"].clone(), books["data"].clone())
    };
    let before = stands().await;
    let index = client.get("/v1/jobs").await.is(200).index();
    let asked = cases.rejected.iter().flat_map(|case| ["/v1/jobs", "/v1/plans"].map(|path| (case, path)));
    let answers = asked.map(|(case, path)| {
        let mut body = json!({"kind": case.kind, "spec": case.spec});
        if let Some(cells) = case.shard_cells {
            body["shard_cells"] = json!(cells);
        }
        let client = client.clone();
        async move { fault_of(&client.post(path, body).await, case) }
    });
    let wrong: Vec<String> =
        stream::iter(answers).buffer_unordered(AT_ONCE).filter_map(|fault| async { fault }).collect().await;
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    for case in &cases.accepted {
        let plan = client.post("/v1/plans", json!({"kind": case.kind, "spec": case.spec})).await;
        assert_eq!(plan.status, 200, "{}: {}", case.what, plan.json());
    }
    // JSON has no NaN or infinity.
    for word in ["NaN", "Infinity", "1e999"] {
        let body = format!(r#"{{"kind": "blas", "spec": {{"op": "gemm", "dtype": "f64", "alpha": {word}}}}}"#);
        let answer = client.try_send(Method::POST, "/v1/jobs", &[], Some(body.into_bytes())).await;
        assert_eq!(answer.expect("an answer").is(400).problem(), "invalid-request", "{word}");
    }
    // There is no new event and no new blob.
    let events = client.get(&format!("/v1/log?from={}", index + 1)).await.is(200).json();
    assert_eq!(events["data"], json!([]));
    assert_eq!(client.get("/v1/jobs").await.is(200).json()["data"], json!([]));
    assert_eq!(stands().await, before);
    assert_eq!(blob_files(cluster.folder_of("n1")), digests.len());
}

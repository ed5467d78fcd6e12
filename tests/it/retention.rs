//! Under steady load, a short retention period and pruning stop the data directory from growing.

use forge_event::Digest;
use forge_tests::{Client, LocalCluster, npy_matrix, null_job, put_blob, until};
use reqwest::Method;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// The load runs for three phases of this many rounds. The first one fills the directory, which takes about 30 s.
const PHASE_ROUNDS: usize = 50;
const ROUND: Duration = Duration::from_secs(1);
const NULL_JOBS_PER_ROUND: usize = 10;
/// Growth that is always tolerated, which covers fluctuations in the small parts of the data directory.
const SLACK_BYTES: u64 = 64 << 10;

fn bytes_under(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_under(&entry.path())).sum(),
        Err(_) => std::fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// Returns the size of each entry of a data directory, and of its `log` directory.
fn sizes(dir: &Path) -> impl Iterator<Item = (String, u64)> {
    let entries = [dir.to_owned(), dir.join("log")].map(|dir| std::fs::read_dir(dir).expect("a directory"));
    let entries = entries.into_iter().flatten().flatten().filter(|entry| entry.file_name() != "log");
    entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), bytes_under(&entry.path())))
}

/// Runs a job with a new input and a new output, and some without files.
async fn run_jobs(client: &Client, round: usize) {
    let matrix = npy_matrix(60, 60, |row, column| (round + row * column) as f64);
    let digest = Digest::of(&matrix).to_string();
    put_blob(client, &digest, matrix).await;
    let mut jobs = vec![json!({"kind": "blas", "spec": {"op": "syrk", "dtype": "f64", "A": digest}})];
    jobs.extend(std::iter::repeat_n(null_job(2, 0), NULL_JOBS_PER_ROUND));
    let run = async |job| client.post("/v1/jobs?wait=30s", job).await.is(201).text("state");
    for state in futures::future::join_all(jobs.into_iter().map(run)).await {
        assert_eq!(state, "succeeded");
    }
}

async fn prune(client: &Client) {
    let status = client.get("/v1/log/pruning?before=2999-01-01").await.is(200).json();
    let first = &status["prunable"]["first"];
    let last = &status["prunable"]["last"];
    if !last.is_null() {
        // Reading an old event makes the node replay its log at a low priority. On a busy machine that can time out
        // with a 503, so retry.
        let read = async || {
            Some(client.get(&format!("/v1/log?from={last}&limit=1")).await).filter(|event| event.status != 503)
        };
        let head = until("the event is replayed", read).await.is(200).json()["data"][0]["hash"].take();
        client.post("/v1/log/pruning", json!({"first": first, "last": last, "head": head})).await.is(200);
    }
}

#[tokio::test]
#[ignore = "runs jobs until the size of the directory levels off"]
async fn data_directory_stops_growing() {
    let mut cluster = LocalCluster::start_with("[testing]\nsegment_events = 512\n".into(), Vec::new()).await;
    cluster.start_agents(1, 4).await;
    let client = cluster.client();
    let settings = json!({"retire_after": "1s", "period": "10s"});
    client.send(Method::PATCH, "/v1/cluster/retention", &[], Some(settings)).await.is(200);
    let mut peaks: BTreeMap<String, [u64; 3]> = BTreeMap::new();
    let mut pace = tokio::time::interval(ROUND);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for round in 0..3 * PHASE_ROUNDS {
        pace.tick().await;
        run_jobs(&client, round).await;
        if round % 5 == 4 {
            prune(&client).await;
        }
        for (name, bytes) in sizes(Path::new(cluster.data_dir("n1"))) {
            let peak = &mut peaks.entry(name).or_default()[round / PHASE_ROUNDS];
            *peak = bytes.max(*peak);
        }
    }
    println!("peak bytes in each phase: {peaks:?}");
    for (name, [_, second, third]) in &peaks {
        // With steady growth, the third phase's peak would be 50% above the second's, so only 25% is allowed. A
        // database file may double, because that is how it grows when it needs even one more page.
        let allowed = if name.ends_with(".redb") { *second } else { second / 4 };
        assert!(*third <= second + allowed + SLACK_BYTES, "{name} keeps growing: {peaks:?}");
    }
    let kept = client.get("/v1/jobs/summary").await.is(200).json()["total"].as_u64().expect("a count");
    assert!(kept < (PHASE_ROUNDS * NULL_JOBS_PER_ROUND) as u64, "{kept} jobs have not expired");
}

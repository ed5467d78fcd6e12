//! After an upgrade, the earlier events can still be read. Only a replay of them needs their release.

use forge_adapters::Registry;
use forge_event::{CLUSTER_FORMAT, Release};
use forge_hub::node::exported;
use forge_projections::replay::{Check, Options, Verifier};
use forge_tests::{Client, EventStream, Job, LocalCluster, null_job, until, until_true};
use serde_json::{Value, json};
use std::io::Write;

const NEXT_FORMAT: u8 = CLUSTER_FORMAT + 1;

/// Verifies consecutive exports as a build of `format`, and returns the first event and the check of each range.
fn ranges(exports: &[&[u8]], format: u8) -> Vec<(u64, Check)> {
    let mut verifier = Verifier::new(&Registry, Options::default(), None).with_format(format);
    let is_complete = exports.iter().all(|export| exported::replay(&mut verifier, *export).expect("read the export"));
    let report = verifier.finish();
    assert!(is_complete, "format {format}: {:?}", report.fault);
    report.ranges.iter().map(|range| (range.first_index, range.check)).collect()
}

#[tokio::test]
async fn history_crosses_an_upgrade() {
    let mut cluster = LocalCluster::start_with("[testing]\nsegment_events = 8\n".into(), Vec::new()).await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    client
        .send(reqwest::Method::PATCH, "/v1/cluster/retention", &[], Some(json!({"retire_after": "0s"})))
        .await
        .is(200);
    let job = Job::submit(&client, null_job(4, 0)).await;
    let result = job.result(&client).await;
    let retirements = async || client.get("/v1/events?type=job.retired").await.is(200).json();
    until_true("the job has retired", async || retirements().await["data"][0].is_object()).await;
    let before = history(&client, &job).await;

    cluster.drain_node("n1").await;
    let settings = std::fs::File::options().append(true).open(format!("{}/node.toml", cluster.data_dir("n1")));
    writeln!(settings.expect("open node.toml"), "cluster_format = {NEXT_FORMAT}").expect("edit node.toml");
    cluster.start_node("n1").await;
    cluster.provider().await;
    let client = cluster.client();
    let last = client.get("/v1/log/pruning").await.is(200).json()["unreadable_index"].as_u64().expect("an index");

    assert_eq!(job.result(&client).await, result);
    assert_eq!(history(&client, &job).await, before);
    replays_name_the_release(&client, &job, last).await;
    let path = format!("/v1/events?subject={}&until=terminal", job.id);
    let frames = EventStream::open(&client, &path, Some(0)).await.until("end").await;
    assert_eq!(frames.first().map(|frame| frame.event.as_str()), Some("job.submitted"));

    let whole = cluster.export(&client).await;
    assert_eq!(ranges(&[&whole], CLUSTER_FORMAT), [(1, Check::Derived), (last + 1, Check::Hashed)]);
    assert_eq!(ranges(&[&whole], NEXT_FORMAT), [(1, Check::Hashed), (last + 1, Check::Derived)]);
    let pruned = prune(&cluster, last).await;
    let rest = cluster.export(&client).await;
    for format in [CLUSTER_FORMAT, NEXT_FORMAT] {
        assert_eq!(ranges(&[&pruned, &rest], format), ranges(&[&whole], format));
    }
    assert_eq!(client.get("/v1/log?from=1").await.is(410).problem(), "history_pruned");
}

/// Returns what users read about a job's past.
async fn history(client: &Client, job: &Job) -> [Value; 3] {
    let get = async |path: String, field| client.get(&path).await.is(200).json()[field].take();
    let events = get(format!("/v1/events?subject={}", job.id), "data").await;
    let events = events.as_array().expect("a list").iter().map(|event| json!([event["type"], event["data"]]));
    [
        events.collect(),
        get("/v1/ledger/statements?from=2020-01-01".into(), "entries").await,
        get(format!("/v1/jobs/{}/shards", job.id), "data").await,
    ]
}

async fn replays_name_the_release(client: &Client, job: &Job, last: u64) {
    for path in [format!("/v1/state/digest?at={}", last - 1), "/v1/jobs?at=2020-01-01".into()] {
        let response = client.get(&path).await.is(410);
        assert_eq!(response.problem(), "history_before_upgrade", "{path}");
        assert_eq!(response.json()["last_index"], last, "{path}");
        assert_eq!(response.text("release"), Release::CURRENT.to_string(), "{path}");
    }
    for path in [
        format!("/v1/jobs?at={last}"),
        format!("/v1/log?from={last}&limit=1"),
        "/v1/log/export?from=1&format=ndjson".into(),
        format!("/v1/shards/{}.0/explain", job.id),
    ] {
        assert_eq!(client.get(&path).await.is(200).header("forge-warning"), None, "{path}");
    }
}

/// Prunes the log beyond the upgrade after event `upgraded`, and returns the export of the pruned events.
pub async fn prune(cluster: &LocalCluster, upgraded: u64) -> Vec<u8> {
    let client = cluster.client();
    let status = async || client.get("/v1/log/pruning?before=2999-01-01").await.is(200).json();
    let last = until("a segment can be pruned", async || {
        cluster.provider().await;
        status().await["prunable"]["last"].as_u64()
    })
    .await;
    assert!(last > upgraded, "event {last} was offered, which cannot be replayed");
    let export = client.get(&format!("/v1/log/export?to={last}")).await.is(200).bytes.to_vec();
    let head = client.get(&format!("/v1/log?from={last}&limit=1")).await.is(200).json()["data"][0]["hash"].take();
    client.post("/v1/log/pruning", json!({"first": 1, "last": last, "head": head})).await.is(200);
    until_true("the node has pruned", async || status().await["pruned_index"] == last).await;
    export
}

//! A pool polls for machines, and only those whom it concerns see it.

use forge_tests::{Job, LocalCluster, call_option_job, until};
use serde_json::{Value, json};

fn report(provider: &str, machines: Value) -> Value {
    json!({
        "provider": provider, "name": "short", "runner": "ada@login1", "engine": "slurm", "fingerprint": "1", "max": 2,
        "offer": {"commands": {}, "idle_timeout_ms": 30_000}, "machines": machines,
    })
}

#[tokio::test]
async fn failed_start_ends_its_token_and_is_explained_only_to_those_who_see_the_pool() {
    let mut cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let provider = cluster.provider().await;
    let poll = async |machines| admin.post("/v1/pools/poll", report(&provider, machines)).await.is(200).json();
    let job = Job::submit(&admin, call_option_job(40_000, json!(2_000))).await;
    let machine = until("a machine is requested", async || poll(json!([])).await["start"].get(0).cloned()).await;

    let failed = json!({"name": machine["name"], "note": "sbatch:\n\u{1b}invalid partition", "failed": true});
    let orders = poll(json!([failed, {"name": "another-job"}])).await;
    assert_eq!(orders["cancel"], json!([machine["name"]]));
    assert_eq!(orders["start"], json!([]));
    assert!(cluster.enrol(machine["token"].as_str().expect("a token")).await.0.is_err());

    let path = format!("/v1/jobs/{}/explain", job.id);
    let explanation = admin.get(&path).await.json();
    assert_eq!(explanation["reason"], "waiting_for_machines");
    assert_eq!(explanation["pools"][0]["pool"]["error"], "sbatch: invalid partition");

    let warnings = admin.get("/v1/cluster").await.is(200).json()["warnings"].to_string();
    assert!(warnings.contains("is failing: sbatch: invalid partition"), "{warnings}");
    let metrics = String::from_utf8(admin.get("/metrics").await.is(200).bytes.to_vec()).expect("metrics are text");
    assert!(metrics.contains("forge_pools{state=\"failing\"} 1"), "{metrics}");

    let project = admin.get(&format!("/v1/jobs/{}", job.id)).await.text("project");
    let member = admin.with_key(&cluster.key(&project, &["jobs:read"]).await);
    let explanation = member.get(&path).await.is(200).json().to_string();
    assert!(!explanation.contains("partition"), "{explanation}");
    let rival = json!({"label": "rival", "provider": cluster.provider().await});
    let rival = admin.with_key(&admin.post("/v1/keys", rival).await.is(201).text("key"));
    for stranger in [member, rival] {
        assert_eq!(stranger.get("/v1/pools").await.is(200).json()["data"], json!([]));
    }
}

#[tokio::test]
async fn polls_that_change_nothing_are_checked_but_not_recorded() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let mut body = report(&cluster.provider().await, json!([]));
    for _ in 0..3 {
        admin.post("/v1/pools/poll", body.clone()).await.is(200);
    }
    body["machines"] = Value::Null;
    body["max"] = json!(9);
    assert_eq!(admin.post("/v1/pools/poll", body.clone()).await.is(200).json()["pool"]["max"], 2);
    body["runner"] = json!("ben@login2");
    admin.post("/v1/pools/poll", body).await.is(409);
    let events = admin.get("/v1/events?type=pool.polled").await.is(200).json();
    assert_eq!(events["data"].as_array().map(Vec::len), Some(1), "{events}");
}

#[tokio::test]
async fn provider_key_cannot_flood_the_log_with_polls() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let provider = cluster.provider().await;
    let key = admin.post("/v1/keys", json!({"label": "pool", "provider": provider})).await.is(201).text("key");
    let owner = admin.with_key(&key);
    let mut body = report(&provider, json!([]));
    let tag = owner.post("/v1/pools/poll", body.clone()).await.is(200).text("tag");

    // A provider's polls are rate-limited by size. With 10,000 machines, each counts as 196 KiB, so ten fit into the
    // permitted burst and the eleventh is refused.
    let machines = (0..10_000).map(|number| json!({"name": format!("{tag}-{}", u64::MAX - number), "failed": true}));
    body["machines"] = machines.collect();
    for number in 1..=11 {
        body["error"] = json!(format!("error {number}"));
        owner.post("/v1/pools/poll", body.clone()).await.is(if number <= 10 { 200 } else { 429 });
    }
    assert_eq!(owner.get("/v1/pools").await.json()["data"][0]["error"], "error 10");

    // Neither a poll that changes nothing nor another provider is affected.
    body["error"] = json!("error 10");
    owner.post("/v1/pools/poll", body).await.is(200);
    admin.post("/v1/pools/poll", report(&cluster.provider().await, json!([]))).await.is(200);
}

//! Response fields of plans, shards, attempts and cluster members.

use forge_tests::{Job, LocalCluster, PROJECT, null_job, until, until_true};
use serde_json::{Value, json};

#[tokio::test]
async fn plan_reports_cost_eta_and_rejected_agents() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let without_agents = client.post("/v1/plans", null_job(8, 500_000)).await.is(200).json();
    assert_eq!((&without_agents["eta"], &without_agents["rejected_agents"]), (&Value::Null, &json!([])));
    assert_eq!(without_agents["warnings"][0], "No agents are enrolled; enrol an agent");
    let agents = cluster.start_agents(2, 2).await;
    let plan = client.post("/v1/plans", null_job(8, 500_000)).await.is(200).json();
    let p50 = &plan["shards"]["duration"]["p50_ms"];
    let p95 = &plan["shards"]["duration"]["p95_ms"];
    assert!(p50.as_f64() >= Some(500.0) && p95.as_f64() >= p50.as_f64(), "{plan}");
    assert_eq!(plan["replication"], json!({"floor": 0.0, "expected_overhead": 0.08}));
    // Eight shards on four CPUs take two waves of half a second each.
    for percentile in ["p50", "p95"] {
        let eta = plan["eta"][percentile].as_str().and_then(|t| t.strip_suffix("ms")).and_then(|t| t.parse().ok());
        assert!(eta >= Some(1000u64), "{plan}");
    }
    assert_eq!((plan["capacity"]["matching_agents"].as_u64(), &plan["rejected_agents"]), (Some(2), &json!([])));
    assert!(plan["digest"].is_string() && plan["credits"]["low"].is_string() && plan["warnings"].is_array(), "{plan}");
    let mut remote = null_job(8, 0);
    remote["requirements"] = json!({"regions": ["nowhere"]});
    let remote = client.post("/v1/plans", remote).await.is(200).json();
    let expected: Vec<Value> = agents.iter().map(|a| json!({"agent": a, "code": "region"})).collect();
    assert_eq!(remote["rejected_agents"], Value::from(expected));
    let unprivileged = client.with_key(&cluster.key(PROJECT, &["jobs:read"]).await);
    let mut gpu = null_job(8, 0);
    gpu["requirements"] = json!({"gpu": "h100"});
    let gpu = unprivileged.post("/v1/plans", gpu).await.is(200).json();
    let redacted = json!({"agent": null, "code": "gpu"});
    assert_eq!(gpu["rejected_agents"], json!([redacted, redacted]), "agent IDs must be hidden from clients");
    // A finished job has metadata, and its timing improves later estimates.
    assert_eq!(plan["shards"]["duration_basis"], "model");
    let job = Job::submit(&client, null_job(8, 100_000)).await;
    let if_charged =
        |project: Value| project["accumulators"]["charged_bytes"].as_u64().filter(|bytes| *bytes > 0).map(|_| project);
    let project = format!("/v1/projects/{PROJECT}");
    let project = until("the project is charged for accumulators", async || {
        if_charged(client.get(&project).await.is(200).json())
    })
    .await;
    assert!(
        project["accumulators"]["used_bytes"].as_u64() <= project["accumulators"]["charged_bytes"].as_u64(),
        "{project}"
    );
    assert_eq!(project["accumulators"]["budget_bytes"], 256 << 20);
    job.result(&client).await;
    let shown = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json();
    assert_eq!(shown["metadata"], json!({"payload_bytes": 0, "shards": 8, "sleep_us": 100_000}));
    let plan = client.post("/v1/plans", null_job(8, 500_000)).await.is(200).json();
    assert_eq!(plan["shards"]["duration_basis"], "measured");
    let p50 = plan["shards"]["duration"]["p50_ms"].as_f64();
    assert!(p50 > Some(250.0) && p50 < Some(30_000.0), "{plan}");
    let agent = client.get(&format!("/v1/agents/{}", agents[0])).await.is(200).json();
    let rate = &agent["rates"][0];
    assert_eq!((rate["kind"].as_str(), &rate["class"]), (Some("null"), &agent["class"]), "{agent}");
    assert!(rate["units_per_second"].as_u64() > Some(0) && rate["measurements"].as_u64() > Some(0), "{agent}");
}

#[tokio::test]
async fn completed_shard_retains_its_attempts() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(60, 20_000)).await;
    let queued = until("the job is planned", async || {
        let response = client.get(&format!("/v1/shards/{}.7", job.id)).await;
        if response.status == 200 { Some(response.json()) } else { None }
    })
    .await;
    assert_eq!((queued["state"].as_str(), &queued["attempts"]), (Some("queued"), &json!([])));
    let lost = cluster.start_agents(1, 1).await.remove(0);
    until_true("the job makes progress", async || job.completed(&client).await > 0).await;
    cluster.kill_agent(&lost).await;
    let replacement = cluster.start_agents(1, 2).await.remove(0);
    job.result(&client).await;
    let page = client.get(&format!("/v1/jobs/{}/shards?limit=100", job.id)).await.is(200).json();
    let shards = page["data"].as_array().expect("a list");
    assert_eq!(shards.len(), 60);
    for shard in shards {
        let attempts = shard["attempts"].as_array().expect("attempts");
        let last = attempts.last().expect("a completed shard was attempted");
        assert_eq!((shard["state"].as_str(), &shard["agent"]), (Some("completed"), &last["agent"]), "{shard}");
        assert_eq!((last["outcome"].as_str(), last["n"].as_u64()), (Some("accepted"), Some(attempts.len() as u64)));
        assert!(["started_at", "finished_at"].iter().all(|f| last[f].is_string()), "{last}");
        assert!(last["run_ms"].is_u64(), "{last}");
        // A speculative attempt starts while another attempt is running, so it is never queued.
        let was_queued = last["role"] != "speculative";
        assert_eq!((last["queued_at"].is_string(), last["queue_ms"].is_number()), (was_queued, was_queued), "{last}");
    }
    // The dead agent's shards were reassigned. Both attempts are listed in order.
    // The speculative attempt may finish before the dead agent is marked lost.
    let lease_lost = |s: &&Value| matches!(s["attempts"][0]["outcome"].as_str(), Some("revoked" | "raced"));
    let retried = shards.iter().find(lease_lost).expect("a lease was lost");
    let of = |n: usize, field: &str| retried["attempts"][n][field].as_str().map(str::to_owned);
    assert_eq!(of(0, "agent"), Some(lost));
    assert_eq!((of(1, "agent"), of(1, "outcome")), (Some(replacement), Some("accepted".into())));
    let one = client.get(&format!("/v1/shards/{}", retried["id"].as_str().expect("an ID"))).await.is(200).json();
    assert_eq!(&one, retried, "a shard must look the same on its own as in the list");
    assert_eq!(client.get(&format!("/v1/shards/{}.60", job.id)).await.is(404).problem(), "not_found");
}

#[tokio::test]
async fn members_report_rtt_version_and_free_disk_space() {
    let mut cluster = LocalCluster::start().await;
    cluster.add_node().await;
    for node in cluster.running_nodes() {
        let client = cluster.client_of(&node);
        let version = client.get("/version").await.is(200).text("version");
        let members = until("every member reported its version", async || {
            let members = client.get("/v1/cluster").await.is(200).json()["members"].clone();
            let all = members.as_array()?.iter().all(|m| m["version"].is_string());
            if all { Some(members) } else { None }
        })
        .await;
        for member in members.as_array().expect("members") {
            assert_eq!(member["version"], *version, "{member}");
            assert!(member["disk_free_bytes"].as_u64() > Some(0), "{member}");
            assert_eq!(member["rtt_ms"].is_null(), member["id"] == *node, "only remote members have an RTT: {member}");
            assert!(member["rtt_ms"].is_null() || member["rtt_ms"].as_f64() > Some(0.0), "{member}");
            assert!(["addr", "role", "state"].iter().all(|f| member[f].is_string()), "{member}");
        }
    }
}

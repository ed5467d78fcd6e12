//! What a project's members see of its machines and of each other's usage.

use super::dashboard::Browser;
use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, PROJECT, null_job, put_blob, until, until_true};
use reqwest::Method;
use serde_json::{Value, json};

async fn member(admin: &Client, project: &str, name: &str) -> Client {
    let request = json!({"label": name, "scopes": ["jobs:read", "jobs:write", "blobs"], "project": project});
    admin.with_key(&admin.post("/v1/keys", request).await.is(201).text("key"))
}

fn command(script: &str, cpus: u32) -> Value {
    let requirements = json!({"cpus": cpus, "memory_bytes": 64 << 20});
    json!({"kind": "command", "spec": {"argv": ["sh", "-c", script]}, "requirements": requirements})
}

async fn usage(client: &Client) -> Value {
    client.get("/v1/usage").await.is(200).json()
}

async fn own_row(client: &Client) -> Value {
    let usage = usage(client).await;
    usage["users"].as_array().expect("a list").iter().find(|user| user["own"] == true).expect("a row").clone()
}

/// Returns how many agents a client sees in each place, and whether it can read the one at `path`.
async fn seen(client: &Client, path: &str) -> Value {
    let listed = client.get("/v1/agents").await.is(200).json()["data"].as_array().map(Vec::len);
    let summary = client.get("/v1/agents/summary").await.is(200).json();
    let is_readable = client.get(path).await.json()["host"].is_string();
    json!([listed, summary["total"], usage(client).await["agent_count"], is_readable])
}

#[tokio::test]
async fn member_sees_only_agents_with_both_consents_and_no_spot_checks() {
    let mut cluster = LocalCluster::start().await;
    let path = format!("/v1/agents/{}", cluster.start_command_agents(1, 1).await[0]);
    let admin = cluster.client();
    let other = cluster.project("other").await;
    let ben = member(&admin, PROJECT, "ben").await;
    let stranger = member(&admin, &other, "eve").await;
    assert_eq!(seen(&ben, &path).await, json!([1, 1, 1, true]));

    let agent = admin.post(&format!("{path}/quarantine"), json!({"reason": "it was late"})).await.is(200);
    let shown = ben.get(&path).await.is(200).json();
    for field in ["confirmed", "lease_limit", "trust_level_change"] {
        assert!(shown[field].is_null() && !agent.json()[field].is_null(), "{field}: {shown}");
    }
    let usage = usage(&ben).await;
    assert_eq!(json!([usage["free"]["cpus"], usage["unavailable"]["cpus"]]), json!([0, 1]));

    let provider = agent.text("provider");
    admin.send(Method::PUT, &format!("/v1/projects/{other}/providers/{provider}"), &[], None).await.is(200);
    admin.delete(&format!("/v1/projects/{PROJECT}/providers/{provider}")).await.is(200);
    for client in [&ben, &stranger] {
        assert_eq!(seen(client, &path).await, json!([0, 0, 0, false]));
        client.get(&path).await.is(404);
    }
}

#[tokio::test]
async fn agent_shows_its_load_tasks_and_failures_but_not_to_other_projects() {
    let mut cluster = LocalCluster::start().await;
    let agent = cluster.start_command_agents(1, 8).await.remove(0);
    let admin = cluster.client();
    let ben = member(&admin, PROJECT, "ben").await;
    Job::submit(&ben, command("true", 1)).await.finished(&ben).await;
    let failed = Job::submit(&ben, command("exit 3", 1)).await;
    failed.finished(&ben).await;
    let running = Job::submit(&ben, command("sleep 600", 2)).await;

    let path = format!("/v1/agents/{agent}/tasks");
    let is_sampled = |tasks: &Value| tasks["running"][0]["live"]["memory_bytes"].is_u64();
    let tasks =
        until("the task is sampled", async || Some(ben.get(&path).await.is(200).json()).filter(is_sampled)).await;
    assert_eq!(tasks["running"][0]["job"], running.id);
    assert_eq!(tasks["failures"][0]["job"], failed.id);
    assert!(tasks["failures"][1].is_null(), "{tasks}");
    assert_eq!(ben.get(&format!("/v1/agents/{agent}")).await.json()["load_permille"], 250);

    let page = Browser::log_in(&ben).await.get(&format!("/agents/{agent}")).await.text;
    let link = format!("/jobs/{}/tasks/0", running.id);
    assert!(page.contains(&link) && page.contains("Exited with code 3"), "{page}");

    let other = cluster.project("other").await;
    let request = json!({"label": "eve", "scopes": ["jobs:read", "agents:admin"], "project": other});
    let stranger = admin.with_key(&admin.post("/v1/keys", request).await.is(201).text("key"));
    assert_eq!(stranger.get(&path).await.is(200).json(), json!({"running": [], "failures": []}));
}

#[tokio::test]
async fn usage_names_colleagues_and_puts_the_callers_waiting_jobs_first() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 4).await;
    let admin = cluster.client();
    let anna = member(&admin, PROJECT, "anna").await;
    let ben = member(&admin, PROJECT, "ben").await;
    let other = cluster.project("other").await;
    admin.post(&format!("/v1/projects/{other}/credits"), json!({"amount": "100"})).await.is(201);
    let stranger = member(&admin, &other, "mallory").await;
    Job::submit(&stranger, null_job(1, 600_000_000)).await;
    Job::submit(&anna, command("sleep 600", 2)).await;
    until_true("both jobs run", async || usage(&ben).await["free"]["cpus"] == 1).await;
    for client in [&anna, &ben, &ben] {
        Job::submit(client, command("true", 3)).await;
    }
    let is_queued = |usage: &Value| usage["waiting"][0]["queued"] == 2 && usage["waiting"][1]["queued"] == 1;
    let usage = until("the others are queued", async || Some(usage(&ben).await).filter(is_queued)).await;
    let busiest = &usage["users"][0];
    assert_eq!(json!([busiest["name"], busiest["in_use"]["cpus"], usage["other_work"]["cpus"]]), json!(["anna", 2, 1]));
    assert_eq!(usage["agents"][0]["users"], json!(["anna"]));
    let first = &usage["waiting"][0];
    assert_eq!(json!([first["owner"], first["job_count"], usage["waiting_job_count"]]), json!(["ben", 2, 3]));
    assert!(first["headline"].to_string().contains("needs 3 CPUs"), "{first}");
    assert!(!usage.to_string().contains("mallory"), "{usage}");
}

#[tokio::test]
async fn deleting_a_job_frees_its_owners_storage_and_keeps_their_cpu_time() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 1).await;
    let anna = member(&cluster.client(), PROJECT, "anna").await;
    let ben = member(&cluster.client(), PROJECT, "ben").await;
    let digest = Digest::of(b"shared").to_string();
    put_blob(&anna, &digest, b"shared".into()).await;
    let again = ben.try_send(Method::PUT, &format!("/v1/blobs/{digest}"), &[], Some(b"shared".into())).await;
    again.expect("a response").is(200);
    let job = Job::submit(&ben, command("seq 100000", 1)).await.finished(&ben).await;
    let before = own_row(&ben).await;
    assert!(before["storage_bytes"].as_u64() > Some(0) && before["cpu_ms"].as_f64() > Some(0.0), "{before}");

    let path = format!("/v1/jobs/{}", job["id"].as_str().expect("an ID"));
    until_true("the job is deleted", async || ben.delete(&path).await.status == 204).await;
    let after = own_row(&ben).await;
    assert_eq!(json!([after["storage_bytes"], after["cpu_ms"]]), json!([0, before["cpu_ms"]]));
    let hers = own_row(&anna).await;
    assert_eq!(json!([hers["storage_bytes"], hers["cpu_ms"]]), json!([6, 0.0]));
}

#[tokio::test]
async fn operator_sees_the_totals_of_other_projects_and_a_member_does_not() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let lab = admin.post("/v1/projects", json!({"name": "lab"})).await.is(201).text("id");
    let anna = member(&admin, "lab", "anna").await;
    put_blob(&anna, &Digest::of(b"tracks").to_string(), b"tracks".into()).await;

    let others = usage(&admin).await["other_projects"].clone();
    assert_eq!(json!([others[0]["id"], others[0]["name"], others[0]["storage_bytes"]]), json!([lab, "lab", 6]));
    assert_eq!(usage(&anna).await["other_projects"], json!([]));
    assert_eq!(admin.get("/v1/usage?project=lab").await.is(200).json()["other_projects"], json!([]));
}

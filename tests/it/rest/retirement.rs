//! Jobs that have retired to disk look exactly as they did in memory.

use forge_tests::{Client, Job, LocalCluster, PROJECT, call_option_job, null_job, until_true};
use reqwest::Method;
use serde_json::{Value, json};
use std::path::Path;

/// Makes finished jobs retire at once, including those that have already finished.
pub async fn retire_at_once(client: &Client) {
    let body = Some(json!({"retire_after": "0s"}));
    assert_eq!(client.send(Method::PATCH, "/v1/cluster/retention", &[], body).await.is(200).text("retire_after"), "0s");
}

pub async fn wait_until_retired(client: &Client, count: usize) {
    until_true("the jobs have retired", async || {
        let events = client.get("/v1/events?type=job.retired").await.is(200).json();
        events["data"].as_array().is_some_and(|events| events.len() == count)
    })
    .await;
}

/// Returns the responses to `paths`, without the position in the log at which they were read.
async fn read_all(client: &Client, paths: &[String]) -> Vec<(String, Value)> {
    let mut bodies = Vec::new();
    for path in paths {
        let mut body = client.get(path).await.is(200).json();
        let fields = body.as_object_mut().expect("an object");
        fields.retain(|name, _| !["as_of_index", "to"].contains(&name.as_str()));
        bodies.push((path.clone(), body));
    }
    bodies
}

#[tokio::test]
async fn retired_jobs_read_the_same_on_every_node_and_after_a_restart() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let admin = cluster.client();
    let client = admin.with_key(&cluster.key(PROJECT, &["jobs:read", "jobs:write", "ledger:read"]).await);
    let start = client.get("/v1/jobs").await.index();
    let mut body = call_option_job(2_000, json!(1_000));
    body["labels"] = json!({"team": "ocean"});
    let submitted = client.post_once("/v1/jobs", "once", body.clone()).await.is(201);
    let done = Job { id: submitted.text("id") };
    let created_at = done.finished(&client).await["created_at"].as_str().expect("a timestamp").to_owned();
    let middle = client.get("/v1/jobs").await.index();
    let mut waiting = null_job(1, 0);
    waiting["requirements"] = json!({"regions": ["nowhere"]});
    waiting["allow_wait"] = json!(true);
    let open = Job::submit(&client, waiting.clone()).await;
    let cancelled = Job::submit(&client, waiting).await;
    client.post(&format!("/v1/jobs/{}/cancel", cancelled.id), json!({})).await.is(200);
    until_true("the unfinished job is queued", async || {
        client.get(&format!("/v1/jobs/{}", open.id)).await.text("state") == "queued"
    })
    .await;

    let id = &done.id;
    let of_job = ["", "/result", "/shards", "/convergence"].map(|part| format!("/v1/jobs/{id}{part}"));
    let filters = [
        String::new(),
        "order=asc&limit=2".into(),
        "state=cancelled,queued".into(),
        "kind=monte_carlo".into(),
        "label.team=ocean".into(),
        "search=european".into(),
        format!("created_after={created_at}"),
        format!("at={middle}"),
    ];
    let summaries = filters.iter().filter(|filter| !filter.contains("limit"));
    let others = [
        format!("/v1/shards/{id}.1"),
        format!("/v1/events?subject={id}"),
        format!("/v1/ledger/statements?account=job:{id}:escrow"),
        "/v1/events?type=job.*,credit.*".into(),
        "/v1/ledger/statements".into(),
    ];
    let mut paths: Vec<String> = of_job.into_iter().chain(others).collect();
    paths.extend(filters.iter().map(|filter| format!("/v1/jobs?{filter}")));
    paths.extend(summaries.map(|filter| format!("/v1/jobs/summary?{filter}")));
    let before = read_all(&client, &paths).await;
    let explain = async |path: String| client.get(&path).await.is(200).text("headline");
    let explained = explain(format!("/v1/jobs/{id}/explain")).await;

    retire_at_once(&admin).await;
    wait_until_retired(&admin, 2).await;
    let assert_same = async |client: &Client| {
        for (after, before) in read_all(client, &paths).await.iter().zip(&before) {
            assert_eq!(after, before);
        }
    };
    assert_same(&client).await;
    assert_eq!(explain(format!("/v1/jobs/{id}/explain")).await, explained);
    assert_eq!(explain(format!("/v1/shards/{id}.0/explain")).await, explained);
    let token = client.get("/v1/jobs?limit=2").await.text("next_page_token");
    assert_eq!(client.get(&format!("/v1/jobs?limit=2&page_token={token}")).await.json()["data"][0]["id"], *id);
    let now = client.get("/v1/jobs").await.index();
    client.get(&format!("/v1/jobs/{id}/result?at={now}")).await.is(200);
    assert_eq!(client.get(&format!("/v1/jobs/{id}?at={start}")).await.problem(), "not_yet_created");
    assert_eq!(client.post_once("/v1/jobs", "once", body).await.is(201).bytes, submitted.bytes);
    for verb in ["pause", "cancel", "retry"] {
        assert_eq!(client.post(&format!("/v1/jobs/{id}/{verb}"), json!({})).await.problem(), "invalid_transition");
    }
    client.post(&format!("/v1/jobs/{}/cancel", cancelled.id), json!({})).await.is(200);
    let outsider = cluster.project("other").await;
    let outsider = admin.with_key(&cluster.key(&outsider, &["jobs:read", "ledger:read"]).await);
    for path in paths.iter().filter(|path| path.contains(id.as_str())) {
        outsider.get(path).await.is(404);
    }

    // A corrupt file is rebuilt from the log, and so is the projection of a node that joins.
    cluster.kill_node("n1").await;
    std::fs::write(Path::new(cluster.data_dir("n1")).join("jobs.redb"), [7; 8192]).expect("overwrite");
    cluster.start_node("n1").await;
    cluster.leader().await;
    let joined = cluster.add_node().await;
    for node in ["n1", &joined] {
        let client = cluster.client_of(node).with_key(&client.key);
        let jobs = read_all(&client, &["/v1/jobs?kind=monte_carlo".into()]).await;
        assert!(before.contains(&jobs[0]), "{node}: {jobs:?}");
    }
    let client = cluster.client_of("n1").with_key(&client.key);
    client.post(&format!("/v1/jobs/{}/retry", cancelled.id), json!({})).await.is(201);
}

//! Groups of jobs.

use super::retirement::{retire_at_once, wait_until_retired};
use forge_tests::{Client, Job, LocalCluster, call_option_job, null_job};
use serde_json::{Value, json};

/// Returns the ID of one of the client's own groups.
pub async fn id_of(client: &Client, name: &str) -> String {
    let jobs = client.get(&format!("/v1/jobs?group={name}")).await.is(200).json();
    jobs["data"][0]["group"]["id"].as_str().expect("the group has a job").into()
}

async fn submit(client: &Client, group: Option<&str>) -> Job {
    let mut body = null_job(1, 0);
    body["group"] = group.into();
    Job::submit(client, body).await
}

#[tokio::test]
async fn collapsed_list_has_each_group_once_across_its_pages() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut jobs = Vec::new();
    for group in [Some("a"), Some("b"), None, Some("a"), Some("b"), Some("a")] {
        jobs.push(submit(&client, group).await.id);
    }
    for at in [0, 4] {
        client.post(&format!("/v1/jobs/{}/cancel", jobs[at]), json!({})).await.is(200);
    }
    retire_at_once(&client).await;
    wait_until_retired(&client, 2).await;

    for (query, expected) in [("order=desc", &[5, 4, 2][..]), ("order=asc", &[0, 1, 2]), ("state=cancelled", &[4, 0])] {
        let mut listed = Vec::new();
        let mut next = Some(String::new());
        while let Some(token) = next {
            let page = client.get(&format!("/v1/jobs?collapse=true&limit=1&{query}{token}")).await.is(200).json();
            let row = &page["data"][0];
            assert!(row["group"].is_null() || row["group"]["summary"]["by_state"]["cancelled"] == 1, "{row}");
            listed.extend(jobs.iter().position(|id| row["id"] == *id));
            next = page["next_page_token"].as_str().map(|token| format!("&page_token={token}"));
        }
        assert_eq!(listed, expected, "{query}");
    }
}

#[tokio::test]
async fn colleague_can_neither_join_nor_change_a_group() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let project = admin.get("/v1/users/self").await.is(200).text("project");
    let member = async |name: &str| {
        let body = json!({"label": name, "project": project, "scopes": ["jobs:read", "jobs:write"]});
        admin.with_key(&admin.post("/v1/keys", body).await.is(201).text("key"))
    };
    let anna = member("anna").await;
    let ben = member("ben").await;
    let first = submit(&anna, Some("flow")).await;
    let id = id_of(&anna, "flow").await;
    let path = format!("/v1/groups/{id}");
    submit(&ben, Some("flow")).await;
    ben.post("/v1/jobs", json!({"kind": "null", "spec": {"shards": 1}, "group": id})).await.is(422);
    ben.post(&format!("{path}/cancel"), json!({})).await.is(403);
    anna.delete(&path).await.is(409);
    let one_job = json!({"jobs": 1, "complete": true});
    assert_eq!(anna.post(&format!("{path}/cancel"), json!({})).await.is(200).json(), one_job);

    ben.post(&format!("/v1/jobs/{}/retry", first.id), json!({})).await.is(201);
    assert_eq!(ben.get(&path).await.is(200).json()["by_state"], json!({"cancelled": 1}));
    retire_at_once(&admin).await;
    wait_until_retired(&admin, 1).await;
    ben.delete(&path).await.is(403);
    assert_eq!(anna.delete(&path).await.is(200).json(), one_job);
    anna.get(&path).await.is(404);
    assert_eq!(anna.get("/v1/jobs/summary?owner=ben&group=flow").await.is(200).json()["total"], 2);
}

#[tokio::test]
async fn table_has_parameters_and_results_whether_or_not_its_jobs_have_retired() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let mut jobs = Vec::new();
    for (group, strike) in [("s1", 90), ("s12", 95), ("s1", 110)] {
        let mut body = call_option_job(2000, Value::Null);
        body["spec"]["params"]["strike"] = strike.into();
        if strike == 110 {
            // A large histogram makes the job's result document a blob.
            body["spec"]["hist"]["edges"] = (0..=2000).map(|edge| f64::from(edge) / 16.0).collect();
        }
        body["group"] = group.into();
        body["labels"] = json!({"each.strike": strike.to_string()});
        jobs.push(Job::submit(&client, body).await);
    }
    let path = format!("/v1/groups/{}", id_of(&client, "s1").await);
    let table = client.get(&format!("{path}?wait=60s")).await.is(200).json();
    assert_eq!((&table["by_state"], &table["parameters"]), (&json!({"succeeded": 2}), &json!(["strike"])));
    assert_eq!(table["results"][0], "mean");
    for (row, (job, strike)) in [(&jobs[0], "90"), (&jobs[2], "110")].into_iter().enumerate() {
        let row = &table["rows"][row];
        let document: Value = serde_json::from_slice(&job.result(&client).await).expect("JSON");
        assert_eq!((&row["job"], &row["params"]["strike"]), (&json!(job.id), &json!(strike)));
        assert_eq!(row["results"]["quantile_0.99"], document["quantiles"][2]["value"]["value"]);
    }

    retire_at_once(&client).await;
    wait_until_retired(&client, 3).await;
    assert_eq!(client.get(&path).await.is(200).json()["rows"], table["rows"]);
    let other = cluster.project("other").await;
    client.with_key(&cluster.key(&other, &["jobs:read"]).await).get(&path).await.is(404);
    client.delete(&format!("/v1/jobs/{}", jobs[0].id)).await.is(204);
    assert_eq!(client.get(&path).await.is(200).json()["rows"], json!([table["rows"][1]]));
}

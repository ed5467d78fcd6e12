//! A project cannot read, list or modify another project's objects, or learn whether they exist.

use forge_tests::{Job, LocalCluster, PROJECT, Response, null_job};
use reqwest::Method;
use serde_json::{Value, json};

/// Scopes of a typical client key.
const CLIENT: [&str; 4] = ["jobs:read", "jobs:write", "blobs", "ledger:read"];

/// Returns every route that addresses a project-owned object, with the ID filled in.
async fn routes_to(cluster: &LocalCluster, job: &str, project: &str, key: &str) -> Vec<(Method, String)> {
    let openapi = cluster.client().get("/openapi.json?internal=true").await.is(200).json();
    let mut found = Vec::new();
    for (path, item) in openapi["paths"].as_object().expect("the OpenAPI document has paths") {
        let id = match path.split('/').nth(2) {
            Some("jobs") => job.to_owned(),
            Some("shards") => format!("{job}.0"),
            Some("projects") => project.to_owned(),
            Some("keys") => key.to_owned(),
            _ => continue,
        };
        if path.contains("{id}") {
            let methods = item.as_object().into_iter().flatten().filter_map(|(m, _)| m.to_uppercase().parse().ok());
            found.extend(methods.map(|m: Method| (m, path.replace("{id}", &id))));
        }
    }
    found
}

/// Returns a problem body without its request-specific fields.
fn normalized(response: &Response, id: &str) -> Value {
    let mut body = response.json();
    for field in ["request_id", "log_index"] {
        body[field] = Value::Null;
    }
    serde_json::from_str(&body.to_string().replace(id, "ID")).expect("valid JSON")
}

#[tokio::test]
async fn foreign_objects_and_missing_ones_look_the_same_on_every_route() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let admin = cluster.client();
    let job = Job::submit(&admin, null_job(3, 0)).await;
    job.finished(&admin).await;
    let other = cluster.project("other").await;
    let mine = cluster.key(&other, &CLIENT).await;
    let outsider = admin.with_key(&mine);
    let admin_id = admin.key.split('_').nth(2).expect("a key contains its ID").to_owned();

    let foreign = routes_to(&cluster, &job.id, PROJECT, &admin_id).await;
    let missing = routes_to(&cluster, "j999999", "p999999", "k999999").await;
    assert!(foreign.len() >= 10, "{foreign:?}");
    // The log index at which the job was created.
    let index = &job.id[1..];
    for ((method, foreign_path), (_, missing_path)) in foreign.iter().zip(&missing) {
        let body = if *method == Method::POST { Some(json!({})) } else { None };
        let seen = outsider.send(method.clone(), foreign_path, &[], body.clone()).await;
        let unseen = outsider.send(method.clone(), missing_path, &[], body).await;
        // A key without the scope gets 403 for every ID; a key with it gets 404.
        assert!(
            matches!((seen.status, seen.problem().as_str()), (404, "not_found") | (403, "forbidden")),
            "{method} {foreign_path}"
        );
        let at = |path: &str| path.split('/').nth(3).expect("an ID").to_owned();
        assert_eq!(
            normalized(&seen, &at(foreign_path)),
            normalized(&unseen, &at(missing_path)),
            "{method} {foreign_path} reveals that the object exists"
        );
        if *method == Method::GET {
            let past = async |path: &str| outsider.get(&format!("{path}?at={index}")).await;
            let seen = past(foreign_path).await;
            let unseen = past(missing_path).await;
            assert_eq!(
                normalized(&seen, &at(foreign_path)),
                normalized(&unseen, &at(missing_path)),
                "{foreign_path} reveals that the object existed"
            );
        }
        let owned = foreign_path.starts_with("/v1/jobs")
            || foreign_path.starts_with("/v1/shards")
            || (foreign_path.starts_with("/v1/projects") && *method == Method::GET);
        assert!(!owned || seen.status == 404, "{method} {foreign_path}");
    }
}

#[tokio::test]
async fn lists_events_and_ledger_are_scoped_to_the_project() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let admin = cluster.client();
    let job = Job::submit(&admin, null_job(3, 0)).await;
    job.finished(&admin).await;
    let other = cluster.project("other").await;
    let outsider = admin.with_key(&cluster.key(&other, &CLIENT).await);

    assert_eq!(outsider.get("/v1/jobs").await.is(200).json()["data"], json!([]));
    let events = outsider.get("/v1/events").await.is(200).json();
    let types = events["data"].as_array().expect("a list").iter().filter_map(|e| e["type"].as_str());
    let types: Vec<&str> = types.collect();
    assert_eq!(types, ["project.created", "key.created"], "expected only the project's own events");
    let summary = outsider.get("/v1/jobs/summary").await.is(200);
    assert!(
        !String::from_utf8_lossy(&summary.bytes).contains('1') || summary.json()["states"].is_null(),
        "{}",
        summary.json()
    );
    let projects = outsider.get("/v1/projects").await.is(200).json();
    assert_eq!(projects["data"].as_array().map(Vec::len), Some(1), "{projects}");
    let ledger = outsider.get("/v1/ledger/accounts").await.is(200).json();
    let accounts = ledger["data"].as_array().expect("a list").iter().filter_map(|a| a["account"].as_str());
    assert!(accounts.clone().all(|a| a == format!("project:{other}:available")), "{ledger}");
    assert_eq!(outsider.get("/v1/ledger/accounts?all=true").await.status, 403);
    assert_eq!(outsider.get(&format!("/v1/events?subject={}", job.id)).await.is(404).problem(), "not_found");
    for path in ["/v1/log", "/v1/log/export", "/v1/state/digest", "/v1/cluster", "/v1/providers"] {
        assert_eq!(outsider.get(path).await.is(403).problem(), "forbidden", "{path}");
    }
    let keys = outsider.get("/v1/keys").await.is(200).json();
    assert_eq!(keys["data"].as_array().map(Vec::len), Some(1), "a member sees only their own keys: {keys}");
    for path in ["/v1/jobs", "/v1/jobs/summary", "/v1/events", "/v1/ledger/accounts"] {
        let response = outsider.get(&format!("{path}?project={PROJECT}")).await;
        assert_eq!(response.is(404).problem(), "not_found", "{path}");
    }
    let submitted = outsider.post(&format!("/v1/jobs?project={PROJECT}"), null_job(1, 0)).await;
    assert_eq!(submitted.is(404).problem(), "not_found");
}

#[tokio::test]
async fn idempotency_keys_are_scoped_to_the_api_key() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let other = cluster.project("other").await;
    let outsider = admin.with_key(&cluster.key(&other, &CLIENT).await);
    let mine = admin.post_once("/v1/jobs", "same-key", null_job(2, 0)).await.is(201);
    let theirs = outsider.post_once("/v1/jobs", "same-key", null_job(3, 0)).await;
    assert!(
        theirs.header("idempotency-replayed").is_none(),
        "another key's request was replayed: {:?}",
        theirs.headers
    );
    assert_ne!(theirs.is(201).text("id"), mine.text("id"));
}

//! Request bodies, problem responses and common headers.

use forge_tests::{Job, LocalCluster, PROJECT, call_option_job, null_job};
use reqwest::Method;
use serde_json::json;

#[tokio::test]
async fn every_post_rejects_unknown_fields_with_a_pointer() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let agent = client.get("/v1/agents").await.json()["data"][0]["id"].as_str().expect("an agent").to_owned();
    let job = Job::submit(&client, null_job(1, 0)).await.id;
    let posts = [
        ("/v1/projects".to_owned(), json!({"name": "x"})),
        (format!("/v1/projects/{PROJECT}/credits"), json!({"amount": "1.000000"})),
        ("/v1/keys".to_owned(), json!({"label": "x", "scopes": ["jobs:read"]})),
        ("/v1/providers".to_owned(), json!({"name": "x"})),
        ("/v1/agents/enrolments".to_owned(), json!({"provider": "v12"})),
        ("/v1/cluster/members".to_owned(), json!({})),
        ("/v1/cluster/leader/transfer".to_owned(), json!({"node": "n1"})),
        ("/v1/cluster/upgrade".to_owned(), json!({})),
        ("/v1/jobs".to_owned(), null_job(1, 0)),
        ("/v1/plans".to_owned(), null_job(1, 0)),
        (format!("/v1/jobs/{job}/cancel"), json!({})),
        (format!("/v1/agents/{agent}/drain"), json!({})),
    ];
    for (path, good) in posts {
        let mut bad = good;
        bad["surprise"] = json!(1);
        let response = client.post(&path, bad).await.is(422);
        assert_eq!(response.problem(), "unknown_field", "{path}");
        let errors = response.json()["errors"].clone();
        assert_eq!(
            (errors[0]["pointer"].as_str(), errors[0]["code"].as_str()),
            (Some("#/surprise"), Some("unknown_field"))
        );
    }
}

#[tokio::test]
async fn every_body_that_is_described_as_optional_can_be_left_out() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let description = client.get("/openapi.json?internal=true").await.json();
    let mut checked = Vec::new();
    for (path, operations) in description["paths"].as_object().expect("paths") {
        for method in [Method::POST, Method::PUT, Method::PATCH] {
            let body = &operations[method.as_str().to_lowercase()]["requestBody"];
            if body["required"] == false && body["content"]["application/json"].is_object() {
                let response = client.send(method, &path.replace("{id}", "j77"), &[], None).await;
                assert_ne!(response.status, 400, "{path}: {}", response.json());
                checked.push(path.as_str());
            }
        }
    }
    assert!(checked.contains(&"/v1/prices"), "{checked:?}");
}

#[tokio::test]
async fn spec_errors_have_pointers_and_spelling_suggestions() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut body = call_option_job(1000, json!(null));
    body["spec"]["sample"] = json!(5);
    body["priority"] = json!(11);
    let response = client.post("/v1/jobs", body).await.is(422);
    response.problem();
    let problem = response.json();
    let pointers: Vec<&str> =
        problem["errors"].as_array().expect("a list").iter().filter_map(|e| e["pointer"].as_str()).collect();
    assert!(pointers.contains(&"#/spec/sample") && pointers.contains(&"#/priority"), "expected both errors: {problem}");
    assert!(problem["suggestions"].to_string().contains("samples"), "{problem}");
    let misspelt = client.post("/v1/jobs", json!({"kind": "monte_calro", "spec": {}})).await.is(422);
    assert_eq!(misspelt.problem(), "unknown_kind");
    let mut wasm = call_option_job(1000, json!(null));
    wasm["spec"]["model"] = json!("wasm");
    assert_eq!(client.post("/v1/jobs", wasm).await.is(422).problem(), "unknown_model");
    let mut cells = null_job(5, 0);
    cells["shard_cells"] = json!(2);
    client.post("/v1/jobs", cells).await.is(422).problem();
    let mut fraction = call_option_job(1000, json!(null));
    fraction["spec"]["samples"] = json!(1000.5);
    client.post("/v1/jobs", fraction).await.is(422).problem();
}

#[tokio::test]
async fn malformed_requests_get_the_matching_4xx_status() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let send = async |kind: &str, body: Vec<u8>| {
        let headers = [("content-type", kind)];
        let response = client.try_send(Method::POST, "/v1/jobs", &headers, Some(body)).await;
        response.expect("a response")
    };
    assert_eq!(send("application/json", b"{".to_vec()).await.is(400).problem(), "invalid_request");
    assert_eq!(send("application/json", Vec::new()).await.is(400).problem(), "invalid_request");
    let duplicate_key = br#"{"kind":"null","kind":"null","spec":{"shards":1}}"#.to_vec();
    assert_eq!(send("application/json", duplicate_key).await.is(400).problem(), "invalid_request");
    // A client that is still sending receives the response rather than a broken pipe.
    assert_eq!(send("application/json", vec![b'x'; 8 << 20]).await.is(413).problem(), "payload_too_large");
    let large = format!("{{\"kind\":\"{}\"}}", "x".repeat(1 << 20));
    assert_eq!(send("application/json", large.into_bytes()).await.is(413).problem(), "payload_too_large");
    assert_eq!(client.send(Method::PUT, "/v1/jobs", &[], None).await.is(405).problem(), "method_not_allowed");
    let wrong_method = client.delete("/v1/jobs").await;
    assert!(
        wrong_method.header("allow").is_some_and(|a| a.contains("GET") && a.contains("POST")),
        "Allow does not list GET and POST: {:?}",
        wrong_method.headers
    );
    for path in ["/v1/jobs?limit=0", "/v1/jobs?limit=501", "/v1/jobs?order=up", "/v1/jobs?consistency=maybe"] {
        assert_eq!(client.get(path).await.is(400).problem(), "invalid_request", "{path}");
    }
}

#[tokio::test]
async fn error_codes_have_doc_pages_and_responses_have_common_headers() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    for code in ["quota_exceeded", "outcome_unknown", "enrolment_spent", "not_finished"] {
        let page = client.get(&format!("/docs/errors/{code}")).await.is(200);
        assert!(String::from_utf8_lossy(&page.bytes).contains(code), "the page for {code} does not mention it");
    }
    for path in ["/v1/jobs", "/v1/jobs/j77", "/nowhere", "/livez"] {
        let headers = [("x-request-id", "mine-7")];
        let response = client.send(Method::GET, path, &headers, None).await;
        assert_eq!(response.header("forge-request-id"), Some("mine-7"), "{path}");
        assert_eq!(response.header("forge-node"), Some("n1"), "{path}");
        let has_headers =
            ["forge-log-index", "forge-term", "forge-version"].iter().all(|h| response.header(h).is_some());
        assert!(has_headers, "{path}: {:?}", response.headers);
    }
}

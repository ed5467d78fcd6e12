//! A provider key manages its own agents, tokens and earnings, and learns nothing about projects or other providers.

use forge_tests::{Client, EventStream, Job, LocalCluster, PROJECT};
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A provider with one enrolled agent.
struct Owner {
    id: String,
    client: Client,
    token: String,
    agent: String,
}

async fn owner(cluster: &mut LocalCluster) -> Owner {
    let admin = cluster.client();
    let id = cluster.provider().await;
    let client =
        admin.with_key(&admin.post("/v1/keys", json!({"label": "own", "provider": id})).await.is(201).text("key"));
    // Every provider uses the same idempotency key, which must not collide.
    let token =
        client.post_once("/v1/agents/enrolments", "same", json!({"provider": id, "reusable": true})).await.is(201);
    let agent = cluster.enrol(&token.text("token")).await.0.expect("the hub enrols the agent").agent.to_string();
    Owner { id, client, token: token.text("id"), agent }
}

/// Returns one field of every item of a list.
async fn listed(client: &Client, path: &str, field: &str) -> Vec<Value> {
    let page = client.get(path).await.is(200).json();
    page["data"].as_array().expect("a list").iter().map(|item| item[field].clone()).collect()
}

#[tokio::test]
async fn provider_key_manages_only_its_own_agents_and_tokens() {
    let mut cluster = LocalCluster::start().await;
    let own = owner(&mut cluster).await;
    let other = owner(&mut cluster).await;
    let client = &own.client;
    for (path, id) in [("agents", &own.agent), ("providers", &own.id), ("agents/enrolments", &own.token)] {
        assert_eq!(listed(client, &format!("/v1/{path}"), "id").await, [json!(id)], "{path}");
    }
    assert_eq!(client.get("/v1/agents/summary").await.is(200).json()["total"], 1);
    let mut stream = EventStream::open(client, "/v1/events", None).await;

    for (target, status) in [(&other, 404), (&own, 200)] {
        let Owner { id, agent, token, .. } = target;
        for path in [
            "agents/AGENT",
            "agents/AGENT/explain",
            "providers/ID",
            "providers/ID/earnings",
            "providers/ID/held",
            "ledger/statements?account=provider:ID:payable",
        ] {
            client.get(&format!("/v1/{}", path.replace("AGENT", agent).replace("ID", id))).await.is(status);
        }
        for verb in ["drain", "undrain"] {
            client.post(&format!("/v1/agents/{agent}/{verb}"), json!({})).await.is(status);
        }
        client.delete(&format!("/v1/agents/enrolments/{token}")).await.is(status);
    }
    client.post(&format!("/v1/agents/{}/retire", other.agent), json!({})).await.is(404);
    client.post("/v1/agents/enrolments", json!({"provider": own.id, "anchor": true})).await.is(403);
    client.post("/v1/agents/enrolments", json!({"provider": other.id})).await.is(422);
    client.post(&format!("/v1/providers/{}/payouts", other.id), json!({"amount": "1"})).await.is(404);
    let too_much = client.post(&format!("/v1/providers/{}/payouts", own.id), json!({"amount": "1"})).await.is(422);
    assert!(too_much.text("detail").contains("can request up to 0"), "{}", too_much.json());
    client.get(&format!("/v1/ledger/statements?account=provider:{}:held", own.id)).await.is(403);

    let events: Vec<String> = stream.until("enrolment.revoked").await.into_iter().map(|frame| frame.event).collect();
    let expected =
        ["provider.created", "key.created", "enrolment.created", "agent.enrolled", "agent.drained", "agent.undrained"];
    assert_eq!(events, expected);
}

#[tokio::test]
async fn provider_key_cannot_override_an_operator_or_drain_an_anchor() {
    let mut cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let own = owner(&mut cluster).await;
    let token = admin.post("/v1/agents/enrolments", json!({"provider": own.id, "anchor": true})).await.is(201);
    let anchor = cluster.enrol(&token.text("token")).await.0.expect("the hub enrols the agent").agent;
    own.client.post(&format!("/v1/agents/{anchor}/drain"), json!({})).await.is(403);

    let path = |verb: &str| format!("/v1/agents/{}/{verb}", own.agent);
    own.client.post(&path("drain"), json!({})).await.is(200);
    admin.post(&path("drain"), json!({})).await.is(200);
    for verb in ["drain", "undrain"] {
        own.client.post(&path(verb), json!({})).await.is(409);
    }
    admin.post(&path("undrain"), json!({})).await.is(200);
}

#[tokio::test]
async fn provider_key_sees_nothing_of_projects() {
    let mut cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let own = owner(&mut cluster).await;
    let job = Job::submit(&admin, json!({"kind": "null", "spec": {"shards": 1}, "allow_wait": true})).await.id;
    let openapi = admin.get("/openapi.json?internal=true").await.is(200).json();
    let mut allowed = BTreeSet::new();
    for (path, item) in openapi["paths"].as_object().expect("paths").iter().filter(|(path, _)| path.starts_with("/v1/"))
    {
        let id = if path.starts_with("/v1/projects") { PROJECT } else { &job };
        for method in item.as_object().expect("operations").keys() {
            let method: Method = method.to_uppercase().parse().expect("a method");
            let body = if method != Method::GET { Some(json!({})) } else { None };
            let response = own.client.send(method.clone(), &path.replace("{id}", id), &[], body).await;
            if response.status < 300 {
                allowed.insert(format!("{method} {path}"));
            }
        }
    }
    let lists = [
        "agents",
        "agents/enrolments",
        "agents/summary",
        "events",
        "ledger/statements",
        "payouts",
        "pools",
        "prices",
        "projects",
        "providers",
    ];
    assert_eq!(allowed, lists.map(|list| format!("GET /v1/{list}")).into());
    assert_eq!(listed(&own.client, "/v1/projects", "id").await, Vec::<Value>::new());
    for query in [format!("subject={job}"), format!("project={PROJECT}"), "project=default".into()] {
        own.client.get(&format!("/v1/events?{query}")).await.is(404);
    }
    for verb in ["quarantine", "release", "remove"] {
        own.client.post(&format!("/v1/agents/{}/{verb}", own.agent), json!({"reason": "mine"})).await.is(403);
    }
    for extra in [json!({"scopes": ["jobs:read"]}), json!({"project": PROJECT})] {
        let mut body = extra;
        body["label"] = json!("mixed");
        body["provider"] = json!(own.id);
        admin.post("/v1/keys", body).await.is(422);
    }
}

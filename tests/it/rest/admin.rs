//! What an operator can find and undo: projects by name, any job by its ID, credits, and the last admin key.

use forge_tests::{LocalCluster, PROJECT};
use reqwest::Method;
use serde_json::json;

#[tokio::test]
async fn operator_finds_any_job_and_names_projects_by_name() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let ocean = cluster.project("ocean").await;
    let waiting = json!({"kind": "null", "spec": {"shards": 1}, "allow_wait": true});
    let job = admin.post("/v1/jobs?project=ocean", waiting).await.is(201).text("id");

    let cluster_key = json!({"label": "ops", "scopes": ["jobs:read", "cluster:admin"]});
    let operator = admin.with_key(&admin.post("/v1/keys", cluster_key).await.is(201).text("key"));
    for part in ["", "/explain", "/shards", "?project=ocean"] {
        operator.get(&format!("/v1/jobs/{job}{part}")).await.is(200);
    }
    let events = operator.get(&format!("/v1/events?subject={job}")).await.is(200).json();
    assert_eq!(events["data"][0]["subject"], job, "{events}");
    operator.get(&format!("/v1/jobs/{job}?project=default")).await.is(404);
    admin.post(&format!("/v1/jobs/{job}/cancel"), json!({})).await.is(200);
    assert_eq!(admin.post(&format!("/v1/jobs/{job}/retry"), json!({})).await.is(201).text("project"), ocean);

    // A name is resolved only among the projects that the key can see.
    let member = admin.with_key(&cluster.key("ocean", &["jobs:read"]).await);
    let twin = cluster.project("ocean").await;
    assert_eq!(member.get("/v1/projects/ocean").await.is(200).text("id"), ocean);
    assert_eq!(member.get("/v1/jobs?project=default").await.is(404).text("detail"), "project default not found");
    let ambiguous = admin.post("/v1/projects/ocean/credits", json!({"amount": "1"})).await.is(400).text("detail");
    assert!(ambiguous.ends_with(&format!("{ocean}, {twin}")), "{ambiguous}");
    let change = Some(json!({"name": "sea", "weight": 300}));
    member.send(Method::PATCH, "/v1/projects/ocean", &[], change.clone()).await.is(403);
    admin.send(Method::PATCH, &format!("/v1/projects/{twin}"), &[], change).await.is(200);
    assert_eq!(admin.get("/v1/projects/sea").await.is(200).json()["weight"], 300);
}

#[tokio::test]
async fn revoked_credits_appear_in_both_statements() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let ocean = cluster.project("ocean").await;
    admin.post("/v1/projects/ocean/credits", json!({"amount": "1000"})).await.is(201);
    let revoke = "/v1/projects/ocean/credits/revoke";
    admin.post(revoke, json!({"amount": "1001"})).await.is(422);
    let member = admin.with_key(&cluster.key(&ocean, &["ledger:read"]).await);
    member.post(revoke, json!({"amount": "1"})).await.is(403);
    for _ in 0..2 {
        admin.post_once(revoke, "once", json!({"amount": "900", "reference": "typo"})).await.is(201);
    }
    assert_eq!(member.get("/v1/projects/ocean").await.is(200).text("available"), "100.000000");
    let accounts = [(format!("project:{ocean}:available"), "-900.000000"), ("equity:issued".into(), "900.000000")];
    for (account, amount) in accounts {
        let statement = admin.get(&format!("/v1/ledger/statements?account={account}")).await.is(200).json();
        let last = statement["entries"].as_array().and_then(|entries| entries.last()).expect("an entry");
        assert_eq!((&last["amount"], &last["reference"]), (&json!(amount), &json!("typo")), "{statement}");
        assert_eq!(statement["opening"], "0.000000", "{statement}");
    }
}

#[tokio::test]
async fn last_admin_key_that_does_not_expire_cannot_be_revoked() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let first = format!("/v1/keys/{}", forge_api::key::parse(&admin.key).expect("a key").id);
    let expiring = json!({"label": "short", "scopes": ["cluster:admin"], "expires_at": "2100-01-01T00:00:00Z"});
    admin.post("/v1/keys", expiring).await.is(201);
    cluster.key(PROJECT, &["agents:admin"]).await;
    let refusal = admin.delete(&first).await.is(409).text("detail");
    assert!(refusal.contains("create another one first"), "{refusal}");

    let second = admin.post("/v1/keys", json!({"label": "next", "scopes": ["cluster:admin"]})).await.is(201);
    let successor = admin.with_key(&second.text("key"));
    assert_eq!(successor.delete(&first).await.is(200).text("state"), "revoked");
    successor.delete(&format!("/v1/keys/{}", second.text("id"))).await.is(409);
}

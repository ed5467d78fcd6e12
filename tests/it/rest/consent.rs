//! Who may run a project's commands, and what they cost.

use forge_tests::{Job, LocalCluster, PROJECT};
use reqwest::Method;
use serde_json::{Value, json};

fn command() -> Value {
    json!({"kind": "command", "spec": {"argv": ["true"], "time_limit": "100s"}, "requirements": {"cpus": 2}})
}

#[tokio::test]
async fn project_decides_which_providers_run_its_commands() {
    let mut cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let rejected = admin.post("/v1/jobs", command()).await.is(422).json();
    assert!(
        rejected["suggestions"][1]["command"].as_str().is_some_and(|fix| fix.contains("--allow-project default")),
        "{rejected}"
    );

    let agent = cluster.start_command_agents(1, 2).await.remove(0);
    let provider = admin.get(&format!("/v1/agents/{agent}")).await.is(200).text("provider");
    let path = format!("/v1/projects/{PROJECT}/providers/{provider}");
    let member = admin.with_key(&cluster.key(PROJECT, &["jobs:read", "jobs:write"]).await);
    let reader = admin.with_key(&cluster.key(PROJECT, &["jobs:read"]).await);
    let other = cluster.project("other").await;
    let stranger = admin.with_key(&cluster.key(&other, &["jobs:write"]).await);
    member.delete(&path).await.is(403);
    cluster.promote(PROJECT).await;
    cluster.promote(&other).await;
    reader.delete(&path).await.is(403);
    stranger.delete(&path).await.is(404);
    assert_eq!(member.delete(&path).await.is(200).json()["allowed_providers"], json!([]));

    let rejected = member.post("/v1/jobs", command()).await.is(422).json();
    let name = admin.get(&format!("/v1/providers/{provider}")).await.is(200).text("name");
    assert!(
        rejected["suggestions"][0]["command"]
            .as_str()
            .is_some_and(|fix| fix.starts_with("forge project set default --allow-provider") && fix.contains(&name)),
        "{rejected}"
    );
    let plan = member.post("/v1/plans", command()).await.is(200).json();
    assert_eq!(plan["rejected_agents"], json!([{"agent": null, "code": "project_consent"}]));

    let mut waiting = command();
    waiting["allow_wait"] = true.into();
    let job = Job::submit(&member, waiting).await;
    member.send(Method::PUT, &format!("/v1/projects/{PROJECT}/providers/v999"), &[], None).await.is(404);
    assert_eq!(member.send(Method::PUT, &path, &[], None).await.is(200).json()["allowed_providers"], json!([provider]));
    let finished = job.finished(&member).await;
    assert_eq!(finished["state"], "succeeded", "{finished}");
    let spent: f64 = finished["credits"]["spent"].as_str().and_then(|text| text.parse().ok()).expect("an amount");
    assert!(spent > 0.0 && spent < 2.0, "the task should pay for its running time, not its limit: {finished}");
}

#[tokio::test]
async fn plan_of_a_command_states_its_rate_and_no_maximum_but_the_clients() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let mut request = command();
    let plan = client.post("/v1/plans", request.clone()).await.is(200).json();
    let metered = json!({"per_second": "0.020000", "per_attempt_max": "2.200000"});
    assert_eq!(plan["credits"], json!({"low": "0.000000", "high": null, "metered": metered}));
    assert_eq!((&plan["shards"]["duration_basis"], &plan["eta"]), (&json!("time_limit"), &Value::Null));

    request["limits"] = json!({"max_credits": "5"});
    assert_eq!(client.post("/v1/plans", request.clone()).await.is(200).json()["credits"]["high"], "5.000000");
    request["verify"] = json!({"mode": "high"});
    let plan = client.post("/v1/plans", request).await.is(200).json();
    assert_eq!(plan["credits"]["metered"]["per_second"], "0.024000", "a fifth of the tasks run twice");
}

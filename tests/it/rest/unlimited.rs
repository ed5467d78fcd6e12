//! Projects that may overdraw their balance.

use forge_tests::{Job, LocalCluster, call_option_job, until};
use reqwest::Method;
use serde_json::json;

#[tokio::test]
async fn unlimited_project_runs_without_credits_and_owes_what_it_used() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let admin = cluster.client();
    let project = admin.post("/v1/projects", json!({"name": "lab"})).await.is(201).text("id");
    let path = format!("/v1/projects/{project}");
    let set_unlimited =
        async |is_on: bool| admin.send(Method::PATCH, &path, &[], Some(json!({"unlimited": is_on}))).await.is(200);
    let member = admin.with_key(&cluster.key(&project, &["jobs:read", "jobs:write"]).await);
    let request = call_option_job(100_000, json!(50_000));
    let mut patient = request.clone();
    patient["allow_wait"] = true.into();
    let job = Job::submit(&member, patient).await;
    until("the job waits for credits", async || {
        member.get("/v1/jobs/summary").await.json()["waiting"].get("waiting_for_credits").map(drop)
    })
    .await;

    set_unlimited(true).await;
    let finished = job.finished(&member).await;
    assert_eq!(finished["state"], "succeeded", "{finished}");
    let plan = member.post("/v1/plans", request.clone()).await.is(200).json();
    assert!(!plan["warnings"].to_string().contains("credits"), "{plan}");

    let spent = finished["credits"]["spent"].as_str().expect("an amount");
    assert_eq!(set_unlimited(false).await.text("available"), format!("-{spent}"));
    let failed = Job::submit(&member, request).await.finished(&member).await;
    assert_eq!(failed["error"]["code"], "quota_exceeded", "{failed}");
}

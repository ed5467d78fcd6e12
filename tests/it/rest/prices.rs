//! Setting prices.

use forge_tests::{Job, LocalCluster, null_job};
use reqwest::Method;
use serde_json::{Value, json};

#[tokio::test]
async fn new_price_applies_only_to_new_jobs() {
    let mut cluster = LocalCluster::start().await;
    let client = cluster.client();
    let set = async |body: Value| client.send(Method::PATCH, "/v1/prices", &[], Some(body)).await;
    let before = Job::submit(&client, null_job(2, 10_000)).await;
    for _ in 0..2 {
        let prices = set(json!({"credits_per_cpu_hour": "3600", "kinds": ["null"]})).await.is(200).json();
        assert_eq!(prices["version"], 2, "the same price again is no change");
        assert_eq!(prices["kinds"][0], json!({"kind": "blas", "credits_per_cpu_hour": "36.000000"}));
    }
    let after = Job::submit(&client, null_job(2, 10_000)).await;

    cluster.start_agents(1, 2).await;
    let spent = async |job: &Job| -> f64 {
        job.result(&client).await;
        let job = client.get(&format!("/v1/jobs/{}", job.id)).await.json();
        job["credits"]["spent"].as_str().and_then(|spent| spent.parse().ok()).expect("an amount")
    };
    let ratio = spent(&after).await / spent(&before).await;
    assert!((90.0..=100.1).contains(&ratio), "the later job paid {ratio} times as much");

    for price in ["1.001000", "9999.999000"] {
        set(json!({"credits_per_cpu_hour": price})).await.is(200);
        assert_eq!(client.get("/v1/prices").await.is(200).json()["kinds"][0]["credits_per_cpu_hour"], price);
    }
    for price in ["0", "1.0001", "10000"] {
        set(json!({"credits_per_cpu_hour": price})).await.is(422);
    }
    set(json!({"credits_per_cpu_hour": "5", "kinds": ["comand"]})).await.is(422);
}

#[tokio::test]
async fn task_pays_for_its_share_of_a_gpu() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let request = json!({"kind": "command", "spec": {"argv": ["true"]}, "requirements": {"gpu": "any:0.5"}});
    for (weight, per_second) in [(20, "0.110000"), (0, "0.010000")] {
        client.send(Method::PATCH, "/v1/prices", &[], Some(json!({"gpu_weight": weight}))).await.is(200);
        let plan = client.post("/v1/plans", request.clone()).await.is(200).json();
        assert_eq!(plan["credits"]["metered"]["per_second"], per_second);
    }
}

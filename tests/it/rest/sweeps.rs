//! The table of a sweep.

use super::retirement::{retire_at_once, wait_until_retired};
use forge_tests::*;
use serde_json::{Value, json};

#[tokio::test]
async fn table_has_parameters_and_results_whether_or_not_its_jobs_have_retired() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let mut jobs = Vec::new();
    for (sweep, strike) in [("s1", 90), ("s12", 95), ("s1", 110)] {
        let mut body = call_option_job(2000, Value::Null);
        body["spec"]["params"]["strike"] = strike.into();
        if strike == 110 {
            // This makes its result document a blob.
            body["spec"]["hist"]["edges"] = (0..=2000).map(|edge| f64::from(edge) / 16.0).collect();
        }
        body["labels"] = json!({"sweep": sweep, "each.strike": strike.to_string()});
        jobs.push(Job::submit(&client, body).await);
    }
    let table = client.get("/v1/sweeps/s1?wait=60s").await.is(200).json();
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
    assert_eq!(client.get("/v1/sweeps/s1").await.is(200).json()["rows"], table["rows"]);
    let other = cluster.project("other").await;
    client.with_key(&cluster.key(&other, &["jobs:read"]).await).get("/v1/sweeps/s1").await.is(404);
    client.delete(&format!("/v1/jobs/{}", jobs[0].id)).await.is(204);
    assert_eq!(client.get("/v1/sweeps/s1").await.is(200).json()["rows"], json!([table["rows"][1]]));
}

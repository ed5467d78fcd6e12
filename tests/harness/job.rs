//! Job fixtures.

use crate::client::{Client, Response};
use bytes::Bytes;
use serde_json::{Value, json};

/// Returns a `null` job whose shards each sleep for `sleep_us` microseconds.
pub fn null_job(shards: u64, sleep_us: u64) -> Value {
    json!({"kind": "null", "spec": {"shards": shards, "sleep_us": sleep_us, "payload_bytes": 0}})
}

/// Returns a job that prices a European call with `samples` paths and all outputs. `shard_cells` may be `null`.
pub fn call_option_job(samples: u64, shard_cells: Value) -> Value {
    let params = json!({"spot": 100, "strike": 100, "rate": 0.05, "dividend_yield": 0.0, "volatility": 0.2,
        "maturity": 1.0, "option": "call"});
    let mut body = json!({"kind": "monte_carlo", "spec": {"model": "european", "params": params, "samples": samples,
        "seed": 42, "outputs": ["mean", "variance", "stderr", "hist", "quantiles"],
        "hist": {"edges": [0.0, 10.0, 20.0]}, "quantiles": [0.01, 0.5, 0.99], "exact_tail": true}});
    if !shard_cells.is_null() {
        body["shard_cells"] = shard_cells;
    }
    body
}

/// A submitted job.
#[derive(Clone, Debug)]
pub struct Job {
    pub id: String,
}

impl Job {
    /// Submits a job and asserts that it is accepted.
    pub async fn submit(client: &Client, body: Value) -> Job {
        Job { id: client.post("/v1/jobs", body).await.is(201).text("id") }
    }

    /// Waits for the job to reach a terminal state and returns it.
    pub async fn finished(&self, client: &Client) -> Value {
        loop {
            let job = client.get(&format!("/v1/jobs/{}?wait=30s&until=terminal", self.id)).await.is(200).json();
            if matches!(job["state"].as_str(), Some("succeeded" | "failed" | "cancelled")) {
                return job;
            }
        }
    }

    /// Waits for the job to succeed and returns its result document.
    ///
    /// # Panics
    /// If the job fails or is cancelled.
    pub async fn result(&self, client: &Client) -> Bytes {
        let job = self.finished(client).await;
        assert_eq!(job["state"], "succeeded", "{job}");
        let response: Response = client.get(&format!("/v1/jobs/{}/result", self.id)).await.is(200);
        assert_eq!(response.header("forge-result-digest"), job["result"]["digest"].as_str());
        response.bytes.clone()
    }

    /// Returns the number of completed shards.
    pub async fn completed(&self, client: &Client) -> u64 {
        let job = client.get(&format!("/v1/jobs/{}", self.id)).await.is(200).json();
        job["progress"]["succeeded"].as_u64().expect("a shard count")
    }
}

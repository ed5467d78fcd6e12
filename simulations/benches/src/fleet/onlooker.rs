//! A person who looks at the job of a rehearsal, while it runs and afterwards.

use crate::cluster::BenchCluster;
use crate::report::rounded;
use anyhow::{Result, ensure};
use forge_client::{Client, Request};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(2);
const REPETITIONS: usize = 9;

/// What the pages of a job and of the agents ask for.
const PATHS: [&str; 6] = [
    "/v1/jobs/{job}",
    "/v1/jobs/{job}/tasks/summary",
    "/v1/jobs/{job}/tasks",
    "/v1/jobs/{job}/tasks?state=failed",
    "/v1/agents/summary",
    "/v1/agents",
];

/// The response times of the requests that were made while the job ran.
#[derive(Default)]
pub struct Onlooker {
    times_by_path: BTreeMap<&'static str, Vec<Duration>>,
    failure_count: u64,
}

impl Onlooker {
    /// Makes one request after another, until the future is dropped.
    pub async fn watch(&mut self, client: &Client, job: &str) -> ! {
        loop {
            for path in PATHS {
                let started = Instant::now();
                match client.send(Request::get(path.replace("{job}", job))).await {
                    Ok(_) => self.times_by_path.entry(path).or_default().push(started.elapsed()),
                    Err(_) => self.failure_count += 1,
                }
                sleep(INTERVAL).await;
            }
        }
    }

    pub fn metrics(self) -> Value {
        let mut metrics = json!({"failed": self.failure_count});
        for (path, mut times) in self.times_by_path {
            times.sort_unstable();
            metrics["ms_p50"][path] = (times[times.len() / 2].as_millis() as u64).into();
            metrics["ms_max"][path] = (times[times.len() - 1].as_millis() as u64).into();
        }
        metrics
    }
}

/// Returns the median time of `forge job show`, in milliseconds.
pub async fn job_show_ms(forge: &Path, cluster: &BenchCluster, job: &str, dir: &Path) -> Result<f64> {
    let ca = dir.join("ca.pem");
    std::fs::write(&ca, &cluster.nodes.ca_pem)?;
    let mut command = tokio::process::Command::new(forge);
    command.args(["job", "show", job]).stdout(Stdio::null());
    command.env("FORGE_URL", &cluster.nodes.node(&cluster.nodes.leader().await?)?.url);
    command.env("FORGE_KEY", &cluster.nodes.admin_key).env("FORGE_CA", ca).env("FORGE_CONFIG", dir.join("config.toml"));
    let mut times = Vec::new();
    for _ in 0..REPETITIONS {
        let started = Instant::now();
        ensure!(command.status().await?.success(), "`forge job show` failed");
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(rounded(times[REPETITIONS / 2].as_secs_f64() * 1e3))
}

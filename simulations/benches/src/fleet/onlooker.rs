//! A person who looks at the job of a rehearsal, while it runs and afterwards.

use crate::cluster::BenchCluster;
use crate::report::rounded;
use anyhow::{Result, ensure};
use forge_client::{Client, Request};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(2);
const REPETITIONS: usize = 9;

/// The response times of the requests that were made while the job ran.
#[derive(Default)]
pub struct Onlooker {
    times: Vec<Duration>,
    failure_count: u64,
}

impl Onlooker {
    /// Asks for the job regularly, until the future is dropped.
    pub async fn watch(&mut self, client: &Client, job: &str) -> ! {
        loop {
            let started = Instant::now();
            match client.send(Request::get(format!("/v1/jobs/{job}"))).await {
                Ok(_) => self.times.push(started.elapsed()),
                Err(_) => self.failure_count += 1,
            }
            sleep(INTERVAL).await;
        }
    }

    pub fn metrics(mut self) -> Value {
        self.times.sort_unstable();
        let ms = |time: Option<&Duration>| time.map(|time| time.as_millis() as u64);
        json!({"ms_p50": ms(self.times.get(self.times.len() / 2)), "ms_max": ms(self.times.last()), "failed": self.failure_count})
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

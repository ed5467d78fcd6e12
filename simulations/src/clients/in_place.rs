//! A client that runs commands in place, which must start at most once.

use super::{Client, submission};
use forge_event::JobLimit;
use forge_projections::genesis::ADMIN;
use forge_tasks::command::in_place::{ENVIRONMENT, Marker};
use serde_json::json;

const JOB_COUNT: u64 = 3;
/// A job would wait for ever if the agents that share its folder are all restricted.
const DEADLINE_MS: u128 = 90_000;

impl Client {
    /// Returns once every request has a response.
    pub async fn run_in_place(mut self) {
        for number in 0..JOB_COUNT {
            tokio::time::sleep(self.rng.ms(0, 3 * self.pause_ms)).await;
            let marker = Marker::default().encode();
            let spec = json!({
                "argv": ["sim"],
                "each": [{"name": "n", "from": 1, "to": self.rng.between(2, 8)}],
                "retries": 0,
                "env": {ENVIRONMENT: ""},
                "in_place": {"folder": "/users/ada", "marker": marker, "user": ADMIN.to_string(), "umask": 0},
            });
            let mut job = submission("command", &spec, None);
            job.limits.set(JobLimit::Deadline, Some(DEADLINE_MS));
            self.send(&format!("in place {number}"), &job.into()).await;
            self.trace.count_workload("job in place submitted");
        }
    }
}

//! A client that keeps looking at the summaries of jobs with tasks, so that nodes store their tallies and add to them.

use super::Client;
use crate::invariants::Observation;
use crate::rest::Access;
use axum::http::Method;
use bytes::Bytes;
use forge_projections::genesis::ADMIN_KEY;

const LOOK_COUNT: u64 = 60;

impl Client {
    /// Returns after a fixed number of requests.
    pub async fn run_watcher(mut self) {
        for _ in 0..LOOK_COUNT {
            tokio::time::sleep(self.rng.ms(0, 500)).await;
            let jobs = self.oracle.read(|world| {
                let with_rows = world.jobs.iter().filter(|(_, job)| job.has_tasks() && job.folded_count > 0);
                let listed = with_rows.filter(|(_, job)| !job.stages.is_empty() && job.task_verification().is_none());
                Vec::from_iter(listed.map(|(id, _)| id))
            });
            if jobs.is_empty() {
                continue;
            }
            let job = *self.rng.pick(&jobs);
            let request = Access::Key(ADMIN_KEY).request(Method::GET, &format!("/v1/jobs/{job}/tasks/summary"));
            // The job may have been deleted since.
            if let Ok(response) = self.caller().send(request.body(Bytes::new()).expect("the request is valid")).await {
                let summary = serde_json::from_slice(response.body()).expect("the response is a summary");
                self.trace.count_workload("summary read");
                self.oracle.observe(&Observation::Summarized { job, summary: &summary });
            }
        }
    }
}

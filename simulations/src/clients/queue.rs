//! A client that makes the queue hard to serve: a job that no agent can run stays at its head, while jobs of different
//! sizes come and go behind it, and are paused and resumed. Others compete for shares of GPUs. Some tasks are
//! cancelled while they run.

use super::{Client, Response, submission};
use forge_event::{JobCancelRequested, JobChange, JobChanged, JobId, JobSubmitted, Runs, TasksCancelRequested};
use forge_projections::genesis::PROJECT;
use serde_json::json;

const JOB_COUNT: u64 = 3;

impl Client {
    /// Returns once every request has a response, and the job that cannot run has been cancelled.
    pub async fn run_mixed_sizes(mut self) {
        let too_large = self.submit_command("too large", 1024, None).await;
        let mut jobs = Vec::new();
        for gpu in ["sim:0.5", "any:0.25", "any", "any:0.5"] {
            jobs.extend(self.submit_command(gpu, 1, Some(gpu)).await);
        }
        for number in 0..JOB_COUNT {
            let cpus = self.rng.between(1, 2) as u32;
            let Some(job) = self.submit_command(&format!("sized {number}"), cpus, None).await else { continue };
            jobs.push(job);
            for is_paused in [true, false] {
                tokio::time::sleep(self.rng.ms(0, 3 * self.pause_ms)).await;
                let change =
                    JobChanged { project: PROJECT, job, changes: vec![JobChange::Paused(is_paused)], reason: None };
                self.send(&format!("pause {job} {is_paused}"), &change.into()).await;
            }
            self.cancel_running_task(&jobs).await;
        }
        if let Some(job) = too_large {
            self.send("give up", &JobCancelRequested { job, reason: None }.into()).await;
        }
    }

    async fn cancel_running_task(&mut self, jobs: &[JobId]) {
        let running = self.oracle.read(|world| {
            let mut leases = world.scheduler.leases().iter().flat_map(|(_, grant)| grant.leases());
            leases.find(|lease| jobs.contains(&lease.job))
        });
        let Some(lease) = running else { return };
        let cancellation = TasksCancelRequested { job: lease.job, tasks: Runs::one(lease.shard) };
        self.send(&format!("cancel {lease}"), &cancellation.into()).await;
    }

    async fn submit_command(&mut self, name: &str, cpus: u32, gpu: Option<&str>) -> Option<JobId> {
        let each = json!([{"name": "n", "from": 1, "to": 2}]);
        let spec = json!({"argv": ["sim"], "each": each, "checkpoint": ["state"], "retries": 2});
        let mut job = JobSubmitted { allow_wait: true, ..submission("command", &spec, None) };
        job.requirements.cpus = cpus;
        job.requirements.gpu = gpu.map(String::from);
        match self.send(name, &job.into()).await {
            Response::Done(index) => Some(JobId::from_event(index)),
            _ => None,
        }
    }
}

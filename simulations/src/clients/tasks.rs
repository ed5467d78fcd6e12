//! A client that runs commands and Python calls: with retries, limits and dependencies, in open jobs, and cancelling
//! some.

use super::{Client, Response, submission};
use forge_event::{
    Dependency, DurationMs, Event, JobCancelRequested, JobChange, JobChanged, JobId, JobLimit, JobSubmitted, Limits,
    Reuse, Runs, TasksCancelRequested,
};
use forge_projections::genesis::{ADMIN_KEY, PROJECT};
use forge_tasks::python::Source;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;

/// How long the client waits for its jobs to end, in order to retry them.
const PATIENCE: Duration = Duration::from_secs(60);
const JOB_COUNT: u64 = 5;

impl Client {
    /// Returns once every request has a response, and all open jobs have been closed.
    pub async fn run_tasks(mut self) {
        let mut jobs: Vec<(JobId, Value)> = Vec::new();
        for number in 0..JOB_COUNT {
            let (submitted, spec) = self.job_with_tasks(number, jobs.last().map(|(job, _)| *job));
            if let Response::Done(index) = self.send(&format!("tasks {number}"), &submitted.into()).await {
                jobs.push((JobId::from_event(index), spec));
            }
            self.change_prices(&format!("tasks {number}")).await;
            for step in 0..3 {
                tokio::time::sleep(self.rng.ms(0, self.pause_ms)).await;
                let Some((job, spec)) = jobs.get(self.rng.below(number + 1) as usize) else { continue };
                if spec.get("items").is_some() && self.rng.chance(600) {
                    self.add_tasks(&format!("add {number}.{step}"), *job).await;
                    continue;
                }
                let change = self.change(*job, spec);
                self.send(&format!("tasks {number}.{step}"), &change).await;
                // The cancelled tasks may still be saving their checkpoints.
                if let Event::JobCancelRequested(_) = change {
                    self.retry_failed_tasks(*job).await;
                }
            }
        }
        for (job, spec) in jobs.clone() {
            if spec.get("items").is_some() {
                let spec = json!({"python": "3.12", "function": items(1), "items": items(1), "argument_jobs": [job.to_string()]});
                let after = vec![Dependency { job, ..Dependency::default() }];
                let gather = JobSubmitted { after, allow_wait: true, ..submission("python", &spec, None) };
                self.send(&format!("gather {job}"), &gather.into()).await;
            } else if let Response::Done(_) = self.send(&format!("reuse {job}"), &reuse(job, spec).into()).await {
                self.trace.count_workload("job reused");
            }
            self.send(
                &format!("close {job}"),
                &JobChanged { project: PROJECT, job, changes: vec![JobChange::Closed], reason: None }.into(),
            )
            .await;
        }
        let deadline = Instant::now() + PATIENCE;
        for (job, _) in jobs {
            while !self.oracle.read(|world| world.jobs.has_ended(job)) && Instant::now() < deadline {
                tokio::time::sleep(self.rng.ms(50, 200)).await;
            }
            self.retry_failed_tasks(job).await;
        }
    }

    /// Asks for a retry, which is rejected unless the job has failed or been cancelled.
    async fn retry_failed_tasks(&mut self, job: JobId) {
        let path = format!("/v1/jobs/{job}/retry");
        let body = json!({"failed_only": true});
        if let Response::Done(_) = self.create_job(ADMIN_KEY, &format!("retry {job}"), &path, body).await {
            self.trace.count_workload("failed tasks retried");
        }
    }

    fn job_with_tasks(&mut self, number: u64, previous: Option<JobId>) -> (JobSubmitted, Value) {
        let rng = &mut self.rng;
        let (kind, mut spec) = if rng.chance(500) {
            let calls = items(rng.between(40, 150));
            ("python", json!({"python": "3.12", "function": items(1), "items": calls, "batch_size": 16}))
        } else {
            let each =
                json!([{"name": "n", "from": 1, "to": rng.between(1, 4)}, {"name": "cpus", "values": ["1", "2"]}]);
            ("command", json!({"argv": ["sim"], "each": each, "cpus_from": "cpus", "checkpoint": ["state"]}))
        };
        spec["seed"] = number.into();
        spec["retries"] = (*rng.pick(&[0, 1, 3, 3])).into();
        spec["time_limit"] = (*rng.pick(&["6s", "1h"])).into();
        if kind == "command" {
            spec["unnumbered"] = (number != 2).into();
        }
        if number % 4 == 3 {
            spec["secrets"] = json!(["TOKEN"]);
        }
        if number % 4 == 1 {
            spec["volumes"] = json!(["grids"]);
        }
        let mut job = submission(kind, &spec, None);
        // The credit limit, in micro-credits, ranges from a few CPU-seconds to more than the job needs, so only some
        // jobs reach it.
        let limits =
            [(JobLimit::MaxCredits, rng.between(40_000, 250_000)), (JobLimit::MaxConcurrency, rng.between(1, 3))];
        job.limits = Limits::default();
        for (limit, amount) in limits {
            if rng.chance(300) {
                job.limits.set(limit, Some(amount.into()));
            }
        }
        job.allow_wait = job.limits.max_credits().is_none();
        job.is_open = kind == "python" && rng.chance(600);
        if let Some(previous) = previous
            && rng.chance(250)
        {
            job.after.push(Dependency {
                job: previous,
                accepts_failure: number.is_multiple_of(2),
                ..Dependency::default()
            });
        }
        (job, spec)
    }

    /// Adds calls to an open job. Then repeats that request, and sends it as a new request for the same task
    /// numbers.
    async fn add_tasks(&mut self, name: &str, job: JobId) {
        let Some(known) = self.read_job(job).await else { return };
        let spec = json!({"python": "3.12", "function": items(1), "items": items(self.rng.between(1, 40))});
        for nonce in ["own", "own", "rival"] {
            let body = json!({"first": known.shard_count, "nonce": nonce, "spec": spec});
            if self.post(ADMIN_KEY, name, &format!("/v1/jobs/{job}/tasks"), &body).await.is_some() {
                self.trace.count_workload("addition acknowledged");
            }
        }
    }

    fn change(&mut self, job: JobId, spec: &Value) -> Event {
        let is_python = spec.get("items").is_some();
        match self.rng.below(12) {
            0 => JobCancelRequested { job, reason: None }.into(),
            1..=3 => {
                let first = self.rng.below(if is_python { 36 } else { 2 }) as u32;
                TasksCancelRequested { job, tasks: Runs::span(first, first + self.rng.below(4) as u32) }.into()
            }
            4..=6 => {
                // The hub rejects the change if it would lower the time limit.
                let limit = DurationMs(*self.rng.pick(&[6_500, 20_000, 7_200_000]));
                JobChanged { project: PROJECT, job, changes: vec![JobChange::TimeLimit(limit)], reason: None }.into()
            }
            _ => JobChanged {
                project: PROJECT,
                job,
                changes: vec![JobChange::Priority(self.rng.below(10) as u8)],
                reason: None,
            }
            .into(),
        }
    }
}

/// Returns a job that reuses a command: as it was, with new tasks in front, or with other arguments.
fn reuse(job: JobId, mut spec: Value) -> JobSubmitted {
    match job.0 % 4 {
        0 => {}
        1 => spec["argv"] = json!(["sim", "--fine"]),
        _ => spec["each"][0]["from"] = 0.into(),
    }
    let reuse = if spec.get("volumes").is_some() { Reuse::AssumedUnchanged } else { Reuse::Unchanged };
    let after = vec![Dependency { job, accepts_failure: true, reuse: Some(reuse), ..Dependency::default() }];
    JobSubmitted { after, allow_wait: true, ..submission("command", &spec, None) }
}

/// Returns items of one byte each.
pub(super) fn items(count: u64) -> Source {
    let index = [count].into_iter().chain(0..=count).flat_map(u64::to_le_bytes);
    Source::Inline { bytes: index.chain((0..count).map(|_| b'.')).collect() }
}

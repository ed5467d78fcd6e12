//! A client that runs commands and Python calls: with retries, limits and dependencies, in open jobs, and cancelling
//! some.

use super::{Client, Response, submission};
use forge_adapters::python::{Python, Source};
use forge_event::{
    Dependency, Digest, DurationMs, Event, Fact, JobCancelRequested, JobChange, JobChanged, JobId, JobLimit,
    JobSubmitted, Limits, Reuse, Runs, TasksAdded, TasksCancelRequested,
};
use forge_projections::Command;
use forge_projections::adapter::{NoBlobs, TaskAdapter};
use forge_projections::command::EarlyPlan;
use forge_projections::genesis::PROJECT;
use forge_projections::jobs::spec_patch;
use serde_json::{Value, json};

const JOB_COUNT: u64 = 5;

impl Client {
    /// Returns once every request has a response, and all open jobs have been closed.
    pub async fn run_tasks(mut self) {
        let mut jobs: Vec<(JobId, Value)> = Vec::new();
        for number in 0..JOB_COUNT {
            let (submitted, spec) = self.job_with_tasks(number, jobs.last().map(|(job, _)| *job));
            if let Response::Done(committed) = self.send(&format!("tasks {number}"), &submitted.into()).await {
                jobs.push((JobId::from_event(committed.index), spec));
            }
            self.change_prices(&format!("tasks {number}")).await;
            for step in 0..3 {
                tokio::time::sleep(self.rng.ms(0, self.pause_ms)).await;
                let Some((job, spec)) = jobs.get(self.rng.below(number + 1) as usize) else { continue };
                if spec.get("items").is_some() && self.rng.chance(600) {
                    self.add_tasks(&format!("add {number}.{step}"), *job, spec).await;
                    continue;
                }
                let change = self.change(*job, spec);
                self.send(&format!("tasks {number}.{step}"), &change).await;
            }
        }
        for (job, spec) in jobs {
            self.retry_failed_tasks(job).await;
            if spec.get("items").is_some() {
                let spec = json!({"python": "3.12", "function": items(1), "items": items(1), "argument_jobs": [job.to_string()]});
                let after = vec![Dependency { job, ..Dependency::default() }];
                let gather = JobSubmitted { after, allow_wait: true, ..submission("python", &spec, None) };
                self.send(&format!("gather {job}"), &gather.into()).await;
            } else {
                self.send(&format!("reuse {job}"), &reuse(job, spec).into()).await;
            }
            self.send(
                &format!("close {job}"),
                &JobChanged { project: PROJECT, job, changes: vec![JobChange::Closed], reason: None }.into(),
            )
            .await;
        }
    }

    /// Returns the command for a fact. Most Python jobs without dependencies come with their plan, as from a node's
    /// submission pipeline. Some of those plans list a missing input, so that the planner has to take over.
    pub(super) fn with_early_plan(&mut self, fact: Fact) -> Command {
        let Event::JobSubmitted(job) = &fact.event else { return Command::Fact(fact) };
        if job.kind != "python" || !job.after.is_empty() || self.rng.chance(250) {
            return Command::Fact(fact);
        }
        let plan = Python.plan_with_files(&job.spec, Vec::new(), &NoBlobs).expect("the items are inline");
        let inputs = if self.rng.chance(250) { vec![Digest::of(b"deleted")] } else { Vec::new() };
        let plan = EarlyPlan { inputs, blobs: Vec::new(), task_count: plan.shard_count as u32, body: plan.body };
        Command::SubmitPlanned(fact, plan.into())
    }

    /// Submits a retry that waits for a job to end, unless that job has additions or no plan.
    async fn retry_failed_tasks(&mut self, job: JobId) {
        let Some(known) = self.read_job(job).await else { return };
        if known.additions().is_some() || known.shard_count == 0 {
            return;
        }
        let is_met = known.ended.is_some();
        let resumes = known.submitted.kind == "command";
        let after = vec![Dependency {
            job,
            folder: None,
            accepts_failure: true,
            is_met,
            reuse: Some(Reuse::Succeeded),
            resumes,
        }];
        let retry = JobSubmitted { after, is_open: false, ..JobSubmitted::clone(&known.submitted) };
        if let Response::Done(_) = self.send(&format!("retry {job}"), &retry.into()).await {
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
    async fn add_tasks(&mut self, name: &str, job: JobId, spec: &Value) {
        let Some(known) = self.read_job(job).await else { return };
        let mut spec = spec.clone();
        spec["items"] = json!(items(self.rng.between(1, 40)));
        let JobSubmitted { spec, inputs, .. } = submission("python", &spec, None);
        let plan = Python.plan_with_files(&spec, Vec::new(), &NoBlobs).expect("the items are inline");
        let event = Event::from(TasksAdded {
            job,
            first: known.shard_count as u32,
            count: plan.shard_count as u32,
            spec_patch: spec_patch(&known.submitted.spec, &spec),
            inputs,
            plan_body: plan.body,
        });
        for name in [name, name, &format!("{name} rival")] {
            if let Response::Done(_) = self.send(name, &event).await {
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
    let after = vec![Dependency { job, accepts_failure: true, reuse: Some(Reuse::Unchanged), ..Dependency::default() }];
    JobSubmitted { after, allow_wait: true, ..submission("command", &spec, None) }
}

/// Returns items of one byte each.
pub(super) fn items(count: u64) -> Source {
    let index = [count].into_iter().chain(0..=count).flat_map(u64::to_le_bytes);
    Source::Inline { bytes: index.chain((0..count).map(|_| b'.')).collect() }
}

//! Jobs, their progress and their results.

use crate::dependency::JobDependency;
use crate::explain::Reason;
use crate::file::InputFile;
use crate::remedy::{self, Suggestion};
use crate::resources::Resources;
use crate::running::{self, RunningShards};
use crate::{schema, submit, text};
use forge_event::*;
use forge_projections::explain::{Explainer, message};
use forge_projections::jobs::Job as JobRecord;
use forge_projections::ledger::Account;
use forge_projections::{Adapters, World};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};

pub use forge_projections::jobs::JobState;

/// Why a job is waiting.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct WaitingReason {
    #[schema(value_type = schema::Reason)]
    pub code: Reason,
    /// Human-readable form of the reason.
    pub text: String,
    pub since: String,
}

/// Shard counts across all stages planned so far.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    pub planned: u64,
    pub queued: u64,
    pub running: u64,
    pub verified: u64,
    /// Shards that exhausted their attempts, or tasks that failed.
    pub failed: u64,
    /// Failed attempts, including those that were retried.
    pub failed_attempts: u64,
    /// All stages weigh equally, including those not planned yet, and running shards count as far as they have got.
    /// Decreases only if an attempt is lost or results are recalled, and reaches 100 only when the job succeeds or
    /// all of its tasks have finished.
    pub percent: u64,
    /// Estimated time until every shard has a result. Absent while the throughput or the number of shards is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_ms: Option<u64>,
}

/// The number of a job's tasks in each state. They add up to `total`, which is 0 until the job has been planned.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskProgress {
    pub total: u64,
    pub queued: u64,
    pub running: u64,
    pub succeeded: u64,
    pub failed: u64,
    /// Tasks that were cancelled, or had not finished when the job ended.
    pub cancelled: u64,
    /// Those of `succeeded` that ran in the job that this one retries.
    pub reused: u64,
}

impl TaskProgress {
    /// Counts a job's tasks. Returns `None` if its kind has none.
    pub fn of(job: &JobRecord) -> Option<TaskProgress> {
        job.tasks?;
        let total = job.shard_count;
        let succeeded = job.succeeded_task_count;
        let failed = job.failed_task_count;
        let unfinished = total - succeeded - failed - job.cancelled_task_count;
        let queued = job.queued_count();
        let running = if job.ended.is_some() { 0 } else { unfinished - queued };
        let cancelled = total - succeeded - failed - queued - running;
        Some(TaskProgress { total, queued, running, succeeded, failed, cancelled, reused: job.reused_task_count() })
    }
}

/// Credits that a job has reserved and spent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobCredits {
    #[schema(example = "20.000000")]
    pub escrow: String,
    #[schema(example = "1.400000")]
    pub spent: String,
}

/// How a job's shards were verified. The counts add up to the total number of shards.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Verification {
    /// Shards that another agent recomputed with the same result.
    pub spot_checked: u64,
    /// Shards that passed only the structural (plausibility) checks.
    pub structural: u64,
}

/// Summary of a successful job's result. `GET /v1/jobs/{id}/result` returns the full document.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobResult {
    pub digest: String,
    /// Short human-readable summary. Absent if the result has no headline figure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "10.4506 ± 0.0013")]
    pub summary: Option<String>,
    /// The headline figure, such as the mean or the average annual loss. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 10.450583572185565)]
    pub value: Option<f64>,
    /// Standard error of `value`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 0.0013127)]
    pub standard_error: Option<f64>,
    pub version: u32,
    pub bytes: u64,
    /// Assurance level of the verification: `standard`, `high`, `critical` or `none`.
    pub assurance: String,
    /// Upper bound on the fraction of wrong shard results at 95% confidence, based on recent spot checks of all jobs.
    #[schema(example = "0.000183")]
    pub error_bound: String,
    pub verification: Verification,
    /// Number of providers whose agents computed the shards, not counting spot checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub providers: Option<u32>,
    /// Spot checks that were skipped because no eligible agent completed them.
    pub skipped_checks: u64,
    /// Whether the result depends on a shard that only one provider computed, because no anchor or second provider was
    /// available to confirm it.
    pub unconfirmed: bool,
    /// Present if the result contains unchecked results from an agent that was later proven wrong, so the job should
    /// be rerun. It is the log index of the latest such verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recalled_index: Option<u64>,
}

/// Why a job failed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobError {
    pub code: String,
    pub detail: String,
    /// What would help.
    pub suggestions: Vec<Suggestion>,
}

/// A job and its current status.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Job {
    #[schema(example = "j1842")]
    pub id: String,
    pub project: String,
    /// Absent in the response to a submission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_name: Option<String>,
    /// The label of the API key that submitted the job. Absent in the response to a submission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "anna")]
    pub owner: Option<String>,
    pub kind: String,
    pub name: Option<String>,
    #[schema(value_type = schema::JobState)]
    pub state: JobState,
    pub waiting_reason: Option<WaitingReason>,
    /// The jobs that have to succeed before this one starts. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<JobDependency>,
    /// The IDs of those that the job is still waiting for. Absent if there are none, and in the response to a submission.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_for: Vec<String>,
    pub progress: Progress,
    /// Present if the job runs the client's own program, except in the response to its submission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tasks: Option<TaskProgress>,
    /// Whether tasks can still be added. Absent if not.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub open: bool,
    /// What each shard of the latest stage reserves on its agent. Absent until a stage has been planned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard_resources: Option<Resources>,
    pub credits: JobCredits,
    /// Digest of the first stage's plan, as returned by `POST /v1/plans` and accepted by `expect_plan`.
    pub plan_digest: Option<String>,
    pub result: Option<JobResult>,
    pub error: Option<JobError>,
    /// Wrong shard results that validation or a spot check caught in this job, and that were discarded. Absent until
    /// the job finishes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrong_results: Option<u64>,
    pub created_index: u64,
    pub updated_index: u64,
    pub created_at: String,
    pub updated_at: String,
    /// Absent until the job finishes. `updated_at` can be later, for example after a payment is voided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
    pub priority: u8,
    pub labels: BTreeMap<String, String>,
    /// Kind-specific details from the spec and the plans so far. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>, example = json!({"model": "european", "samples": 1000000, "shard_cells": 250000}))]
    pub metadata: Option<Map<String, Value>>,
    /// The files that the spec refers to. Absent in lists, and if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<InputFile>,
    /// The submitted request with all defaults filled in, which can be resubmitted as is. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>, example = json!({"kind": "null", "spec": {"shards": 3}, "priority": 5}))]
    pub request: Option<Map<String, Value>>,
    /// Present only if the request used `wait`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meta: Option<WaitOutcome>,
}

/// How a long poll ended.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct WaitOutcome {
    /// True if `wait` elapsed before the job changed or finished.
    pub timed_out: bool,
}

impl Job {
    /// Builds the response to `POST /v1/jobs`. It depends only on the submission, so a retry gets identical bytes.
    pub fn at_submission(id: JobId, submitted: &JobSubmitted, at: Timestamp) -> Job {
        Job {
            id: id.to_string(),
            project: submitted.project.to_string(),
            project_name: None,
            owner: None,
            kind: submitted.kind.clone(),
            name: submitted.name.clone(),
            state: if submitted.after.is_empty() { JobState::Planning } else { JobState::Queued },
            waiting_reason: None,
            after: submitted.after.iter().map(JobDependency::from).collect(),
            waiting_for: Vec::new(),
            progress: Progress::default(),
            tasks: None,
            open: submitted.is_open,
            shard_resources: None,
            credits: JobCredits { escrow: Credits(0).to_string(), spent: Credits(0).to_string() },
            plan_digest: None,
            result: None,
            error: None,
            wrong_results: None,
            created_index: id.0,
            updated_index: id.0,
            created_at: at.to_string(),
            updated_at: at.to_string(),
            ended_at: None,
            priority: submitted.priority,
            labels: submitted.labels.iter().cloned().collect(),
            metadata: None,
            inputs: Vec::new(),
            request: None,
            meta: None,
        }
    }

    /// Builds the job's current status.
    pub fn of(id: JobId, job: &JobRecord, world: &World, adapters: &dyn Adapters, running: &RunningShards) -> Job {
        let submitted = Job::at_submission(id, &job.submitted, job.created_at);
        let escrow = world.ledger.balance(Account::JobEscrow(id));
        Job {
            project_name: Some(world.tenants[job.project()].name.clone()),
            owner: world.tenants.owner(job.by.key).map(String::from),
            state: job.reported_state(),
            waiting_reason: waiting_reason(id, job, world),
            waiting_for: job.awaited.iter().map(ToString::to_string).collect(),
            progress: progress(id, job, world, adapters, running),
            tasks: TaskProgress::of(job),
            open: job.accepts_tasks,
            shard_resources: job.valid_stages().last().map(|(_, stage)| stage.demand.resources().into()),
            credits: JobCredits { escrow: text::signed_credits(escrow), spent: Credits(job.charged).to_string() },
            plan_digest: job.stages.first().map(|first| Digest::of(&first.plan_body).to_string()),
            result: result(id, job, world),
            error: job.error.as_ref().map(|failure| JobError {
                code: failure.code().into(),
                detail: message::of_job(id, failure),
                suggestions: remedy::of_job(id, job, adapters),
            }),
            wrong_results: job.ended.map(|_| job.wrong_result_count),
            updated_index: Job::last_change(job, world).0,
            updated_at: job.updated_at.to_string(),
            ended_at: job.ended_at.map(|at| at.to_string()),
            ..submitted
        }
    }

    /// Adds `metadata`, `inputs` and `request`.
    pub fn with_details(mut self, id: JobId, job: &JobRecord, world: &World, adapters: &dyn Adapters) -> Job {
        let adapter = adapters.adapter(&job.submitted.kind, job.submitted.adapter_version);
        let plans: Vec<&[u8]> = world.jobs[id].valid_stages().map(|(_, stage)| &*stage.plan_body).collect();
        self.metadata = adapter.map(|adapter| adapter.metadata(&job.submitted.spec, &plans));
        self.inputs = InputFile::all_of(job, world);
        self.request = Some(submit::request_of(&job.submitted));
        self
    }

    /// Returns an ETag that changes whenever the job does.
    pub fn etag(id: JobId, job: &JobRecord, world: &World) -> String {
        format!("\"{id}@{}\"", Job::last_change(job, world))
    }

    /// Returns the last event that changed the job's status: one of its own, or a verdict that recalled it.
    pub fn last_change(job: &JobRecord, world: &World) -> EventIndex {
        job.updated.max(world.verification.recalled_at(job).unwrap_or(job.updated))
    }
}

fn progress(id: JobId, job: &JobRecord, world: &World, adapters: &dyn Adapters, running: &RunningShards) -> Progress {
    let verified =
        job.accepted_count.min(job.shard_count).saturating_sub(job.failed_task_count + job.cancelled_task_count);
    let failed = matches!(job.error, Some(Failure::Attempts { .. } | Failure::TooManyRecalls));
    Progress {
        planned: job.shard_count,
        queued: job.queued_count(),
        running: job.running_count(),
        verified,
        failed: u64::from(failed).max(job.failed_task_count),
        failed_attempts: job.failed_attempt_count,
        percent: percent(id, job, world, adapters, running),
        remaining_ms: remaining_ms(job, running),
    }
}

fn remaining_ms(job: &JobRecord, running: &RunningShards) -> Option<u64> {
    let from_results = job.remaining_ms();
    if running.is_empty() || job.has_next_stage() {
        return from_results;
    }
    let left = job.shard_count.saturating_sub(job.accepted_count);
    // That estimate is Little's law, which gives the time per shard.
    let turnaround_ms = from_results.and_then(|ms| ms.saturating_mul(job.running_count()).checked_div(left));
    running::remaining_ms(running, job.running_count(), left, turnaround_ms)
}

fn percent(id: JobId, job: &JobRecord, world: &World, adapters: &dyn Adapters, running: &RunningShards) -> u64 {
    if job.state == JobState::Succeeded || (job.state.is_final() && job.tasks.is_some() && job.is_complete()) {
        return 100;
    }
    if job.tasks.is_some() {
        return (job.folded_count * 100 / job.shard_count.max(1)).min(99);
    }
    let Some((done, (_, last))) = (0u64..).zip(world.jobs[id].valid_stages()).last() else { return 0 };
    let adapter = adapters.adapter(&job.submitted.kind, job.submitted.adapter_version);
    let expected = adapter
        .and_then(|adapter| adapter.reducer())
        .filter(|_| !last.last)
        .map_or(1, |adapter| adapter.stage_count(&job.submitted.spec, &job.stages[0].plan_body));
    let planned = done + 1;
    // A stage that is not the last is followed by at least one more, whatever the adapter predicted.
    let stages = if last.last { planned } else { u64::from(expected).max(planned + 1) };
    let before: u64 = job.shard_count - last.shards.count();
    let now = job.accepted_count.saturating_sub(before).min(last.shards.count());
    let permille: u128 = running.range(last.shards.first..).map(|(_, shard)| u128::from(shard.permille())).sum();
    let share = (u128::from(now) * 1000 + permille) / 10 / u128::from(last.shards.count().max(1));
    let percent = (u128::from(done) * 100 + share) / u128::from(stages);
    u64::try_from(percent).unwrap_or(99).min(99)
}

fn result(id: JobId, job: &JobRecord, world: &World) -> Option<JobResult> {
    let result = job.result.as_ref().filter(|_| job.state == JobState::Succeeded)?;
    let spot_checks = world.verification.of_job(id);
    let spot_checked = spot_checks.confirmed_count;
    let verification = Verification { spot_checked, structural: job.shard_count.saturating_sub(spot_checked) };
    let recalled = world.verification.recalled_at(job);
    let (assurance, error_bound) = if recalled.is_some() { ("none", "1".into()) } else { spot_checks.assurance(job) };
    let summary = forge_adapters::result_format(&job.submitted.kind).zip(result.document.as_deref());
    let summary = summary.and_then(|(format, document)| (format.summary)(document).ok());
    let summary = summary.or_else(|| forge_adapters::encoding::decode(result.summary.as_deref()?));
    Some(JobResult {
        digest: result.digest.to_string(),
        summary: summary.as_ref().map(ToString::to_string),
        value: summary.as_ref().and_then(|summary| summary.value),
        standard_error: summary.and_then(|summary| summary.standard_error),
        version: result.version,
        bytes: result.bytes,
        providers: Some(spot_checks.provider_count),
        skipped_checks: spot_checks.missed_count,
        unconfirmed: spot_checks.is_unconfirmed,
        recalled_index: recalled.map(|index| index.0),
        assurance: assurance.into(),
        error_bound,
        verification,
    })
}

/// Approximates the scheduler's explanation cheaply enough for lists.
fn waiting_reason(id: JobId, job: &JobRecord, world: &World) -> Option<WaitingReason> {
    let since = job.updated_at.to_string();
    let reason = |code: Reason, text: &str| WaitingReason { code, text: text.into(), since };
    if job.reported_state() == JobState::Paused {
        return Some(reason(Reason::Paused, "The job is paused"));
    }
    if job.is_awaiting_dependencies() {
        return Some(reason(Reason::WaitingForDependencies, &Explainer(world).awaited_jobs(job)));
    }
    if world.jobs.is_unfunded(id) {
        return Some(reason(Reason::WaitingForCredits, "Waiting for credits or accumulator memory"));
    }
    if job.accepts_tasks && job.hold.is_some() && job.folded_count == job.shard_count {
        return Some(reason(Reason::AwaitingTasks, "Open for more tasks"));
    }
    if job.state != JobState::Queued {
        return None;
    }
    Some(if world.agents.connected().next().is_none() {
        reason(Reason::NoAgents, "No agents are connected")
    } else if !world.scheduler.workers().any_meets(&job.demand(0)) {
        reason(Reason::NoMatchingAgent, "No agent meets the requirements")
    } else {
        reason(Reason::NoFreeSlot, ALL_BUSY)
    })
}

pub(crate) const ALL_BUSY: &str = "All matching agents are busy";

/// The query parameters that select jobs.
#[derive(Clone, PartialEq, Default, Debug, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct JobFilterParams {
    /// Comma-separated states.
    pub state: Option<String>,
    pub kind: Option<String>,
    pub name: Option<String>,
    pub name_prefix: Option<String>,
    pub created_after: Option<String>,
    pub created_before: Option<String>,
    /// A job ID, a label such as `team=ocean`, a spec value such as `european`, or part of a name, kind or label.
    pub search: Option<String>,
    /// Only jobs whose label NAME has this value.
    #[param(rename = "label.NAME")]
    pub label: Option<String>,
    /// Only jobs submitted with this API key: a key ID, or `self`.
    pub key: Option<String>,
    /// Only the jobs of this person: the label of their API keys, or `self`.
    pub owner: Option<String>,
}

/// The jobs that are waiting for one reason.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct WaitingCounts {
    pub jobs: u64,
    /// Queued shards of these jobs.
    pub shards: u64,
}

/// Job counts and total cost.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobSummary {
    pub total: u64,
    #[schema(value_type = BTreeMap<String, u64>)]
    pub by_state: BTreeMap<JobState, u64>,
    pub by_kind: BTreeMap<String, u64>,
    /// Total cost of these jobs so far.
    #[schema(example = "1.400000")]
    pub credits_spent: String,
    /// Waiting jobs, keyed by reason.
    #[schema(value_type = BTreeMap<String, WaitingCounts>)]
    pub waiting: BTreeMap<Reason, WaitingCounts>,
    /// Present if a search by name, label, key or text had too many jobs to read. The figures then include every
    /// matching job that was created after this time, but not all earlier ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_after: Option<String>,
    pub as_of_index: u64,
}

impl JobSummary {
    /// Returns the number of jobs in any of `states`.
    pub fn count(&self, states: &[JobState]) -> u64 {
        states.iter().filter_map(|state| self.by_state.get(state)).sum()
    }
}

//! Bodies about jobs.

use crate::{submit, text};
use forge_event::*;
use forge_projections::accounting::Account;
use forge_projections::jobs::{Job as Known, JobState};
use forge_projections::{Adapters, World};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

/// Why a job waits.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct WaitingReason {
    #[schema(example = "no-free-slot")]
    pub code: String,
    pub text: String,
    pub since: String,
}

/// Numbers of shards, over all stages planned so far.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    pub planned: u64,
    pub queued: u64,
    pub running: u64,
    pub verified: u64,
    /// Shards that failed in all their attempts.
    pub failed: u64,
    /// Failed attempts, which are repeated.
    pub failed_attempts: u64,
    /// Each stage counts equally, also those not planned yet. Decreases only if results are taken back, and reaches 100 only when the job succeeds.
    pub percent: u64,
    /// Estimated milliseconds until all shards have results, at the present speed. Absent while the speed or the number of shards
    /// is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobCredits {
    #[schema(example = "20.000000")]
    pub escrow: String,
    #[schema(example = "1.400000")]
    pub spent: String,
}

/// How the results of a job's shards were checked. The numbers of shards add up to all.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Verification {
    /// Other agents computed these again, with the same result.
    pub spot_checked: u64,
    /// Always 0 in this version.
    pub credible: u64,
    /// Only checked for plausibility.
    pub structural: u64,
    /// Always 0 in this version.
    pub recomputed: u64,
}

/// The result of a succeeded job. `GET /v1/jobs/{id}/result` returns the document itself.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobResult {
    pub digest: String,
    /// The result in a few words, for people. Absent if no number stands for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "10.4506 ± 0.0013")]
    pub summary: Option<String>,
    /// The number that stands for the result: its mean, or the annual loss. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 10.450583572185565)]
    pub value: Option<f64>,
    /// Standard error of `value`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 0.0013127)]
    pub standard_error: Option<f64>,
    pub version: u32,
    pub bytes: u64,
    /// How carefully results were checked: `standard`, `high`, `critical`, or `none`.
    pub assurance: String,
    /// At most this share of the shards has a wrong result, at 95 % confidence: what random checks of all recent jobs found.
    #[schema(example = "0.000183")]
    pub error_bound: String,
    pub verification: Verification,
    /// Providers whose agents computed the shards, without those that only checked. Absent for jobs of older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub providers: Option<u32>,
    /// Checks that were due and that no other agent could do, or did.
    pub missed_checks: u64,
    /// Position of the last `job.recalled`: an agent that computed part of this result gave wrong results elsewhere. Run the job again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recalled_index: Option<u64>,
}

/// Why a job failed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobError {
    pub code: String,
    pub detail: String,
}

/// A job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Job {
    #[schema(example = "j1842")]
    pub id: String,
    pub project: String,
    pub kind: String,
    pub name: Option<String>,
    /// `planning`, `queued`, `running`, `verifying` (all results are there, and some are being computed again), `reducing`,
    /// `paused`, `succeeded`, `failed` or `cancelled`; later versions may add others.
    pub state: String,
    pub waiting_reason: Option<WaitingReason>,
    pub progress: Progress,
    pub credits: JobCredits,
    /// Digest of the first stage's plan, as `POST /v1/plans` returns it and `expect_plan` takes it.
    pub plan_digest: Option<String>,
    pub result: Option<JobResult>,
    pub error: Option<JobError>,
    pub created_index: u64,
    pub updated_index: u64,
    pub created_at: String,
    pub updated_at: String,
    /// Absent while the job is open. `updated_at` may be later, for example if the result was recalled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
    pub priority: u8,
    #[schema(value_type = Object)]
    pub labels: Map<String, Value>,
    /// Details from the spec and the plans so far. The fields depend on the kind, and may change. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>, example = json!({"model": "european", "samples": 1000000, "shard_cells": 250000}))]
    pub metadata: Option<Map<String, Value>>,
    /// What was submitted, with all defaults filled in. `POST /v1/jobs` takes it again. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>, example = json!({"kind": "null", "spec": {"shards": 3}, "priority": 5}))]
    pub request: Option<Map<String, Value>>,
}

impl Job {
    /// The response to `POST /v1/jobs`. It depends on the submission alone, so a repeated request gets the same bytes.
    pub fn at_submission(id: JobId, submitted: &JobSubmitted, at: Timestamp) -> Job {
        Job {
            id: id.to_string(),
            project: submitted.project.to_string(),
            kind: submitted.kind.clone(),
            name: submitted.name.clone(),
            state: JobState::Planning.name().into(),
            waiting_reason: None,
            progress: Progress::default(),
            credits: JobCredits { escrow: Credits(0).to_string(), spent: Credits(0).to_string() },
            plan_digest: None,
            result: None,
            error: None,
            created_index: id.0,
            updated_index: id.0,
            created_at: at.to_string(),
            updated_at: at.to_string(),
            ended_at: None,
            priority: submitted.priority,
            labels: submitted.labels.iter().map(|(k, v)| (k.clone(), Value::from(v.as_str()))).collect(),
            metadata: None,
            request: None,
        }
    }

    /// The job's present state.
    pub fn of(id: JobId, job: &Known, world: &World, adapters: &dyn Adapters) -> Job {
        let submitted = Job::at_submission(id, &job.submitted, job.created_at);
        let escrow = world.accounting.balance(Account::JobEscrow(id));
        Job {
            state: world.state_of(id, job).name().into(),
            waiting_reason: waiting_reason(id, job, world),
            progress: progress(id, job, world, adapters),
            credits: JobCredits { escrow: text::signed_credits(escrow), spent: Credits(job.charged).to_string() },
            plan_digest: job.stages.first().map(|first| Digest::of(&first.plan_body).to_string()),
            result: result(id, job, world),
            error: job.error.as_ref().map(|e| JobError { code: e.code.clone(), detail: e.detail.clone() }),
            updated_index: job.updated.0,
            updated_at: job.updated_at.to_string(),
            ended_at: world.ended_at(id, job).map(|at| at.to_string()),
            ..submitted
        }
    }

    /// Adds `metadata` and `request`.
    pub fn with_details(mut self, id: JobId, job: &Known, world: &World, adapters: &dyn Adapters) -> Job {
        let adapter = adapters.adapter(&job.submitted.kind, job.submitted.adapter_version);
        let plans: Vec<&[u8]> = world.valid_stages(id).map(|(_, stage)| &*stage.plan_body).collect();
        self.metadata = adapter.map(|adapter| adapter.metadata(&job.submitted.spec, &plans));
        self.request = Some(submit::request_of(&job.submitted));
        self
    }

    /// Changes whenever the job does.
    pub fn etag(id: JobId, job: &Known) -> String {
        format!("\"{id}@{}\"", job.updated)
    }
}

fn progress(id: JobId, job: &Known, world: &World, adapters: &dyn Adapters) -> Progress {
    let verified = job.accepted_count.min(job.shard_count);
    let failed = job.state == JobState::Failed && job.error.as_ref().is_some_and(|e| e.code == "attempts-exhausted");
    Progress {
        planned: job.shard_count,
        queued: job.queued_count(),
        running: job.running_count(),
        verified,
        failed: u64::from(failed),
        failed_attempts: job.failed_attempt_count,
        percent: percent(id, job, world, adapters),
        remaining_ms: job.remaining_ms(),
    }
}

fn percent(id: JobId, job: &Known, world: &World, adapters: &dyn Adapters) -> u64 {
    if job.state == JobState::Succeeded {
        return 100;
    }
    let Some((done, (_, last))) = (0u64..).zip(world.valid_stages(id)).last() else { return 0 };
    let adapter = adapters.adapter(&job.submitted.kind, job.submitted.adapter_version);
    let expected = adapter
        .filter(|_| !last.last)
        .map_or(1, |adapter| adapter.stage_count(&job.submitted.spec, &job.stages[0].plan_body));
    let planned = done + 1;
    // After a stage that is not the last there is at least one more, whatever the family expected.
    let stages = if last.last { planned } else { u64::from(expected).max(planned + 1) };
    let before: u64 = job.shard_count - last.shards.count();
    let now = job.accepted_count.saturating_sub(before).min(last.shards.count());
    let share = u128::from(now) * 100 / u128::from(last.shards.count().max(1));
    let percent = (u128::from(done) * 100 + share) / u128::from(stages);
    u64::try_from(percent).unwrap_or(99).min(99)
}

fn result(id: JobId, job: &Known, world: &World) -> Option<JobResult> {
    let result = job.result.as_ref().filter(|_| job.state == JobState::Succeeded)?;
    let spot_checks = world.added.verification.of_succeeded.get(&id).cloned().unwrap_or_default();
    let spot_checked = spot_checks.confirmed_count;
    let verification = Verification {
        spot_checked,
        credible: 0,
        structural: job.shard_count.saturating_sub(spot_checked),
        recomputed: 0,
    };
    let (assurance, error_bound) = world.assurance_of(id);
    let summary = forge_adapters::result_format(&job.submitted.kind).zip(result.document.as_deref());
    let summary = summary.and_then(|(format, document)| (format.summary)(document).ok());
    Some(JobResult {
        digest: result.digest.to_string(),
        summary: summary.as_ref().map(ToString::to_string),
        value: summary.as_ref().and_then(|summary| summary.value),
        standard_error: summary.and_then(|summary| summary.standard_error),
        version: result.version,
        bytes: result.bytes,
        providers: world.added.provider_counts.get(&id).copied(),
        missed_checks: spot_checks.missed_count,
        recalled_index: spot_checks.recalled.map(|index| index.0),
        assurance: assurance.into(),
        error_bound,
        verification,
    })
}

/// A quick estimate of the reason, with the codes of the scheduler's explanation.
fn waiting_reason(id: JobId, job: &Known, world: &World) -> Option<WaitingReason> {
    let since = job.updated_at.to_string();
    let reason = |code: &str, text: &str| WaitingReason { code: code.into(), text: text.into(), since };
    if world.state_of(id, job) == JobState::Paused {
        return Some(reason("paused", "the job is paused; no shard is started until it is resumed"));
    }
    if world.jobs.is_unpaid(id, job) {
        let text =
            "waiting for credits, or for room for what the job keeps between its results; explain says for which";
        return Some(reason("waiting-for-credits", text));
    }
    if job.state != JobState::Queued {
        return None;
    }
    let required = &job.submitted.requirements;
    Some(if world.agents.sessions.is_empty() {
        reason("no-agents", "no agent is connected")
    } else if !world.scheduler.classes.iter().any(|class| class.meets(required)) {
        reason("no-matching-agent", "no agent meets the requirements; explain says which one excludes them")
    } else {
        reason("no-free-slot", "waiting for a matching agent with room; explain says for which")
    })
}

/// Numbers of jobs.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobSummary {
    pub total: u64,
    #[schema(value_type = Object)]
    pub by_state: Map<String, Value>,
    #[schema(value_type = Object)]
    pub by_kind: Map<String, Value>,
    /// What these jobs have cost so far, together.
    #[schema(example = "1.400000")]
    #[serde(default)]
    pub credits_spent: String,
    /// Jobs that wait, by reason, and those of their shards without an agent: `{"no-free-slot": {"jobs": 2, "shards": 310}}`.
    #[schema(value_type = Object)]
    #[serde(default)]
    pub waiting: Map<String, Value>,
    pub as_of_index: u64,
}

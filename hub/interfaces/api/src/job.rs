//! Jobs, their progress and their results.

use crate::checkpoint::Resumption;
use crate::dependency::JobDependency;
use crate::explain::Reason;
use crate::file::InputFile;
use crate::group::{GroupSummary, Membership};
use crate::remedy::Suggestion;
use crate::resources::Resources;
use crate::schema;
use crate::set_aside::{NamedAgent, ProvisionalFailures};
use crate::task_verification::TaskVerification;
use forge_event::{Credits, JobId, JobSubmitted, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};

pub use forge_contract::states::JobState;

/// Why a job is waiting.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct WaitingReason {
    #[schema(value_type = schema::Reason)]
    pub code: Reason,
    /// Human-readable form of the reason.
    pub text: String,
    pub since: String,
}

/// The number of a job's tasks in each state or, for a built-in kind, that of its shards.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    /// The number of tasks or shards in the stages planned so far. It is 0 until the job has been planned.
    pub total: u64,
    pub queued: u64,
    pub running: u64,
    /// Shards with an accepted result, or tasks that succeeded. `result.verification` says how many were spot-checked.
    pub succeeded: u64,
    /// Shards that exhausted their attempts, or tasks that failed.
    pub failed: u64,
    /// Tasks or shards that were cancelled, or had not finished when the job ended.
    pub cancelled: u64,
    /// The number of `succeeded` tasks whose results were taken over from an earlier job.
    pub reused: u64,
    /// Failed attempts, including those that were retried.
    pub failed_attempts: u64,
    /// The job's overall progress, from 0 to 100. All stages weigh equally, including those not planned yet, and
    /// running shards count by how far they have got. It decreases only if an attempt is lost, or if results are
    /// discarded because their agent was proven wrong. It reaches 100 only when the job succeeds or all of its tasks
    /// have finished.
    pub percent: u64,
    /// Estimated time until every shard has a result. Absent while the throughput or the number of shards is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_ms: Option<u64>,
    /// The progress of sending large input files to the agents. Absent unless tasks are downloading such files from the
    /// hub's nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fetching: Option<Fetching>,
}

/// The progress of agents that are downloading a job's input files of 8 MiB or more. If the hub's network bandwidth is
/// the bottleneck, the agents take turns.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct Fetching {
    pub agents: u64,
    /// The number of `agents` that are waiting for their turn.
    pub waiting_agents: u64,
    /// The bytes that have been sent to all agents since the downloads began.
    pub bytes: u64,
    pub bytes_per_s: u64,
}

impl std::fmt::Display for Fetching {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use crate::readable::{binary_bytes, counted, grouped};
        let agents = counted(self.agents, "agent");
        write!(f, "{} at {}/s to {agents}", binary_bytes(self.bytes), binary_bytes(self.bytes_per_s))?;
        if self.waiting_agents > 0 { write!(f, " ({} waiting)", grouped(self.waiting_agents)) } else { Ok(()) }
    }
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
    /// The number of `succeeded` tasks whose results were taken over from an earlier job.
    pub reused: u64,
}

/// Credits that a job has reserved and spent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobCredits {
    #[schema(example = "20.000000")]
    pub escrow: String,
    #[schema(example = "1.400000")]
    pub spent: String,
    /// Whether the project has unlimited credits, in which case clients do not show costs. Absent if not.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub unlimited: bool,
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
    /// The digest of the result document. For tasks, it covers their output files, the stdout of commands and the values
    /// of Python calls, as their agents have reported them.
    pub digest: String,
    /// Short human-readable summary. Absent if the result has no headline figure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "10.4506 ± 0.0013 (SE)")]
    pub summary: Option<String>,
    /// The headline figure, such as a price, a value at risk or an average annual loss. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 10.450583572185565)]
    pub value: Option<f64>,
    /// Standard error of `value`. For a bootstrap job, it is the estimated standard error of the statistic, and not the
    /// Monte Carlo error of the simulation. A value at risk has a confidence interval instead, which is in the result
    /// document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 0.0013127)]
    pub standard_error: Option<f64>,
    pub bytes: u64,
    /// Assurance level of the verification: `standard`, `critical` or `none`.
    pub assurance: String,
    /// Upper bound on the fraction of wrong shard results at 95% confidence, based on recent spot checks of all jobs.
    /// For tasks, only the checks of this job count.
    #[schema(example = "0.000183")]
    pub error_bound: String,
    pub verification: Verification,
    /// Number of providers whose agents computed the shards, not counting spot checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub providers: Option<u32>,
    /// Spot checks that were skipped because no eligible agent completed them.
    pub skipped_checks: u64,
    /// Whether the result depends on a shard that only one provider computed, because neither a second provider nor an
    /// anchor (an agent that the operator trusts) was available to confirm it.
    pub unconfirmed: bool,
    /// The log index of the latest event that found an agent wrong on whose work this result depends. Present only if
    /// the job has a `recall`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recalled_index: Option<u64>,
}

/// A notice that a job's results should be computed again, because they depend on an agent that was later found to be
/// wrong.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Recall {
    #[schema(example = "its inputs come from the recalled job j1790")]
    pub detail: String,
    pub suggestions: Vec<Suggestion>,
}

/// Why a job failed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobError {
    pub code: String,
    pub detail: String,
    /// Suggested steps to fix the failure.
    pub suggestions: Vec<Suggestion>,
}

/// A job and its current status.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Job {
    #[schema(example = "j1842")]
    pub id: String,
    pub project: String,
    /// The name of the job's project. Absent in the response to a submission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_name: Option<String>,
    /// The name of the user who submitted the job. Absent in the response to a submission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "anna")]
    pub owner: Option<String>,
    /// The ID of the user who submitted the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner_id: Option<String>,
    pub kind: String,
    pub name: Option<String>,
    /// The group, such as a sweep, that the job belongs to. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Membership>,
    #[schema(value_type = schema::JobState)]
    pub state: JobState,
    pub waiting_reason: Option<WaitingReason>,
    /// The jobs that have to succeed before this one starts. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<JobDependency>,
    /// The IDs of the jobs in `after` that this job is still waiting for. Absent if there are none, and in the response
    /// to a submission.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_for: Vec<String>,
    /// If this job is a recheck, which ran a sample of another job's tasks again to verify them: the ID of that other
    /// job. Only cluster formats 1 and 2 have rechecks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recheck_of: Option<String>,
    /// How many tasks resume from an earlier job's checkpoints. Absent unless the job is a retry whose tasks do so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed: Option<Resumption>,
    pub progress: Progress,
    /// The task failures that are not final yet, because a rerun on another agent has to show whether the program or
    /// the machine was at fault. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisional_failures: Option<ProvisionalFailures>,
    /// The first 32 agents that the job has ever stopped using for a while, because its tasks failed on them and
    /// succeeded elsewhere. `/v1/jobs/{id}/tasks/summary` has their errors. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside: Vec<NamedAgent>,
    /// The state of the verification of the job's tasks. Absent unless the job has tasks and was submitted with
    /// `verify`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<TaskVerification>,
    /// Whether tasks can still be added. Absent if not.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub open: bool,
    /// Whether tasks were added after the job was submitted. Such a job cannot be retried as it is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_added_tasks: bool,
    /// What each shard of the latest stage reserves on its agent. Absent until a stage has been planned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard_resources: Option<Resources>,
    /// Suggestions for the CPUs, memory or time limit to request next time. Absent unless all tasks have run, and the
    /// job's request was far from what they used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<Suggestion>,
    pub credits: JobCredits,
    /// Digest of the first stage's plan, as in the event `stage.planned`.
    pub plan_digest: Option<String>,
    pub result: Option<JobResult>,
    pub error: Option<JobError>,
    /// Why the job's results should be computed again. Absent unless they, or the results of a job that it builds on,
    /// came from an agent that was later found to be wrong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recall: Option<Recall>,
    /// The number of this job's shard results that validation or a spot check found to be wrong, and that were
    /// discarded. Absent until the job finishes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrong_results: Option<u64>,
    /// Index of the event that created the job.
    pub created_index: u64,
    pub updated_index: u64,
    /// Index of the event that ended the job. Absent until the job finishes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_index: Option<u64>,
    pub created_at: String,
    pub updated_at: String,
    /// When the job ended. Absent until then. `updated_at` can be later, for example after a payment is voided.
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
    /// The submitted request with all defaults filled in, which can be resubmitted as is. An integer above 2^53, such
    /// as a large seed, is a string of digits, so that JavaScript cannot round it. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<crate::submit::JobRequest>)]
    pub request: Option<Map<String, Value>>,
    /// Whether `wait` elapsed before the job changed or finished. Absent unless the request used `wait`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_timed_out: Option<bool>,
}

impl Job {
    /// Returns whether `user` can retry the job without supplying new calls.
    ///
    /// The job must have failed, been cancelled or had its results recalled. Only its owner can retry a Python job,
    /// because loading the results could run the owner's code.
    pub fn can_be_retried_by(&self, user: Option<&str>) -> bool {
        let is_unsuccessful = matches!(self.state, JobState::Failed | JobState::Cancelled) || self.recall.is_some();
        let is_allowed = self.kind != forge_tasks::python::KIND || self.owner_id.as_deref() == user;
        is_unsuccessful && is_allowed && !self.has_added_tasks && self.recheck_of.is_none()
    }

    /// Returns the task counts of a command or Python job, or `None` for a built-in kind, which has no tasks.
    pub fn tasks(&self) -> Option<TaskProgress> {
        if !has_tasks(&self.kind) {
            return None;
        }
        let Progress { total, queued, running, succeeded, failed, cancelled, reused, .. } = self.progress;
        Some(TaskProgress { total, queued, running, succeeded, failed, cancelled, reused })
    }

    /// Returns whether the job's results are verified. Built-in kinds always count as verified, and command or Python
    /// jobs only if they asked for `verify`.
    pub fn is_verifiable(&self) -> bool {
        !has_tasks(&self.kind) || self.verification.is_some()
    }

    /// Turns the integers in `request` and `metadata` that JavaScript would round into strings.
    pub fn quote_large_integers(&mut self) {
        let objects = self.request.iter_mut().chain(&mut self.metadata);
        objects.flat_map(Map::values_mut).for_each(forge_spec::fields::integer::quote_large);
    }

    /// Returns the job's group and its totals, if this job represents that whole group in a list that was requested
    /// with `collapse`.
    pub fn collapsed(&self) -> Option<(&Membership, &GroupSummary)> {
        let group = self.group.as_ref()?;
        Some((group, group.summary.as_ref()?))
    }

    /// Builds the response to `POST /v1/jobs`. It depends only on the submission, so a retry gets identical bytes.
    pub fn at_submission(id: JobId, submitted: &JobSubmitted, at: Timestamp) -> Job {
        let verification = if has_tasks(&submitted.kind) && submitted.asks_for_verification() {
            Some(TaskVerification { summary: None, independence: None, outvoted: Vec::new(), withheld: true })
        } else {
            None
        };
        Job {
            id: id.to_string(),
            project: submitted.project.to_string(),
            project_name: None,
            owner: None,
            owner_id: None,
            kind: submitted.kind.clone(),
            name: submitted.name.clone(),
            group: submitted.group.as_ref().map(Membership::from),
            state: if submitted.after.is_empty() { JobState::Planning } else { JobState::Queued },
            waiting_reason: None,
            after: submitted
                .after
                .iter()
                .filter(|after| !after.is_only_resumed())
                .map(|dependency| JobDependency::new(dependency, submitted))
                .collect(),
            resumed: submitted.after.iter().find(|after| after.resumes).map(|after| Resumption::new(after.job, 0, 0)),
            waiting_for: Vec::new(),
            recheck_of: submitted.recheck.as_ref().map(|recheck| recheck.job.to_string()),
            progress: Progress::default(),
            provisional_failures: None,
            set_aside: Vec::new(),
            verification,
            open: submitted.is_open,
            has_added_tasks: false,
            shard_resources: None,
            advice: Vec::new(),
            credits: JobCredits { escrow: Credits(0).to_string(), spent: Credits(0).to_string(), unlimited: false },
            plan_digest: None,
            result: None,
            error: None,
            recall: None,
            wrong_results: None,
            created_index: id.0,
            updated_index: id.0,
            ended_index: None,
            created_at: at.to_string(),
            updated_at: at.to_string(),
            ended_at: None,
            priority: submitted.priority,
            labels: submitted.labels.iter().cloned().collect(),
            metadata: None,
            inputs: Vec::new(),
            request: None,
            wait_timed_out: None,
        }
    }
}

fn has_tasks(kind: &str) -> bool {
    [forge_tasks::command::KIND, forge_tasks::python::KIND].contains(&kind)
}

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
    /// A job ID, a label such as `team=ocean`, a spec value such as `european`, or part of a name, kind, label, owner,
    /// command or file name.
    pub search: Option<String>,
    /// Part of the command line, or of the name of the Python function. Case-insensitive.
    pub command: Option<String>,
    /// Part of the path of an input file or of a declared output. Case-insensitive.
    pub file: Option<String>,
    /// Only the jobs of this group, given by its ID or its name. A name is looked up among the groups of `owner`, which
    /// defaults to yourself.
    pub group: Option<String>,
    /// Only jobs whose label NAME has this value.
    #[param(rename = "label.NAME")]
    pub label: Option<String>,
    /// Only jobs submitted with this API key: a key ID, or `self`.
    pub key: Option<String>,
    /// Only the jobs of this user: a name, an ID or `self`.
    pub owner: Option<String>,
    /// Filter on whether the job's results have been recalled, because they depend on an agent that was later found to
    /// be wrong.
    pub recalled: Option<bool>,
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
    /// Whether the project has unlimited credits, in which case clients do not show costs. Absent if not.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub unlimited: bool,
    /// Waiting jobs, keyed by reason.
    #[schema(value_type = BTreeMap<String, WaitingCounts>)]
    pub waiting: BTreeMap<Reason, WaitingCounts>,
    /// Present if a search by name, label, key or text had too many jobs to read. The figures then include every
    /// matching job that was created after this time, but not all earlier ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_after: Option<String>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

impl JobSummary {
    /// Returns the number of jobs in any of `states`.
    pub fn count(&self, states: &[JobState]) -> u64 {
        states.iter().filter_map(|state| self.by_state.get(state)).sum()
    }
}

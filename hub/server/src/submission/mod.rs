//! Handles every request that submits work: new jobs, retries, tasks added to open jobs, and dry runs.
//!
//! Each of them starts as a [`Draft`], and passes through the same steps:
//!
//! 1. A repeated request gets its original response, and goes no further.
//! 2. `references` resolves what the draft takes from earlier jobs, and `input_map` stores a manifest if one is needed.
//! 3. `inputs` decides which blobs the client may name, and has the adapter validate them.
//! 4. `variables` and `pickles` move what has to be erasable out of the spec. A dry run gets an `estimate` instead.
//! 5. The work is committed. An addition always comes with its plan, and so does a small job; see `early_plan`.

mod additions;
mod early_plan;
mod estimate;
mod input_map;
mod inputs;
mod pickles;
mod references;
mod retry;
pub mod variables;

use crate::records;
use crate::requester::Requester;
use forge_api::change::TRACEPARENT;
use forge_api::job::Job;
use forge_api::plan::Plan;
use forge_api::submit::{self, Submission};
use forge_api::{Code, Problem, shorthand};
use forge_event::limits::LABELS_MAX;
use forge_event::{Digest, EventIndex, JobId, JobSubmitted, ProjectId, RequestOrigin};
use forge_projections::adapter::Adapter;
use forge_projections::{Committed, rules};
use inputs::Validated;
use references::References;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Handles one request to submit, retry, extend or estimate a job, and holds what is known about its sender.
pub struct Submitter<'r> {
    pub requester: &'r Requester,
    /// What the log records about the request. It is also used to recognise a repeat of the same request.
    pub origin: RequestOrigin,
    /// A secret value that only the holder of the API key can derive. It salts the blobs that store a job's environment
    /// variables and pickles.
    pub salt: Digest,
    /// Whether the key may upload blobs.
    pub may_upload: bool,
    /// The request's W3C trace context, which becomes a label of its job.
    pub traceparent: Option<&'r str>,
}

/// A well-formed submission that has not been checked against the cluster's state yet.
struct Draft {
    /// The submission, with a placeholder for the digest of each of the `references`.
    submission: Submission,
    references: Option<References>,
    /// The input files, if a `command` job lists them directly instead of naming a manifest blob. The manifest's digest
    /// in `submission` is then a placeholder too.
    input_files: Option<BTreeMap<String, Digest>>,
}

/// Rejects a submission if the project or user has too many jobs already. Call it before reading the request's body, so
/// that a rejection is cheap.
///
/// # Errors
/// 429 if a limit on the number of jobs has been reached.
pub fn check_limits(requester: &Requester, project: ProjectId) -> Result<(), Problem> {
    let user = requester.user;
    Ok(requester.hub.read(|world| rules::check_job_count(world, project, user))?)
}

impl Submitter<'_> {
    /// Submits a job, and returns it as it was when it was submitted. `body` is a [`submit::JobRequest`].
    ///
    /// # Errors
    /// 422 for invalid fields or inputs, the leader's rejection, or a failure to reach it.
    pub async fn submit(&self, project: ProjectId, body: &Value) -> Result<(Committed, Job), Problem> {
        self.create_job(self.draft(project, body)?).await
    }

    /// Estimates a job's size, cost and duration without submitting it.
    ///
    /// # Errors
    /// 422 for invalid fields or inputs.
    pub async fn dry_run(&self, project: ProjectId, body: &Value, sees_agents: bool) -> Result<Plan, Problem> {
        let draft = self.draft(project, body)?;
        self.catch_up(&draft).await?;
        let validated = self.validate(draft, None).await?;
        let plan = inputs::preview_plan(self.requester, &validated).await?;
        let later = inputs::preview_later_stages(self.requester, &validated, &plan).await?;
        let hub = &self.requester.hub;
        hub.read(|world| {
            rules::check_verifiable(world, &validated.fact, hub.adapters())?;
            Ok(estimate::of(world, &validated, &plan, &later, sees_agents))
        })
    }

    /// Reads a [`submit::JobRequest`].
    fn draft(&self, project: ProjectId, body: &Value) -> Result<Draft, Problem> {
        let adapters = self.requester.hub.adapters();
        let references = References::find(body, adapters);
        let mut body = Cow::Borrowed(references.as_ref().map_or(body, References::body));
        let input_files = shorthand::input_files(&body).map_err(Problem::fields)?;
        if input_files.is_some() {
            body.to_mut()["spec"]["inputs"] = json!(Digest::default());
        }
        let submission = submit::read(&body, project, adapters).map_err(Problem::fields)?;
        Ok(Draft { submission, references, input_files })
    }

    /// Waits until this node has caught up with the log, if the draft refers to blobs or jobs. They may have been
    /// created through another node.
    async fn catch_up(&self, draft: &Draft) -> Result<(), Problem> {
        let JobSubmitted { inputs, after, .. } = &draft.submission.fact;
        if inputs.is_empty() && after.is_empty() {
            return Ok(());
        }
        self.requester.barrier().await
    }

    /// Commits a draft as a new job, unless the request is a repeat.
    async fn create_job(&self, mut draft: Draft) -> Result<(Committed, Job), Problem> {
        let fact = &mut draft.submission.fact;
        if let Some(group) = &mut fact.group {
            group.owner = self.requester.user.unwrap_or_default();
        }
        if self.traceparent.is_some() {
            set_traceparent(fact, self.traceparent);
        }
        let requested = fact.clone();
        self.catch_up(&draft).await?;
        if let Some(index) = self.requester.earlier_commit_of(self.origin)? {
            return self.original_response(index, requested);
        }

        let expected_plan = draft.submission.expect_plan.take();
        let mut validated = self.validate(draft, None).await?;
        if let Some(expected) = expected_plan {
            self.check_plan(&validated, &expected).await?;
        }
        variables::hide(self, &mut validated).await?;
        let pickles = pickles::take(self, &mut validated)?;
        let early = match early_plan::prepare(self, &validated, &pickles).await {
            Some(planned) => Some(planned.commit(self.requester).await),
            None => None,
        };
        let committed = match early {
            // A pickle is missing if the leader has not recorded it, as when its last job has just been deleted.
            Some(outcome) if !outcome.as_ref().is_err_and(|problem| problem.code == Code::BlobMissing) => outcome?,
            _ => {
                pickles::store(self, pickles).await?;
                self.commit_unplanned(validated.fact).await?
            }
        };
        // The leader may recognise a repeated request that this node did not, because this node had not applied the
        // original yet.
        if committed.replayed {
            return self.original_response(committed.index, requested);
        }
        let job = Job::at_submission(JobId::from_event(committed.index), &requested, committed.at);
        Ok((committed, job))
    }

    /// Checks a draft against the state and its input files. `open_job` is the job that it would add tasks to.
    async fn validate(&self, draft: Draft, open_job: Option<JobId>) -> Result<Validated, Problem> {
        let mut fact = draft.submission.fact;
        let adapter = self.requester.hub.adapters().adapter(&fact.kind, fact.adapter_version);
        let adapter = adapter.expect("an adapter has read the draft");
        if let Some(references) = draft.references {
            fact.input_jobs = references.jobs().collect();
            let spec = references.resolve(self, fact.project).await?;
            replace_spec(&mut fact, adapter, &spec)?;
        }
        if let Some(files) = draft.input_files {
            let mut spec: Value = serde_json::from_slice(&fact.spec).expect("a checked spec is JSON");
            spec["inputs"] = json!(input_map::store(self, fact.project, files).await?);
            replace_spec(&mut fact, adapter, &spec)?;
        }
        let mut validated = inputs::validate(self.requester, adapter, fact, open_job).await?;
        references::look_up_dependencies(&self.requester.hub, &mut validated.fact)?;
        Ok(validated)
    }

    /// Checks that the digest of a request and its plan starts with the `expected` hex digits.
    async fn check_plan(&self, validated: &Validated, expected: &str) -> Result<(), Problem> {
        let digest = estimate::digest(&validated.fact, &inputs::preview_plan(self.requester, validated).await?);
        if digest.hex().starts_with(expected) {
            return Ok(());
        }
        let detail = format!(
            "expected plan blake3:{expected}, but the request or its shards have changed, and the plan is now {digest}"
        );
        let problem = Problem::new(Code::PlanChanged, detail);
        Err(problem.with("expected", format!("blake3:{expected}")).with("actual", digest.to_string()))
    }

    /// Commits a job without a plan. The planner plans it afterwards.
    async fn commit_unplanned(&self, mut fact: JobSubmitted) -> Result<Committed, Problem> {
        loop {
            let rejected = match self.requester.commit_as(self.origin, fact.clone()).await {
                Err(problem) if problem.errors.iter().any(|field| field.pointer.starts_with("#/after/")) => problem,
                outcome => return outcome,
            };
            // The leader rejects a dependency that has finished and left its state since the lookup. Look the
            // dependencies up again, and retry if anything has changed.
            let before = fact.after.clone();
            self.requester.barrier().await?;
            references::look_up_dependencies(&self.requester.hub, &mut fact)?;
            if fact.after == before {
                return Err(rejected);
            }
        }
    }

    /// Rebuilds the response to the request that was committed at `index`, regardless of later changes to its job.
    fn original_response(&self, index: EventIndex, mut requested: JobSubmitted) -> Result<(Committed, Job), Problem> {
        let hub = &self.requester.hub;
        let id = JobId::from_event(index);
        let mut at = hub.clock().now();
        if let Some(job) = records::find_job(hub, id, |job| job.record.clone())? {
            at = job.created_at;
            // A repeat may carry a different trace context.
            let label = job.submitted.labels.iter().find(|(name, _)| name == TRACEPARENT);
            set_traceparent(&mut requested, label.map(|(_, value)| value.as_str()));
        }
        let committed = Committed { index, at, replayed: true, recorded: Vec::new() };
        Ok((committed, Job::at_submission(id, &requested, at)))
    }
}

/// Gives a submission another spec, and the list of input blobs that goes with it.
fn replace_spec(fact: &mut JobSubmitted, adapter: &dyn Adapter, spec: &Value) -> Result<(), Problem> {
    let checked = adapter.check_spec(spec, fact.shard_cells).map_err(inputs::invalid_fields)?;
    fact.spec = checked.spec;
    fact.inputs = checked.inputs;
    Ok(())
}

/// Replaces or removes a submission's `traceparent` label. It is left out if there is no room for another label.
fn set_traceparent(fact: &mut JobSubmitted, value: Option<&str>) {
    fact.labels.retain(|(name, _)| name != TRACEPARENT);
    if let Some(value) = value
        && fact.labels.len() < LABELS_MAX
    {
        fact.labels.push((TRACEPARENT.into(), value.into()));
        fact.labels.sort();
    }
}

//! Retries a job by submitting it again. The job must have failed, been cancelled, or had its results recalled because
//! an agent was found wrong.

use super::{Submitter, variables};
use crate::bodies;
use forge_api::change::{self, Retry};
use forge_api::job::Job;
use forge_api::{Code, Problem};
use forge_event::{Dependency, JobId, JobSubmitted, Reuse};
use forge_projections::jobs::{Job as JobRecord, JobState};
use forge_projections::{Committed, Rejection, rules};
use serde_json::Value;

impl Submitter<'_> {
    /// Submits a retry of the job `id`. `body` is a [`change::RetryRequest`].
    ///
    /// # Errors
    /// 403 or 409 if the job cannot be retried. Otherwise, as for [`Submitter::submit`].
    pub async fn retry(&self, id: JobId, original: &JobRecord, body: &Value) -> Result<(Committed, Job), Problem> {
        self.check_repeatable(id, original)?;
        let is_recalled = original.state.is_final()
            && self.requester.hub.read(|world| world.verification.recalled_at(original).is_some());
        if !matches!(original.state, JobState::Failed | JobState::Cancelled) && !is_recalled {
            let reason =
                format!("{id} is {}; only failed, cancelled or recalled jobs can be retried", original.state.name());
            return Err(Rejection::invalid_transition("retry", reason).into());
        }
        // The job's spec does not include the tasks that were added while it was open. Such a job can therefore be
        // retried only if the request supplies the items itself, in `spec.items`.
        if original.additions().is_some() && body["spec"]["items"].is_null() {
            let reason = format!(
                "tasks were added to {id} after it was submitted; submit the tasks that did not succeed as a new job"
            );
            return Err(Rejection::invalid_transition("retry", reason).into());
        }

        let submitted = bodies::current_submission(original);
        let succeeded_count = if original.has_tasks() { Some(original.task_counts().succeeded) } else { None };
        let Retry { mut request, reused, resumes } =
            change::retry(body, id, &submitted, succeeded_count).map_err(Problem::fields)?;
        if body["spec"].get("env").is_none()
            && let Some(env) = variables::reveal(self.requester, id, original).await?
        {
            request["spec"]["env"] = env;
        }
        let is_borrowed = submitted.is_borrowed || !self.owns(original);
        // When a user retries a colleague's job, the colleague must not get to choose where this user's client saves
        // files.
        if is_borrowed && let Some(client) = request.pointer_mut("/spec/client").and_then(Value::as_object_mut) {
            client.remove("save");
        }
        let mut draft = self.draft(original.project(), &request)?;

        let fact = &mut draft.submission.fact;
        fact.input_jobs.clone_from(&submitted.input_jobs);
        fact.is_borrowed = is_borrowed;
        if let Some(earlier) = reused {
            check_failed_tasks(id, original, is_recalled, fact)?;
            depend_on(fact, earlier).reuse = Some(Reuse::Succeeded);
        }
        // A retry that ended before it was planned has no checkpoints, so use the checkpoints of the job that it
        // retried.
        let checkpoint_source = if original.shard_count > 0 { Some(id) } else { original.resumed_dependency() };
        if resumes && let Some(earlier) = checkpoint_source {
            depend_on(fact, earlier).resumes = true;
        }
        self.create_job(draft).await
    }

    fn owns(&self, job: &JobRecord) -> bool {
        self.requester.hub.read(|world| world.tenants.user_of(job.by.key)) == self.requester.user
    }

    /// Checks that the client may run a job's program again as a job of their own.
    fn check_repeatable(&self, id: JobId, job: &JobRecord) -> Result<(), Problem> {
        rules::require_ordinary(id, job, "retry")?;
        // Only its owner may repeat a Python job. The client would unpickle the new job's results, which would let the
        // original owner's code run on its machine.
        if job.submitted.kind == "python" && !self.owns(job) {
            let detail = format!(
                "only its owner can retry {id}, because loading a Python job's results can run code on your machine"
            );
            return Err(Problem::new(Code::Forbidden, detail));
        }
        Ok(())
    }
}

/// Checks that only the failed tasks of a job can be retried. Some task must need to run again, and the retry must use
/// the same adapter version, so that it can read the results of the other tasks.
fn check_failed_tasks(id: JobId, job: &JobRecord, is_recalled: bool, retry: &JobSubmitted) -> Result<(), Rejection> {
    let reason = if !is_recalled && job.shard_count > 0 && job.task_counts().succeeded == job.shard_count {
        format!("all tasks of {id} succeeded")
    } else if job.submitted.adapter_version != retry.adapter_version {
        format!("{id} ran with another version of its job kind, so its results cannot be reused; retry the whole job")
    } else {
        return Ok(());
    };
    Err(Rejection::InvalidTransition { asked: "retry the failed tasks".into(), reason })
}

/// Returns the retry's dependency on the earlier job `job`, and adds that dependency first if it is missing.
fn depend_on(retry: &mut JobSubmitted, job: JobId) -> &mut Dependency {
    let position = retry.after.iter().position(|after| after.job == job).unwrap_or(retry.after.len());
    if position == retry.after.len() {
        retry.after.push(Dependency { job, accepts_failure: true, ..Dependency::default() });
    }
    &mut retry.after[position]
}

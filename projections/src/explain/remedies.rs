//! What to do about a job that has failed.

use super::{Explainer, Suggestion};
use crate::jobs::{Failure, Job, JobState};
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::JobId;

impl Explainer<'_> {
    /// Returns the next steps after a failure. There are none if the failure's own message has the fix.
    pub(super) fn remedies(&self, id: JobId, job: &Job) -> Vec<Suggestion> {
        let step = |change: &str, command: String| Suggestion {
            change: change.into(),
            command: Some(command),
            ..Suggestion::default()
        };
        // The tasks that have succeeded need not run again.
        let retry = format!("forge job retry {id}{}", if job.succeeded_task_count > 0 { " --failed" } else { "" });
        let limits = &job.submitted.limits;
        match job.error.as_ref().map_or("", |error| error.code.as_str()) {
            Failure::DEADLINE => {
                let seconds = limits.deadline_ms().unwrap_or(0).saturating_mul(2).div_ceil(1000);
                vec![step("allow more time", format!("{retry} --deadline {seconds}s"))]
            }
            Failure::QUOTA => {
                let own = limits.max_credits().map(|_| format!("{retry} --max-credits CREDITS"));
                let own = own.map(|command| step("raise the job's spending limit", command));
                let project =
                    step("check the project's credits and quota", format!("forge project show {}", job.project()));
                own.into_iter().chain([project]).collect()
            }
            Failure::DEPENDENCY => {
                let is_unmet = |dependency: &JobId| {
                    let state = self.jobs.get(*dependency).map(|dependency| dependency.state);
                    matches!(state, Some(JobState::Failed | JobState::Cancelled))
                };
                let unmet = job.submitted.after.iter().map(|dependency| dependency.job).find(is_unmet);
                let cause = unmet.map(|dependency| step("find out why", format!("forge job show {dependency}")));
                let again = step("retry the dependency, then name its new job", format!("{retry} --after JOB"));
                cause.into_iter().chain([again]).collect()
            }
            Failure::TASKS => vec![
                step("see why the tasks failed", format!("forge job show {id}")),
                step("run them again", format!("forge job retry {id} --failed")),
            ],
            Failure::ATTEMPTS | Failure::EXCEPTIONS => {
                vec![step("see why the attempts failed", format!("forge job logs {id}")), step("try again", retry)]
            }
            _ => Vec::new(),
        }
    }
}

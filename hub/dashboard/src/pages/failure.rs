//! Why a job failed, and the action that is most likely to help.

use crate::components::sentence;
use crate::form::GIB;
use crate::session::Session;
use crate::spec_form;
use forge_adapters::fields::duration;
use forge_api::explain::Explanation;
use forge_api::job::{Job, JobError, JobState};
use forge_api::submit::JobRequest;
use forge_event::{DurationMs, JobLimit, Scope};
use forge_projections::jobs::Failure;
use maud::{Markup, html};

/// Failures of the hub's storage, which say nothing about the job.
const TRANSIENT: [&str; 3] = ["blob-unreadable", "blob-unwritable", "job-unreadable"];

#[derive(PartialEq, Debug)]
enum Action {
    Retry,
    /// Retry with a higher limit, which is a field of the retry form.
    Raise {
        name: &'static str,
        label: &'static str,
        value: String,
    },
    /// Open the job form with this job's values.
    Edit,
}

/// Returns the advice for an error code, and the action that follows it. A limit that was exceeded is doubled.
fn remedy(code: &str, job: &Job, request: &JobRequest) -> (&'static str, Action) {
    let raise =
        |name, label, value: Option<String>| value.map_or(Action::Retry, |value| Action::Raise { name, label, value });
    match code {
        Failure::DEADLINE => {
            let deadline = request.limit(JobLimit::Deadline).and_then(|text| duration::parse(text).ok());
            let doubled = deadline.map(|deadline| duration::show(DurationMs(deadline.0.saturating_mul(2))));
            (
                "Allow more time. The deadline includes the time spent waiting for agents.",
                raise("deadline", "Deadline", doubled),
            )
        }
        Failure::QUOTA => match request.limit(JobLimit::MaxCredits).and_then(|limit| limit.parse::<f64>().ok()) {
            Some(limit) => (
                "Raise the job’s credit limit. If the project itself is short of credits, ask an operator for more.",
                raise("max_credits", "Credit limit", Some((limit * 2.0).to_string())),
            ),
            None => ("Ask an operator for more credits or a higher quota, then retry.", Action::Retry),
        },
        Failure::SHARD_CRASHED => {
            let reserved = job.shard_resources.map(|shard| shard.mem_bytes).filter(|bytes| *bytes > 0);
            let doubled = reserved.map(|bytes| ((bytes as f64 * 20.0 / GIB).ceil() / 10.0).to_string());
            ("Reserve more memory for each shard.", raise("mem_bytes_min", "Memory (GiB)", doubled))
        }
        Failure::DEPENDENCY => ("Retry the dependency, then resubmit this job to run after the new one.", Action::Edit),
        Failure::TASKS => ("Fix what made the tasks fail, then retry.", Action::Retry),
        Failure::ATTEMPTS | Failure::EXCEPTIONS => ("Check that the agents are healthy, then retry.", Action::Retry),
        Failure::NO_PRICE => ("Ask an operator to set a price for this kind, then retry.", Action::Retry),
        Failure::CRASHED => ("Retry if the nodes stopped for another reason. Otherwise, report a bug.", Action::Retry),
        Failure::HUB_MEMORY | Failure::ACCUMULATOR_TOO_LARGE | "effect-timeout" => {
            ("Split the work into smaller jobs.", Action::Edit)
        }
        _ if TRANSIENT.contains(&code) => ("Check that the hub’s nodes are healthy, then retry.", Action::Retry),
        _ => ("Correct the parameters or input files. An unchanged retry is likely to fail again.", Action::Edit),
    }
}

/// Renders why the job failed and what to do next, or why it was cancelled.
pub fn section(
    session: &Session,
    job: &Job,
    request: &JobRequest,
    error: &JobError,
    explanation: Option<&Explanation>,
) -> Markup {
    if job.state == JobState::Cancelled {
        return html! {
            section #failure class="empty" {
                h2 { "Cancellation reason" }
                p { @if error.detail.is_empty() { "None given." } @else { (error.detail) } }
            }
        };
    }
    let (advice, action) = remedy(&error.code, job, request);
    html! {
        section #failure class="failure with-sidebar" {
            div {
                h2 { "Cause" }
                p { (sentence(&error.detail)) }
                @if !error.detail.contains(&error.code) { p class="muted small" { "Error code " code { (error.code) } } }
                // The error quotes the start of this output.
                @if let Some(last) = explanation.and_then(|explanation| explanation.last_failure.as_ref()) {
                    details class="advanced" {
                        summary { "Full output of attempt " (last.attempt) }
                        pre tabindex="0" { (last.log) }
                    }
                }
            }
            div {
                h2 { "Next step" }
                p { (advice) }
                @if session.may_change(Scope::JobsWrite) { (control(job, &action)) }
            }
        }
    }
}

fn control(job: &Job, action: &Action) -> Markup {
    let keeps_results = job.tasks.is_some_and(|tasks| (1..tasks.total).contains(&tasks.succeeded));
    html! {
        @if *action == Action::Edit {
            @if spec_form::is_offered(&job.kind) {
                div class="form" { a class="btn primary" href={ "/jobs/new?from=" (job.id) } { "Edit and resubmit" } }
            }
        } @else {
            form class="form" method="post" action={ "/jobs/" (job.id) "/retry" } {
                @if keeps_results { input type="hidden" name="failed_only" value="true"; }
                @if let Action::Raise { name, label, value } = action {
                    label { (label) input name=(name) value=(value) required autocomplete="off" spellcheck="false"; }
                }
                button class="primary" { @if keeps_results { "Retry unfinished tasks" } @else { "Retry job" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::resources::Resources;
    use forge_event::{JobId, JobSubmitted, Timestamp};
    use serde_json::json;

    #[test]
    fn exceeded_limit_is_doubled_and_bad_input_is_edited() {
        let mut job = Job::at_submission(JobId(5), &JobSubmitted::default(), Timestamp(0));
        job.shard_resources = Some(Resources { cpus: 1, mem_bytes: 448 << 20, gpus: 0, scratch_bytes: 0 });
        let limits = serde_json::from_value(json!({"deadline": "30m", "max_credits": "0.35"})).expect("valid limits");
        let limited = JobRequest { limits, ..JobRequest::default() };
        for (code, expected) in [(Failure::DEADLINE, "1h"), (Failure::QUOTA, "0.7"), (Failure::SHARD_CRASHED, "0.9")] {
            let (_, action) = remedy(code, &job, &limited);
            assert!(matches!(&action, Action::Raise { value, .. } if value == expected), "{code}: {action:?}");
        }
        assert_eq!(remedy(Failure::QUOTA, &job, &JobRequest::default()).1, Action::Retry);
        assert_eq!(remedy("input-unreadable", &job, &limited).1, Action::Edit);
    }
}

//! Why a job failed, and the action that is most likely to help.

use super::command::retry::field;
use crate::components::sentence;
use crate::session::Session;
use crate::spec_form;
use forge_api::explain::Explanation;
use forge_api::job::{Job, JobError, JobState};
use forge_api::remedy::{RaisedLimit, Suggestion};
use maud::{Html, html};

/// Renders why the job failed and what to do next, or why it was cancelled.
pub fn section(session: &Session, job: &Job, error: &JobError, explanation: Option<&Explanation>) -> Html {
    if job.state == JobState::Cancelled {
        return html! {
            section #failure class="empty" {
                h2 { "Cancellation reason" }
                p { @if error.detail.is_empty() { "None given." } @else { (error.detail) } }
            }
        };
    }
    let retry = error.suggestions.iter().find_map(|step| step.retry.as_deref());
    html! {
        section #failure class="failure with-sidebar" {
            div {
                h2 { "Cause" }
                p { (sentence(&error.detail)) }
                @if !error.detail.contains(&error.code) { p class="muted small" { "Error code " code { (error.code) } } }
                // The error above quotes only the start of the failed attempt's output, so offer all of it.
                @if let Some(last) = explanation.and_then(|explanation| explanation.last_failure.as_ref()) {
                    details class="advanced" {
                        summary { "Full output of attempt " (last.attempt) }
                        pre tabindex="0" { (last.log) }
                    }
                }
            }
            div {
                h2 { "Next step" }
                (steps(&error.suggestions))
                @if session.may_change_job(job) { (control(job, retry)) }
            }
        }
    }
}

/// Renders each suggestion in words.
pub fn steps(suggestions: &[Suggestion]) -> Html {
    html! { @for step in suggestions { p { (sentence(&step.change)) } } }
}

/// Renders a form that retries a failed job with the raised limits in `retry`. `None` means that a retry would not
/// help, so a link to edit and resubmit the job is rendered instead.
fn control(job: &Job, retry: Option<&[RaisedLimit]>) -> Html {
    // If some tasks have succeeded, but not all, the retry keeps their results and runs only the others.
    let keeps_results = job.tasks().is_some_and(|tasks| (1..tasks.total).contains(&tasks.succeeded));
    html! {
        @if let Some(limits) = retry {
            form class="form" method="post" action={ "/jobs/" (job.id) "/retry" } {
                @if keeps_results { input type="hidden" name="failed_only" value="true"; }
                @for (name, label, value) in limits.iter().map(field) {
                    label { (label) input name=(name) value=(value) required autocomplete="off" spellcheck="false"; }
                }
                button class="primary" { @if keeps_results { "Retry unfinished tasks" } @else { "Retry job" } }
            }
        } @else if spec_form::is_offered(&job.kind) {
            div class="form" { a class="btn primary" href={ "/jobs/new?from=" (job.id) } { "Edit and resubmit" } }
        }
    }
}

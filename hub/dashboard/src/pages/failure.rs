//! Why a job failed, and the action that is most likely to help.

use super::command::retry;
use super::job::clone_url;
use crate::components::sentence;
use crate::links::id_link;
use crate::session::Session;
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
    let limits = error.suggestions.iter().find_map(|step| step.retry.as_deref());
    html! {
        section #failure class="failure with-sidebar" {
            div {
                h2 { "Cause" }
                p { (sentence(&error.detail)) }
                @if !error.detail.contains(&error.code) { p class="muted small" { "Error code " code { (error.code) } } }
                // The error above quotes only the start of the failed attempt's output, so offer all of it.
                @if let Some(last) = explanation.and_then(|explanation| explanation.last_failure.as_ref()) {
                    details class="advanced" {
                        summary { "Full output of the last attempt" }
                        p class="muted small" { "Attempt " (id_link(&last.attempt)) }
                        pre tabindex="0" { (last.log) }
                    }
                }
            }
            div {
                h2 { "Next step" }
                (steps(&error.suggestions))
                (control(session, job, limits))
            }
        }
    }
}

/// Renders each suggestion in words.
pub fn steps(suggestions: &[Suggestion]) -> Html {
    html! { @for step in suggestions { p { (sentence(&step.change)) } } }
}

/// Renders a form that retries a failed job with raised `limits`. `None` means that a retry would not help, so a link to
/// edit and resubmit the job is rendered instead.
fn control(session: &Session, job: &Job, limits: Option<&[RaisedLimit]>) -> Html {
    let Some(limits) = limits.filter(|_| session.may_retry(job)) else {
        return html! {
            @if let Some(url) = clone_url(session, job) {
                div class="form" { a class="btn primary" href=(url) { "Edit and resubmit" } }
            }
        };
    };
    let mut action = retry::action(job).variant("suggested");
    for (input, text) in limits.iter().map(retry::field) {
        action = action.input(input.required(), text);
    }
    // If some tasks have succeeded, but not all, the retry keeps their results and runs only the others.
    if job.tasks().is_some_and(|tasks| (1..tasks.total).contains(&tasks.succeeded)) {
        action.hidden("failed_only", "true").form(session, "Retry unfinished tasks", "primary")
    } else {
        action.form(session, "Retry job", "primary")
    }
}

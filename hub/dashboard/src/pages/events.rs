//! Tables of events.

use crate::components;
use crate::session::Session;
use forge_api::event::{EventData, LogEntry};
use forge_api::event_text::describe;
use forge_api::readable::{credits, grouped};
use maud::{Markup, html};

const COLUMNS: [(&str, &str); 4] = [("Index", "hide-sm"), ("Time", ""), ("Type", "hide-sm"), ("Description", "")];

pub fn table(session: &Session, events: &[LogEntry]) -> Markup {
    let rows = events.iter().filter(|event| !is_empty_release(event)).map(|event| {
        // The row of a failure omits the cause, which the job's page already shows at its top.
        let text = if event.r#type == "job.failed" { "Job failed".into() } else { describe(event) };
        html! { tr id={ "e" (event.index) } { (leading_cells(session, event)) td { (text) (api_key(event)) } } }
    });
    components::table(&COLUMNS, rows)
}

/// Renders an event's index, time and type. The index links to its job, or the overview, as of that event.
pub fn leading_cells(session: &Session, event: &LogEntry) -> Markup {
    // The subject of a shard's event is `JOB.SHARD`.
    let page = match event.subject.as_deref().and_then(|subject| subject.split('.').next()) {
        Some(job) if job.starts_with('j') => format!("/jobs/{job}"),
        _ => "/".into(),
    };
    html! {
        td class="id hide-sm" {
            a class="muted" href={ (page) "?at=" (event.index) } title="View the state at this event" {
                (grouped(event.index))
            }
        }
        td class="nowrap" { (session.clock.seconds(&event.at)) }
        td class="id muted hide-sm" { (event.r#type) }
    }
}

/// Renders the user and the API key whose request caused the event, if any, linked to the key's own events.
pub fn api_key(event: &LogEntry) -> Markup {
    html! {
        @if let Some(key) = &event.key {
            small {
                "by " @if let Some(name) = &event.user_name { (name) ", with " }
                "API key " a href={ "/log?subject=" (key) } { (key) }
            }
        }
    }
}

/// Returns whether an event releases no credits. A job that spent its whole reservation logs one, which is not worth a
/// row.
fn is_empty_release(event: &LogEntry) -> bool {
    matches!(event.payload(), Some(EventData::CreditReleased { amount, .. }) if credits(&amount) == "0")
}

//! Tables of events.

use crate::components;
use crate::links::{id_link, link_to, with_links};
use crate::session::Session;
use forge_api::event::{EventData, LogEntry};
use forge_api::event_text::describe;
use forge_api::readable::{counted, credits, grouped, span};
use forge_event::Permission;
use maud::{Html, html};

/// Maximum number of paid results that a row lists for one payment.
const PAID_RESULTS_MAX: usize = 2;
const COLUMNS: [(&str, &str); 4] = [("Index", "hide-sm"), ("Time", ""), ("Type", "hide-sm"), ("Description", "")];
pub const LOG_COLUMNS: [(&str, &str); 6] = [
    ("Index", "hide-sm"),
    ("Time", ""),
    ("Type", "hide-sm"),
    ("Category", "hide-sm"),
    ("Subject", ""),
    ("Description", ""),
];
const STORY_COLUMNS: [(&str, &str); 4] =
    [("Index", "hide-sm"), ("After", "num"), ("What happened", ""), ("Type", "hide-sm")];

pub fn table(session: &Session, events: &[LogEntry]) -> Html {
    let rows = events.iter().filter(|event| !is_empty_release(event)).map(|event| {
        // The row of a failure omits the cause, which the job's page already shows at its top.
        let text = html! {
            @if event.r#type == "job.failed" { "Job failed" (api_key(event)) } @else { (headline(event)) (footnotes(session, event)) }
        };
        html! {
            tr id={ "e" (event.index) } { (leading_cells(session, event)) td class="wrap" { (text) } }
        }
    });
    components::table(&COLUMNS, rows)
}

/// Renders a row for a table with the [`LOG_COLUMNS`].
pub fn log_row(session: &Session, event: &LogEntry) -> Html {
    html! {
        tr id={ "e" (event.index) } {
            (leading_cells(session, event))
            td class="hide-sm" { (category(event)) }
            td { @if let Some(subject) = &event.subject { (id_link(subject)) } }
            td class="wrap" { (headline(event)) (footnotes(session, event)) }
        }
    }
}

/// Renders a job's events as a timeline, oldest first. Each step is one batch of the log: the facts that the hub was
/// told, followed by the decisions that it made.
pub fn story(session: &Session, submitted_at: &str, events: &[LogEntry]) -> Html {
    let events = Vec::from_iter(events.iter().filter(|event| !is_empty_release(event)));
    let steps = events.chunk_by(|one, next| one.batch == next.batch);
    let rows = steps.flat_map(|step| step.iter().enumerate()).map(|(position, event)| {
        let is_first = position == 0;
        let elapsed_ms = session.clock.since(submitted_at).saturating_sub(session.clock.since(&event.at));
        html! {
            tr id={ "e" (event.index) } class=[is_first.then_some("step")] {
                (index_cell(session, event))
                td class="num nowrap" title=(event.at) { @if is_first { (span(elapsed_ms)) } }
                td class=(if event.derived == Some(true) { "wrap decision" } else { "wrap fact" }) {
                    (headline(event)) (footnotes(session, event))
                }
                td class="id muted hide-sm" { (event.r#type) }
            }
        }
    });
    html! { div class="story" { (components::table(&STORY_COLUMNS, rows)) } }
}

/// Says whether an event is a fact or a decision.
pub fn category(event: &LogEntry) -> Html {
    html! {
        @if event.derived == Some(true) {
            span class="muted" title="The hub derived this from earlier events" { "Decision" }
        } @else {
            strong title="A client, an agent or a node told the hub this" { "Fact" }
        }
    }
}

/// Renders the one-sentence description of an event, with links to what it names.
pub fn headline(event: &LogEntry) -> Html {
    let is_in_data = |word: &str| event.data.to_string().contains(&format!("\"{word}\""));
    with_links(&describe(event), event.data["job"].as_str(), is_in_data)
}

/// Renders what follows an event's headline in a table. A user who may read the whole log gets a link to the event's
/// page, and anyone else can expand the event's data. That data has billing fields, so an unlimited project gets none.
fn footnotes(session: &Session, event: &LogEntry) -> Html {
    html! {
        " "
        @if session.may(Permission::ReadLog) {
            a class="muted small" href={ "/log/" (event.index) } { "Details" }
        } @else if session.shows_credits() {
            details class="event-data" {
                summary { "Details" }
                pre tabindex="0" { (serde_json::to_string_pretty(&event.data).unwrap_or_default()) }
            }
        }
        @if let Some(paid) = paid_results(event, PAID_RESULTS_MAX) { small { (paid) } }
        (api_key(event))
    }
}

/// Renders who has been paid for which shards, if the event is a payment. Each of the first `count_max` shards links to
/// its results and to its assignment.
pub fn paid_results(event: &LogEntry, count_max: usize) -> Option<Html> {
    let EventData::CreditAccrued { job, results, count, .. } = event.payload()? else { return None };
    let shards = results.iter().flat_map(|paid| paid.shards.iter().map(move |shard| (paid, shard)));
    Some(html! {
        @for (paid, shard) in shards.take(count_max) {
            "Agent " (id_link(&paid.agent)) " for " (id_link(&format!("{job}.{shard}")))
            " (" (link_to(&format!("{job}.{shard}.{}", paid.attempt), "assignment")) "). "
        }
        @if count > count_max as u64 { "And " (counted(count - count_max as u64, "more result")) "." }
    })
}

/// Renders an event's index, time and type.
fn leading_cells(session: &Session, event: &LogEntry) -> Html {
    html! {
        (index_cell(session, event))
        td class="nowrap" { (session.clock.seconds(&event.at)) }
        td class="id muted hide-sm" { (event.r#type) }
    }
}

/// Renders an event's index, which links to its job, or the overview, as of that event.
fn index_cell(session: &Session, event: &LogEntry) -> Html {
    // The subject of a shard's event is `JOB.SHARD`.
    let page = match event.subject.as_deref().and_then(|subject| subject.split('.').next()) {
        Some(job) if job.starts_with('j') && session.may(Permission::ReadJobs) && event.r#type != "job.deleted" => {
            format!("/jobs/{job}")
        }
        _ => "/".into(),
    };
    html! {
        td class="id hide-sm" {
            a class="muted" href={ (page) "?at=" (event.index) } title="View the state at this event" {
                (grouped(event.index))
            }
        }
    }
}

/// Renders the user and the API key whose request caused the event, if any, linked to the key's own events.
pub fn api_key(event: &LogEntry) -> Html {
    html! {
        @if let Some(key) = &event.key {
            small {
                "by " @if let Some(name) = &event.user_name { (name) ", with " }
                "API key " a href={ "/log?subject=" (key) } { (key) }
            }
        }
    }
}

/// Returns whether an event releases zero reserved credits. A job that has spent its whole reservation logs such an
/// event, which is not worth a table row.
fn is_empty_release(event: &LogEntry) -> bool {
    matches!(event.payload(), Some(EventData::CreditReleased { amount, .. }) if credits(&amount) == "0")
}

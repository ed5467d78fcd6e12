//! The page of one event, with the events that led to it and those that followed from it.

use super::events;
use crate::api::with_query;
use crate::components::{Properties, inline_code, link, page_header, table};
use crate::layout::{self, Page};
use crate::links::{event_link, id_link, link_to};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use forge_api::event::{EventData, LogEntry};
use forge_api::readable::grouped;
use forge_api::{Code, Problem, catalogue, page};
use forge_event::Event;
use maud::{Html, html};
use std::collections::BTreeMap;

/// Maximum number of events in the chain of causes on an event's page. Finding each cause needs a replay of that
/// event's batch.
const CHAIN_MAX: usize = 8;
/// Maximum number of links to an event's additional causes, apart from its latest one.
const OTHER_CAUSES_MAX: usize = 50;
/// Maximum number of paid results that a payment's page lists.
const PAID_RESULTS_MAX: usize = 100;
/// How many later events are searched for an event's consequences. The limit applies once to the whole log, and once to
/// the events of the same job.
const SEARCHED_EVENTS: &str = "500";

pub async fn show(mut session: Session, Path(index): Path<String>) -> PageResult {
    // The log is not divided by project.
    session.api.project = None;
    let index: u64 = index.parse().map_err(|_| Problem::not_found(format!("event {index}")))?;
    let event = load(&session, index).await?;
    let chain = chain_of_causes(&session, &event).await?;
    let consequences = consequences(&session, &event).await?;

    let title = format!("Event {}", grouped(index));
    let details = html! {
        (events::category(&event))
        span class="id" { (event.r#type) }
        span { (session.clock.seconds(&event.at)) }
        (events::api_key(&event))
    };
    let main = html! {
        (page_header(&title, Some(details), html! {}))
        p { strong { (events::headline(&event)) } }
        div #meaning { (overview(&event)) }
        section #causes {
            h2 { "Causes" }
            @if event.derived == Some(false) {
                p class="muted" { "A fact comes from outside the log, so no earlier event has caused it." }
            } @else if chain.is_empty() {
                p class="muted" { "The hub no longer has the event that caused this decision, or none is recorded." }
            } @else {
                p class="muted" { "Each of these events caused the one below it, and the last one caused this \
                    decision." }
                (list(&session, chain.iter().rev()))
            }
            (other_causes(&event))
        }
        section #consequences {
            h2 { "Consequences" }
            p class="muted" {
                @if consequences.is_empty() { "No decision" } @else { "These decisions" }
                " followed directly from this event, among the next " (SEARCHED_EVENTS) " events of the cluster and of its job."
            }
            @if !consequences.is_empty() { (list(&session, consequences.iter())) }
        }
        section #json {
            h2 { "JSON" }
            pre tabindex="0" { (serde_json::to_string_pretty(&event).unwrap_or_default()) }
        }
    };
    let command = format!("forge audit events {index}");
    Ok(layout::page(&session, Page { title: &title, tab: "/log", command: &command, is_live: false, main }).await)
}

async fn load(session: &Session, index: u64) -> Result<LogEntry, Problem> {
    let mut page: page::Page<LogEntry> = session.api.get(format!("/v1/log?from={index}&to={index}")).await?;
    page.data.pop().ok_or_else(|| Problem::not_found(format!("event {index}")))
}

/// Returns an event's cause, the cause of that, and so on, for as far as the hub has those events.
async fn chain_of_causes(session: &Session, event: &LogEntry) -> Result<Vec<LogEntry>, Problem> {
    let mut chain: Vec<LogEntry> = Vec::new();
    while let Some(cause) = chain.last().unwrap_or(event).cause.filter(|_| chain.len() < CHAIN_MAX) {
        match load(session, cause).await {
            Ok(found) => chain.push(found),
            Err(problem) if matches!(problem.code, Code::HistoryPruned | Code::HistoryBeforeUpgrade) => break,
            Err(problem) => return Err(problem),
        }
    }
    Ok(chain)
}

/// Returns the later events that name an event among their causes.
async fn consequences(session: &Session, event: &LogEntry) -> Result<Vec<LogEntry>, Problem> {
    let after = event.index.to_string();
    let mut found = BTreeMap::new();
    for subject in [Some(""), event.data["job"].as_str()].into_iter().flatten() {
        let query = [("subject", subject), ("after", &after), ("limit", SEARCHED_EVENTS)];
        let later: page::Page<LogEntry> = session.api.get(with_query("/v1/events", query)).await?;
        let caused = later.data.into_iter().filter(|later| later.all_causes().any(|cause| cause == event.index));
        found.extend(caused.map(|later| (later.index, later)));
    }
    Ok(found.into_values().collect())
}

/// Renders what the event's type means, and links to what the event is about.
fn overview(event: &LogEntry) -> Properties {
    let known = catalogue::types().iter().find(|known| known.name == event.r#type);
    let job = event.data["job"].as_str();
    let first_shard = event.data["shards"][0][0].as_u64().or(event.data["shard"].as_u64());
    let attempts = job
        .zip(first_shard)
        .map(|(job, shard)| link_to(&format!("{job}.{shard}"), format!("Who ran shard {shard}, and why")));
    let mut rows = Properties::new()
        .add_if_some("Meaning", known.map(|known| inline_code(&known.meaning)))
        .add_if_some("Usual cause", known.map(|known| inline_code(&known.cause)))
        .add_if_some("Subject", event.subject.as_ref().map(|subject| id_link(subject)))
        .add_if_some("History", job.map(|job| link(&format!("/log?subject={job}"), format!("All events of {job}"))))
        .add_if_some("Attempts", attempts)
        .add_if_some("Paid", events::paid_results(event, PAID_RESULTS_MAX));
    if let Some(EventData::Fields(Event::AgentProvenWrong(proof))) = event.payload() {
        rows = rows
            .add("Wrong result", html! { "Event " (event_link(proof.result.0)) })
            .add("Contradicted by", html! { @for index in proof.against { "Event " (event_link(index.0)) ". " } });
    }
    rows
}

/// Links to the causes of an event other than the latest one.
fn other_causes(event: &LogEntry) -> Html {
    let others = Vec::from_iter(event.all_causes().filter(|cause| Some(*cause) != event.cause));
    html! {
        @if !others.is_empty() {
            p {
                "It also depends on the events"
                @for cause in others.iter().take(OTHER_CAUSES_MAX) { " " (link(&format!("/log/{cause}"), cause)) }
                @if others.len() > OTHER_CAUSES_MAX { " and " (others.len() - OTHER_CAUSES_MAX) " more" }
                "."
            }
        }
    }
}

fn list<'e>(session: &Session, events: impl Iterator<Item = &'e LogEntry>) -> Html {
    table(&events::LOG_COLUMNS, events.map(|event| events::log_row(session, event)))
}

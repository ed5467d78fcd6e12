//! The log page: all events, newest first, with a form for viewing the dashboard as of a past time. Filtering by a job
//! shows that job's history instead.

use super::events;
use crate::api::with_query;
use crate::components::{
    Properties, cli_options, empty_state, link, name_of, page_header, pagination, sentence, status, table,
};
use crate::layout::{self, Page};
use crate::links::id_link;
use crate::security::PageResult;
use crate::session::Session;
use crate::time_travel;
use axum::extract::Query;
use axum::response::{IntoResponse, Redirect};
use forge_api::cluster::{Cluster, Pruning};
use forge_api::job::Job;
use forge_api::readable::grouped;
use forge_event::{JobId, Permission};
use maud::{Html, html};
use serde::Deserialize;

const PAGE_SIZE: &str = "60";
const HISTORY_PAGE_SIZE: &str = "200";
/// Types of the events that report a wrong result or a skipped spot check.
pub const FAILED_CHECKS: &str = "agent.proven_wrong,agent.quarantined,spot_check.abandoned";
/// Options of the type filter: label and event types.
const CATEGORIES: [(&str, &str); 9] = [
    ("Jobs", "job.*,stage.planned"),
    ("Shards", "shard.*,lease.*"),
    ("Results", "result.*,results.*"),
    (
        "Verification",
        "task.settled,spot_check.*,shard.verified,agent.proven_wrong,agent.quarantined,agent.released,agent.removed",
    ),
    ("Failed checks", FAILED_CHECKS),
    (
        "Operator actions",
        "agent.trust_level_requested,agent.drained,agent.undrained,agent.retired,enrolment.created,enrolment.revoked,\
         verification.changed,project.*,quota.*,payout.*,key.*,credit.issued,credit.revoked",
    ),
    ("Agents", "agent.*,pool.*,machine.*"),
    ("Credits", "credit.*"),
    ("Cluster", "node.*,leader.started,upgrade.started,cluster.*,log.pruned,rules.faulted,prices.changed"),
];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    r#type: String,
    subject: String,
    page: String,
    /// What the user has typed into the form for time travel.
    go: Option<String>,
}

/// Shows one page of the event log, newest first, with the form for viewing the dashboard as of a past time.
pub async fn show(mut session: Session, Query(params): Query<Params>) -> PageResult {
    let present = session.clock.at(session.api.now());
    let travel_error = match params.go.as_ref().map(|go| time_travel::destination(go, &present, session.last_index)) {
        Some(Ok(at)) => return Ok(Redirect::to(&with_query("/log", [("at", &*at)])).into_response()),
        Some(Err(detail)) => Some(detail),
        None => None,
    };
    let job = params.subject.trim().parse::<JobId>().ok();
    if session.may(Permission::ReadLog) || job.is_some() {
        // Do not filter by the selected project. That would hide node and agent events, which have no project, and the
        // events of another project's job.
        session.api.project = None;
    }
    if let Some(job) = job {
        return history(&session, job, &params).await;
    }
    let Params { r#type: types, subject, page, .. } = &params;
    let filters = [("subject", subject.trim()), ("type", &**types)];
    let query = filters.into_iter().chain([("order", "desc"), ("limit", PAGE_SIZE), ("page_token", page)]);
    let (events, warning) = session.api.events(&with_query("/v1/events", query)).await?;
    let next_url = |token: &str| with_query("/log", filters.into_iter().chain([("page", token)]));

    let cluster: Option<Cluster> =
        if session.may(Permission::ObserveCluster) { session.api.get_if_allowed("/v1/cluster").await? } else { None };
    let pruning: Option<Pruning> = match cluster {
        Some(_) => session.api.get_if_allowed("/v1/log/pruning").await?,
        None => None,
    };
    let pruned = pruning.map(|pruning| pruning.pruned_index).filter(|index| *index > 0);
    let archived = cluster.iter().flat_map(|cluster| &cluster.members).map(|member| member.archived_index).max();
    let stats = Properties::new()
        .add("Events", grouped(session.index))
        .add_if_some("Pruned", pruned.map(grouped))
        .add_if_some("Archived and verified", archived.filter(|index| *index > 0).map(grouped));

    let details = html! {
        span {
            "An append-only record of every fact that the hub was told, and every decision that it derived from those \
             facts. "
            "Verify it offline with "
            code { "forge audit export all.forge && forge audit verify all.forge" } "."
        }
    };
    let main = html! {
        (page_header("Log", Some(details), html! {}))
        (stats.stats())
        (time_travel_form(&session, params.go.as_deref().unwrap_or_default(), travel_error.as_deref()))
        section #events {
            h2 { "Events" }
            (filter_form(subject.trim(), types))
            @if events.data.is_empty() {
                (empty_state("No matching events", html! { p { (link("/log", "Clear filters")) } }))
            } @else {
                (table(&events::LOG_COLUMNS, events.data.iter().map(|event| events::log_row(&session, event))))
            }
            @if let Some(warning) = &warning { p class="muted" { "The " (warning) "." } }
            (pagination(events.data.len(), None, "event", events.next_page_token.as_deref().map(next_url)))
        }
    };
    let follow = if session.past.is_some() { "" } else { " --follow" };
    let command = format!("forge audit events{follow}{}", cli_options(filters));
    let is_live = page.is_empty() && params.go.is_none();
    Ok(layout::page(&session, Page { title: "Log", tab: "/log", command: &command, is_live, main }).await)
}

/// Shows one page of a job's events, oldest first.
async fn history(session: &Session, job: JobId, params: &Params) -> PageResult {
    let id = job.to_string();
    let filters = [("subject", id.as_str()), ("type", &*params.r#type)];
    let query = filters.into_iter().chain([("limit", HISTORY_PAGE_SIZE), ("page_token", &*params.page)]);
    let (events, warning) = session.api.events(&with_query("/v1/events", query)).await?;
    let next_url = |token: &str| with_query("/log", filters.into_iter().chain([("page", token)]));
    // An auditor can still read the events of a deleted job.
    let found: Option<Job> = session.api.get_if_allowed(format!("/v1/jobs/{id}")).await?;
    let start = found.as_ref().map(|job| &job.created_at).or(events.data.first().map(|event| &event.at));

    let title = format!("History of {}", found.as_ref().map_or(&*id, name_of));
    let details = html! {
        @if let Some(job) = &found { (status(job.state.name())) }
        (id_link(&id))
        span { "Each step has the facts that the hub was told, in bold, and then the decisions that it made." }
    };
    let main = html! {
        (page_header(&title, Some(details), html! {}))
        section #events {
            (filter_form(&id, &params.r#type))
            @if let Some(start) = start.filter(|_| !events.data.is_empty()) {
                (events::story(session, start, &events.data))
            } @else {
                (empty_state("No matching events", html! { p { (link("/log", "Clear filters")) } }))
            }
            @if let Some(warning) = &warning { p class="muted" { "The " (warning) "." } }
            (pagination(events.data.len(), None, "event", events.next_page_token.as_deref().map(next_url)))
        }
    };
    let command = format!("forge job events {id}");
    let is_live = found.is_some_and(|job| !job.state.is_final());
    Ok(layout::page(session, Page { title: &title, tab: "/log", command: &command, is_live, main }).await)
}

/// Renders the forms for time travel, with what the user has `typed` and why that leads nowhere.
fn time_travel_form(session: &Session, typed: &str, error: Option<&str>) -> Html {
    html! {
        section #time-travel {
            h2 { "Time travel" }
            p class="muted" { "View any page as it was in the past. You can also click the index of an event." }
            form class="form" action="/log" {
                label class="wide" {
                    "Time or event index"
                    input name="go" value=(typed) required placeholder="14:30, 2h or 18311" spellcheck="false"
                        aria-invalid=[error.map(|_| "true")];
                }
                button { "Go" }
            }
            @if let Some(error) = error { p role="alert" { span class="status error" { span { (sentence(error)) } } } }
            form class="form" action="/log" {
                label class="wide" {
                    "Position in the log"
                    input type="range" name="go" min="1" max=(session.last_index) value=(session.index);
                }
                button { "Go" }
            }
        }
    }
}

/// Renders the event filters. Types from the URL that match no category become an option of their own.
fn filter_form(subject: &str, types: &str) -> Html {
    let is_custom = !types.is_empty() && CATEGORIES.iter().all(|(_, value)| *value != types);
    html! {
        form class="form" role="search" action="/log" {
            label class="wide" {
                "Subject"
                input type="search" name="subject" value=(subject) spellcheck="false"
                    placeholder="ID of a job, agent, project or key, such as j1842";
            }
            label {
                "Type"
                select name="type" {
                    option value="" { "Any" }
                    @for (name, value) in CATEGORIES { option value=(value) selected[value == types] { (name) } }
                    @if is_custom { option selected value=(types) { (types) } }
                }
            }
            button { "Filter" }
        }
    }
}

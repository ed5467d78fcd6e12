//! The log: everything that happened, latest first, with every detail.

use super::{diff, events};
use crate::api::with_query;
use crate::components::{self, table_head};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Query;
use forge_api::cluster::Cluster;
use forge_api::event::CloudEvent;
use forge_api::page;
use forge_api::summary::grouped;
use maud::{Markup, html};
use serde::Deserialize;

const ROWS: &str = "60";
/// Types of the events that tell of a check that found a wrong result, or that nobody did.
pub const FAILED_CHECKS: &str = "agent.proven_wrong,agent.quarantined,spot_check.abandoned,job.recalled";
/// Names and types of events that belong together.
const GROUPS: [(&str, &str); 9] = [
    ("Jobs", "job.*,stage.planned"),
    ("Shards", "shard.*,lease.*"),
    ("Results", "result.*,results.*"),
    ("Checks", "spot_check.*,shard.verified,agent.proven_wrong,agent.quarantined,agent.released,agent.removed"),
    ("Failed checks", FAILED_CHECKS),
    (
        "Operators’ decisions",
        "agent.trust_level_requested,agent.draining,verification.changed,quota.*,payout.*,key.*,credits.issued",
    ),
    ("Agents", "agent.*"),
    ("Credits", "credit.*,credits.issued"),
    ("Cluster", "node.*,leader.started,prices.changed"),
];

/// What the address asks for.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    r#type: String,
    subject: String,
    page: String,
    #[serde(flatten)]
    compared: diff::Params,
}

pub async fn show(mut session: Session, Query(params): Query<Params>) -> PageResult {
    if session.may(&["audit:read"]) {
        // Events of nodes and agents belong to no project.
        session.api.project = None;
    }
    let Params { r#type: types, subject, page, compared } = &params;
    let subject = subject.trim();
    let query = [("type", &**types), ("subject", subject), ("order", "desc"), ("limit", ROWS), ("page_token", page)];
    let found: page::Page<CloudEvent> = session.api.get(with_query("/v1/events", query)).await?;
    let cluster: Option<Cluster> = if session.may(&["cluster:admin", "audit:read"]) {
        session.api.get_if_allowed("/v1/cluster").await?
    } else {
        None
    };
    let archived =
        cluster.as_ref().and_then(|cluster| cluster.members.iter().map(|member| member.archived_index).max());
    let changes = diff::table(&session, compared).await?;
    let main = html! {
        div class="page-header" {
            div {
                h1 { (grouped(session.index)) " events" }
                p class="muted" {
                    "Everything the hub did and decided is here, and nothing in it ever changes."
                    @if let Some(index) = archived.filter(|index| *index > 0) {
                        " Archived and verified up to "
                        (grouped(index))
                        "."
                    }
                    " Check all decisions yourself: "
                    code { "forge log export all.forge && forge log verify all.forge" }
                }
            }
        }
        div class="two-columns" {
            section #moments { (earlier_moment(&session)) }
            section #diff { (diff::form(compared)) }
        }
        (changes)
        section #events {
            h2 { "Latest events" }
        }
        form class="form" role="search" action="/log" {
            label class="wide" {
                "About"
                input
                    type="search"
                    name="subject"
                    value=(subject)
                    placeholder="A job, agent, project or key, such as j1842"
                    spellcheck="false";
            }
            label {
                "What"
                select name="type" {
                    option value="" { "Everything" }
                    @for (name, value) in GROUPS {
                        option value=(value) selected[value == types] { (name) }
                    }
                    @if {
                        !types.is_empty()
                            && GROUPS.iter().all(|(_, value)| value != types)
                    } {
                        option selected value=(types) { (types) }
                    }
                }
            }
            button { "Search" }
        }
        @if found.data.is_empty() {
            div class="empty" {
                h2 { "No such event" }
                p {
                    a href="/log" { "Show everything" }
                }
            }
        } @else { (table(&session, &found.data)) }
        div class="row between" {
            span {}
            @if let Some(token) = &found.next_page_token {
                @let older = with_query("/log", [("type", &**types), ("subject", subject), ("page", token)]);
                a class="btn" href=(older) { "Older events" }
            }
        }
    };
    let follow = if session.past.is_some() { " --no-follow" } else { "" };
    let command = format!("forge log tail{follow}{}", components::options([("subject", subject), ("type", types)]));
    Ok(layout::page(
        &session,
        Page { title: "Log", tab: "/log", command: &command, is_live: page.is_empty() && compared.is_empty(), main },
    ))
}

/// Leads to the pages as they were.
fn earlier_moment(session: &Session) -> Markup {
    html! {
        h2 { "Go back to any moment" }
        p class="muted" { "Every page then shows the hub as it was. In a list of events, the index leads there, too." }
        form class="form" action="/log" {
            label class="wide" {
                "Time, or index of an event"
                input name="at" required placeholder="14:30, or 18311" spellcheck="false";
            }
            button { "Go there" }
        }
        form class="form" action="/log" {
            label class="wide" {
                "From the first event to the latest"
                input type="range" name="at" min="1" max=(session.index) value=(session.index);
            }
            button { "Go there" }
        }
    }
}

fn table(session: &Session, found: &[CloudEvent]) -> Markup {
    html! {
        div class="scroll" {
            table {
                (table_head(&[("Index", "hide-sm"), ("Time", ""), ("Event", "hide-sm"), ("About", ""), ("What happened", "")]))
                tbody {
                    @for event in found {
                        tr id={ "e" (event.id) } {
                            td class="id hide-sm" { (events::index(event)) }
                            td class="nowrap" { (session.clock.exactly_at(&event.time)) }
                            td class="id muted hide-sm" { (events::name(event)) }
                            td { (about(session, event.subject.as_deref().unwrap_or_default())) }
                            td class="wrap" {
                                @let data = serde_json::to_string_pretty(&event.data).unwrap_or_default();
                                details {
                                    summary { (events::what(event)) }
                                    pre tabindex="0" { (data) }
                                }
                                (events::by_key(event))
                            }
                        }
                    }
                }
            }
        }
    }
}

/// A link to the page of what an event is about.
pub fn about(session: &Session, subject: &str) -> Markup {
    let page = match subject.chars().next() {
        Some('j') => "/jobs/",
        Some('a') if session.may(&["agents:admin", "cluster:admin"]) => "/agents/",
        Some('v') if session.may(&["agents:admin", "cluster:admin"]) => "/providers/",
        _ => {
            return html! {
                span class="id muted" { (subject) }
            };
        }
    };
    html! {
        a class="id" href={ (page) (subject) } { (subject) }
    }
}

//! One agent: what it does, how far it is trusted and why, what it earned, and what an operator can do about it.

use super::agents;
use super::explanation::Why;
use crate::api::with_query;
use crate::components::{Properties, link};
use crate::layout::{self, Page, sentence};
use crate::login::{field, form};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect};
use forge_api::Problem;
use forge_api::agent::{Agent, MeasuredRate, Provider};
use forge_api::readable::{bytes, credits};
use forge_api::summary::{grouped, rounded_to};
use maud::{Markup, html};
use serde_json::json;

/// What an operator can do: name, button, what it means, and the standings in which it makes sense.
const ACTIONS: [(&str, &str, &str, &[&str]); 3] = [
    ("release", "Trust it again", "It is treated like a new agent.", &["quarantined"]),
    (
        "quarantine",
        "Stop trusting it",
        "It gets one shard at a time, and others compute all of its results again. Enough confirmed ones release it.",
        &["trusted", "probation"],
    ),
    (
        "remove",
        "Remove it for good",
        "Its shards go to others. It may never return.",
        &["trusted", "probation", "quarantined"],
    ),
];

pub async fn show(session: Session, Path(id): Path<String>) -> PageResult {
    let agent: Agent = session.api.get(format!("/v1/agents/{id}")).await?;
    let why: Option<Why> = session.api.get_if_allowed(format!("/v1/agents/{id}/explain")).await?;
    let provider: Option<Provider> = session.api.get_if_allowed(format!("/v1/providers/{}", agent.provider)).await?;
    let history = with_query("/log", [("type", "agent.*"), ("subject", &*id)]);
    let main = html! {
        div class="page-header" {
            div {
                h1 { "Agent " (agent.id) }
                p class="row" {
                    (agents::state(&agent))
                    (agents::trust_level(&agent))
                    span class="muted" { (agents::place(&agent)) }
                    @if agent.anchor {
                        span class="muted" { "Belongs to the operator: others are compared with it" }
                    }
                }
            }
            @if session.past.is_none() {
                div class="row" { (actions(&agent)) }
            }
        }
        @if let Some(change) = &agent.trust_level_change {
            section #trust_level class=(if agent.trust_level.name() == "trusted" { "empty" } else { "failure" }) {
                h2 { (sentence(&change.text)) }
                p class="muted" { (session.clock.at(&change.since)) ", event " (change.index) }
            }
        }
        div class="with-sidebar" {
            div {
                @if let Some(why) = &why {
                    section #why { (why.show()) }
                }
                section #history {
                    h2 { "What happened" }
                    p { (link(&history, "When it connected or left, when it was trusted more or less, and who decided")) }
                }
            }
            div {
                (work(&agent))
                (machine(&agent))
                @if let Some(provider) = &provider { (earnings(provider)) }
            }
        }
    };
    let (title, command) = (format!("Agent {id}"), format!("forge agents show {id}"));
    Ok(layout::page(
        &session,
        Page { title: &title, tab: "/agents", command: &command, is_live: agent.trust_level.name() != "removed", main },
    ))
}

fn actions(agent: &Agent) -> Markup {
    html! {
        @if matches!(agent.state.name(), "ready" | "busy") {
            form method="post" action={ "/agents/" (agent.id) "/drain" } {
                button title="It finishes its shards, and gets no new ones until it is restarted" { "Give it no new work" }
            }
        }
        @for (verb, name, meaning, trust_levels) in ACTIONS {
            @if trust_levels.contains(&agent.trust_level.name()) {
                details class="menu" {
                    summary class=(if verb == "remove" { "btn danger" } else { "btn" }) { (name) "…" }
                    form method="post" action={ "/agents/" (agent.id) "/" (verb) } {
                        p { (meaning) }
                        label {
                            "Reason, for the log"
                            input name="reason" required;
                        }
                        button class="danger" { (name) }
                    }
                }
            }
        }
    }
}

fn work(agent: &Agent) -> Markup {
    let rows = Properties::new()
        .add("Shards done", grouped(agent.accepted))
        .add("Failed", agents::failures(agent))
        .add("Confirmed by others", grouped(agent.confirmed))
        .add("A shard takes", agents::takes(agent))
        .add("Computes now", agent.leases.min(agent.slots))
        .add("Has in its queue", agent.leases.saturating_sub(agent.slots))
        .add("Load", format!("{} %", agent.load_permille / 10))
        .add("Latency", format!("{:.1} ms", agent.rtt_ms));
    html! {
        section #work {
            h2 { "Work" }
            (rows)
        }
    }
}

fn machine(agent: &Agent) -> Markup {
    let software = Some(agent.software.join(", ")).filter(|names| !names.is_empty());
    let rows = Properties::new()
        .add("CPU class", &agent.class)
        .add("Memory", bytes(agent.mem_bytes))
        .add("Shards at once", agent.slots)
        .add_if_some("GPU", agent.gpu.as_ref())
        .add_if_some("Software", software)
        .add_if_some("Connected to", agent.node.as_ref());
    let speed = |rate: &MeasuredRate| rounded_to(rate.units_per_second as f64 / 1e9, 3);
    let speeds = agent.rates.iter().fold(Properties::new(), |rows, rate| rows.add(&rate.kind, speed(rate)));
    html! {
        section #machine {
            h2 { "Machine" }
            (rows)
            @if !agent.rates.is_empty() {
                h2 { "Speed of its class" }
                (speeds)
                p class="muted small" { "1 is as fast as the hub expects of one core." }
            }
        }
    }
}

fn earnings(provider: &Provider) -> Markup {
    let rows = Properties::new()
        .add("Earned", credits(&provider.earned))
        .add("Pending", credits(&provider.held))
        .add("Payable", credits(&provider.payable))
        .add("Paid", credits(&provider.paid))
        .add("Taken back", credits(&provider.clawed_back));
    let others = with_query("/agents", [("provider", &*provider.id)]);
    html! {
        section #earnings {
            h2 { "Earned by " (provider.name) }
            (rows)
            p class="muted small" {
                "All agents of this provider together. "
                a href=(others) { "See them" }
                " and "
                a href={ "/providers/" (provider.id) } { "payouts" }
            }
        }
    }
}

/// Drains, sandboxes, releases or removes the agent, and shows it again.
pub async fn change(session: Session, Path((id, verb)): Path<(String, String)>, body: Body) -> PageResult {
    if verb != "drain" && ACTIONS.iter().all(|(known, ..)| *known != verb) {
        return Err(Problem::not_found(format!("action {verb}")).into());
    }
    let form = form(body).await?;
    let body = if verb == "drain" { json!({}) } else { json!({"reason": field(&form, "reason")}) };
    session.api.post(format!("/v1/agents/{id}/{verb}"), &body, None).await?;
    Ok(Redirect::to(&format!("/agents/{id}")).into_response())
}

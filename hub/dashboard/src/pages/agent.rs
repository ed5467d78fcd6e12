//! The agent page: status, tasks, trust level, hardware, earnings and operator actions.

use super::{agents, events, explanation, providers};
use crate::api::with_query;
use crate::components::{Properties, link, page_header, sentence, status, table};
use crate::forms::Form;
use crate::forms::action::Action;
use crate::forms::input::Input;
use crate::layout::{self, Page};
use crate::links::{event_link, id_link};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use forge_api::Problem;
use forge_api::agent::{Agent, AgentState, MeasuredRate, Provider, TrustLevel};
use forge_api::agent_tasks::{AgentTasks, FailedAttempt, RunningTask};
use forge_api::arguments::ungrouped;
use forge_api::readable::{grouped, rounded_to};
use forge_api::requests::{ClearanceRequest, JustificationRequest, RemovalRequest, SettlementRequest};
use forge_event::Permission;
use maud::{Html, html};
use serde_json::json;

/// The types of the events that incriminate or penalise an agent, and how many of them its page lists.
const EVIDENCE_TYPES: &str = "agent.proven_wrong,agent.quarantined,agent.removed,credit.forfeited,credit.returned";
const EVIDENCE_MAX: &str = "20";

/// An operator action that changes the trust level.
struct TrustChange {
    /// The last segment of the API path.
    verb: &'static str,
    label: &'static str,
    description: &'static str,
    /// The action is offered only for an agent that currently has one of these trust levels.
    from: &'static [TrustLevel],
}

const TRUST_CHANGES: [TrustChange; 3] = [
    TrustChange {
        verb: "release",
        label: "Release",
        description: "The agent leaves quarantine and returns to probation.",
        from: &[TrustLevel::Quarantined],
    },
    TrustChange {
        verb: "quarantine",
        label: "Quarantine",
        description: "The agent gets one shard at a time, and every result is spot-checked until enough are confirmed.",
        from: &[TrustLevel::Trusted, TrustLevel::Probation],
    },
    TrustChange {
        verb: "remove",
        label: "Remove",
        description: "The agent is removed permanently, and its shards are reassigned.",
        from: &[TrustLevel::Trusted, TrustLevel::Probation, TrustLevel::Quarantined],
    },
];

pub async fn show(session: Session, Path(id): Path<String>) -> PageResult {
    let agent: Agent = session.api.get(format!("/v1/agents/{id}")).await?;
    let explanation = session.api.get_if_allowed(format!("/v1/agents/{id}/explain")).await?;
    let tasks: Option<AgentTasks> = session.api.get_if_allowed(format!("/v1/agents/{id}/tasks")).await?;
    let provider: Option<Provider> = session.api.get_if_allowed(format!("/v1/providers/{}", agent.provider)).await?;
    let title = format!("Agent {id}");
    let command = format!("forge agent show {id}");
    let shows_trust_level = session.shows_credits() || agent.is_barred();
    let may_inspect = session.may(Permission::InspectAgents);
    let details = html! {
        (status(agent.state.name()))
        @if shows_trust_level { (status(agent.trust_level.name())) }
        @if !agent.host.is_empty() { span { (agent.host) } }
        span { (agents::region_and_class(&agent)) }
        @if agent.anchor { span title="Run by the operator; its results settle disputes" { "Anchor" } }
        @if may_inspect && session.may(Permission::ReadEvents) { (link(&with_query("/log", [("type", "agent.*"), ("subject", &*id)]), "View events")) }
    };
    let evidence = evidence(&session, &agent).await?;
    let main = html! {
        (page_header(&title, Some(details), actions(&session, &agent)))
        (stats(&agent))
        div class="with-sidebar" {
            div {
                @if let Some(drain) = &agent.drain {
                    section #drain {
                        h2 { "Drain" }
                        @if let Some(reason) = &drain.reason { p { (sentence(reason)) } }
                        p class="muted" { "Since " (session.clock.minutes(&drain.since)) }
                    }
                }
                @if shows_trust_level && let Some(change) = &agent.trust_level_change {
                    section #trust-level {
                        h2 { "Last trust level change" }
                        p { (sentence(&change.text)) }
                        p class="muted" { (session.clock.minutes(&change.since)) ", event " (event_link(change.index)) }
                    }
                }
                (evidence)
                @if let Some(explanation) = &explanation { (explanation::section(&session, explanation)) }
                @if !agent.reviews.is_empty() { (reviews(&session, &agent)) }
                @if !agent.outvoted_in.is_empty() { (outvoted_in(&session, &agent)) }
                @if !agent.set_aside_by.is_empty() { (set_aside_by(&session, &agent)) }
                @if let Some(tasks) = &tasks {
                    (running_tasks(&tasks.running))
                    (recent_failures(&session, &tasks.failures))
                }
                @if !agent.rates.is_empty() { (class_speed(&agent.rates)) }
                // The machine's details go here for a user who may not inspect agents, and otherwise in the sidebar.
                @if !may_inspect { (machine(&agent)) }
            }
            div {
                (reservations(&agent))
                @if may_inspect { (machine(&agent)) }
                @if session.shows_credits() && let Some(provider) = &provider {
                    @let name = link(&format!("/providers/{}", provider.id), &provider.name);
                    (providers::earnings(Properties::new().add("Name", name), provider).section("provider", "Provider"))
                }
            }
        }
    };
    let is_live = agent.trust_level != TrustLevel::Removed;
    Ok(layout::page(&session, Page { title: &title, tab: "/agents", command: &command, is_live, main }).await)
}

fn action(agent: &Agent, verb: &str) -> Action {
    Action::new(format!("/agents/{}/{verb}", agent.id))
}

/// Renders the buttons with which the user may drain the agent or change its trust level.
fn actions(session: &Session, agent: &Agent) -> Html {
    let is_gone = agent.trust_level == TrustLevel::Removed || agent.state == AgentState::Retired;
    let is_up_to_operator = agent.anchor || agent.drain.as_ref().is_some_and(|drain| !drain.by_provider);
    let may_drain = !(session.is_provider() && is_up_to_operator);
    html! {
        @if session.may_change(Permission::ManageAgents) && !is_gone {
            @if may_drain && agent.drain.is_some() {
                (action(agent, "undrain").form(session, "Lift drain", ""))
            } @else if may_drain {
                (action(agent, "drain").form(session, "Drain", ""))
            }
            @if session.is_provider() {
                (action(agent, "retire")
                    .note("The agent can never connect again. You keep what it has earned.")
                    .menu(session, "Retire", "Retire agent", "danger"))
            }
        }
        @if session.may_change(Permission::ControlTrust) {
            @for change in TRUST_CHANGES.iter().filter(|change| change.from.contains(&agent.trust_level)) {
                (trust_menu(session, agent, change))
            }
        }
    }
}

fn trust_menu(session: &Session, agent: &Agent, change: &TrustChange) -> Html {
    let mut action =
        action(agent, change.verb).note(change.description).input(Input::text("reason", "Reason").required(), "");
    let is_removal = change.verb == "remove";
    if is_removal {
        let verdicts =
            [("", "None"), ("dishonest", "Dishonest: mark its results as suspect and refund its held earnings")];
        action = action.input(Input::text("verdict", "Verdict").choices(verdicts), "");
    }
    action.menu(session, change.label, &format!("{} agent", change.label), if is_removal { "danger" } else { "" })
}

/// Lists the events that show why an agent is distrusted, and what that has cost its provider.
async fn evidence(session: &Session, agent: &Agent) -> Result<Html, Problem> {
    if !agent.is_barred() || !session.may(Permission::ReadEvents) {
        return Ok(html! {});
    }
    let mut api = session.api.clone();
    // An agent's events belong to no project.
    api.project = None;
    let query = [("subject", agent.id.as_str()), ("type", EVIDENCE_TYPES), ("order", "desc"), ("limit", EVIDENCE_MAX)];
    let (found, _) = api.events(&with_query("/v1/events", query)).await?;
    Ok(html! {
        @if !found.data.is_empty() {
            section #evidence { h2 { "Evidence and penalties" } (events::table(session, &found.data)) }
        }
    })
}

/// Renders the agent's counters. Leases beyond its number of CPUs count as queued.
fn stats(agent: &Agent) -> Html {
    Properties::new()
        .add("Running shards", agent.leases.min(agent.cpus))
        .add("Queued shards", agent.leases.saturating_sub(agent.cpus))
        .add("Accepted results", grouped(agent.accepted))
        .add_if_some("Confirmed results", agent.confirmed.map(grouped))
        .add("Lost attempts", agents::lost_share(agent))
        .add("Slowdown", agents::slowdown(agent))
        .stats()
}

fn reviews(session: &Session, agent: &Agent) -> Html {
    html! {
        section #reviews {
            h2 { "Earnings under review" }
            @for review in &agent.reviews {
                p { (sentence(&review.to_string())) }
                @if session.may_change(Permission::OperateCluster) {
                    (action(agent, "settle")
                        .variant(&review.project)
                        .hidden("project", &review.project)
                        .input(Input::text("refund", "Credits to refund").required(), "0")
                        .menu(session, "Settle", "Refund and release the rest", ""))
                }
            }
        }
    }
}

fn outvoted_in(session: &Session, agent: &Agent) -> Html {
    html! {
        section #outvoted {
            h2 { "Outvoted" }
            @for outvoted in &agent.outvoted_in {
                p { (sentence(&format!("it was outvoted {outvoted}"))) }
                @if session.may_change(Permission::SetPolicy) {
                    (action(agent, "clear")
                        .variant(&outvoted.project)
                        .hidden("project", &outvoted.project)
                        .note("The agent may run this project’s jobs again, even if their results are not verified.")
                        .menu(session, "Clear", "Clear agent", ""))
                }
            }
        }
    }
}

fn set_aside_by(session: &Session, agent: &Agent) -> Html {
    html! {
        section #set-aside {
            h2 { "Set aside" }
            p class="muted" { "These jobs stopped using this agent for a while, because their tasks failed here and \
                succeeded elsewhere." }
            @for by in &agent.set_aside_by {
                p { (id_link(&by.job)) ", " (session.clock.minutes(&by.at)) }
            }
        }
    }
}

fn running_tasks(tasks: &[RunningTask]) -> Html {
    let columns = [("Task", ""), ("State", ""), ("CPU", "num"), ("Memory", "num"), ("Time", "num hide-sm")];
    let row = |task: &RunningTask| {
        let live = task.live.unwrap_or_default();
        html! {
            tr {
                th scope="row" { (task_link(&task.job, task.task)) }
                td { (status(task.phase.name())) }
                td class="num" { (live.cpus().unwrap_or_default()) }
                td class="num wrap" { (live.memory().unwrap_or_default()) }
                td class="num hide-sm" { @if task.live.is_some() { (live.time()) } }
            }
        }
    };
    html! {
        section #tasks {
            h2 { "Running tasks" }
            @if tasks.is_empty() {
                p class="muted" { "No task of a job that you can see is running on this agent." }
            } @else {
                (table(&columns, tasks.iter().map(row)))
            }
        }
    }
}

fn recent_failures(session: &Session, failures: &[FailedAttempt]) -> Html {
    let columns = [("Task", ""), ("Finished", "hide-sm"), ("Error", "")];
    let row = |failure: &FailedAttempt| {
        html! {
            tr {
                th scope="row" { (task_link(&failure.job, failure.task)) }
                td class="hide-sm" { @if let Some(at) = &failure.attempt.finished_at { (session.clock.seconds(at)) } }
                td class="wrap" { @if let Some(detail) = &failure.attempt.detail { (sentence(detail)) } }
            }
        }
    };
    html! {
        @if !failures.is_empty() {
            section #failures {
                h2 { "Recent failures" }
                (table(&columns, failures.iter().map(row)))
            }
        }
    }
}

fn task_link(job: &str, task: u32) -> Html {
    link(&format!("/jobs/{job}/tasks/{task}"), format!("{job}.{task}"))
}

fn reservations(agent: &Agent) -> Html {
    let rows = Properties::new()
        .add_if_some("CPUs", agents::reservation(agent.reserved_cpus()))
        .add_if_some("Memory", agents::reservation(agent.reserved_memory()))
        .add_if_some("GPUs", agents::reservation(agent.reserved_gpus()))
        .add_if_some("Disk space", agents::reservation(agent.reserved_disk()));
    html! {
        @if !rows.is_empty() {
            section #reservations {
                h2 { "Reservations" }
                (rows)
                p class="muted small" { "Short shards run without a reservation, so they are not counted here." }
            }
        }
    }
}

/// Renders the section about the agent's hardware, software and connection.
fn machine(agent: &Agent) -> Html {
    let software = agent.software.join(", ");
    Properties::new()
        .add_if(!agent.host.is_empty(), "Host", &agent.host)
        .add_if(!agent.release.is_empty(), "Release", &agent.release)
        .add("CPU class", &agent.class)
        .add_if_some("GPU", agent.described_gpus())
        .add_if(!software.is_empty(), "Software", software)
        .add("Job kinds", agent.accepted_kinds())
        .add("Commands", agent.accepted_commands())
        .add_if_some("Load", agent.load())
        .add_if_some("Node", agent.node.as_ref())
        .add_if_some("Link", agent.link())
        .section("machine", "Machine")
}

/// Renders the measured speed of the agent's CPU class for each job kind.
fn class_speed(rates: &[MeasuredRate]) -> Html {
    let speed = |rate: &MeasuredRate| format!("{}×", rounded_to(rate.units_per_second as f64 / 1e9, 3));
    html! {
        section #speed {
            h2 { "CPU class speed" }
            p class="muted" { "Measured speed per CPU, relative to the hub’s estimate for one CPU." }
            (rates.iter().fold(Properties::new(), |tiles, rate| tiles.add(&rate.kind, speed(rate))).stats())
        }
    }
}

/// Drains, undrains, retires, quarantines, releases, clears or removes the agent, or settles a review of its earnings.
pub async fn change(session: Session, Path((id, verb)): Path<(String, String)>, form: Form) -> PageResult {
    let path = format!("/v1/agents/{id}/{verb}");
    let next = format!("/agents/{id}");
    if matches!(&*verb, "drain" | "undrain" | "retire") {
        session.post_and_redirect(&path, &json!({}), &next).await
    } else if verb == "clear" {
        session.post_and_redirect(&path, &ClearanceRequest { project: form.get("project").into() }, &next).await
    } else if verb == "settle" {
        let request = SettlementRequest { project: form.get("project").into(), refund: ungrouped(form.get("refund")) };
        session.post_and_redirect(&path, &request, &next).await
    } else if verb == "remove" {
        let dishonest = Some(form.get("verdict") == "dishonest");
        let request = RemovalRequest { reason: form.get("reason").into(), dishonest, refund: dishonest };
        session.post_and_redirect(&path, &request, &next).await
    } else if TRUST_CHANGES.iter().any(|change| change.verb == verb) {
        session.post_and_redirect(&path, &JustificationRequest { reason: form.get("reason").into() }, &next).await
    } else {
        Err(Problem::not_found(format!("action {verb}")).into())
    }
}

//! The agent list, with a breakdown by region and CPU class, and the verification settings.

use super::enrolment;
use super::log::FAILED_CHECKS;
use crate::api::with_query;
use crate::charts::bar;
use crate::components::{
    MISSING, Properties, empty_state, label, link, page_header, pagination, sentence, status, table,
};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Query;
use forge_api::agent::{Agent, AgentGroup, AgentState, AgentSummary, TrustLevel};
use forge_api::page;
use forge_api::pool::Pool;
use forge_api::readable::{counted, grouped};
use forge_api::resources::Reserved;
use forge_api::verification::{Setting, Settings};
use forge_event::Permission;
use maud::{Html, html};
use serde::Deserialize;
use std::collections::BTreeSet;

const PAGE_SIZE: &str = "100";
const COLUMNS: [(&str, &str); 13] = [
    ("Agent", ""),
    ("Host and release", "hide-sm"),
    ("Provider", "hide-sm"),
    ("Region and class", "hide-sm"),
    ("State", ""),
    ("Trust level", ""),
    ("Reserved CPUs", "num hide-sm"),
    ("Reserved memory", "num hide-sm"),
    ("Load", "num hide-sm"),
    ("Accepted", "num hide-md"),
    ("Slowdown", "num hide-md"),
    ("Lost attempts", "num hide-md"),
    ("Link", "num hide-md"),
];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    state: String,
    trust_level: String,
    region: String,
    class: String,
    provider: String,
    slow: String,
    enrolment: String,
    page: String,
}

impl Params {
    fn filters(&self) -> [(&'static str, &str); 7] {
        [
            ("state", &self.state),
            ("trust_level", &self.trust_level),
            ("region", &self.region),
            ("class", &self.class),
            ("provider", &self.provider),
            ("slow", &self.slow),
            ("enrolment", &self.enrolment),
        ]
    }

    fn is_filtered(&self) -> bool {
        self.filters().iter().any(|(_, value)| !value.is_empty())
    }
}

/// Renders the list of agents, with the pools and the cluster's capacity.
pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let summary: AgentSummary = session.api.get("/v1/agents/summary").await?;
    let query = params.filters().into_iter().chain([("limit", PAGE_SIZE), ("page_token", &params.page)]);
    let agents: page::Page<Agent> = session.api.get(with_query("/v1/agents", query)).await?;
    let pools: Vec<Pool> = session.api.all("/v1/pools").await?;
    let shows_providers = session.shows_credits() && session.may(Permission::InspectAgents) && !session.is_provider();
    let verification_settings: Option<Settings> =
        if shows_providers { Some(session.api.get("/v1/verification").await?) } else { None };
    let (connected, busy) = connected_and_busy(&summary);
    let stats = Properties::new()
        .add("Enrolled", grouped(summary.total))
        .add("Connected", grouped(connected))
        .add("Busy", grouped(busy))
        .add("Slow", link("/agents?slow=true", grouped(summary.slow)));
    let next_url = |token: &str| with_query("/agents", params.filters().into_iter().chain([("page", token)]));
    // The API has no count of the agents that match a filter.
    let total = if params.is_filtered() { None } else { Some(summary.total) };
    let actions = html! {
        @if shows_providers { a class="btn" href="/providers" { "Providers" } }
        (enrolment::add_button(&session))
    };
    let columns =
        Vec::from_iter(COLUMNS.into_iter().filter(|(name, _)| *name != "Trust level" || session.shows_credits()));
    let main = html! {
        (page_header("Agents", None, actions))
        @if !pools.is_empty() { (pool_table(&pools)) }
        @if summary.total == 0 && summary.unlisted == 0 {
            (empty_state("No agents", html! {
                p class="muted" {
                    "Jobs run on agents. A machine appears here as soon as its agent "
                    @if session.may(Permission::InspectAgents) { "has enrolled." }
                    @else { "may run this project’s commands." }
                }
            }))
        } @else if summary.total > 0 {
            (stats.stats())
            @if summary.groups.len() > 1 { (groups(&summary.groups)) }
            section #agents {
                h2 { "All agents" }
                (filter_form(&session, &params, &summary))
                @if agents.data.is_empty() {
                    (empty_state("No matching agents", html! {
                        @if !params.enrolment.is_empty() {
                            p class="muted" { "An agent appears here as soon as it has enrolled with this token." }
                        }
                    }))
                } @else {
                    (table(&columns, agents.data.iter().map(|agent| row(&session, agent))))
                }
                (pagination(agents.data.len(), total, "agent", agents.next_page_token.as_deref().map(next_url)))
            }
            @if let Some(settings) = &verification_settings { (verification(&session, settings)) }
        }
        @if !session.may(Permission::InspectAgents) { (unlisted(summary.unlisted)) }
    };
    let command = "forge agent list";
    Ok(layout::page(&session, Page { title: "Agents", tab: "/agents", command, is_live: true, main }).await)
}

/// Tells a project's member about the agents that they cannot see.
fn unlisted(count: u64) -> Html {
    html! {
        section #unlisted {
            h2 { "Agents for built-in jobs" }
            p {
                "Only the agents that may run this project’s commands are listed. "
                @if count > 0 { "Its built-in jobs can also use " (counted(count, "other connected agent")) ". " }
                "Such an agent’s ID appears on a job’s page, but only its provider and the operators see its details."
            }
        }
    }
}

fn pool_table(pools: &[Pool]) -> Html {
    let row = |pool: &Pool| {
        html! {
            tr {
                th scope="row" { (pool.name) }
                td class="hide-sm" { (pool.engine) }
                td class="hide-md" { (pool.runner) }
                td { (status(pool.state.name())) }
                td class="num" { (pool.running) }
                td class="num" { (pool.pending) }
                td class="num hide-sm" { (pool.max) }
                td class="wrap" { (pool.detail().as_deref().unwrap_or(MISSING)) }
            }
        }
    };
    let columns = [
        ("Pool", ""),
        ("Engine", "hide-sm"),
        ("Run by", "hide-md"),
        ("State", ""),
        ("Running", "num"),
        ("Pending", "num"),
        ("Maximum", "num hide-sm"),
        ("Details", ""),
    ];
    html! {
        section #pools {
            h2 { "Pools" }
            (table(&columns, pools.iter().map(row)))
        }
    }
}

fn connected_and_busy(summary: &AgentSummary) -> (u64, u64) {
    summary.groups.iter().fold((0, 0), |(connected, busy), group| (connected + group.connected, busy + group.busy))
}

/// Renders the cluster's verification settings beside their defaults.
fn verification(session: &Session, settings: &Settings) -> Html {
    let row = |setting: &Setting| {
        html! {
            tr {
                th scope="row" class="id nowrap" { (setting.name) }
                td class="num" { strong { (setting.value) } }
                td class="num muted hide-sm" { (setting.default) }
                td { (sentence(&setting.meaning)) }
            }
        }
    };
    let columns = [("Setting", ""), ("Value", "num"), ("Default", "num hide-sm"), ("Description", "")];
    html! {
        section #verification {
            div class="row between" {
                h2 { "Verification" }
                @if session.may(Permission::ReadLog) {
                    (link(&with_query("/log", [("type", FAILED_CHECKS)]), "View failed checks"))
                }
            }
            p class="muted" {
                "A random sample of results is recomputed by other agents, and further agents settle any dispute. "
                "Change a setting with " code { "forge cluster set --verification NAME=VALUE" } "."
            }
            (table(&columns, settings.data.iter().map(row)))
        }
    }
}

/// Renders the connected agents as a matrix of regions and CPU classes.
fn groups(groups: &[AgentGroup]) -> Html {
    let classes: BTreeSet<&str> = groups.iter().map(|group| &*group.class).collect();
    let regions: BTreeSet<&str> = groups.iter().map(|group| &*group.region).collect();
    let mut columns = vec![("Region", "")];
    columns.extend(classes.iter().map(|class| (*class, "num")));
    columns.push(("Idle", "num"));
    let row = |region: &str| {
        let in_region = || groups.iter().filter(|group| group.region == region);
        html! {
            tr {
                th scope="row" { @if region.is_empty() { "No region" } @else { (region) } }
                @for class in &classes {
                    td class="num" {
                        @if let Some(group) = in_region().find(|group| group.class == *class) {
                            @let url = with_query("/agents", [("region", region), ("class", class)]);
                            (link(&url, grouped(group.connected)))
                            (bar("f", group.busy as f64 / group.connected.max(1) as f64))
                        }
                    }
                }
                td class="num" { (grouped(in_region().map(|group| group.connected - group.busy).sum())) }
            }
        }
    };
    html! {
        section #groups {
            h2 { "Capacity" }
            p class="muted" { "Connected agents by region and CPU class. Bars show the share that is busy." }
            (table(&columns, regions.into_iter().map(row)))
        }
    }
}

/// Renders the filters. A text filter appears only while it has a value.
fn filter_form(session: &Session, params: &Params, summary: &AgentSummary) -> Html {
    let states = AgentState::ALL.map(|state| (state.name(), summary.by_state.get(&state)));
    let levels = TrustLevel::ALL.map(|level| (level.name(), summary.by_trust_level.get(&level)));
    let text_filters = [
        ("region", &params.region),
        ("class", &params.class),
        ("provider", &params.provider),
        ("enrolment", &params.enrolment),
    ];
    html! {
        form class="form" role="search" action="/agents" {
            @for (name, value) in text_filters {
                @if !value.is_empty() { label { (label(name)) input name=(name) value=(value); } }
            }
            (select("state", &params.state, &states))
            @if session.shows_credits() { (select("trust_level", &params.trust_level, &levels)) }
            label {
                "Speed"
                select name="slow" {
                    option value="" { "Any" }
                    option value="true" selected[params.slow == "true"] { "Slow (" (grouped(summary.slow)) ")" }
                }
            }
            button { "Filter" }
            @if params.is_filtered() { a class="btn" href="/agents" { "Clear filters" } }
        }
    }
}

/// Renders a filter whose options are a value and the number of agents that have it.
fn select(name: &str, selected: &str, options: &[(&str, Option<&u64>)]) -> Html {
    html! {
        label {
            (label(name))
            select name=(name) {
                option value="" { "Any" }
                @for (value, count) in options {
                    option value=(value) selected[*value == selected] {
                        (label(value)) " (" (grouped(count.copied().unwrap_or(0))) ")"
                    }
                }
            }
        }
    }
}

/// Renders an agent's row, with the cells in the order of [`COLUMNS`].
fn row(session: &Session, agent: &Agent) -> Html {
    html! {
        tr #(agent.id) {
            th scope="row" {
                a class="id" href={ "/agents/" (agent.id) } { (agent.id) }
                @if agent.anchor { small { "anchor" } }
                small class="show-sm" { (agent.host) }
            }
            td class="hide-sm" { (agent.host) small { (agent.release) } }
            td class="muted hide-sm" { (agent.provider_name) }
            td class="hide-sm" { (region_and_class(agent)) }
            td {
                (status(agent.state.name()))
                @if agent.drain.is_some() { small { "drained" } }
                @if !agent.set_aside_by.is_empty() {
                    small { "set aside by " (counted(agent.set_aside_by.len() as u64, "job")) }
                }
                @for outvoted in &agent.outvoted_in { small { "outvoted in " (outvoted.project_name) } }
                @if agent.is_barred() && !session.shows_credits() { small { (agent.trust_level.name()) } }
            }
            @if session.shows_credits() {
                td {
                    (status(agent.trust_level.name()))
                    @if agent.trust_level != TrustLevel::Trusted && let Some(change) = &agent.trust_level_change {
                        small { "since " (session.clock.minutes(&change.since)) }
                    }
                }
            }
            @for reserved in [agent.reserved_cpus(), agent.reserved_memory()] {
                td class="num hide-sm" { (reservation(reserved).unwrap_or_else(|| html! { (MISSING) })) }
            }
            td class="num hide-sm" { (agent.load().unwrap_or_else(|| MISSING.into())) }
            td class="num hide-md" { (grouped(agent.accepted)) }
            td class="num hide-md" { (slowdown(agent)) }
            td class="num hide-md" { (lost_share(agent)) }
            td class="num hide-md" { (agent.link().unwrap_or_else(|| MISSING.into())) }
        }
    }
}

/// Renders how much of a resource is reserved, or `None` if the agent does not have it.
pub fn reservation(reserved: Reserved) -> Option<Html> {
    let share = reserved.share()?;
    Some(html! { div class="reservation" { (reserved) (bar("f", share)) } })
}

pub fn region_and_class(agent: &Agent) -> String {
    if agent.region.is_empty() { agent.class.clone() } else { format!("{}, {}", agent.region, agent.class) }
}

/// Renders how long the agent takes per shard, relative to other agents of its CPU class, with a badge if it counts as
/// slow.
pub fn slowdown(agent: &Agent) -> Html {
    let Some(percent) = agent.slowdown_percent else { return html! { (MISSING) } };
    html! {
        (forge_api::readable::slowdown(percent.into()))
        @if agent.slow { " " small { span class="status warn" { "Slow" } } }
    }
}

/// Formats the percentage of an agent's attempts that ended without a valid result. A task whose program fails does not
/// count, because the agent still reports that failure as a valid result.
pub fn lost_share(agent: &Agent) -> String {
    match agent.accepted + agent.failed {
        0 => MISSING.into(),
        total => format!("{:.1}%", agent.failed as f64 * 100.0 / total as f64),
    }
}

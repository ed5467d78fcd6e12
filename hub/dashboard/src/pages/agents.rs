//! All agents: where they are, what they do, and which of them need attention.

use super::log::FAILED_CHECKS;
use crate::api::with_query;
use crate::charts::bar;
use crate::components::{shown, table_head, word};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Query;
use forge_api::agent::{Agent, AgentGroup, AgentSummary, Provider};
use forge_api::page;
use forge_api::readable::counted;
use forge_api::readable::slowdown;
use forge_api::summary::grouped;
use forge_api::verification::Settings;
use maud::{Markup, html};
use serde::Deserialize;

use std::collections::{BTreeMap, BTreeSet};

const ROWS: &str = "100";
/// States and standings with their words and shapes.
const STATES: [(&str, &str, &str); 4] = [
    ("busy", "At work", "active"),
    ("ready", "Ready", ""),
    ("draining", "Draining", "pending"),
    ("offline", "Not connected", "inactive"),
];
const TRUST_LEVELS: [(&str, &str, &str); 4] = [
    ("trusted", "Trusted", "ok"),
    ("probation", "New", ""),
    ("quarantined", "Quarantined", "warn"),
    ("removed", "Removed", "error"),
];

/// What the address asks for.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    state: String,
    trust_level: String,
    region: String,
    class: String,
    provider: String,
    slow: String,
    page: String,
}

pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let summary: AgentSummary = session.api.get("/v1/agents/summary").await?;
    let filters = [
        ("state", &*params.state),
        ("trust_level", &params.trust_level),
        ("region", &params.region),
        ("class", &params.class),
        ("provider", &params.provider),
        ("slow", &params.slow),
    ];
    let rest = [("limit", ROWS), ("page_token", &params.page)];
    let agents: page::Page<Agent> = session.api.get(with_query("/v1/agents", filters.into_iter().chain(rest))).await?;
    let providers = providers(&session).await?;
    let settings: Settings = session.api.get("/v1/verification").await?;
    let connected: u64 = summary.groups.iter().map(|group| group.connected).sum();
    let busy: u64 = summary.groups.iter().map(|group| group.busy).sum();
    // How many agents fit a filter is not known.
    let all = if params.is_filtered() { 0 } else { summary.total };
    let main = html! {
        div class="page-header" {
            div {
                h1 {
                    (counted(connected, "agent")) " connected"
                    @if connected > 0 { ", " (busy * 100 / connected) "\u{a0}% at work" }
                }
                p class="muted" {
                    (counted(summary.total, "agent"))
                    " enrolled. Agents compute the shards of jobs, and their owners are "
                    a href="/providers" { "providers" }
                    ". "
                    @match summary.slow {
                        0 => "None is slow. ",
                        1 => { a href="/agents?slow=true" { "One is slow" } ". " }
                        count => { a href="/agents?slow=true" { (grouped(count)) " are slow" } ". " }
                    }
                    @if session.may(&["audit:read"]) {
                        a href=(with_query("/log", [("type", FAILED_CHECKS)])) { "Which checks failed?" }
                    }
                }
            }
        }
        @if summary.total == 0 {
            div class="empty" {
                h2 { "No agent has enrolled yet" }
                p class="muted" { "Create a token, and use it on the machine that shall compute:" }
                pre {
                    "forge provider create my-machines
forge agents invite --provider v12
"
                    "forge agent enrol TOKEN --data agent && forge agent run --data agent"
                }
            }
        } @else {
            @if summary.groups.len() > 1 {
                section #groups { (groups(&summary.groups)) }
            }
            section #agents {
                h2 { "All agents" }
                (search_form(&params, &summary))
                (table(&session, &agents.data, &providers))
                div class="row between" {
                    p class="muted" {
                        (shown(agents.data.len(), all, "agent"))
                    }
                    @if let Some(token) = &agents.next_page_token {
                        @let more = with_query("/agents", filters.into_iter().chain([("page", &**token)]));
                        a class="btn" href=(more) { "More agents" }
                    }
                }
            }
            section #checks { (checks(&settings)) }
        }
    };
    Ok(layout::page(
        &session,
        Page { title: "Agents", tab: "/agents", command: "forge agents list", is_live: true, main },
    ))
}

impl Params {
    fn is_filtered(&self) -> bool {
        [&self.state, &self.trust_level, &self.region, &self.class, &self.provider, &self.slow]
            .iter()
            .any(|value| !value.is_empty())
    }
}

/// The names of the providers, by id.
pub async fn providers(session: &Session) -> Result<BTreeMap<String, Provider>, forge_api::Problem> {
    let providers: Vec<Provider> = session.api.all("/v1/providers").await?;
    Ok(providers.into_iter().map(|provider| (provider.id.clone(), provider)).collect())
}

/// How agents are checked, and the numbers that an operator can change.
fn checks(settings: &Settings) -> Markup {
    html! {
        h2 { "How agents are checked" }
        p class="muted" {
            strong { (settings.summary.replace(" %", "\u{a0}%")) }
            " "
            "Other agents compute some results again. If they differ, an anchor decides: an agent of the hub’s operator. "
            "New agents are on probation and get few shards at a time. A quarantined agent gets one, and all of its results are checked. "
            "To change a number, run " code { "forge agents checks NAME=VALUE" } "."
        }
        div class="scroll" {
            table {
                (table_head(&[("Name", ""), ("Value", "num"), ("Default", "num hide-sm"), ("Meaning", "")]))
                tbody {
                    @for setting in &settings.data {
                        tr {
                            th scope="row" class="id nowrap" { (setting.name) }
                            td class="num" { strong { (setting.value) } }
                            td class="num muted hide-sm" { (setting.default) }
                            td { (layout::sentence(&setting.meaning)) }
                        }
                    }
                }
            }
        }
    }
}

/// How many agents each region has of each class, and how many of them are at work.
fn groups(groups: &[AgentGroup]) -> Markup {
    let classes: BTreeSet<&str> = groups.iter().map(|group| &*group.class).collect();
    let regions: BTreeSet<&str> = groups.iter().map(|group| &*group.region).collect();
    let find = |region: &str, class: &str| groups.iter().find(|group| group.region == region && group.class == class);
    let idle =
        |region: &str| -> u64 { groups.iter().filter(|g| g.region == region).map(|g| g.connected - g.busy).sum() };
    html! {
        h2 { "Agents by region and class" }
        p class="muted" { "The bar is the share that is at work." }
        div class="scroll" {
            table {
                thead {
                    tr {
                        th scope="col" { "Region" }
                        @for class in &classes {
                            th scope="col" class="num" { (class) }
                        }
                        th scope="col" class="num" { "Idle" }
                    }
                }
                tbody {
                    @for region in regions {
                        tr {
                            th scope="row" {
                                @if region.is_empty() { "Not named" } @else { (region) }
                            }
                            @for class in &classes {
                                td class="num" {
                                    @if let Some(group) = find(region, class) {
                                        @let own = with_query("/agents", [("region", region), ("class", class)]);
                                        a href=(own) { (grouped(group.connected)) }
                                        (bar("f", group.busy as f64 / group.connected.max(1) as f64))
                                    }
                                }
                            }
                            td class="num" { (grouped(idle(region))) }
                        }
                    }
                }
            }
        }
    }
}

fn search_form(params: &Params, summary: &AgentSummary) -> Markup {
    html! {
        form class="form" role="search" action="/agents" {
            @for (name, value) in {
                [
                    ("region", &params.region),
                    ("class", &params.class),
                    ("provider", &params.provider),
                ]
            } {
                @if !value.is_empty() {
                    label {
                        (name)
                        input name=(name) value=(value);
                    }
                }
            }
            (choice("State", "state", &STATES, &params.state, &summary.by_state))
            (choice("Standing", "trust_level", &TRUST_LEVELS, &params.trust_level, &summary.by_trust_level))
            label {
                "Speed"
                select name="slow" {
                    option value="" { "Any" }
                    option value="true" selected[params.slow == "true"] { "Slow (" (grouped(summary.slow)) ")" }
                }
            }
            button { "Search" }
            @if params.is_filtered() {
                a class="btn" href="/agents" { "Show all" }
            }
        }
    }
}

/// A list of values to choose from, with the number of agents that have each.
fn choice(
    title: &str,
    name: &str,
    table: &[(&str, &str, &str)],
    chosen: &str,
    counts: &BTreeMap<impl ToString, u64>,
) -> Markup {
    html! {
        label {
            (title)
            select name=(name) {
                option value="" { "Any" }
                @for (value, word, _) in table {
                    option value=(value) selected[*value == chosen] {
                        @let count = counts.iter().find(|(key, _)| key.to_string() == *value).map_or(0, |(_, n)| *n);
                        (word) " (" (grouped(count)) ")"
                    }
                }
            }
        }
    }
}

pub fn state(agent: &Agent) -> Markup {
    word(&STATES, agent.state.name())
}

pub fn trust_level(agent: &Agent) -> Markup {
    word(&TRUST_LEVELS, agent.trust_level.name())
}

fn table(session: &Session, agents: &[Agent], providers: &BTreeMap<String, Provider>) -> Markup {
    html! {
        div class="scroll" {
            table {
                (table_head(&[
                    ("Agent", ""),
                    ("Provider", "hide-sm"),
                    ("Region, class", "hide-sm"),
                    ("State", ""),
                    ("Standing", ""),
                    ("Shards done", "num hide-sm"),
                    ("Takes", "num"),
                    ("Failed", "num hide-sm"),
                    ("Latency", "num hide-md"),
                ]))
                tbody {
                    @for agent in agents {
                        tr #(agent.id) {
                            th scope="row" {
                                a class="id" href={ "/agents/" (agent.id) } { (agent.id) }
                                @if agent.anchor { small { "anchor" } }
                            }
                            td class="muted hide-sm" {
                                @let provider = providers.get(&agent.provider);
                                (provider.map_or(&agent.provider, |provider| &provider.name))
                            }
                            td class="hide-sm" { (place(agent)) }
                            td { (state(agent)) }
                            td {
                                (trust_level(agent))
                                @if let Some(change) = {
                                    agent
                                        .trust_level_change
                                        .as_ref()
                                        .filter(|_| agent.trust_level.name() != "trusted")
                                } {
                                    small { "since " (session.clock.at(&change.since)) }
                                }
                            }
                            td class="num hide-sm" { (grouped(agent.accepted)) }
                            td class="num" { (takes(agent)) }
                            td class="num hide-sm" { (failures(agent)) }
                            td class="num hide-md" { (format!("{:.1} ms", agent.rtt_ms)) }
                        }
                    }
                }
            }
        }
    }
}

/// Region and CPU class.
pub fn place(agent: &Agent) -> String {
    if agent.region.is_empty() { agent.class.clone() } else { format!("{}, {}", agent.region, agent.class) }
}

/// Its time for a shard, compared with the usual time of its class.
pub fn takes(agent: &Agent) -> Markup {
    let Some(percent) = agent.slowdown_percent else { return html! { "–" } };
    html! {
        (slowdown(percent.into())) " "
        small {
            @if agent.slow { span class="status warn" { "slow" } } @else { "usual" }
        }
    }
}

/// The share of its attempts that failed.
pub fn failures(agent: &Agent) -> String {
    match agent.accepted + agent.failed {
        0 => "–".into(),
        all => format!("{:.1} %", agent.failed as f64 * 100.0 / all as f64),
    }
}

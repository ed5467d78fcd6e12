//! The cluster-wide sections of an operator's overview page: nodes, shards, regions, providers, spot checks and
//! credits.

use crate::api::with_query;
use crate::charts::{bar, time_series};
use crate::components::{MISSING, Properties, label, link, status, table};
use crate::pages::log::FAILED_CHECKS;
use crate::session::Session;
use forge_api::activity::{Activity, CheckOutcomes, Minute};
use forge_api::cluster::{Cluster, MemberRole};
use forge_api::cluster_summary::{ClusterSummary, CreditSummary, FleetSize, WorkSummary};
use forge_api::readable::{counted, credits, grouped, rounded_to};
use forge_event::Permission;
use forge_spec::results::report::Table;
use maud::{Html, html};

/// The number of per-minute entries in a node's activity history, once the node has been running for at least an hour.
const FULL_HOUR: usize = 60;

/// Renders the cluster-wide sections of the overview. `cluster` and `activity` are `None` in a historical view, and the
/// sections that need them are then left out.
pub fn sections(
    session: &Session,
    summary: &ClusterSummary,
    cluster: Option<&Cluster>,
    activity: Option<&Activity>,
) -> Html {
    html! {
        div class="two-columns" {
            @if let Some(cluster) = cluster { (nodes(cluster)) }
            (work(session, &summary.work, activity))
        }
        div class="two-columns" {
            (regions(session, summary))
            (providers(session, summary))
        }
        div class="with-sidebar" {
            @if let Some(activity) = activity { section #throughput { (throughput(activity)) } }
            div {
                @if let Some(activity) = activity { (checks(session, activity)) }
                @if session.shows_credits() { (credit_totals(&summary.credits)) }
            }
        }
    }
}

/// Renders a card for each node, with the leader marked.
fn nodes(cluster: &Cluster) -> Html {
    html! {
        section #nodes {
            div class="row between" {
                h2 { "Nodes" }
                (link("/cluster", format!("Tolerates {}", counted(cluster.quorum.failure_tolerance, "failure"))))
            }
            ul class="cards" {
                @for member in &cluster.members {
                    li class=[(member.role == MemberRole::Leader).then_some("leader")] {
                        small { (label(member.role.name())) }
                        strong { (member.id) }
                        (status(member.state.name()))
                    }
                }
            }
        }
    }
}

/// Renders the number of shards at each step on their way through the hub.
fn work(session: &Session, work: &WorkSummary, activity: Option<&Activity>) -> Html {
    let step = |name: &str, count: u64, note: Html| html! { li { small { (name) } strong { (grouped(count)) } small { (note) } } };
    html! {
        section #work {
            h2 { "Shards" }
            ol class="cards flow" {
                (step("Queued", work.queued_shards, html! { "for an agent" }))
                (step("Running", work.running_shards, html! { "on agents" }))
                (step("Verifying", work.open_spot_checks, html! { "by spot check" }))
                @if let Some(activity) = activity {
                    (step("Completed", activity.data.iter().map(|minute| minute.shards).sum(), period(session, activity)))
                }
            }
        }
    }
}

/// Renders the period that the activity figures cover: "in the last hour", or "since" a time if the node started less
/// than an hour ago.
fn period(session: &Session, activity: &Activity) -> Html {
    match activity.data.first() {
        Some(first) if activity.data.len() < FULL_HOUR => html! { "since " (session.clock.minutes(&first.at)) },
        _ => html! { "in the last hour" },
    }
}

fn regions(session: &Session, summary: &ClusterSummary) -> Html {
    let rows = summary.regions.iter().map(|region| {
        html! {
            tr {
                th scope="row" {
                    @if region.name.is_empty() {
                        "No region"
                    } @else {
                        (link(&with_query("/agents", [("region", region.name.as_str())]), &region.name))
                    }
                }
                (fleet_cells(region.fleet))
            }
        }
    });
    let unlisted_count = summary.region_count - summary.regions.len() as u64;
    html! {
        section #regions class="fleet" {
            div class="row between" {
                h2 { "Regions" }
                @if session.may(Permission::InspectAgents) { (link("/agents", "All agents")) }
            }
            @if summary.regions.is_empty() {
                p class="muted" { "No agent is connected." }
            } @else {
                (table(&[("Region", ""), ("Agents", "num"), ("Busy CPUs", "num")], rows))
            }
            @if unlisted_count > 0 { p class="intro muted" { "And " (counted(unlisted_count, "smaller region")) "." } }
        }
    }
}

fn providers(session: &Session, summary: &ClusterSummary) -> Html {
    let may_open = session.may(Permission::InspectAgents);
    let mut columns = vec![("Provider", ""), ("Agents", "num"), ("Busy CPUs", "num")];
    if session.shows_credits() {
        columns.push(("Earned", "num"));
    }
    let rows = summary.providers.iter().map(|provider| {
        html! {
            tr {
                th scope="row" {
                    @if may_open { (link(&format!("/providers/{}", provider.id), &provider.name)) } @else { (provider.name) }
                }
                (fleet_cells(provider.fleet))
                @if let Some(earned) = session.credits(&provider.earned) {
                    @let forfeited = credits(&provider.forfeited);
                    td class="num" { (earned) @if forfeited != "0" { small { (forfeited) " forfeited" } } }
                }
            }
        }
    });
    let unlisted_count = summary.provider_count - summary.providers.len() as u64;
    html! {
        section #providers class="fleet" {
            div class="row between" {
                h2 { "Providers" }
                @if may_open && session.shows_credits() { (link("/providers", "All providers")) }
            }
            @if summary.providers.is_empty() {
                p class="muted" { "No provider has been invited yet." }
            } @else {
                (table(&columns, rows))
            }
            @if unlisted_count > 0 { p class="intro muted" { "And " (counted(unlisted_count, "smaller provider")) "." } }
        }
    }
}

/// Renders the cells with the number of agents and of busy CPUs.
fn fleet_cells(fleet: FleetSize) -> Html {
    html! {
        td class="num" { (grouped(fleet.agents)) }
        td class="num" {
            @if fleet.cpus == 0 {
                (MISSING)
            } @else {
                div class="reservation" {
                    (grouped(fleet.busy_cpus)) " of " (grouped(fleet.cpus))
                    (bar("f", fleet.busy_cpus as f64 / fleet.cpus as f64))
                }
            }
        }
    }
}

/// Charts the shards per second in each complete minute.
fn throughput(activity: &Activity) -> Html {
    // The last minute is still in progress.
    let minutes = &activity.data[..activity.data.len().saturating_sub(1)];
    let rates: Vec<f64> = minutes.iter().map(|minute| minute.shards as f64 / 60.0).collect();
    if !rates.iter().any(|rate| *rate > 0.0) {
        return html! {
            h2 { "Throughput" }
            p class="muted" { "The chart appears within a minute after a shard completes." }
        };
    }

    let current = rates[rates.len() - 1];
    let caption = format!("{} shards per second in the last minute", rounded_to(current, 3));
    let row = |minute: &Minute| vec![minute.at.clone(), grouped(minute.shards), grouped(minute.jobs_succeeded)];
    let columns = vec!["Minute (UTC)", "Shards", "Succeeded jobs"];
    let rows = minutes.iter().map(row).collect();
    time_series("Throughput", caption, &rates, &Table { columns, rows, bars: Vec::new() })
}

/// Renders what the checks of results have found.
fn checks(session: &Session, activity: &Activity) -> Html {
    let mut total = CheckOutcomes::default();
    for outcomes in activity.data.iter().filter_map(|minute| minute.checks) {
        total += outcomes;
    }
    let wrong = if total.wrong > 0 && session.may(Permission::ReadLog) {
        link(&with_query("/log", [("type", FAILED_CHECKS)]), grouped(total.wrong))
    } else {
        html! { (grouped(total.wrong)) }
    };
    let rows = Properties::new()
        .add("Results confirmed", grouped(total.confirmed))
        .add("Results found wrong", wrong)
        .add_if(total.undecided > 0, "Without a verdict", grouped(total.undecided));
    html! {
        section #checks {
            div class="row between" { h2 { "Checks" } span class="muted small" { (period(session, activity)) } }
            (rows)
        }
    }
}

fn credit_totals(totals: &CreditSummary) -> Html {
    let forfeited = credits(&totals.forfeited);
    let rows = Properties::new()
        .add("Spent by projects", credits(&totals.spent))
        .add("Earned by providers", credits(&totals.earned))
        .add_if(forfeited != "0", "Forfeited by providers", &forfeited)
        .add("Kept by the hub", credits(&totals.kept_by_hub))
        .add("Reserved for active jobs", credits(&totals.reserved));
    html! {
        section #credits {
            div class="row between" { h2 { "Credits" } span class="muted small" { "all time" } }
            (rows)
        }
    }
}

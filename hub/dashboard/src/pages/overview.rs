//! The overview page: issues that need attention, what is free and what waits, active jobs and recent results.

use super::job_row::JobRow;
use super::jobs::{self, RUNNING, WAITING, count, state_filter};
use super::usage;
use crate::api::with_query;
use crate::charts::time_series;
use crate::components::{Properties, capitalize, inline_code, link, page_header, status, table};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::response::{IntoResponse, Redirect};
use forge_adapters::results::report::Table;
use forge_api::activity::{Activity, Minute};
use forge_api::agent::{Agent, AgentSummary, TrustLevel};
use forge_api::cluster::{Cluster, MemberState};
use forge_api::job::{Job, JobState, JobSummary};
use forge_api::ledger::Payout;
use forge_api::project::Project;
use forge_api::readable::{counted, grouped, rounded_to};
use forge_api::{Problem, page};
use forge_event::{Permission, Timestamp};
use maud::{Markup, html};
use std::collections::BTreeSet;

const DAY_MS: u64 = 86_400_000;
const MINUTE_MS: u64 = 60_000;

/// A project with fewer available credits is reported as an issue.
const CREDITS_MIN: f64 = 1.0;
/// Maximum number of waiting jobs, of users and of agents that are listed.
const USAGE_ROWS_MAX: usize = 5;
/// Maximum number of active jobs, and of results, that are listed.
const ROWS_MAX: usize = 8;
/// The API lists jobs by submission, so the latest results are picked from this many finished jobs.
const FINISHED_SEEN_MAX: &str = "50";
const FINISHED: &[JobState] = &[JobState::Succeeded, JobState::Failed, JobState::Cancelled];

/// Something that needs attention.
struct Issue {
    /// The CSS class of its status icon.
    severity: &'static str,
    title: &'static str,
    detail: String,
    url: String,
}

fn issue(severity: &'static str, title: &'static str, detail: impl Into<String>, url: impl Into<String>) -> Issue {
    Issue { severity, title, detail: detail.into(), url: url.into() }
}

/// Shows the home page: current issues, usage, active jobs and recent results.
pub async fn show(session: Session) -> PageResult {
    let Some(project) = &session.project else {
        // A provider key has no project, so show its agents instead: `/?QUERY` becomes `/agents?QUERY`.
        return Ok(Redirect::to(&session.path.replacen('/', "/agents", 1)).into_response());
    };
    let api = &session.api;
    let list = async |states: &[JobState], limit| {
        let path = with_query("/v1/jobs", [("state", &*state_filter(states)), ("limit", limit), ("collapse", "true")]);
        api.get::<page::Page<Job>>(path).await.map(|page| page.data)
    };
    let running = list(RUNNING, "100").await?;
    let waiting = list(WAITING, "100").await?;
    let unfinished_states = state_filter(&[WAITING, RUNNING].concat());
    let unfinished: JobSummary = api.get(with_query("/v1/jobs/summary", [("state", &*unfinished_states)])).await?;
    let last_day = load_last_day(&session).await?;
    let cluster: Option<Cluster> =
        if session.may(Permission::ObserveCluster) { api.get_if_allowed("/v1/cluster").await? } else { None };
    let is_cluster_wide = cluster.is_some();
    let activity_path = if is_cluster_wide { "/v1/activity?all=true" } else { "/v1/activity" };
    let activity: Option<Activity> = api.get_if_allowed(activity_path).await?;
    let agents: Option<AgentSummary> =
        if session.may(Permission::InspectAgents) { api.get_if_allowed("/v1/agents/summary").await? } else { None };

    let mut issues = cluster.as_ref().map(cluster_issues).unwrap_or_default();
    issues.extend(agent_issues(&session, agents.as_ref()).await?);
    issues.extend(balance_issue(project));
    let usage = usage::load(&session).await?;
    let health = match issues.len() as u64 {
        // Do not claim "Healthy" if there are no agents, or if the key cannot see nodes and agents and so could not
        // have found their issues.
        0 if usage.agent_count == 0 || cluster.is_none() || agents.is_none() => html! {},
        0 => html! { span class="status ok" { "Healthy" } },
        count => html! { span class="status warn" { (counted(count, "issue")) } },
    };
    let details = html! {
        (health)
        span { (counted(count(&unfinished, RUNNING), "job")) " running, " (grouped(count(&unfinished, WAITING))) " waiting" }
        @if let Some(amount) = session.credits(&project.available) { span { (amount) " credits available" } }
    };

    // A group can have running, waiting and finished jobs, and is listed once.
    let mut active_ids = BTreeSet::new();
    let mut active = Vec::from_iter(running.iter().chain(&waiting).map(|job| JobRow::of(&session, job)));
    active.retain(|row| active_ids.insert(row.id));
    active.truncate(ROWS_MAX);
    let unlisted_count = count(&unfinished, &[WAITING, RUNNING].concat())
        .saturating_sub(active.iter().map(|row| row.active_count).sum());
    let finished = list(FINISHED, FINISHED_SEEN_MAX).await?;
    let mut finished = Vec::from_iter(finished.iter().map(|job| JobRow::of(&session, job)));
    finished.retain(|row| !active_ids.contains(row.id) && row.active_count == 0);
    finished.sort_by(|one, other| other.ended_at.cmp(&one.ended_at));
    finished.truncate(ROWS_MAX);

    let main = html! {
        (page_header("Overview", Some(details), jobs::new_job_button(&session)))
        (issue_list(&issues))
        (usage::capacity(&usage))
        (usage::waiting(&session, &usage, USAGE_ROWS_MAX))
        div class="two-columns" {
            (usage::users(&usage, Some(USAGE_ROWS_MAX)))
            (usage::machines(&usage, USAGE_ROWS_MAX))
        }
        @if active.is_empty() && finished.is_empty() {
            (jobs::table(&session, &[]))
        } @else {
            (active_section(&session, &active, unlisted_count))
        }
        @if !finished.is_empty() {
            section #results {
                h2 { "Recent results" }
                (job_table(&session, &finished, ["Result", "Duration", "Finished"]))
            }
        }
        div class=(if activity.is_some() { "with-sidebar" } else { "two-columns" }) {
            @if let Some(activity) = &activity {
                section #throughput { (throughput(activity, is_cluster_wide)) }
            }
            (last_day_section(&session, &last_day))
        }
    };
    Ok(layout::page(&session, Page { title: "Overview", tab: "/", command: "forge usage", is_live: true, main }))
}

/// Loads the summary of the jobs that were submitted in the last 24 hours.
async fn load_last_day(session: &Session) -> Result<JobSummary, Problem> {
    // Round to the minute, so that open pages share one cached response.
    let day_ago = Timestamp((session.clock.now.0 / MINUTE_MS * MINUTE_MS).saturating_sub(DAY_MS)).to_string();
    let path = with_query("/v1/jobs/summary", [("created_after", &*day_ago)]);
    session.api.get_cached(&path, &session.key.id).await
}

fn issue_list(issues: &[Issue]) -> Markup {
    html! {
        @if !issues.is_empty() {
            ul #issues class="alerts" aria-label="Issues" {
                @for issue in issues {
                    li {
                        strong class={ "status " (issue.severity) } { (issue.title) }
                        p { (inline_code(&issue.detail)) }
                        (link(&issue.url, "Details"))
                    }
                }
            }
        }
    }
}

/// Renders the active jobs, with a link to the `unlisted` ones that did not fit.
fn active_section(session: &Session, active: &[JobRow<'_>], unlisted: u64) -> Markup {
    html! {
        section #active {
            div class="row between" { h2 { "Active jobs" } a href="/jobs" { "All jobs" } }
            @if active.is_empty() {
                p class="muted" { "Nothing is running or waiting." }
            } @else {
                (job_table(session, active, ["Progress", "Elapsed", "Submitted"]))
            }
            @if unlisted > 0 {
                @let url = with_query("/jobs", [("state", &*state_filter(&[WAITING, RUNNING].concat()))]);
                p class="intro" { (link(&url, counted(unlisted, "more job"))) }
            }
        }
    }
}

/// Renders active or finished jobs. The labels are those of the columns that differ between the two.
fn job_table(session: &Session, jobs: &[JobRow<'_>], [summary, duration, time]: [&str; 3]) -> Markup {
    let columns = [
        ("Job", "name"),
        ("State", "state"),
        (summary, ""),
        ("Owner", "brief hide-md"),
        (duration, "brief num hide-sm"),
        (time, "brief num hide-sm"),
    ];
    let rows = jobs.iter().map(|job| {
        html! {
            tr #(job.id) {
                th scope="row" {
                    a href=(job.url) { (job.name) }
                    @if job.name != job.id { " " span class="id muted hide-sm" { (job.id) } }
                }
                td { (status(job.state.name())) }
                td class="wrap" { (job.summary) }
                td class="hide-md" { (job.owner) }
                td class="num hide-sm" { (job.duration(session)) }
                td class="num hide-sm" { (session.clock.minutes(job.ended_at.unwrap_or(job.created_at))) }
            }
        }
    });
    html! { div class="job-list" { (table(&columns, rows)) } }
}

/// Returns what is wrong with the cluster's rules, nodes and stored data.
fn cluster_issues(cluster: &Cluster) -> Vec<Issue> {
    let mut issues = Vec::new();
    if let Some(detail) = cluster.rules.problem() {
        issues.push(issue("error", "Internal error", detail, "/cluster#rules"));
    }
    if cluster.leader.is_none() {
        let detail = "Running shards continue, but new jobs are rejected until a majority of the nodes is reachable.";
        issues.push(issue("error", "No cluster leader", detail, "/cluster"));
    }
    for member in &cluster.members {
        let (severity, title, what) = match member.state {
            MemberState::Lost => ("error", "Node lost", "is not responding"),
            MemberState::Incompatible => ("error", "Node incompatible", "runs a release with another cluster format"),
            MemberState::Stalled => ("error", "Node stalled", "is not storing log entries"),
            MemberState::Degraded => ("error", "Node degraded", "cannot store or read files"),
            MemberState::Repairing => ("error", "Node rolled back", "does not vote until it has caught up"),
            MemberState::Lagging => ("warn", "Node lagging", "is catching up with the log"),
            MemberState::Syncing => ("warn", "Node syncing", "is still checking or copying files"),
            MemberState::Leaderless => ("warn", "Node without a leader", "has no leader to replicate from"),
            MemberState::Unknown => ("warn", "Node state unknown", "has not reported its state"),
            MemberState::Healthy => continue,
        };
        let tolerated = counted(cluster.quorum.failure_tolerance, "more failure");
        let detail = format!("Node {} {what}. The cluster can tolerate {tolerated}.", member.id);
        issues.push(issue(severity, title, detail, "/cluster"));
    }
    for warning in &cluster.warnings {
        issues.push(issue("warn", "Hub warning", format!("{warning}."), "/cluster#warnings"));
    }
    if let Some(damage) = &cluster.damage {
        if !damage.events.is_empty() {
            let ranges = counted(damage.events.len() as u64, "log range");
            let detail = format!("Node {} cannot read {ranges}, and is looking for replicas.", cluster.node);
            issues.push(issue("error", "Damaged log", detail, "/cluster"));
        }
        if damage.blobs > 0 {
            let detail = format!("No node has an intact copy of {}.", counted(damage.blobs, "file"));
            issues.push(issue("error", "Lost files", detail, "/cluster#lost"));
        }
    }
    issues
}

/// Reports quarantined agents, a lack of connected agents, and pending payouts.
async fn agent_issues(session: &Session, agents: Option<&AgentSummary>) -> Result<Vec<Issue>, Problem> {
    let mut issues = Vec::new();
    if agents.is_some_and(|agents| agents.by_trust_level.contains_key(&TrustLevel::Quarantined)) {
        let quarantined: page::Page<Agent> = session.api.get("/v1/agents?trust_level=quarantined&limit=5").await?;
        for Agent { id, trust_level_change, .. } in quarantined.data {
            let detail = format!("Agent {id}: {}.", trust_level_change.map_or_else(String::new, |change| change.text));
            issues.push(issue("warn", "Agent quarantined", detail, format!("/agents/{id}")));
        }
    }
    // The summary's groups contain only connected agents.
    if agents.is_some_and(|agents| agents.groups.is_empty()) {
        let detail = "Jobs cannot run until an agent connects.";
        issues.push(issue("error", "No connected agents", detail, "/agents"));
    }
    if session.may_change(Permission::OperateCluster) {
        let payouts: Vec<Payout> = session.api.all("/v1/payouts?state=pending").await?;
        if !payouts.is_empty() {
            let detail = format!("{} to pay and confirm.", counted(payouts.len() as u64, "payout request"));
            issues.push(issue("pending", "Pending payouts", detail, "/providers"));
        }
        let under_review: page::Page<Agent> = session.api.get("/v1/agents?under_review=true&limit=5").await?;
        for agent in under_review.data {
            let detail = format!("Agent {} took far longer for a task than its copy.", agent.id);
            issues.push(issue("pending", "Earnings under review", detail, format!("/agents/{}", agent.id)));
        }
    }
    Ok(issues)
}

fn balance_issue(project: &Project) -> Option<Issue> {
    let is_low = !project.unlimited && project.available.parse().is_ok_and(|available: f64| available < CREDITS_MIN);
    let detail = format!("New jobs may wait or fail. Ask an operator to add credits to {}.", project.id);
    is_low.then(|| issue("warn", "Low balance", detail, "/ledger"))
}

/// Charts the shards per second in each complete minute.
fn throughput(activity: &Activity, is_cluster_wide: bool) -> Markup {
    // The last minute is still in progress.
    let minutes = &activity.data[..activity.data.len().saturating_sub(1)];
    let rates: Vec<f64> = minutes.iter().map(|minute| minute.shards as f64 / 60.0).collect();
    if !rates.iter().any(|rate| *rate > 0.0) {
        return html! {
            h2 { "Throughput" }
            p class="muted" { "No data. The chart appears within a minute after a shard completes." }
        };
    }

    let current = rates[rates.len() - 1];
    let scope = if is_cluster_wide { "all projects" } else { "this project" };
    let caption = format!("{} shards per second in the last minute ({scope})", rounded_to(current, 3));
    let row = |minute: &Minute| vec![minute.at.clone(), grouped(minute.shards), grouped(minute.jobs_succeeded)];
    let columns = vec!["Minute (UTC)", "Shards", "Succeeded jobs"];
    let rows = minutes.iter().map(row).collect();
    time_series("Throughput", caption, &rates, &Table { columns, rows, bars: Vec::new() })
}

fn last_day_section(session: &Session, summary: &JobSummary) -> Markup {
    let mut rows = Properties::new().add("Submitted", link("/jobs?since=day", grouped(summary.total)));
    for &state in FINISHED {
        let url = with_query("/jobs", [("state", state.name()), ("since", "day")]);
        rows = rows.add(capitalize(state.name()), link(&url, grouped(count(summary, &[state]))));
    }
    rows.add_if_some("Credits spent", session.credits(&summary.credits_spent))
        .section("last-day", "Jobs in the last 24 hours")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_node_that_is_not_healthy_is_an_issue() {
        for state in MemberState::ALL {
            let member = json!({"id": "n2", "addr": "", "agents": "", "peers": "", "role": "follower", "voter": true,
                "state": state, "peer_rtt_ms": {}, "archived_index": 0});
            let cluster = json!({"id": "", "node": "n1", "leader": "n1", "term": 1, "committed": 1, "applied": 1,
                "members": [member], "quorum": {"size": 2, "healthy": 2, "failure_tolerance": 0}, "changing": false,
                "incomplete": false, "storage_degraded": false, "warnings": [],
                "rules": {"state": "healthy", "suspended_steps": []}});
            let issues = cluster_issues(&serde_json::from_value(cluster).expect("a cluster"));
            assert_eq!(issues.is_empty(), state.name() == "healthy", "{state:?}");
        }
    }
}

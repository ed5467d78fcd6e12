//! The first page: whether all is well, what runs, what waits, and what needs a person.

use super::{jobs, latency};
use crate::api::with_query;
use crate::charts::{self, bar};
use crate::components::{Properties, link, table_head};
use crate::layout::{self, Page, sentence};
use crate::security::PageResult;
use crate::session::Session;
use crate::spec_form::inline_code;
use forge_adapters::results::report::Table;
use forge_api::Problem;
use forge_api::activity::Activity;
use forge_api::agent::{Agent, AgentSummary};
use forge_api::cluster::Cluster;
use forge_api::job::{Job, JobSummary};
use forge_api::ledger::Payout;
use forge_api::overview::{WAITING, Waiting, waiting};
use forge_api::page;
use forge_api::readable::{counted, credits};
use forge_api::summary::{grouped, rounded};
use forge_api::verification::Settings;
use forge_event::Timestamp;
use maud::{Markup, html};

const DAY_MS: u64 = 86_400_000;
const MINUTE_MS: u64 = 60_000;
const RUNNING: &str = "running,verifying,reducing";
/// Below it, a node's disk needs attention. Units: bytes.
const DISK_FREE_MIN: u64 = 5 << 30;
/// Below it, a project's credits need attention. Units: credits.
const CREDITS_MIN: f64 = 1.0;
/// Most jobs without a suitable agent that are named.
const JOBS_NOTED_MAX: usize = 3;

/// Something that needs a person: its class, what it is, why, and where it leads.
struct Note {
    class: &'static str,
    what: String,
    why: String,
    link: (String, &'static str),
}

pub async fn show(session: Session) -> PageResult {
    let api = &session.api;
    let in_state = |state, limit| with_query("/v1/jobs", [("state", state), ("limit", limit)]);
    let running: page::Page<Job> = api.get(in_state(RUNNING, "100")).await?;
    let waiting: page::Page<Job> = api.get(in_state(WAITING, "400")).await?;
    let open = format!("{WAITING},{RUNNING}");
    let counts: JobSummary = api.get(with_query("/v1/jobs/summary", [("state", &*open)])).await?;
    let count =
        |states: &str| counts.by_state.iter().filter(|(state, _)| states.contains(state.name())).map(|(_, n)| n).sum();
    // All pages of a minute ask the same.
    let day = Timestamp((session.clock.now.0 / MINUTE_MS * MINUTE_MS).saturating_sub(DAY_MS)).to_string();
    let today = with_query("/v1/jobs/summary", [("created_after", &*day)]);
    let today: JobSummary = api.get_cached(&today, &session.key.id).await?;
    let cluster: Option<Cluster> =
        if session.may(&["cluster:admin", "audit:read"]) { api.get_if_allowed("/v1/cluster").await? } else { None };
    let sees_all = cluster.is_some();
    let activity = if sees_all { "/v1/activity?all=true" } else { "/v1/activity" };
    let activity: Option<Activity> = api.get_if_allowed(activity).await?;
    let agents: Option<AgentSummary> = api.get_if_allowed("/v1/agents/summary").await?;
    let notes = notes(&session, cluster.as_ref(), agents.as_ref(), &today, &waiting.data).await?;
    let running: Vec<&Job> = running.data.iter().collect();
    let open: Vec<&Job> = running.iter().copied().chain(&waiting.data).collect();
    let latency = if sees_all { latency::show(&session).await? } else { None };
    let main = html! {
        div class="page-header" {
            div {
                h1 { (headline(&notes)) }
                p class="muted" {
                    (jobs_text(count(RUNNING), count(WAITING)))
                    @if let Some(agents) = &agents {
                        @let (connected, busy) = connected_and_busy(agents);
                        " " (grouped(busy)) " of " (counted(connected, "agent"))
                        " are at work."
                    }
                }
            }
            @if session.may_change("jobs:write") {
                a class="btn primary" href="/jobs/new" { "New job" }
            }
        }
        @if !notes.is_empty() {
            ul #attention class="alerts" {
                @for note in &notes {
                    li {
                        strong class={ "status " (note.class) } { (note.what) }
                        p { (inline_code(&note.why)) }
                        a href=(note.link.0) { (note.link.1) }
                    }
                }
            }
        }
        div class=(if activity.is_some() { "with-sidebar" } else { "two-columns" }) {
            @if let Some(activity) = &activity {
                section #throughput { (throughput(activity, sees_all)) }
            }
            section #today { (last_day(&session, &today)) }
        }
        section #running {
            div class="row between" {
                h2 {
                    @if running.is_empty() { "Latest jobs" } @else { "Running now" }
                }
                a href="/jobs" { "All jobs" }
            }
            @if running.is_empty() { (latest(&session).await?) } @else { (jobs::table(&session, &running)) }
        }
        @if !waiting.data.is_empty() || open.iter().any(|job| job.progress.queued > 0) {
            section #queue { (queue(&open)) }
        }
        @if let Some(latency) = latency {
            section #latency { (latency) }
        }
    };
    Ok(layout::page(&session, Page { title: "Overview", tab: "/", command: "forge job list", is_live: true, main }))
}

/// How many jobs run and wait, as a sentence.
fn jobs_text(running: u64, waiting: u64) -> String {
    let jobs = |count: u64, one: &str, many: &str| match count {
        1 => format!("1 job {one}"),
        count => format!("{} jobs {many}", grouped(count)),
    };
    match (running, waiting) {
        (0, 0) => "No job runs or waits.".into(),
        (running, 0) => format!("{}.", jobs(running, "runs", "run")),
        (0, waiting) => format!("{}.", jobs(waiting, "waits", "wait")),
        (running, waiting) => format!("{}, {}.", jobs(running, "runs", "run"), jobs(waiting, "waits", "wait")),
    }
}

fn connected_and_busy(agents: &AgentSummary) -> (u64, u64) {
    agents.groups.iter().fold((0, 0), |(connected, busy), group| (connected + group.connected, busy + group.busy))
}

fn headline(notes: &[Note]) -> String {
    match notes.len() {
        0 => "All is well".into(),
        1 => "One thing needs you".into(),
        2 => "Two things need you".into(),
        3 => "Three things need you".into(),
        count => format!("{count} things need you"),
    }
}

/// The latest jobs, while none runs.
async fn latest(session: &Session) -> Result<Markup, Problem> {
    let latest: page::Page<Job> = session.api.get("/v1/jobs?limit=10").await?;
    let rows: Vec<&Job> = latest.data.iter().collect();
    Ok(if rows.is_empty() { jobs::first_job(session) } else { jobs::table(session, &rows) })
}

async fn notes(
    session: &Session,
    cluster: Option<&Cluster>,
    agents: Option<&AgentSummary>,
    today: &JobSummary,
    waiting: &[Job],
) -> Result<Vec<Note>, Problem> {
    let mut notes = Vec::new();
    let mut add = |class, what: String, why: String, link: &str, name| {
        notes.push(Note { class, what, why, link: (link.into(), name) });
    };
    if let Some(cluster) = cluster {
        if cluster.leader.is_none() {
            let why = "Jobs that run go on. New ones are taken as soon as a majority of the nodes answers.";
            add("error", "The cluster has no leader".into(), why.into(), "/cluster", "See the nodes");
        }
        for member in cluster.members.iter().filter(|member| member.state.name() == "lost") {
            let why = format!("{} more voters may fail before the cluster stops.", cluster.quorum.failure_tolerance);
            add("error", format!("Node {} does not answer", member.id), why, "/cluster", "See the nodes");
        }
        for member in cluster.members.iter().filter(|member| member.disk_free.is_some_and(|free| free < DISK_FREE_MIN))
        {
            let free = forge_api::readable::bytes(member.disk_free.unwrap_or(0));
            let why = "A node without space takes no more part in the log.";
            add("warn", format!("Node {} has {free} of disk left", member.id), why.into(), "/cluster", "See the nodes");
        }
        if let Some(damage) = &cluster.damage {
            let what = format!("Node {} has damaged files", cluster.node);
            let why = format!(
                "{} parts of the log, {} blobs. It fetches copies from other nodes.",
                damage.events.len(),
                damage.blobs
            );
            add("error", what, why, "/cluster", "See the nodes");
        }
    }
    let checks: Option<Settings> = session.api.get_if_allowed("/v1/verification").await?;
    if let Some(checks) = checks.filter(|checks| checks.alert_until.is_some()) {
        add("warn", "More results are checked".into(), checks.summary, "/agents", "See the agents");
    }
    if agents.is_some_and(|agents| agents.by_trust_level.contains_key(&forge_api::agent::TrustLevel::Quarantined)) {
        let suspects: page::Page<Agent> = session.api.get("/v1/agents?trust_level=quarantined&limit=5").await?;
        for agent in &suspects.data {
            let why = agent.trust_level_change.as_ref().map_or_else(String::new, |change| sentence(&change.text));
            add(
                "warn",
                format!("Agent {} is quarantined", agent.id),
                why,
                &format!("/agents/{}", agent.id),
                "See the evidence",
            );
        }
    }
    if agents.is_some_and(|agents| agents.groups.is_empty()) {
        let why = "No job can be computed until one connects. `forge agents invite` prints a token for one.";
        add("error", "No agent is connected".into(), why.into(), "/agents", "See the agents");
    }
    let has_no_agent =
        |job: &&Job| job.waiting_reason.as_ref().is_some_and(|why| why.code.name() == "no-matching-agent");
    for job in waiting.iter().filter(has_no_agent).take(JOBS_NOTED_MAX) {
        let what = format!("No agent can do the job “{}”", job.name.as_ref().unwrap_or(&job.id));
        let why = "It needs what no connected agent has.";
        add("warn", what, why.into(), &format!("/jobs/{}", job.id), "See what would help");
    }
    if session.may_change("cluster:admin") {
        let payouts: Vec<Payout> = session.api.all("/v1/payouts").await?;
        if !payouts.is_empty() {
            let what = format!(
                "{} for a payout",
                match payouts.len() as u64 {
                    1 => "A provider waits".into(),
                    count => format!("{} wait", counted(count, "provider")),
                }
            );
            let why = "Pay outside of the hub, and note it there.";
            add("pending", what, why.into(), "/providers", "See the payouts");
        }
    }
    if let Some(failed) = today.by_state.get(&forge_api::job::JobState::Failed).copied() {
        let what = format!("{} failed in the last 24 hours", counted(failed, "job"));
        add(
            "warn",
            what,
            "A failed job can be changed and run again.".into(),
            "/jobs?state=failed&since=day",
            "See why",
        );
    }
    if session.project.available.parse().is_ok_and(|left: f64| left < CREDITS_MIN) {
        let what = format!("{} has {} credits left", session.project.name, credits(&session.project.available));
        let why = format!("New jobs wait or fail. `forge project credits {} 1000` adds some.", session.project.id);
        add("warn", what, why, "/ledger", "See the ledger");
    }
    Ok(notes)
}

/// Finished shards by minute.
fn throughput(activity: &Activity, is_cluster: bool) -> Markup {
    // The last minute is not over.
    let minutes = &activity.data[..activity.data.len().saturating_sub(1)];
    let rates: Vec<f64> = minutes.iter().map(|minute| minute.shards as f64 / 60.0).collect();
    let of = if is_cluster { "in the cluster" } else { "of this project" };
    let finding = match (rates.last(), rates.iter().copied().fold(0.0, f64::max)) {
        (Some(now), _) if *now > 0.0 => format!("{} shards a second", rounded((now * 10.0).round() / 10.0)),
        (Some(_), most) if most > 0.0 => {
            format!("Idle now, up to {} shards a second in the last hour", rounded((most * 10.0).round() / 10.0))
        }
        (Some(_), _) => "No shard was finished in the last hour".into(),
        (None, _) => "This node has just started".into(),
    };
    let unit = format!("Shards finished a second {of}, by minute");
    let rows =
        minutes.iter().map(|minute| vec![minute.at.clone(), grouped(minute.shards), grouped(minute.jobs_succeeded)]);
    if rates.iter().all(|rate| *rate == 0.0) {
        return html! {
            h2 { (finding) }
            p class="muted" { "A chart of the finished shards appears here after the first minute with some." }
        };
    }
    let table =
        Table { columns: vec!["Minute (UTC)", "Shards", "Succeeded jobs"], rows: rows.collect(), bars: Vec::new() };
    charts::time_series(&finding, unit, &rates, &table)
}

fn last_day(session: &Session, today: &JobSummary) -> Markup {
    let of = |state: &str| today.by_state.iter().find(|(known, _)| known.name() == state).map_or(0, |(_, n)| *n);
    let count = |state: &str| link(&with_query("/jobs", [("state", state), ("since", "day")]), grouped(of(state)));
    let jobs = Properties::new()
        .add("Jobs started", link("/jobs?since=day", grouped(today.total)))
        .add("Done", count("succeeded"))
        .add("Failed", count("failed"))
        .add("Cancelled", count("cancelled"))
        .add("Credits they cost", credits(&today.credits_spent));
    let left = Properties::new()
        .add("Left", credits(&session.project.available))
        .add("Reserved for jobs", credits(&session.project.escrow));
    html! {
        h2 { "Last 24 hours" }
        (jobs)
        h2 { "Credits" }
        (left)
    }
}

/// Shards that wait, by reason.
fn queue(open: &[&Job]) -> Markup {
    let reasons = waiting(open.iter().copied());
    let total: u64 = reasons.iter().map(|reason| reason.shards).sum();
    let most = reasons.first().map_or(1, |reason| reason.shards.max(1));
    html! {
        h2 { (counted(total, "shard")) (if total == 1 { " waits" } else { " wait" }) }
        div class="scroll" {
            table {
                (table_head(&[("Reason", ""), ("Share", "wide hide-sm"), ("Shards", "num"), ("Jobs", "num")]))
                tbody {
                    @for (at, Waiting { reason, shards, jobs }) in reasons.iter().enumerate() {
                        tr {
                            th scope="row" { (sentence(reason)) }
                            td class="wide hide-sm" {
                                @let class = if at == 0 { "f" } else { "f-soft" };
                                (bar(class, *shards as f64 / most as f64))
                            }
                            td class="num" { (grouped(*shards)) }
                            td class="num" { (grouped(*jobs)) }
                        }
                    }
                }
            }
        }
    }
}

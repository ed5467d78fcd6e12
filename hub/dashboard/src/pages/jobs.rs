//! All jobs of the project, with a search.

use crate::api::with_query;
use crate::clock::Clock;
use crate::components::{self, table_head};
use crate::layout::{self, Page, sentence};
use crate::security::PageResult;
use crate::session::Session;
use crate::spec_form::KINDS;
use axum::extract::Query;
use forge_api::job::{Job, JobSummary};
use forge_api::page;
use forge_api::readable::{counted, credits, span};
use forge_api::summary::grouped;
use forge_event::Timestamp;
use maud::{Markup, html};
use serde::Deserialize;

/// Rows of a page, unless the address says another number.
const ROWS: &str = "100";
/// Value and name of each period.
const PERIODS: [(&str, &str); 6] = [
    ("hour", "Last hour"),
    ("today", "Today"),
    ("yesterday", "Yesterday"),
    ("day", "Last 24 hours"),
    ("week", "Last 7 days"),
    ("month", "Last 30 days"),
];
/// Name of each tab, and the states of its jobs.
const TABS: [(&str, &[&str]); 6] = [
    ("All", &[]),
    ("Waiting", &["planning", "queued", "paused"]),
    ("Running", &["running", "verifying", "reducing"]),
    ("Done", &["succeeded"]),
    ("Failed", &["failed"]),
    ("Cancelled", &["cancelled"]),
];

/// What the address asks for.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    search: String,
    kind: String,
    since: String,
    until: String,
    state: String,
    limit: String,
    page: String,
}

impl Params {
    fn is_filtered(&self) -> bool {
        [&self.search, &self.kind, &self.since, &self.until, &self.state].iter().any(|value| !value.is_empty())
    }

    /// The address of this page with another state.
    fn tab(&self, state: &str) -> String {
        let Params { search, kind, since, until, limit, .. } = self;
        with_query(
            "/jobs",
            [
                ("search", &**search),
                ("kind", kind),
                ("since", since),
                ("until", until),
                ("state", state),
                ("limit", limit),
            ],
        )
    }

    /// The times after and before which the jobs were submitted; empty for any.
    pub fn period(&self, clock: &Clock) -> [String; 2] {
        let ago = |hours: u64| Timestamp(clock.now.0.saturating_sub(hours * 3_600_000)).to_string();
        let after = match &*self.since {
            "hour" => ago(1),
            "today" => clock.midnight(0).to_string(),
            "yesterday" => return [1, 0].map(|days| clock.midnight(days).to_string()),
            "day" => ago(24),
            "week" => ago(7 * 24),
            "month" => ago(30 * 24),
            time => time.into(),
        };
        [after, self.until.clone()]
    }

    /// The parameters of REST's list, the state first.
    pub fn filters<'a>(&'a self, [after, before]: &'a [String; 2]) -> [(&'static str, &'a str); 5] {
        let Params { search, kind, state, .. } = self;
        [
            ("state", state),
            ("search", search.trim()),
            ("kind", kind),
            ("created_after", after),
            ("created_before", before),
        ]
    }

    /// The same filters as this page's address and the command line name them.
    fn options<'a>(&'a self, [since, until]: &'a [String; 2]) -> [(&'static str, &'a str); 5] {
        let Params { search, kind, state, .. } = self;
        [("search", search.trim()), ("kind", kind), ("state", state), ("since", since), ("until", until)]
    }

    /// The address of the next page. A token belongs to the exact times that `since` meant.
    fn next_page(&self, period: &[String; 2], token: &str) -> String {
        with_query("/jobs", self.options(period).into_iter().chain([("limit", &*self.limit), ("page", token)]))
    }
}

pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let period = params.period(&session.clock);
    let filters = params.filters(&period);
    let [_, of_all_states @ ..] = filters;
    let counts: JobSummary = session.api.get(with_query("/v1/jobs/summary", of_all_states)).await?;
    let limit = if params.limit.is_empty() { ROWS } else { &params.limit };
    let rest = [("limit", limit), ("page_token", &params.page)];
    let jobs: page::Page<Job> = session.api.get(with_query("/v1/jobs", filters.into_iter().chain(rest))).await?;
    let in_tab = |states: &[&str]| -> u64 {
        let all = counts.by_state.iter().filter(|(state, _)| states.is_empty() || states.contains(&state.name()));
        all.map(|(_, count)| count).sum()
    };
    let states: Vec<&str> = params.state.split_terminator(',').collect();
    let rows: Vec<&Job> = jobs.data.iter().collect();
    let main = html! {
        div class="page-header" {
            div {
                h1 { "Jobs" }
                @if counts.total > 0 {
                    p class="muted" { (counted(counts.total, "job")) " cost " (credits(&counts.credits_spent)) " credits." }
                }
            }
            @if session.may_change("jobs:write") {
                a class="btn primary" href="/jobs/new" { "New job" }
            }
        }
        (search_form(&params))
        nav class="tabs" aria-label="States" {
            @for (name, states) in TABS {
                @let state = states.join(",");
                a href=(params.tab(&state)) aria-current=[(state == params.state).then_some("true")] {
                    (name)
                    " "
                    span { (grouped(in_tab(states))) }
                }
            }
        }
        @if rows.is_empty() { (nothing(&session, &params)) } @else { (table(&session, &rows)) }
        div class="row between" {
            p class="muted" {
                (components::shown(rows.len(), in_tab(&states), "job"))
            }
            @if !rows.is_empty() {
                a href=(params.tab(&params.state).replacen("/jobs", "/jobs.csv", 1)) download { "Results as CSV" }
            }
            @if let Some(token) = &jobs.next_page_token {
                a class="btn" href=(params.next_page(&period, token)) { "Older jobs" }
            }
        }
    };
    let command = format!("forge job list{}", components::options(params.options(&period)));
    // Pages of older jobs stay as they are.
    Ok(layout::page(
        &session,
        Page { title: "Jobs", tab: "/jobs", command: &command, is_live: params.page.is_empty(), main },
    ))
}

fn search_form(params: &Params) -> Markup {
    html! {
        form class="form" role="search" action="/jobs" {
            @if !params.state.is_empty() {
                input type="hidden" name="state" value=(params.state);
            }
            label class="wide" {
                "Search"
                input
                    type="search"
                    name="search"
                    value=(params.search)
                    placeholder="Name, id, model or label, such as team=ocean"
                    spellcheck="false";
            }
            label {
                "Kind"
                select name="kind" {
                    option value="" { "Any" }
                    @for (kind, _) in KINDS {
                        option selected[kind == params.kind] { (kind) }
                    }
                }
            }
            label {
                "Submitted"
                select name="since" {
                    option value="" { "Any time" }
                    @for (value, name) in PERIODS {
                        option value=(value) selected[value == params.since] { (name) }
                    }
                }
            }
            button { "Search" }
        }
    }
}

pub fn table(session: &Session, jobs: &[&Job]) -> Markup {
    html! {
        div class="scroll" {
            table {
                (table_head(&[
                    ("Job", ""),
                    ("Id", "hide-sm"),
                    ("State", ""),
                    ("Result, or what it waits for", ""),
                    ("Kind", "hide-sm"),
                    ("Labels", "hide-md"),
                    ("Time", "num hide-sm"),
                    ("Credits", "num hide-sm"),
                    ("Submitted", "num hide-sm"),
                ]))
                tbody {
                    @for job in jobs { (row(session, job)) }
                }
            }
        }
    }
}

fn row(session: &Session, job: &Job) -> Markup {
    let labels = job.labels.iter().map(|(name, value)| format!("{name}={value}"));
    html! {
        tr #(job.id) {
            th scope="row" {
                a href={ "/jobs/" (job.id) } { (components::name_of(job)) }
            }
            td class="id muted hide-sm" { (job.id) }
            td { (components::state(job.state.name())) }
            td class="wrap" {
                (outcome(job))
                small class="show-sm" { (credits(&job.credits.spent)) " credits, " (session.clock.at(&job.created_at)) }
            }
            td class="hide-sm" { (job.kind) }
            td class="muted hide-md" {
                @for label in labels {
                    a class="muted" href=(with_query("/jobs", [("search", &*label)])) { (label) }
                    " "
                }
            }
            td class="num hide-sm" { (span(components::elapsed_ms(&session.clock, job))) }
            td class="num hide-sm" { (credits(&job.credits.spent)) }
            td class="num hide-sm" { (session.clock.at(&job.created_at)) }
        }
    }
}

/// What a person wants to know of a job on one line: its result, how far it is, why it waits or why it failed.
pub fn outcome(job: &Job) -> Markup {
    if let Some(error) = &job.error {
        return html! { (sentence(error.detail.split(": ").next().unwrap_or_default())) };
    }
    if let Some(summary) = job.result.as_ref().and_then(|result| result.summary.as_deref()) {
        let (value, error) = summary.split_once(" ± ").unwrap_or((summary, ""));
        return html! {
            strong { (value) }
            @if !error.is_empty() { " ± " (error) }
        };
    }
    match &job.waiting_reason {
        Some(reason) => html! { (sentence(&reason.text)) },
        None if components::is_final(job) => html! {},
        None => html! { (components::progress_bar(job)) (components::progress_text(job)) },
    }
}

fn nothing(session: &Session, params: &Params) -> Markup {
    if !params.is_filtered() {
        return first_job(session);
    }
    html! {
        div class="empty" {
            h2 { "No job fits" }
            p class="muted" { "Search for a part of the name, an id such as j1842, or a label such as team=ocean." }
            p {
                a href="/jobs" { "Show all jobs" }
            }
        }
    }
}

/// What a project without jobs shows.
pub fn first_job(session: &Session) -> Markup {
    if !session.may_change("jobs:write") {
        return html! {
            div class="empty" {
                h2 { "There is no job here" }
            }
        };
    }
    html! {
        div class="empty" {
            h2 { "No job has run here yet" }
            p class="muted" { "The first one takes a second: the price of an option, from a million random paths." }
            p {
                a class="btn primary" href="/jobs/new" { "Start the first job" }
            }
        }
    }
}

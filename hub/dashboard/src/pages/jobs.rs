//! The job list, with search and filters.

use super::job_row::JobRow;
use crate::api::with_query;
use crate::clock::Clock;
use crate::components::{self, cli_options, empty_state, link, page_header, pagination, status};
use crate::forms::spec::KINDS;
use crate::layout::{self, Page};
use crate::links::may_open;
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Query;
use axum::response::{IntoResponse, Redirect};
use forge_api::job::{Job, JobState, JobSummary};
use forge_api::readable::{counted, grouped};
use forge_api::user::User;
use forge_api::{Problem, page, text};
use forge_event::{JobId, Timestamp};
use maud::{Html, html};
use serde::Deserialize;
use std::collections::BTreeSet;

/// The default for the `limit` parameter.
const PAGE_SIZE: &str = "100";
/// Options of the submission time filter: value and label.
const PERIODS: [(&str, &str); 6] = [
    ("hour", "Last hour"),
    ("today", "Today"),
    ("yesterday", "Yesterday"),
    ("day", "Last 24 hours"),
    ("week", "Last 7 days"),
    ("month", "Last 30 days"),
];
pub const WAITING: &[JobState] = &[JobState::Planning, JobState::Queued, JobState::Paused];
pub const RUNNING: &[JobState] = &[JobState::Running, JobState::Verifying, JobState::Reducing];
/// Each tab's label and the states that it includes.
const TABS: [(&str, &[JobState]); 6] = [
    ("All", &[]),
    ("Waiting", WAITING),
    ("Running", RUNNING),
    ("Succeeded", &[JobState::Succeeded]),
    ("Failed", &[JobState::Failed]),
    ("Cancelled", &[JobState::Cancelled]),
];
const COLUMNS: [(&str, &str); 10] = [
    ("Name", ""),
    ("ID", "hide-sm"),
    ("State", ""),
    ("Summary", ""),
    ("Owner", "hide-sm"),
    ("Kind", "hide-sm"),
    ("Labels", "hide-md"),
    ("Duration", "num hide-sm"),
    ("Credits", "num hide-sm"),
    ("Submitted", "num hide-sm"),
];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    search: String,
    owner: String,
    group: String,
    kind: String,
    since: String,
    until: String,
    state: String,
    limit: String,
    page: String,
    /// When the first page was shown. A page token is valid only with the same filters, so on later pages, "last hour"
    /// still means the hour before this time.
    now: String,
}

impl Params {
    fn is_filtered(&self) -> bool {
        [&self.search, &self.owner, &self.group, &self.kind, &self.since, &self.until, &self.state]
            .iter()
            .any(|value| !value.is_empty())
    }

    /// Returns the URL of `path` with the current filters and the given `state`.
    fn url(&self, path: &str, state: &str) -> String {
        let Params { search, owner, group, kind, since, until, limit, .. } = self;
        let kept = [
            ("search", &**search),
            ("owner", owner),
            ("group", group),
            ("kind", kind),
            ("since", since),
            ("until", until),
            ("limit", limit),
        ];
        with_query(path, kept.into_iter().chain([("state", state)]))
    }

    fn clock(&self, present: &Clock) -> Clock {
        present.at(text::time(&self.now).unwrap_or(present.now))
    }

    /// Resolves the submission time filter to a start and an end timestamp. An empty string means unbounded.
    pub fn period(&self, clock: &Clock) -> [String; 2] {
        let clock = self.clock(clock);
        let hours_ago = |hours: u64| Timestamp(clock.now.0.saturating_sub(hours * 3_600_000)).to_string();
        let start = match &*self.since {
            "hour" => hours_ago(1),
            "today" => clock.midnight(0).to_string(),
            "yesterday" => return [clock.midnight(1).to_string(), clock.midnight(0).to_string()],
            "day" => hours_ago(24),
            "week" => hours_ago(7 * 24),
            "month" => hours_ago(30 * 24),
            time => time.into(),
        };
        [start, self.until.clone()]
    }

    /// Returns the filters as parameters of `GET /v1/jobs`, with `state` first.
    pub fn filters<'a>(&'a self, [after, before]: &'a [String; 2]) -> [(&'static str, &'a str); 7] {
        let state = &self.state;
        let search = self.search.trim();
        let kind = &self.kind;
        [
            ("state", state),
            ("search", search),
            ("owner", &self.owner),
            ("group", &self.group),
            ("kind", kind),
            ("created_after", after),
            ("created_before", before),
        ]
    }

    /// Returns the filters under the names that this page and the CLI use.
    fn options<'a>(&'a self, [since, until]: &'a [String; 2]) -> [(&'static str, &'a str); 7] {
        let Params { search, owner, group, kind, state, .. } = self;
        [
            ("search", search.trim()),
            ("owner", owner),
            ("group", group),
            ("kind", kind),
            ("state", state),
            ("since", since),
            ("until", until),
        ]
    }

    /// Returns the URL of the next page of jobs.
    fn next_url(&self, clock: &Clock, token: &str) -> String {
        let period = [self.since.clone(), self.until.clone()];
        let now = if self.since.is_empty() { String::new() } else { self.clock(clock).now.to_string() };
        let position = [("limit", &*self.limit), ("now", &*now), ("page", token)];
        with_query("/jobs", self.options(&period).into_iter().chain(position))
    }
}

/// Formats states as a value of the `state` parameter.
pub fn state_filter(states: &[JobState]) -> String {
    states.iter().map(|state| state.name()).collect::<Vec<_>>().join(",")
}

/// Counts the jobs in any of `states`.
pub fn count(summary: &JobSummary, states: &[JobState]) -> u64 {
    states.iter().filter_map(|state| summary.by_state.get(state)).sum()
}

/// Shows one page of the jobs that match the filters, with tabs that count them by state.
pub async fn show(mut session: Session, Query(params): Query<Params>) -> PageResult {
    // An operator who searches for the ID of another project's job is taken to that job.
    if let Ok(id) = params.search.trim().parse::<JobId>() {
        let selected_project = session.api.project.take();
        let job: Option<Job> = session.api.get_if_allowed(format!("/v1/jobs/{id}")).await?;
        if job.is_some_and(|job| session.project.as_ref().is_some_and(|project| project.id != job.project)) {
            return Ok(Redirect::to(&format!("/jobs/{id}")).into_response());
        }
        session.api.project = selected_project;
    }

    let period = params.period(&session.clock);
    let filters = params.filters(&period);
    // The summary supplies the counts of all tabs, so it must not be filtered by state.
    let [_, filters_without_state @ ..] = filters;
    let summary: JobSummary = session.api.get(with_query("/v1/jobs/summary", filters_without_state)).await?;
    let limit = if params.limit.is_empty() { PAGE_SIZE } else { &params.limit };
    // Each group is collapsed into one row, unless the user has opened a group or is looking for particular jobs. A
    // group's state need not be that of its matching jobs.
    let is_search = [params.search.trim(), &params.group, &params.state].iter().any(|filter| !filter.is_empty());
    let collapse = if is_search { "" } else { "true" };
    let query = filters.into_iter().chain([("collapse", collapse), ("limit", limit), ("page_token", &params.page)]);
    let jobs: page::Page<Job> = session.api.get(with_query("/v1/jobs", query)).await?;
    let owners = owners(&session, &params).await?;

    let tabs = TABS.map(|(name, states)| {
        (name, state_filter(states), if states.is_empty() { summary.total } else { count(&summary, states) })
    });
    let current_tab_total = tabs.iter().find(|(_, state, _)| *state == params.state).map(|(.., total)| *total);
    let next_url = jobs.next_page_token.as_deref().map(|token| params.next_url(&session.clock, token));
    let details = html! {
        (counted(summary.total, "job"))
        @if let Some(spent) = session.credits(&summary.credits_spent) { ", " (spent) " credits spent" }
        @if summary.complete_after.is_some() { " among the most recent jobs" }
    };
    let actions = html! {
        @if !jobs.data.is_empty() {
            a class="btn" href=(params.url("/jobs.csv", &params.state)) download { "Export CSV" }
        }
        (new_job_button(&session))
    };
    let main = html! {
        (page_header("Jobs", if summary.total > 0 { Some(details) } else { None }, actions))
        (search_form(&params, &owners))
        nav class="tabs" aria-label="States" {
            @for (name, state, total) in &tabs {
                a href=(params.url("/jobs", state)) aria-current=[(*state == params.state).then_some("true")] {
                    (name) " " span { (grouped(*total)) }
                }
            }
        }
        @if jobs.data.is_empty() && let Some(older) = &next_url {
            (empty_state("No matching jobs so far", html! { p { (link(older, "Search older jobs")) } }))
        } @else if jobs.data.is_empty() && params.is_filtered() {
            (empty_state("No matching jobs", html! { p { (link("/jobs", "Clear filters")) } }))
        } @else {
            (table(&session, &jobs.data))
        }
        @if jobs.data.iter().any(|job| job.collapsed().is_some()) {
            (pagination(jobs.data.len(), None, "row", next_url))
        } @else {
            (pagination(jobs.data.len(), current_tab_total, "job", next_url))
        }
    };
    let command = format!("forge jobs{}", cli_options(params.options(&period)));
    let is_live = params.page.is_empty();
    Ok(layout::page(&session, Page { title: "Jobs", tab: "/jobs", command: &command, is_live, main }).await)
}

pub fn new_job_button(session: &Session) -> Html {
    html! { @if may_open(session, "/jobs/new") { a class="btn primary" href="/jobs/new" { "New job" } } }
}

/// Returns the names that the owner filter offers.
async fn owners(session: &Session, params: &Params) -> Result<BTreeSet<String>, Problem> {
    let users: Option<page::Page<User>> = session.api.get_if_allowed("/v1/users?limit=500").await?;
    let names = users.into_iter().flat_map(|page| page.data).map(|user| user.name);
    Ok(names.chain([params.owner.clone()]).filter(|name| !name.is_empty()).collect())
}

fn search_form(params: &Params, owners: &BTreeSet<String>) -> Html {
    html! {
        form class="form" role="search" action="/jobs" {
            @if !params.state.is_empty() { input type="hidden" name="state" value=(params.state); }
            @if !params.until.is_empty() { label { "Submitted before" input name="until" value=(params.until); } }
            @if !params.group.is_empty() { label { "Group" input name="group" value=(params.group); } }
            label class="wide" {
                "Search"
                input type="search" name="search" value=(params.search) spellcheck="false"
                    placeholder="Name, ID, command, file or label, such as team=ocean";
            }
            label {
                "Owner"
                select name="owner" {
                    option value="" { "Anyone" }
                    @for name in owners { option value=(name) selected[*name == params.owner] { (name) } }
                }
            }
            label {
                "Kind"
                select name="kind" {
                    option value="" { "Any" }
                    @for kind in KINDS.iter() { option selected[kind.name == params.kind] { (kind.name) } }
                }
            }
            label {
                "Submitted"
                select name="since" {
                    option value="" { "Any time" }
                    @for (value, name) in PERIODS { option value=(value) selected[value == params.since] { (name) } }
                    @if !params.since.is_empty() && PERIODS.iter().all(|(value, _)| *value != params.since) {
                        option value=(params.since) selected { "Since " (params.since) }
                    }
                }
            }
            button { "Search" }
        }
    }
}

/// Renders a table of jobs, or the empty state of a project that has none.
pub fn table(session: &Session, jobs: &[Job]) -> Html {
    if !jobs.is_empty() {
        let columns = COLUMNS.into_iter().filter(|(name, _)| *name != "Credits" || session.shows_credits());
        return components::table(&Vec::from_iter(columns), jobs.iter().map(|job| row(session, job)));
    }
    let hint = html! {
        @if may_open(session, "/jobs/new") {
            p class="muted" {
                (link("/jobs/new", "Submit your first job"))
                ". The form is prefilled with an option pricing example that takes about a second."
            }
        }
    };
    empty_state("No jobs", hint)
}

fn row(session: &Session, job: &Job) -> Html {
    let job = JobRow::of(session, job);
    let spent = session.credits(job.credits_spent);
    let submitted = session.clock.minutes(job.created_at);
    html! {
        tr #(job.id) {
            th scope="row" { a href=(job.url) { (job.name) } }
            td class="id hide-sm" { a class="muted" href=(job.url) { (job.id) } }
            td { (status(job.state.name())) }
            td class="wrap" {
                (job.summary)
                small class="show-sm" { @if let Some(spent) = &spent { (spent) " credits, " } (submitted) }
            }
            td class="hide-sm" { (job.owner) }
            td class="hide-sm" { (job.kind) }
            td class="hide-md" { (job.labels) }
            td class="num hide-sm" { (job.duration(session)) }
            @if let Some(spent) = &spent { td class="num hide-sm" { (spent) } }
            td class="num hide-sm" { (submitted) }
        }
    }
}

//! The selected project's jobs on the overview: those that are active, and the latest results.

use crate::api::with_query;
use crate::components::{link, status, table};
use crate::pages::job_row::JobRow;
use crate::pages::jobs::{self, RUNNING, WAITING, state_filter};
use crate::session::Session;
use forge_api::job::{Job, JobState, JobSummary};
use forge_api::readable::counted;
use forge_api::{Problem, page};
use maud::{Html, html};
use std::collections::BTreeSet;

/// Maximum number of active jobs, and of results, that are listed.
const ROWS_MAX: usize = 8;
/// How many finished jobs are fetched in order to pick the most recently finished ones. The API sorts jobs by
/// submission time, so it cannot return those directly.
const FINISHED_SEEN_MAX: &str = "50";
const FINISHED: &[JobState] = &[JobState::Succeeded, JobState::Failed, JobState::Cancelled];

/// The active and recently finished jobs from which the overview picks its rows. A group of jobs appears as a single
/// job.
pub struct RecentJobs {
    /// The number of the project's jobs that have not finished.
    pub active_count: u64,
    /// The running jobs, and then those that have not started.
    active: Vec<Job>,
    finished: Vec<Job>,
}

impl RecentJobs {
    pub async fn load(session: &Session) -> Result<RecentJobs, Problem> {
        let list = async |states: &[JobState], limit| {
            let query = [("state", &*state_filter(states)), ("limit", limit), ("collapse", "true")];
            session.api.get::<page::Page<Job>>(with_query("/v1/jobs", query)).await.map(|page| page.data)
        };
        let mut active = list(RUNNING, "100").await?;
        active.extend(list(WAITING, "100").await?);
        let active_states = state_filter(&[WAITING, RUNNING].concat());
        let summary: JobSummary = session.api.get(with_query("/v1/jobs/summary", [("state", &*active_states)])).await?;
        let finished = list(FINISHED, FINISHED_SEEN_MAX).await?;
        Ok(RecentJobs { active_count: summary.total, active, finished })
    }

    /// Renders the tables of active jobs and of recent results, or a hint if the project has no jobs yet.
    pub fn sections(&self, session: &Session) -> Html {
        // A group can have running, waiting and finished jobs, and is listed once.
        let mut active_ids = BTreeSet::new();
        let mut active = Vec::from_iter(self.active.iter().map(|job| JobRow::of(session, job)));
        active.retain(|row| active_ids.insert(row.id));
        active.truncate(ROWS_MAX);
        let unlisted_count = self.active_count.saturating_sub(active.iter().map(|row| row.active_count).sum());

        let mut finished = Vec::from_iter(self.finished.iter().map(|job| JobRow::of(session, job)));
        finished.retain(|row| !active_ids.contains(row.id) && row.active_count == 0);
        finished.sort_by(|one, other| other.ended_at.cmp(&one.ended_at));
        finished.truncate(ROWS_MAX);

        html! {
            @if active.is_empty() && finished.is_empty() { (jobs::table(session, &[])) }
            @if !active.is_empty() { (active_section(session, &active, unlisted_count)) }
            @if !finished.is_empty() {
                section #results {
                    div class="row between" { h2 { "Recent results" } @if active.is_empty() { (link("/jobs", "All jobs")) } }
                    (job_table(session, &finished, ["Result", "Duration", "Finished"]))
                }
            }
        }
    }
}

/// Renders the active jobs, with a link to the `unlisted` ones that did not fit.
fn active_section(session: &Session, active: &[JobRow<'_>], unlisted: u64) -> Html {
    html! {
        section #active {
            div class="row between" { h2 { "Active jobs" } a href="/jobs" { "All jobs" } }
            (job_table(session, active, ["Progress", "Elapsed", "Submitted"]))
            @if unlisted > 0 {
                @let url = with_query("/jobs", [("state", &*state_filter(&[WAITING, RUNNING].concat()))]);
                p class="intro" { (link(&url, counted(unlisted, "more job"))) }
            }
        }
    }
}

/// Renders a table of active or of finished jobs. The array has the headings of the three columns whose names differ
/// between those two tables.
fn job_table(session: &Session, jobs: &[JobRow<'_>], [summary, duration, time]: [&str; 3]) -> Html {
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
                    @if job.name != job.id { " " a class="id muted hide-sm" href=(job.url) { (job.id) } }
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

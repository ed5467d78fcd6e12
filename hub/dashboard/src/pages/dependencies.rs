//! The jobs that have to succeed before a job starts.

use crate::components::{MISSING, job_summary, link, status, table};
use crate::links::id_link;
use crate::session::Session;
use forge_api::Problem;
use forge_api::job::Job;
use forge_api::readable::grouped;
use maud::{Html, html};

/// Maximum number of dependencies that are looked up and listed.
const ROWS_MAX: usize = 20;
const COLUMNS: [(&str, &str); 4] = [("Job", ""), ("State", ""), ("Summary", "hide-sm"), ("Input folder", "")];

/// Renders the job's dependencies, starting with those that it is waiting for, or nothing if it has none.
pub async fn section(session: &Session, job: &Job) -> Result<Html, Problem> {
    let mut dependencies: Vec<_> = job.after.iter().collect();
    dependencies.sort_by_cached_key(|dependency| !job.waiting_for.contains(&dependency.job));
    let mut rows = Vec::new();
    for dependency in dependencies.into_iter().take(ROWS_MAX) {
        let id = &dependency.job;
        let upstream: Option<Job> = session.api.get_if_allowed(format!("/v1/jobs/{id}")).await?;
        rows.push(html! {
            tr id={ "after-" (id) } {
                @if let Some(upstream) = &upstream {
                    th scope="row" {
                        (link(&format!("/jobs/{id}"), upstream.name.as_ref().unwrap_or(id)))
                        @if upstream.name.is_some() { " " (id_link(id)) }
                    }
                    td { (status(upstream.state.name())) }
                    td class="wrap hide-sm" { (job_summary(upstream)) }
                } @else {
                    th scope="row" { (id_link(id)) }
                    td class="muted" { "Deleted" }
                    td class="hide-sm" {}
                }
                td class="wrap" { @if let Some(folder) = &dependency.folder { code { (folder) } } @else { (MISSING) } }
            }
        });
    }
    let count = job.after.len() as u64;
    let awaited_count = job.waiting_for.len() as u64;
    Ok(html! {
        @if count > 0 {
            section #dependencies {
                h2 { "Dependencies" }
                @if awaited_count > 0 {
                    p {
                        "Waiting for " (grouped(awaited_count)) " of " (grouped(count))
                        "."
                        @if job.after.iter().all(|dependency| !dependency.accepts_failure) {
                            " This job starts once all have succeeded, and fails if one does not."
                        }

                    }
                }
                (table(&COLUMNS, rows))
                @if job.after.len() > ROWS_MAX { p class="muted intro" { "Showing " (ROWS_MAX) " of " (grouped(count)) "." } }
            }
        }
    })
}

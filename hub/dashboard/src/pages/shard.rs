//! The shard page: every attempt, with the output of failed ones.

use super::explanation;
use crate::components::{MISSING, id_link, link, name_of, page_header, status, table};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use forge_api::job::Job;
use forge_api::readable::span;
use forge_api::shard::{Attempt, Shard, ShardState};
use maud::{Markup, html};

const COLUMNS: [(&str, &str); 6] = [
    ("Attempt", ""),
    ("Agent", ""),
    ("Outcome", ""),
    ("Started", ""),
    ("Queue time", "num hide-sm"),
    ("Run time", "num"),
];

pub async fn show(session: Session, Path((id, number)): Path<(String, String)>) -> PageResult {
    let shard: Shard = session.api.get(format!("/v1/shards/{id}.{number}")).await?;
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    let explanation = match shard.state {
        ShardState::Verified | ShardState::Closed => None,
        _ => session.api.get_if_allowed(format!("/v1/shards/{id}.{number}/explain")).await?,
    };
    let title = format!("Shard {}", shard.id);
    let details = html! {
        (status(shard.state.name()))
        @if let Some(percent) = shard.percent { span { (percent) "% done" } }
        span { "Job " (link(&format!("/jobs/{id}"), name_of(&job))) }
        @if job.tasks.is_none() {
            span { "Stage " (shard.stage + 1) }
        } @else if session.past.is_none() {
            (link(&format!("/jobs/{id}/tasks/{number}"), format!("Outcome and logs of task {number}")))
        }
    };
    let main = html! {
        (page_header(&title, Some(details), html! {}))
        section #attempts {
            h2 { "Attempts" }
            @if shard.attempts.is_empty() {
                p class="muted" { "This shard has not been assigned to an agent." }
            } @else {
                (table(&COLUMNS, shard.attempts.iter().map(|attempt| row(&session, attempt))))
            }
            @for attempt in &shard.attempts {
                @if let Some(log) = &attempt.log { h3 { "Output of attempt " (attempt.n) } pre tabindex="0" { (log) } }
            }
        }
        @if let Some(explanation) = &explanation { (explanation::section(explanation)) }
    };
    let command = format!("forge job logs {}", shard.id);
    let is_live = !job.state.is_final();
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live, main }))
}

fn row(session: &Session, attempt: &Attempt) -> Markup {
    html! {
        tr {
            th scope="row" { (attempt.n) @if attempt.is_spot_check() { small { "spot check" } } }
            td { (id_link(session, &attempt.agent)) }
            td { (status(outcome(attempt))) @if let Some(reason) = &attempt.reason { small { (reason) } } }
            td { (session.clock.seconds(&attempt.started)) }
            td class="num hide-sm" { (format_seconds(attempt.seconds.queue)) }
            td class="num" { (format_seconds(attempt.seconds.run)) }
        }
    }
}

/// Returns the name of the attempt's outcome, or `running` if it has none yet.
pub fn outcome(attempt: &Attempt) -> &'static str {
    attempt.outcome.map_or("running", |outcome| outcome.name())
}

pub fn format_seconds(seconds: Option<f64>) -> String {
    seconds.map_or(MISSING.into(), |seconds| span((seconds * 1000.0) as u64))
}

//! The shard page: every attempt, with the output of failed ones.

use super::explanation;
use crate::components::{MISSING, link, name_of, page_header, sentence, status, table};
use crate::layout::{self, Page};
use crate::links::id_link;
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use forge_api::attempt::Attempt;
use forge_api::job::Job;
use forge_api::readable::span;
use forge_api::shard::{Shard, ShardState};
use maud::{Html, html};

/// Maximum number of attempts in a table.
const ATTEMPTS_MAX: usize = 100;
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
        ShardState::Completed | ShardState::Closed => None,
        _ => session.api.get_if_allowed(format!("/v1/shards/{id}.{number}/explain")).await?,
    };
    let title = format!("Shard {}", shard.id);
    let details = html! {
        (status(shard.state.name()))
        @if let Some(percent) = shard.percent { span { (percent) "% done" } }
        span { "Job " (link(&format!("/jobs/{id}"), name_of(&job))) }
        @if job.tasks().is_none() {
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
                (attempts(&session, &shard))
            }
            @for attempt in &shard.attempts {
                @if let Some(log) = &attempt.log { h3 { "Output of attempt " (attempt.n) } pre tabindex="0" { (log) } }
            }
        }
        @if let Some(explanation) = &explanation { (explanation::section(&session, explanation)) }
    };
    let command = format!("forge logs {}", shard.id);
    let is_live = !job.state.is_final();
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live, main }).await)
}

/// Renders the table of a shard's or task's attempts.
pub fn attempts(session: &Session, shard: &Shard) -> Html {
    let latest = &shard.attempts[shard.attempts.len().saturating_sub(ATTEMPTS_MAX)..];
    html! {
        @if latest.len() < shard.attempts.len() || !shard.attempts_complete {
            p class="muted" { "The oldest attempts may be missing." }
        }
        (table(&COLUMNS, latest.iter().map(|attempt| row(session, shard, attempt))))
    }
}

fn row(session: &Session, shard: &Shard, attempt: &Attempt) -> Html {
    let (job, task) = shard.id.split_once('.').unwrap_or_default();
    let log_link = |name: &str| link(&format!("/jobs/{job}/tasks/{task}/logs/{name}?attempt={}", attempt.n), name);
    html! {
        tr {
            th scope="row" { (attempt.n) @if attempt.is_spot_check() { small { "spot check" } } }
            td {
                (id_link(&attempt.agent))
                small { (link(&format!("/jobs/{job}/shards/{task}/attempts/{}", attempt.n), "Why this agent?")) }
            }
            td {
                (status(outcome_of(attempt)))
                @if let Some(detail) = &attempt.detail { small { (sentence(detail)) } }
                @if attempt.has_logs { small { (log_link("stdout")) " " (log_link("stderr")) } }
            }
            td { (session.clock.seconds(&attempt.started_at)) }
            td class="num hide-sm" { (format_ms(attempt.queue_ms)) }
            td class="num" { (format_ms(attempt.run_ms)) }
        }
    }
}

/// Returns the status to display for an attempt. If its result was found to be wrong, that is `wrong`, regardless of
/// how the attempt ended.
pub fn outcome_of(attempt: &Attempt) -> &'static str {
    if attempt.wrong { "wrong" } else { attempt.status() }
}

pub fn format_ms(ms: Option<u64>) -> String {
    ms.map_or(MISSING.into(), span)
}

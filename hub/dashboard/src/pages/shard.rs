//! One shard: where it is, every attempt at it, and what failed ones printed.

use super::explanation::Why;
use crate::components::{Properties, is_final, link, name_of, table_head, word};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use forge_api::job::Job;
use forge_api::readable::{counted, span};
use forge_api::shard::{Attempt, Shard};
use maud::{Markup, html};

/// States of a shard with their words and shapes.
pub const STATES: [(&str, &str, &str); 6] = [
    ("queued", "Waiting", "pending"),
    ("backoff", "Waiting to run again", "pending"),
    ("running", "Running", "active"),
    ("verifying", "Being checked", "active"),
    ("verified", "Done", "ok"),
    ("closed", "Not needed any more", "inactive"),
];
/// Outcomes of an attempt with their words and shapes.
const OUTCOMES: [(&str, &str, &str); 7] = [
    ("accepted", "Accepted", "ok"),
    ("voided", "Not signed in time", "error"),
    ("recalled", "Taken back", "error"),
    ("rejected", "Refused", "error"),
    ("failed", "Failed", "error"),
    ("expired", "Took too long", "error"),
    ("revoked", "Taken away", "inactive"),
];

/// Columns of the table of attempts.
const COLUMNS: [(&str, &str); 6] =
    [("Attempt", ""), ("Agent", ""), ("Outcome", ""), ("Started", ""), ("Waited", "num hide-sm"), ("Ran", "num")];

pub async fn show(session: Session, Path((id, number)): Path<(String, String)>) -> PageResult {
    let shard: Shard = session.api.get(format!("/v1/shards/{id}.{number}")).await?;
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    let is_open = !matches!(shard.state.name(), "verified" | "closed");
    let why: Option<Why> = match is_open {
        true => session.api.get_if_allowed(format!("/v1/shards/{id}.{number}/explain")).await?,
        false => None,
    };
    let facts = Properties::new()
        .add("Job", link(&format!("/jobs/{id}"), name_of(&job)))
        .add("Stage", shard.stage + 1)
        .add("Attempts", shard.attempts.len());
    let title = format!("Shard {number} of {}", name_of(&job));
    let main = html! {
        div class="page-header" {
            div {
                h1 { (title) }
                p class="row" {
                    (word(&STATES, shard.state.name()))
                    span class="id muted" { (shard.id) }
                }
            }
        }
        div class="with-sidebar" {
            div {
                section #attempts { (attempts(&session, &shard)) }
                @if let Some(why) = &why {
                    section #why { (why.show()) }
                }
            }
            section #facts {
                h2 { "Belongs to" }
                (facts)
            }
        }
    };
    let command = format!("forge job logs {}", shard.id);
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live: !is_final(&job), main }))
}

fn attempts(session: &Session, shard: &Shard) -> Markup {
    let failed = u64::from(shard.failed_attempts);
    html! {
        h2 {
            @if shard.attempts.is_empty() { "No agent has tried it yet" }
            @else if failed > 0 { (counted(failed, "attempt")) " failed" }
            @else { "Computed without a failure" }
        }
        @if !shard.attempts.is_empty() {
            div class="scroll" {
                table {
                    (table_head(&COLUMNS))
                    tbody {
                        @for attempt in &shard.attempts { (row(session, attempt)) }
                    }
                }
            }
        }
        @for attempt in shard.attempts.iter().filter(|attempt| attempt.log.is_some()) {
            h3 { "Attempt " (attempt.n) " printed" }
            pre tabindex="0" { (attempt.log.as_deref().unwrap_or_default()) }
        }
    }
}

fn row(session: &Session, attempt: &Attempt) -> Markup {
    let time = |seconds: Option<f64>| seconds.map_or_else(|| "–".into(), |seconds| span((seconds * 1000.0) as u64));
    let is_check = attempt.is_spot_check();
    html! {
        tr {
            th scope="row" {
                (attempt.n)
                @if is_check { small { "to check another" } }
            }
            td {
                @if session.may(&["agents:admin"]) {
                    a class="id" href={ "/agents/" (attempt.agent) } { (attempt.agent) }
                } @else {
                    span class="id" { (attempt.agent) }
                }
            }
            td {
                @match &attempt.outcome {
                    Some(outcome) => (word(&OUTCOMES, outcome.name())),
                    None => (word(&STATES, "running")),
                }
                @if let Some(reason) = &attempt.reason { small { (reason) } }
            }
            td { (session.clock.exactly_at(&attempt.started)) }
            td class="num hide-sm" { (time(attempt.seconds.queue)) }
            td class="num" { (time(attempt.seconds.run)) }
        }
    }
}

//! All shards of a job, with a filter by state.

use super::shard::STATES;
use crate::api::with_query;
use crate::components::{is_final, link, name_of, shown, table_head, word};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::{Path, Query};
use forge_api::job::Job;
use forge_api::page;
use forge_api::readable::span;
use forge_api::shard::Shard;
use forge_api::summary::grouped;
use maud::{Markup, html};
use serde::Deserialize;

const ROWS: &str = "100";

/// What the address asks for.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    state: String,
    page: String,
}

pub async fn show(session: Session, Path(id): Path<String>, Query(params): Query<Params>) -> PageResult {
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    let here = format!("/jobs/{id}/shards");
    let query = [("state", &*params.state), ("limit", ROWS), ("page_token", &params.page)];
    let shards: page::Page<Shard> = session.api.get(with_query(&format!("/v1{here}"), query)).await?;
    let all = if params.state.is_empty() { job.progress.planned } else { 0 };
    let title = format!("Shards of {}", name_of(&job));
    let main = html! {
        div class="page-header" {
            div {
                h1 { (title) }
                p class="muted" {
                    (link(&format!("/jobs/{id}"), "Back to the job"))
                }
            }
        }
        nav class="tabs" aria-label="States" {
            a href=(here) aria-current=[params.state.is_empty().then_some("true")] { "All" }
            @for (state, name, _) in STATES {
                a   href=(with_query(&here, [("state", state)]))
                    aria-current=[(state == params.state).then_some("true")]
                { (name) }
            }
        }
        @if shards.data.is_empty() {
            div class="empty" {
                h2 { "No such shard" }
            }
        } @else { (table(&session, &id, &shards.data)) }
        div class="row between" {
            p class="muted" { (shown(shards.data.len(), all, "shard")) }
            @if let Some(token) = &shards.next_page_token {
                a class="btn" href=(with_query(&here, [("state", &*params.state), ("page", token)])) { "More shards" }
            }
        }
    };
    let command = format!("forge job shards {id}");
    let is_live = !is_final(&job) && params.page.is_empty();
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live, main }))
}

fn table(session: &Session, job: &str, shards: &[Shard]) -> Markup {
    let links = session.may(&["agents:admin"]);
    html! {
        div class="scroll" {
            table {
                (table_head(&[("Shard", ""), ("State", ""), ("Agent", ""), ("Attempts", "num hide-sm"), ("Failed", "num hide-sm"), ("Ran", "num")]))
                tbody {
                    @for shard in shards {
                        @let number = shard.id.rsplit('.').next().unwrap_or_default();
                        @let ran = shard.attempts.last().and_then(|attempt| attempt.seconds.run);
                        tr #{ "s" (number) } {
                            th scope="row" { (link(&format!("/jobs/{job}/shards/{number}"), number)) }
                            td { (word(&STATES, shard.state.name())) }
                            td {
                                @match &shard.agent {
                                    Some(agent) if links => (link(&format!("/agents/{agent}"), agent)),
                                    Some(agent) => (agent),
                                    None => "–",
                                }
                            }
                            td class="num hide-sm" { (grouped(shard.attempts.len() as u64)) }
                            td class="num hide-sm" { (shard.failed_attempts) }
                            td class="num" { (ran.map_or_else(|| "–".into(), |seconds| span((seconds * 1000.0) as u64))) }
                        }
                    }
                }
            }
        }
    }
}

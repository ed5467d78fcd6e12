//! The shard list of a job, filtered by state.

use super::shard::format_ms;
use crate::api::with_query;
use crate::components::{
    MISSING, empty_state, label, link, name_of, page_header, pagination, percent_bar, status, table,
};
use crate::layout::{self, Page};
use crate::links::id_link;
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::{Path, Query};
use forge_api::job::Job;
use forge_api::page;
use forge_api::shard::{Shard, ShardState};
use maud::{Html, html};
use serde::Deserialize;

const PAGE_SIZE: &str = "100";
const COLUMNS: [(&str, &str); 7] = [
    ("Shard", ""),
    ("State", ""),
    ("Progress", ""),
    ("Agent", ""),
    ("Attempts", "num hide-sm"),
    ("Failures", "num hide-sm"),
    ("Run time", "num"),
];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    state: String,
    page: String,
}

pub async fn show(session: Session, Path(id): Path<String>, Query(params): Query<Params>) -> PageResult {
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    let path = format!("/jobs/{id}/shards");
    let query = [("state", &*params.state), ("limit", PAGE_SIZE), ("page_token", &params.page)];
    let shards: page::Page<Shard> = session.api.get(with_query(&format!("/v1{path}"), query)).await?;
    let total = if params.state.is_empty() { Some(job.progress.total) } else { None };
    let next_url = |token: &str| with_query(&path, [("state", &*params.state), ("page", token)]);
    let details = html! {
        span { "Job " (link(&format!("/jobs/{id}"), name_of(&job))) }
        @if job.tasks().is_some() {
            span { "Each shard is a task. This list shows scheduling states; the job’s page shows whether each task \
                succeeded." }
        }
    };
    let main = html! {
        (page_header("Shards", Some(details), html! {}))
        nav class="tabs" aria-label="States" {
            a href=(path) aria-current=[params.state.is_empty().then_some("true")] { "All" }
            @for state in ShardState::ALL.map(ShardState::name) {
                a href=(with_query(&path, [("state", state)]))
                    aria-current=[(state == params.state).then_some("true")] {
                    (label(state))
                }
            }
        }
        @if shards.data.is_empty() {
            (empty_state("No matching shards", html! {}))
        } @else {
            (table(&COLUMNS, shards.data.iter().map(|shard| row(&path, shard))))
        }
        (pagination(shards.data.len(), total, "shard", shards.next_page_token.as_deref().map(next_url)))
    };
    let title = format!("Shards of {}", name_of(&job));
    let command = format!("forge job shards {id}");
    let is_live = !job.state.is_final() && params.page.is_empty();
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live, main }).await)
}

fn row(list_path: &str, shard: &Shard) -> Html {
    let number = shard.id.rsplit('.').next().unwrap_or_default();
    html! {
        tr #{ "s" (number) } {
            th scope="row" { (link(&format!("{list_path}/{number}"), number)) }
            td { (status(shard.state.name())) }
            td { @if let Some(percent) = shard.percent { (percent_bar(percent.into())) (percent) "%" } @else { (MISSING) } }
            td { @if let Some(agent) = &shard.agent { (id_link(agent)) } @else { (MISSING) } }
            td class="num hide-sm" { (shard.attempts.len()) }
            td class="num hide-sm" { (shard.failed_attempts) }
            td class="num" { (format_ms(shard.attempts.last().and_then(|attempt| attempt.run_ms))) }
        }
    }
}

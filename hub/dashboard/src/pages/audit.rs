//! The page that traces a finished job's result to the people, machines and payments behind it.

use crate::api::with_query;
use crate::components::{MISSING, Properties, page_header, pagination, sentence, status, table};
use crate::layout::{self, Page};
use crate::links::{id_link, link_to};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::{Path, Query};
use forge_api::audit::JobAudit;
use forge_api::readable::{credits, grouped};
use maud::{Html, html};
use serde::Deserialize;

const PAGE_SIZE: &str = "100";
const PAYMENT_COLUMNS: [(&str, &str); 4] = [("Provider", ""), ("Agents", ""), ("Results", "num"), ("Earned", "num")];
const SHARD_COLUMNS: [(&str, &str); 4] = [("ID", ""), ("Computed by", ""), ("Checked by", ""), ("Wrong", "")];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    page: String,
}

/// Shows a finished job's report, with one page of its shards.
pub async fn show(session: Session, Path(id): Path<String>, Query(params): Query<Params>) -> PageResult {
    let query = [("limit", PAGE_SIZE), ("page_token", &*params.page)];
    let audit: JobAudit = session.api.get(with_query(&format!("/v1/jobs/{id}/audit"), query)).await?;
    let id = &audit.job;
    let title = format!("Audit of {}", audit.name.as_ref().unwrap_or(id));
    let details = html! { (status(audit.state.name())) (id_link(id)) span { (audit.kind) } };
    let facts = Properties::new()
        .add_if_some("Figure", audit.figure.as_deref())
        .add_if_some("Recalled", audit.recall.as_deref().map(sentence))
        .add("Project", audit.project_name.as_deref().unwrap_or(&audit.project))
        .add("Submitted by", audit.submitter.as_deref().unwrap_or(MISSING))
        .add_if_some("API key", audit.key.as_deref())
        .add("Submitted", session.clock.seconds(&audit.created_at))
        .add("Spec", html! { code class="wrap" { (audit.spec_line()) } })
        .add("Ended", session.clock.seconds(&audit.ended_at))
        .add("Confirmed", format!("{} of {}", grouped(audit.confirmed), grouped(audit.total)))
        .add("Cost", format!("{} credits", credits(&audit.cost)))
        .add_if_some("Result", audit.result.as_ref().map(|digest| html! { code class="wrap" { (digest) } }));
    let payments = audit.payments.iter().map(|paid| {
        html! {
            tr {
                th scope="row" { (link_to(&paid.provider, paid.name.as_ref().unwrap_or(&paid.provider))) }
                td class="wrap" { (agents(&paid.agents)) }
                td class="num" { (grouped(paid.results)) }
                td class="num" { (paid.earned) }
            }
        }
    });
    let shards = audit.shards.iter().map(|shard| {
        html! {
            tr {
                th scope="row" { (id_link(&shard.id)) }
                td { (agents(shard.computed_by.as_slice())) }
                td { (agents(&shard.checked_by)) }
                td { (agents(&shard.wrong)) }
            }
        }
    });
    let next_url =
        audit.next_page_token.as_deref().map(|page| with_query(&format!("/jobs/{id}/audit"), [("page", page)]));
    let main = html! {
        (page_header(&title, Some(details), html! {}))
        (facts.section("summary", "Summary"))
        @if !audit.not_covered.is_empty() {
            section #not-covered { h2 { "Not covered by a replay" } @for gap in &audit.not_covered { p { (sentence(gap)) } } }
        }
        @if !audit.payments.is_empty() { section #payments { h2 { "Payments" } (table(&PAYMENT_COLUMNS, payments)) } }
        section #shards {
            h2 { "Machines" }
            (table(&SHARD_COLUMNS, shards))
            (pagination(audit.shards.len(), Some(audit.total), "row", next_url))
        }
    };
    let command = format!("forge audit job {id}");
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live: false, main }).await)
}

fn agents(ids: &[String]) -> Html {
    html! { @if ids.is_empty() { (MISSING) } @for id in ids { (id_link(id)) " " } }
}

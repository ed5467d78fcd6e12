//! The page that explains why the scheduler assigned an attempt to its agent.

use crate::components::{MISSING, link, page_header, sentence, table};
use crate::layout::{self, Page};
use crate::links::{event_link, id_link};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use forge_api::readable::grouped;
use forge_api::scheduling::{AssignmentExplanation, ComparedAgent};
use maud::{Html, html};

const COMPARED_COLUMNS: [(&str, &str); 4] = [("Agent", ""), ("Verdict", ""), ("Cost", "num"), ("Made up of", "")];
const OTHER_COLUMNS: [(&str, &str); 2] = [("Reason", ""), ("Agents", "num")];

pub async fn show(session: Session, Path((job, shard, attempt)): Path<(String, String, String)>) -> PageResult {
    let explanation: AssignmentExplanation =
        session.api.get(format!("/v1/attempts/{job}.{shard}.{attempt}/explain")).await?;
    let title = format!("Assignment of {}", explanation.attempt);
    let details = html! {
        span { "Agent " (id_link(&explanation.agent)) }
        span { "Event " (event_link(explanation.assigned_index)) }
        (link(&format!("/jobs/{job}/shards/{shard}"), "All attempts"))
    };
    let others = explanation.others.iter().map(|group| {
        html! { tr { td { (sentence(&group.reason)) } td class="num" { (grouped(group.count)) } } }
    });
    let main = html! {
        (page_header(&title, Some(details), html! {}))
        section {
            h2 { "Why this job" }
            p { (sentence(&explanation.why_job)) }
        }
        section {
            h2 { "Why this agent" }
            p { (sentence(&explanation.why_agent)) }
            @if !explanation.compared.is_empty() {
                h3 { "Compared agents" }
                (table(&COMPARED_COLUMNS, explanation.compared.iter().map(row)))
            }
            @if !explanation.others.is_empty() {
                h3 { "Other agents" }
                (table(&OTHER_COLUMNS, others))
            }
        }
    };
    let command = format!("forge explain {}", explanation.attempt);
    Ok(layout::page(&session, Page { title: &title, tab: "/jobs", command: &command, is_live: false, main }).await)
}

fn row(agent: &ComparedAgent) -> Html {
    html! {
        tr {
            td { @if let Some(id) = &agent.id { (id_link(id)) } @else { "Another agent" } }
            td { (sentence(&agent.verdict)) }
            td class="num" { (agent.cost.as_ref().map_or(MISSING.into(), |cost| cost.total())) }
            td { (agent.cost.as_ref().map_or(MISSING.into(), |cost| cost.parts())) }
        }
    }
}

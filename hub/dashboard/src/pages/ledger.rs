//! The project's credits: what is left, what is reserved, and every change.

use super::events;
use crate::api::with_query;
use crate::components::table_head;
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Query;
use forge_api::event::CloudEvent;
use forge_api::ledger::{AccountBalance, TrialBalance};
use forge_api::page;
use forge_api::readable::credits;
use forge_api::summary::grouped;
use maud::{Markup, html};
use serde::Deserialize;

/// Events that change what the project has left. Payments come from what is reserved for a job.
const TYPES: &str = "credits.issued,credit.held,credit.released,credit.refunded";
const ROWS: &str = "50";

/// What the address asks for.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    page: String,
}

pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let accounts = session.api.get::<page::Page<AccountBalance>>("/v1/ledger/accounts?limit=500").await?.data;
    let books: TrialBalance = session.api.get("/v1/ledger/trial-balance").await?;
    let all: Option<Vec<AccountBalance>> = match session.may(&["cluster:admin", "audit:read"]) {
        // Two pages hold all accounts but those of jobs, which may be many: projects come first, the hub and providers last.
        true => {
            let page = async |order| {
                let path = format!("/v1/ledger/accounts?all=true&order={order}&limit=500");
                session.api.get::<page::Page<AccountBalance>>(path).await
            };
            let is_of = |account: &AccountBalance, kind: &str| account.account.starts_with(kind);
            let projects = page("asc").await?.data.into_iter().filter(|account| is_of(account, "project:"));
            let others = page("desc").await?.data.into_iter();
            let others = others.filter(|account| !is_of(account, "project:") && !is_of(account, "job:"));
            Some(projects.chain(others).collect())
        }
        false => None,
    };
    let project = &session.project;
    let query =
        [("type", TYPES), ("order", "desc"), ("limit", ROWS), ("page_token", &params.page), ("project", &project.id)];
    // A key of the project must not name it twice.
    let query = query.into_iter().filter(|(name, _)| *name != "project" || session.api.project.is_none());
    let changes: Option<page::Page<CloudEvent>> = session.api.get_if_allowed(with_query("/v1/events", query)).await?;
    let reserved: Vec<&AccountBalance> =
        accounts.iter().filter(|account| account.account.starts_with("job:")).collect();
    let main = html! {
        div class="page-header" {
            div {
                h1 { (credits(&project.available)) " credits left" }
                p class="muted" {
                    (credits(&project.escrow))
                    " more are reserved for jobs of "
                    (project.name)
                    ". What a job does not use comes back. "
                    a href="/jobs" { "What the jobs cost" }
                }
            }
        }
        div class="with-sidebar" {
            div {
                @if let Some(changes) = &changes {
                    section #statement {
                        h2 { "Every change" }
                        (statement(&session, &changes.data))
                        @if let Some(token) = &changes.next_page_token {
                            div class="row between" {
                                span {}
                                a class="btn" href=(with_query("/ledger", [("page", &**token)])) { "Older changes" }
                            }
                        }
                    }
                }
            }
            div {
                @if !reserved.is_empty() {
                    section #reserved {
                        h2 { "Reserved" }
                        (balances(&reserved))
                    }
                }
                section #books {
                    h2 {
                        @if books.sum == "0.000000" { "The books add up to zero" } @else {
                            "The books are wrong by "
                            (books.sum)
                        }
                    }
                    p class="muted" {
                        "Credits only move between accounts, so the sum of all "
                        (grouped(books.accounts))
                        " accounts of the cluster must be zero."
                    }
                }
                @if let Some(all) = &all {
                    section #accounts {
                        h2 { "All accounts" }
                        (balances(&all.iter().collect::<Vec<_>>()))
                    }
                }
            }
        }
    };
    let live = params.page.is_empty();
    Ok(layout::page(
        &session,
        Page { title: "Ledger", tab: "/ledger", command: "forge ledger balance", is_live: live, main },
    ))
}

fn balances(accounts: &[&AccountBalance]) -> Markup {
    html! {
        dl class="properties" {
            @for account in accounts {
                dt { (name(&account.account)) }
                dd { (credits(&account.balance)) }
            }
        }
    }
}

/// An account's name in words: `project:p3:available` is `Project p3`.
fn name(account: &str) -> Markup {
    let parts: Vec<&str> = account.split(':').collect();
    match parts[..] {
        ["job", id, ..] => html! {
            a href={ "/jobs/" (id) } { (id) }
        },
        ["project", id, ..] => html! {
            "Project "
            (id)
        },
        ["provider", id, "held"] => html! {
            "Provider "
            (id)
            ", pending"
        },
        ["provider", id, ..] => html! {
            "Provider "
            (id)
        },
        _ => html! {
            (account.replace(':', ", "))
        },
    }
}

/// Each event with what it changed for the project.
fn statement(session: &Session, changes: &[CloudEvent]) -> Markup {
    html! {
        div class="scroll" {
            table {
                (table_head(&[("Time", ""), ("What happened", ""), ("Job", ""), ("Credits", "num")]))
                tbody {
                    @for event in changes.iter().filter(|event| !matches!(&*change(event), "" | "0")) {
                        tr id={ "e" (event.id) } {
                            td class="nowrap" { (session.clock.exactly_at(&event.time)) }
                            td { (events::what(event)) }
                            td {
                                @if let Some(job) = event.subject.as_deref().filter(|id| id.starts_with('j')) {
                                    a class="id" href={ "/jobs/" (job) } { (job) }
                                }
                            }
                            td class="num" { (change(event)) }
                        }
                    }
                }
            }
        }
    }
}

/// What the project has more or less after an event.
fn change(event: &CloudEvent) -> String {
    let entries = event.data["entries"].as_array().into_iter().flatten();
    let own = entries.filter(|entry| entry["account"].as_str().is_some_and(|account| account.starts_with("project:")));
    own.filter_map(|entry| entry["amount"].as_str()).map(credits).collect::<Vec<_>>().join(", ")
}

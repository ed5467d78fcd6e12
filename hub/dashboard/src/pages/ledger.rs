//! The ledger page: the project's balance and transactions.

use crate::api::with_query;
use crate::components::{Properties, id_link, link, page_header, pagination, table};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Query;
use forge_api::ledger::{AccountBalance, LedgerEntry, Statement};
use forge_api::readable::credits;
use forge_api::{Problem, page};
use forge_event::Permission;
use maud::{Markup, html};
use serde::Deserialize;

const PAGE_SIZE: &str = "50";
const COLUMNS: [(&str, &str); 4] = [("Time", ""), ("Type", ""), ("Reference", ""), ("Amount", "num")];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    page: String,
}

/// Shows the selected project's balances, and one page of the transactions on its available credits.
pub async fn show(session: Session, Query(params): Query<Params>) -> PageResult {
    let project = session.require_project()?;
    let account = format!("project:{}:available", project.id);
    let query = [("account", &*account), ("limit", PAGE_SIZE), ("page_token", &params.page)];
    let statement: Statement = session.api.get(with_query("/v1/ledger/statements", query)).await?;
    let next_url = statement.next_page_token.as_deref().map(|token| with_query("/ledger", [("page", token)]));

    // The credits reserved for a job are in an account whose name starts with `job:` and the job's ID.
    let mut reserved = Properties::new();
    for account in accounts(&session, "").await? {
        if let ["job", id, ..] = account.account.split(':').collect::<Vec<_>>()[..] {
            reserved = reserved.add(id, link(&format!("/jobs/{id}"), credits(&account.balance)));
        }
    }

    let stats = Properties::new()
        .add("Available credits", credits(&project.available))
        .add("Reserved credits", credits(&project.escrow));
    let main = html! {
        (page_header("Ledger", None, html! {}))
        (stats.stats())
        div class="with-sidebar" {
            section #transactions {
                h2 { "Transactions" }
                p class="muted" { "A job reserves credits when it starts, and releases what it did not spend." }
                (table(&COLUMNS, statement.entries.iter().rev().map(|entry| row(&session, entry))))
                (pagination(statement.entries.len(), None, "transaction", next_url))
            }
            div {
                @if !reserved.is_empty() { (reserved.section("reserved", "Reserved by job")) }
                @if session.may(Permission::ObserveCluster) { (all_accounts(&session).await?) }
            }
        }
    };
    let command = "forge ledger balance";
    let is_live = params.page.is_empty();
    Ok(layout::page(&session, Page { title: "Ledger", tab: "/ledger", command, is_live, main }))
}

/// Fetches one page of the project's accounts, or with an `order` of the whole cluster's.
async fn accounts(session: &Session, order: &str) -> Result<Vec<AccountBalance>, Problem> {
    let whole_cluster = if order.is_empty() { "" } else { "true" };
    let query = [("all", whole_cluster), ("order", order), ("limit", "500")];
    Ok(session.api.get::<page::Page<AccountBalance>>(with_query("/v1/ledger/accounts", query)).await?.data)
}

/// Renders every account of the cluster except those of jobs, which can be very many.
async fn all_accounts(session: &Session) -> Result<Markup, Problem> {
    // Projects sort before jobs, and providers and the hub after them, so one page from each end is enough.
    let is_project = |account: &AccountBalance| account.account.starts_with("project:");
    let projects = accounts(session, "asc").await?.into_iter().filter(is_project);
    let others = accounts(session, "desc").await?.into_iter();
    let others = others.filter(|account| !is_project(account) && !account.account.starts_with("job:"));
    let rows = projects.chain(others).fold(Properties::new(), |rows, row| rows.add(row.account, credits(&row.balance)));
    Ok(rows.section("accounts", "All accounts"))
}

fn row(session: &Session, entry: &LedgerEntry) -> Markup {
    html! {
        tr id={ "e" (entry.index) } {
            td { (session.clock.seconds(&entry.at)) }
            td class="id wrap" { (entry.r#type) }
            td {
                @if let Some(job) = &entry.job { (id_link(session, job)) }
                @if let Some(reference) = &entry.reference { (reference) }
            }
            td class="num" { (credits(&entry.amount)) }
        }
    }
}

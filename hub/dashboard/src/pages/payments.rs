//! The single payments behind a provider's statement.

use super::ledger;
use crate::api::with_query;
use crate::components::{cli_options, empty_state, page_header};
use crate::layout::{self, Page};
use crate::links::link_to;
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::{Path, Query};
use forge_api::ledger::{Account, Statement};
use forge_api::{Problem, text};
use forge_event::{DurationMs, ProviderId};
use maud::html;
use serde::Deserialize;

const PAGE_SIZE: &str = "100";
const DAY: DurationMs = DurationMs(86_400_000);

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    /// A date in UTC. Empty for all days.
    day: String,
    /// `payable` for the credits that have left the holding period.
    account: String,
    page: String,
}

/// Returns the URL of the payments to a provider on one day.
pub fn url(provider: &str, day: &str) -> String {
    with_query(&format!("/providers/{provider}/payments"), [("day", day)])
}

/// Shows the entries of one of a provider's accounts, newest first.
pub async fn show(session: Session, Path(id): Path<String>, Query(params): Query<Params>) -> PageResult {
    let provider: ProviderId = id.parse().map_err(|_| Problem::not_found(format!("provider {id}")))?;
    // A provider may not read the payments for single results, because they would reveal its clients' jobs.
    let is_payable = params.account == "payable" || session.is_provider();
    let account = if is_payable { Account::ProviderPayable(provider) } else { Account::ProviderHeld(provider) };
    let account = account.to_string();
    let end = text::day_or_time(&params.day).map(|start| start.after(DAY).to_string()).unwrap_or_default();
    let query = [
        ("account", &*account),
        ("from", &params.day),
        ("to", &end),
        ("limit", PAGE_SIZE),
        ("page_token", &params.page),
    ];
    let statement: Statement = session.api.get(with_query("/v1/ledger/statements", query)).await?;

    let url = |account: &str, page: &str| {
        with_query(&format!("/providers/{id}/payments"), [("day", &*params.day), ("account", account), ("page", page)])
    };
    let details = html! {
        span { "Provider " (link_to(&id, &id)) }
        @if !params.day.is_empty() { span { (params.day) " (UTC)" } }
    };
    let main = html! {
        (page_header("Payments", Some(details), html! {}))
        @if session.is_provider() {
            p class="muted intro" {
                "These are the earnings that have become payable, and the payouts. The payment for each result is not \
                 listed, because it would reveal a client’s job."
            }
        } @else {
            nav class="tabs" aria-label="Accounts" {
                a href=(url("", "")) aria-current=[(!is_payable).then_some("true")] { "Earned" }
                a href=(url("payable", "")) aria-current=[is_payable.then_some("true")] { "Payable" }
            }
        }
        @if statement.entries.is_empty() {
            (empty_state("No payments", html! {}))
        } @else {
            (ledger::entry_table(&session, &statement, statement.next_page_token.as_deref().map(|page| url(&params.account, page))))
        }
    };
    let options = cli_options([("since", &*params.day), ("until", &*end)]);
    let command = format!("forge ledger statement {account}{options}");
    let tab = if session.is_provider() { "/providers" } else { "/agents" };
    let is_live = params.page.is_empty();
    Ok(layout::page(&session, Page { title: "Payments", tab, command: &command, is_live, main }).await)
}

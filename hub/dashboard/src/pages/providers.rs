//! The provider list and the provider page: earnings and payouts.

use super::{csv, files, payments};
use crate::api::with_query;
use crate::charts;
use crate::components::{Properties, label, link, page_header, pagination, table};
use crate::forms::Form;
use crate::forms::action::Action;
use crate::forms::input::Input;
use crate::layout::{self, Page};
use crate::links::{id_link, may_open};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::{Path, Query};
use forge_api::agent::Provider;
use forge_api::arguments::ungrouped;
use forge_api::books::{DailyEarnings, HeldEarnings};
use forge_api::ledger::{Payout, PayoutState};
use forge_api::readable::{credits, grouped};
use forge_api::requests::{ConfirmRequest, PayoutRequest, ReasonRequest};
use forge_api::{Problem, page};
use forge_event::Permission;
use maud::{Html, html};
use serde::Deserialize;
use std::collections::BTreeMap;

const HOLDBACK: &str = "Earnings are held for some days before they become payable, and for as long as their agent is quarantined or under review.";
const COLUMNS: [(&str, &str); 6] = [
    ("Provider", ""),
    ("Earned", "num"),
    ("Held", "num hide-sm"),
    ("Payable", "num"),
    ("Paid", "num hide-sm"),
    ("Forfeited", "num hide-md"),
];

/// Number of a provider's most recent payouts that its page lists.
const PAYOUTS_MAX: &str = "50";
const HISTORY_COLUMNS: [(&str, &str); 5] =
    [("Payout", "hide-sm"), ("Settled", ""), ("State", ""), ("Reference or reason", ""), ("Amount", "num")];

const PAGE_SIZE: &str = "50";
const HELD_COLUMNS: [(&str, &str); 3] = [("Agent", ""), ("Becomes payable", ""), ("Held", "num")];
const EARNINGS_COLUMNS: [(&str, &str); 7] = [
    ("Day (UTC)", ""),
    ("Agent", ""),
    ("Results", "num hide-sm"),
    ("Earned", "num"),
    ("Forfeited", "num hide-sm"),
    ("Released", "num hide-sm"),
    ("Paid", "num hide-sm"),
];

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    /// The page token for the table of earnings by day and agent. Empty for the first page.
    page: String,
}

/// Fetches all providers.
pub async fn by_id(session: &Session) -> Result<BTreeMap<String, Provider>, Problem> {
    let providers: Vec<Provider> = session.api.all("/v1/providers").await?;
    Ok(providers.into_iter().map(|provider| (provider.id.clone(), provider)).collect())
}

/// Returns the provider's credits in the order of [`COLUMNS`], with the label and class of each column.
fn amounts(provider: &Provider) -> impl Iterator<Item = ((&'static str, &'static str), String)> {
    let Provider { earned, held, payable, paid, forfeited, .. } = provider;
    COLUMNS.into_iter().skip(1).zip([earned, held, payable, paid, forfeited].map(|amount| credits(amount)))
}

/// Appends rows with the provider's earned, held, payable, paid and forfeited credits to `rows`.
pub fn earnings(rows: Properties, provider: &Provider) -> Properties {
    amounts(provider).fold(rows, |rows, ((name, _), amount)| rows.add(name, amount))
}

/// Lists the providers' earnings and pending payouts. A provider's key gets that provider's page instead.
pub async fn list(session: Session) -> PageResult {
    if let Some(own) = session.key.provider.clone() {
        return show(session, Path(own), Query(Params::default())).await;
    }
    let providers = by_id(&session).await?;
    let payouts: Vec<Payout> = session.api.all("/v1/payouts?state=pending&order=asc").await?;
    let rows = providers.values().map(|provider| {
        html! {
            tr #(provider.id) {
                th scope="row" {
                    a href={ "/providers/" (provider.id) } { (provider.name) } " " span class="muted" { (id_link(&provider.id)) }
                }
                @for ((_, class), amount) in amounts(provider) { td class=(class) { (amount) } }
            }
        }
    });
    let details = html! { "Providers own agents and earn credits for their results. " (HOLDBACK) };
    let main = html! {
        (page_header("Providers", Some(details), html! {}))
        @if !payouts.is_empty() {
            section #payouts {
                h2 { "Pending payouts" }
                @for payout in &payouts {
                    @let name = providers.get(&payout.provider).map_or(&payout.provider, |provider| &provider.name);
                    (pending_payout(&session, payout, name))
                }
            }
        }
        section #providers { h2 { "Earnings" } (table(&COLUMNS, rows)) }
    };
    let command = "forge provider list";
    Ok(layout::page(&session, Page { title: "Providers", tab: "/agents", command, is_live: true, main }).await)
}

/// Shows a provider's page: its earnings, the earnings that are not payable yet, and its payouts.
pub async fn show(session: Session, Path(id): Path<String>, Query(params): Query<Params>) -> PageResult {
    let provider: Provider = session.api.get(format!("/v1/providers/{id}")).await?;
    let payouts_path = with_query("/v1/payouts", [("provider", &*id), ("limit", PAYOUTS_MAX)]);
    let recent = session.api.get::<page::Page<Payout>>(payouts_path).await?.data;
    let (pending, history): (Vec<_>, Vec<_>) = recent.iter().partition(|payout| payout.state == PayoutState::Pending);
    let details = html! {
        (id_link(&id))
        (link(&format!("/agents?provider={id}"), "View agents"))
        @let payments = payments::url(&id, "");
        @if may_open(&session, &payments) { (link(&payments, "View payments")) }
        @if session.has_receipts() { a href={ "/providers/" (id) "/receipt" } download { "Download receipt" } }
    };
    let main = html! {
        (page_header(&provider.name, Some(details), html! {}))
        (earnings(Properties::new(), &provider).stats())
        section #payout {
            h2 { "Payout" }
            p class="muted" { (HOLDBACK) }
            @for payout in &pending { (pending_payout(&session, payout, &provider.name)) }
            @if pending.is_empty() { (request_form(&session, &provider)) }
        }
        (held(&session, &provider.id).await?)
        (statement(&session, &provider.id, &params).await?)
        @if !history.is_empty() {
            section #history {
                h2 { "Payout history" }
                (table(&HISTORY_COLUMNS, history.iter().map(|payout| settled_payout(&session, payout))))
            }
        }
    };
    let title = format!("Provider {id}");
    let command = format!("forge ledger earnings {id}");
    let tab = if session.is_provider() { "/providers" } else { "/agents" };
    Ok(layout::page(&session, Page { title: &title, tab, command: &command, is_live: params.page.is_empty(), main })
        .await)
}

/// Renders the table of a provider's held earnings, which are not payable yet, with when each amount becomes payable.
/// Renders nothing if there are none.
async fn held(session: &Session, id: &str) -> Result<Html, Problem> {
    let page: page::Page<HeldEarnings> = session.api.get(format!("/v1/providers/{id}/held?limit={PAGE_SIZE}")).await?;
    let rows = page.data.iter().map(|row| {
        html! {
            tr {
                td { (agent_name(row.agent.as_deref(), row.host.as_deref())) }
                td class="wrap" { (row.payable_when()) }
                td class="num" { (credits(&row.amount)) }
            }
        }
    });
    Ok(html! {
        @if !page.data.is_empty() {
            section #held {
                (heading_with_download("Held", &format!("/providers/{id}/held.csv")))
                (table(&HELD_COLUMNS, rows))
                @if page.next_page_token.is_some() { p class="muted" { "Only the first rows are shown. The CSV file \
                    has all of them." } }
            }
        }
    })
}

/// Renders a chart of the earnings, and one page of them by day and agent.
async fn statement(session: &Session, id: &str, params: &Params) -> Result<Html, Problem> {
    let path = format!("/v1/providers/{id}/earnings");
    let days: page::Page<DailyEarnings> = session.api.get(format!("{path}?by=day&limit={}", charts::DAYS)).await?;
    let query = [("limit", PAGE_SIZE), ("page_token", &params.page)];
    let page: page::Page<DailyEarnings> = session.api.get(with_query(&path, query)).await?;
    let rows = page.data.iter().map(|row| {
        html! {
            tr {
                td class="nowrap" { (link(&payments::url(id, &row.day), &row.day)) }
                td class="wrap" {
                    (agent_name(row.agent.as_deref(), row.host.as_deref()))
                    @if !row.deductions.is_empty() { p class="muted small" { (row.notes()) } }
                }
                td class="num hide-sm" { (grouped(row.results)) }
                td class="num" { (credits(&row.earned)) }
                @for amount in [&row.forfeited, &row.released, &row.paid] { td class="num hide-sm" { (credits(amount)) } }
            }
        }
    });
    let next_url =
        page.next_page_token.as_deref().map(|token| with_query(&format!("/providers/{id}"), [("page", token)]));
    Ok(html! {
        @if !page.data.is_empty() {
            section #earnings {
                (charts::daily_credits("Earnings", &session.clock, days.data.iter().map(|row| (&*row.day, &*row.earned))))
            }
            section #statement {
                (heading_with_download("Statement", &format!("/providers/{id}/earnings.csv")))
                (table(&EARNINGS_COLUMNS, rows))
                (pagination(page.data.len(), None, "row", next_url))
            }
        }
    })
}

fn heading_with_download(heading: &str, url: &str) -> Html {
    html! { div class="row between" { h2 { (heading) } a href=(url) download { "Download CSV" } } }
}

/// Renders the agent in a row of earnings. A row without an `agent` covers all agents.
fn agent_name(agent: Option<&str>, host: Option<&str>) -> Html {
    html! {
        @match agent {
            Some(id) => { @if let Some(host) = host { (host) " " } (id_link(id)) }
            None => { span class="muted" { "All agents" } }
        }
    }
}

pub async fn download_earnings(session: Session, Path(id): Path<String>) -> PageResult {
    let path = format!("/v1/providers/{id}/earnings?limit={}", csv::PAGE_SIZE);
    let rows = |rows: Vec<DailyEarnings>| rows.iter().map(DailyEarnings::csv_row).collect();
    Ok(files::csv("earnings.csv", csv::of_list(session.api, path, DailyEarnings::CSV_HEADING.into(), rows).await?))
}

pub async fn download_held(session: Session, Path(id): Path<String>) -> PageResult {
    let path = format!("/v1/providers/{id}/held?limit={}", csv::PAGE_SIZE);
    let rows = |rows: Vec<HeldEarnings>| rows.iter().map(HeldEarnings::csv_row).collect();
    Ok(files::csv("held.csv", csv::of_list(session.api, path, HeldEarnings::CSV_HEADING.into(), rows).await?))
}

fn settled_payout(session: &Session, payout: &Payout) -> Html {
    html! {
        tr #(payout.id) {
            td class="id hide-sm" { (payout.id) }
            td class="nowrap" { @if let Some(at) = &payout.settled_at { (session.clock.minutes(at)) } }
            td { (label(payout.state.name())) }
            td class="wrap" { @if let Some(text) = payout.reference.as_ref().or(payout.reason.as_ref()) { (text) } }
            td class="num" { (credits(&payout.amount)) }
        }
    }
}

/// Renders the form that requests a payout, if there are payable credits and the user may request them.
fn request_form(session: &Session, provider: &Provider) -> Html {
    let may_request = session.may_change(Permission::ManageAgents);
    html! {
        @if may_request && provider.payable.parse().is_ok_and(|payable: f64| payable > 0.0) {
            (Action::new(format!("/providers/{}/payouts", provider.id))
                .input(Input::text("amount", "Amount").required(), &provider.payable)
                .form(session, "Request payout", "primary"))
            p class="muted small" { "An operator makes the payment outside the hub and confirms it here." }
        }
    }
}

/// Renders a payout request, with the operator's actions.
fn pending_payout(session: &Session, payout: &Payout, provider_name: &str) -> Html {
    let action = |verb: &str, button: &str, description: &str, field: &str, label: &str| {
        Action::new(format!("/payouts/{}/{verb}", payout.id))
            .hidden("provider", &payout.provider)
            .note(description)
            .input(Input::text(field, label).required(), "")
            .menu(session, button, &format!("{button} payout"), "")
    };
    html! {
        div class="row between payout" id=(payout.id) {
            p {
                a href={ "/providers/" (payout.provider) } { (provider_name) }
                " requested " strong { (credits(&payout.amount)) " credits" } " "
                span class="muted" { (session.clock.minutes(&payout.requested_at)) }
            }
            @if session.may_change(Permission::OperateCluster) {
                div class="row" {
                    (action("confirm", "Confirm", "Mark the payout as paid.", "reference", "Payment reference"))
                    (action("return", "Return", "Decline the payout. The provider keeps the credits.", "reason", "Reason"))
                }
            }
        }
    }
}

pub async fn request_payout(session: Session, Path(id): Path<String>, form: Form) -> PageResult {
    let request = PayoutRequest { amount: ungrouped(form.get("amount")) };
    session.post_and_redirect(&format!("/v1/providers/{id}/payouts"), &request, &format!("/providers/{id}")).await
}

/// Settles a provider's payout request: `confirm` marks it as paid, and `return` declines it.
pub async fn settle_payout(session: Session, Path((id, verb)): Path<(String, String)>, form: Form) -> PageResult {
    // The provider's ID becomes part of the redirect's URL, so drop anything that could change the path.
    let provider: String = form.get("provider").chars().filter(char::is_ascii_alphanumeric).collect();
    let path = format!("/v1/payouts/{id}/{verb}");
    let next = format!("/providers/{provider}");
    match &*verb {
        "confirm" => {
            session.post_and_redirect(&path, &ConfirmRequest { reference: form.get("reference").into() }, &next).await
        }
        "return" => session.post_and_redirect(&path, &ReasonRequest { reason: form.non_empty("reason") }, &next).await,
        _ => Err(Problem::not_found(format!("action {verb}")).into()),
    }
}

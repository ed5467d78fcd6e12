//! The provider list and the provider page: earnings and payouts.

use crate::api::with_query;
use crate::components::{Properties, confirmation, label, link, page_header, table};
use crate::form::Form;
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::Path;
use forge_api::agent::Provider;
use forge_api::ledger::{Payout, PayoutState};
use forge_api::readable::credits;
use forge_api::requests::{ConfirmRequest, PayoutRequest, ReasonRequest};
use forge_api::{Problem, page};
use forge_event::Permission;
use maud::{Markup, html};
use std::collections::BTreeMap;

const HOLDBACK: &str = "Held credits become payable once two later results from the same agent are confirmed, or after one to two days unless the agent is quarantined.";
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

/// Appends the provider's credits to `rows`.
pub fn earnings(rows: Properties, provider: &Provider) -> Properties {
    amounts(provider).fold(rows, |rows, ((name, _), amount)| rows.add(name, amount))
}

/// Lists the providers' earnings and pending payouts. A provider's key gets that provider's page instead.
pub async fn list(session: Session) -> PageResult {
    if let Some(own) = session.key.provider.clone() {
        return show(session, Path(own)).await;
    }
    let providers = by_id(&session).await?;
    let payouts: Vec<Payout> = session.api.all("/v1/payouts?state=pending&order=asc").await?;
    let rows = providers.values().map(|provider| {
        html! {
            tr #(provider.id) {
                th scope="row" {
                    a href={ "/providers/" (provider.id) } {
                        (provider.name) } " " span class="id muted" { (provider.id)
                    }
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
    Ok(layout::page(&session, Page { title: "Providers", tab: "/agents", command, is_live: true, main }))
}

pub async fn show(session: Session, Path(id): Path<String>) -> PageResult {
    let provider: Provider = session.api.get(format!("/v1/providers/{id}")).await?;
    let payouts_path = with_query("/v1/payouts", [("provider", &*id), ("limit", PAYOUTS_MAX)]);
    let recent = session.api.get::<page::Page<Payout>>(payouts_path).await?.data;
    let (pending, history): (Vec<_>, Vec<_>) = recent.iter().partition(|payout| payout.state == PayoutState::Pending);
    let details = html! {
        span class="id" { (id) }
        (link(&format!("/agents?provider={id}"), "View agents"))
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
        @if !history.is_empty() {
            section #history {
                h2 { "Payout history" }
                (table(&HISTORY_COLUMNS, history.iter().map(|payout| settled_payout(&session, payout))))
            }
        }
    };
    let title = format!("Provider {id}");
    let command = format!("forge provider list {id}");
    let tab = if session.is_provider() { "/providers" } else { "/agents" };
    Ok(layout::page(&session, Page { title: &title, tab, command: &command, is_live: true, main }))
}

fn settled_payout(session: &Session, payout: &Payout) -> Markup {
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
fn request_form(session: &Session, provider: &Provider) -> Markup {
    let may_request = session.may_change(Permission::ManageAgents);
    html! {
        @if may_request && provider.payable.parse().is_ok_and(|payable: f64| payable > 0.0) {
            form class="form" method="post" action={ "/providers/" (provider.id) "/payouts" } {
                label { "Amount" input name="amount" value=(provider.payable) required inputmode="decimal"; }
                button class="primary" { "Request payout" }
            }
            p class="muted small" { "An operator makes the payment outside the hub and confirms it here." }
        }
    }
}

/// Renders a payout request, with the operator's actions.
fn pending_payout(session: &Session, payout: &Payout, provider_name: &str) -> Markup {
    let action = |verb: &str, button: &str, description: &str, field: &str, label: &str| {
        let content = html! {
            input type="hidden" name="provider" value=(payout.provider);
            p { (description) }
            label { (label) input name=(field) required; }
            button { (button) " payout" }
        };
        confirmation(button, "", &format!("/payouts/{}/{verb}", payout.id), content)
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
                    (action("return", "Return", "Decline it. The provider keeps the credits.", "reason", "Reason"))
                }
            }
        }
    }
}

pub async fn request_payout(session: Session, Path(id): Path<String>, form: Form) -> PageResult {
    let request = PayoutRequest { amount: form.get("amount").into() };
    session.post_and_redirect(&format!("/v1/providers/{id}/payouts"), &request, &format!("/providers/{id}")).await
}

/// Confirms or returns a payout.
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

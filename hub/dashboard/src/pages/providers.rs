//! Who is paid: what the owners of agents earned, and the payouts they ask for.

use super::agents::providers;
use super::events;
use crate::api::with_query;
use crate::components::{Properties, table_head};
use crate::layout::{self, Page};
use crate::login::{field, form};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect};
use forge_api::Problem;
use forge_api::agent::Provider;
use forge_api::event::CloudEvent;
use forge_api::ledger::Payout;
use forge_api::page;
use forge_api::readable::{counted, credits};
use maud::{Markup, html};
use serde_json::json;

/// Earnings that can still be lost, and when they no longer can.
const PENDING: &str = "Pending credits can be paid out once two later results of the same agent are confirmed, or after \
    two days at most.";

pub async fn show(session: Session) -> PageResult {
    let providers = providers(&session).await?;
    let payouts: Vec<Payout> = session.api.all("/v1/payouts").await?;
    let main = html! {
        div class="page-header" {
            div {
                h1 {
                    @match payouts.len() as u64 {
                        0 => "No provider waits for a payout",
                        1 => "One provider waits for a payout",
                        count => { (counted(count, "provider")) " wait for a payout" }
                    }
                }
                p class="muted" { "Providers own agents, and earn credits for what these compute. " (PENDING) }
            }
        }
        @if !payouts.is_empty() {
            section #payouts {
                h2 { "Payouts" }
                @for payout in &payouts {
                    @let name = providers.get(&payout.provider).map_or(&*payout.provider, |provider| &provider.name);
                    (open_payout(&session, payout, name))
                }
            }
        }
        section #providers {
            h2 { "All providers" }
            div class="scroll" {
                table {
                    (table_head(&[
                        ("Provider", ""),
                        ("Earned", "num"),
                        ("Pending", "num hide-sm"),
                        ("Payable", "num"),
                        ("Paid", "num hide-sm"),
                        ("Taken back", "num hide-md"),
                    ]))
                    tbody {
                        @for provider in providers.values() {
                            tr #(provider.id) {
                                th scope="row" {
                                    a href={ "/providers/" (provider.id) } { (provider.name) }
                                    " "
                                    span class="id muted" { (provider.id) }
                                }
                                td class="num" { (credits(&provider.earned)) }
                                td class="num hide-sm" { (credits(&provider.held)) }
                                td class="num" { (credits(&provider.payable)) }
                                td class="num hide-sm" { (credits(&provider.paid)) }
                                td class="num hide-md" { (credits(&provider.clawed_back)) }
                            }
                        }
                    }
                }
            }
        }
    };
    Ok(layout::page(
        &session,
        Page { title: "Providers", tab: "/agents", command: "forge provider list", is_live: true, main },
    ))
}

/// One provider: what it earned, and its payouts.
pub async fn one(mut session: Session, Path(id): Path<String>) -> PageResult {
    let provider: Provider = session.api.get(format!("/v1/providers/{id}")).await?;
    let payouts: Vec<Payout> = session.api.all("/v1/payouts").await?;
    let open: Vec<&Payout> = payouts.iter().filter(|payout| payout.provider == id).collect();
    // Events of providers belong to no project.
    session.api.project = None;
    let history = [("subject", &*id), ("type", "payout.*"), ("order", "desc"), ("limit", "50")];
    let history: Option<page::Page<CloudEvent>> = match session.may(&["audit:read", "cluster:admin"]) {
        true => session.api.get_if_allowed(with_query("/v1/events", history)).await?,
        false => None,
    };
    let amounts = Properties::new()
        .add("Earned", credits(&provider.earned))
        .add("Pending", credits(&provider.held))
        .add("Payable", credits(&provider.payable))
        .add("Paid", credits(&provider.paid))
        .add("Taken back", credits(&provider.clawed_back));
    let main = html! {
        div class="page-header" {
            div {
                h1 { (provider.name) " earned " (credits(&provider.earned)) " credits" }
                p class="muted" {
                    a href={ "/agents?provider=" (id) } { "Its agents" }
                    " earned them by results that the hub accepted."
                }
            }
        }
        div class="with-sidebar" {
            div {
                section #payout {
                    h2 { "Payout" }
                    @for payout in &open { (open_payout(&session, payout, &provider.name)) }
                    @if open.is_empty() { (request_form(&session, &provider)) }
                }
                @if let Some(history) = history.filter(|history| !history.data.is_empty()) {
                    section #history {
                        h2 { "What happened" }
                        (events::table(&session, &history.data))
                    }
                }
            }
            div {
                section #earnings {
                    h2 { "Credits" }
                    (amounts)
                    p class="muted small" { (PENDING) }
                }
            }
        }
    };
    let (title, command) = (format!("Provider {id}"), format!("forge provider show {id}"));
    Ok(layout::page(&session, Page { title: &title, tab: "/agents", command: &command, is_live: true, main }))
}

fn request_form(session: &Session, provider: &Provider) -> Markup {
    let has_some = provider.payable.parse().is_ok_and(|payable: f64| payable > 0.0);
    html! {
        @if !has_some {
            p class="muted" { "Nothing can be paid out yet." }
        } @else if session.may_change("agents:admin") {
            form class="form" method="post" action={ "/providers/" (provider.id) "/payouts" } {
                label {
                    "Credits"
                    input name="amount" value=(provider.payable) required inputmode="decimal";
                }
                button class="primary" { "Ask for a payout" }
            }
            p class="muted small" { "An operator pays you outside of the hub, and notes it here." }
        } @else {
            p { (credits(&provider.payable)) " credits can be paid out." }
        }
    }
}

/// A payout that nobody has decided on, with what an operator can do.
fn open_payout(session: &Session, payout: &Payout, name: &str) -> Markup {
    let action = |verb: &str, title: &str, meaning: &str, input: &str, label: &str| {
        html! {
            details class="menu" {
                summary class="btn" { (title) "…" }
                form method="post" action={ "/payouts/" (payout.id) "/" (verb) } {
                    input type="hidden" name="provider" value=(payout.provider);
                    p { (meaning) }
                    label {
                        (label)
                        input name=(input) required;
                    }
                    button { (title) }
                }
            }
        }
    };
    html! {
        div class="row between" id=(payout.id) {
            p {
                a href={ "/providers/" (payout.provider) } { (name) }
                " asked for "
                strong { (credits(&payout.amount)) " credits" }
                " "
                span class="muted" { (session.clock.at(&payout.requested_at)) }
            }
            @if session.may_change("cluster:admin") {
                div class="row" {
                    (action("confirm", "Paid", "You paid it outside of the hub.", "reference", "Your name for the payment"))
                    (action("return", "Refuse", "The provider keeps the credits, and can ask again.", "reason", "Reason"))
                }
            }
        }
    }
}

/// Asks for a payout, and shows the provider again.
pub async fn request(session: Session, Path(id): Path<String>, body: Body) -> PageResult {
    let form = form(body).await?;
    let body = json!({"amount": field(&form, "amount")});
    session.api.post(format!("/v1/providers/{id}/payouts"), &body, None).await?;
    Ok(Redirect::to(&format!("/providers/{id}")).into_response())
}

/// Notes that a payout was paid or refused, and shows its provider.
pub async fn end(session: Session, Path((id, verb)): Path<(String, String)>, body: Body) -> PageResult {
    let form = form(body).await?;
    let body = match &*verb {
        "confirm" => json!({"reference": field(&form, "reference")}),
        "return" => json!({"reason": field(&form, "reason")}),
        _ => return Err(Problem::not_found(format!("action {verb}")).into()),
    };
    session.api.post(format!("/v1/payouts/{id}/{verb}"), &body, None).await?;
    // The id of a provider is a word.
    let provider: String = field(&form, "provider").chars().filter(char::is_ascii_alphanumeric).collect();
    Ok(Redirect::to(&format!("/providers/{provider}")).into_response())
}

//! The nodes of the cluster: who leads, who lags, and what may fail.

use crate::api::with_query;
use crate::components::{Properties, link, word};
use crate::layout::{self, Page};
use crate::login::{field, form};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::agent::NodeInvite;
use forge_api::cluster::{Cluster, Member};
use forge_api::readable::{bytes, counted};
use forge_api::summary::grouped;
use maud::{Markup, html};
use serde_json::json;

/// States of a node with their words and shapes.
const STATES: [(&str, &str, &str); 4] = [
    ("healthy", "Well", "ok"),
    ("lagging", "Behind", "warn"),
    ("lost", "Does not answer", "error"),
    ("unknown", "Unknown", ""),
];

pub async fn show(session: Session) -> PageResult {
    if session.past.is_some() {
        return Ok(without_past(&session));
    }
    let cluster: Cluster = session.api.get("/v1/cluster").await?;
    let is_admin = session.may(&["cluster:admin"]);
    let id: String = cluster.id.chars().take(12).collect();
    let log = Properties::new()
        .add("Events", grouped(cluster.committed))
        .add("Term", grouped(cluster.term))
        .add("Cluster", format!("{id}…"));
    let main = html! {
        div class="page-header" {
            div {
                h1 { (headline(&cluster)) }
                p class="muted" { (resilience(&cluster)) }
            }
            @if is_admin {
                form method="post" action="/cluster/invite" {
                    button { "Add a node…" }
                }
            }
        }
        section #nodes { (nodes(&session, &cluster, is_admin)) }
        div class="two-columns" {
            section #log {
                h2 { "The log" }
                (log)
                p class="muted small" { "The term counts elections. Every node has the whole log." }
            }
            (history())
        }
    };
    Ok(layout::page(
        &session,
        Page { title: "Cluster", tab: "/cluster", command: "forge cluster status", is_live: true, main },
    ))
}

/// What the page of the past says instead.
fn without_past(session: &Session) -> Response {
    let main = html! {
        div class="page-header" {
            div {
                h1 { "Nobody knows how the nodes were then" }
                p class="muted" { "Which nodes answer, and how fast, is not in the log. It has their changes:" }
            }
        }
        (history())
    };
    layout::page(
        session,
        Page {
            title: "Cluster",
            tab: "/cluster",
            command: "forge log tail --no-follow --type node.*",
            is_live: false,
            main,
        },
    )
}

/// Leads to the events about nodes.
fn history() -> Markup {
    html! {
        section #history {
            h2 { "What happened" }
            p { (link(&with_query("/log", [("type", "leader.started")]), "When the leader changed")) }
            p { (link(&with_query("/log", [("type", "node.*")]), "When nodes joined, left or were lost")) }
        }
    }
}

fn headline(cluster: &Cluster) -> String {
    let nodes = counted(cluster.members.len() as u64, "node");
    match &cluster.leader {
        Some(leader) => format!("{nodes}, {leader} leads"),
        None => format!("{nodes} without a leader"),
    }
}

/// What the cluster survives.
fn resilience(cluster: &Cluster) -> String {
    match (&cluster.leader, cluster.quorum.failure_tolerance) {
        (None, _) => "Nothing new is accepted until a majority of the nodes answers. Nothing is lost.".into(),
        (_, 0) if cluster.members.len() == 1 => {
            "There is no other node: if this one stops, the cluster stops. Three nodes survive the loss of one.".into()
        }
        (_, 0) => "No further node may fail.".into(),
        (_, 1) => "One node may fail, and everything goes on.".into(),
        (_, count) => format!("{count} nodes may fail, and everything goes on."),
    }
}

fn nodes(session: &Session, cluster: &Cluster, is_admin: bool) -> Markup {
    html! {
        div class="scroll" {
            table {
                thead {
                    tr {
                        th scope="col" { "Node" }
                        th scope="col" { "State" }
                        th scope="col" { "Role" }
                        th scope="col" class="hide-sm" { "Address" }
                        th scope="col" class="num" { "Behind" }
                        th scope="col" class="num hide-sm" { "Round trip" }
                        th scope="col" class="num hide-sm" { "Disk left" }
                        th scope="col" class="hide-md" { "Version" }
                        @if is_admin && cluster.members.len() > 1 {
                            th scope="col" {
                                span class="sr-only" { "Action" }
                            }
                        }
                    }
                }
                tbody {
                    @for member in &cluster.members { (node(session, cluster, member, is_admin)) }
                }
            }
        }
    }
}

fn node(session: &Session, cluster: &Cluster, member: &Member, is_admin: bool) -> Markup {
    let lag = match member.lag {
        None => "–".into(),
        Some(1) => "1 entry".into(),
        Some(lag) => format!("{} entries", grouped(lag)),
    };
    let may_lead = member.role.name() == "follower" && member.state.name() == "healthy";
    html! {
        tr #(member.id) {
            th scope="row" {
                (member.id)
                @if member.id == session.version.node {
                    small { "this page" }
                }
            }
            td {
                (word(&STATES, member.state.name()))
            }
            td {
                (member.role)
                @if !member.voter && member.role.name() == "follower" {
                    small { "in reserve" }
                }
            }
            td class="id muted hide-sm" { (member.addr) }
            td class="num" {
                (lag)
            }
            td class="num hide-sm" { (member.rtt_ms.map_or_else(|| "–".into(), |ms| format!("{ms:.1} ms"))) }
            td class="num hide-sm" { (member.disk_free.map_or_else(|| "–".into(), bytes)) }
            td class="muted hide-md" { (member.version.as_deref().unwrap_or("–")) }
            @if is_admin && cluster.members.len() > 1 {
                td class="num" {
                    @if may_lead {
                        form method="post" action="/cluster/leader" {
                            input type="hidden" name="node" value=(member.id);
                            button class="link" { "Make it the leader" }
                        }
                    }
                }
            }
        }
    }
}

/// Hands the leadership over, and shows the cluster again.
pub async fn transfer(session: Session, body: Body) -> PageResult {
    let form = form(body).await?;
    session.api.post("/v1/cluster/leader/transfer", &json!({"node": field(&form, "node")}), None).await?;
    Ok(Redirect::to("/cluster").into_response())
}

/// Shows a token that admits one node.
pub async fn invite(session: Session) -> PageResult {
    let invite = session.api.post("/v1/cluster/members", &json!({}), None).await?;
    let invite: NodeInvite =
        serde_json::from_value(invite).unwrap_or(NodeInvite { token: None, expires_at: String::new() });
    let token = invite.token.unwrap_or_default();
    let main = html! {
        div class="page-header" {
            h1 { "Add a node" }
        }
        p class="muted" {
            "Run this on the new machine. The token works once, until "
            (session.clock.at(&invite.expires_at))
            ", and is not shown again."
        }
        pre tabindex="0" { "forge hub init --data hub --join " (token) "\nforge hub run --data hub" }
        p {
            a class="btn" href="/cluster" { "Back to the cluster" }
        }
    };
    Ok(layout::page(
        &session,
        Page { title: "Add a node", tab: "/cluster", command: "forge cluster add", is_live: false, main },
    ))
}

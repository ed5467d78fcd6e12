//! The cluster page: leader, fault tolerance, node health and latency.

use super::latency;
use crate::api::with_query;
use crate::components::{MISSING, Properties, empty_state, label, link, page_header, status, table};
use crate::forms::Form;
use crate::forms::action::Action;
use crate::layout::{self, Page};
use crate::links::id_link;
use crate::security::PageResult;
use crate::session::Session;
use forge_api::agent::NodeInvite;
use forge_api::cluster::{Cluster, Member, MemberRole, MemberState};
use forge_api::cluster::{Damage, MemberFiles};
use forge_api::readable;
use forge_api::readable::{bytes, counted, grouped};
use forge_api::requests::{InviteRequest, TransferRequest};
use forge_event::Permission;
use maud::{Html, html};

const COLUMNS: [(&str, &str); 9] = [
    ("Node", ""),
    ("State", ""),
    ("Role", ""),
    ("Address", "hide-sm"),
    ("Lag", "num"),
    ("Files", "num"),
    ("RTT (ms)", "hide-sm"),
    ("Free disk", "num hide-sm"),
    ("Version", "hide-md"),
];

pub async fn show(session: Session) -> PageResult {
    if session.past.is_some() {
        let main = html! {
            (page_header("Cluster", Some(event_links(&session)), html! {}))
            (empty_state("No historical data", html! {
                p class="muted" { "The log records leader and membership changes, but not node health." }
            }))
        };
        let command = "forge audit events --type node.*";
        return Ok(
            layout::page(&session, Page { title: "Cluster", tab: "/cluster", command, is_live: false, main }).await
        );
    }
    let cluster: Cluster = session.api.get("/v1/cluster").await?;
    let is_admin = session.may(Permission::OperateCluster);
    let stats = Properties::new()
        .add("Nodes", cluster.members.len())
        .add("Leader", cluster.leader.as_deref().unwrap_or("None"))
        .add("Fault tolerance", counted(cluster.quorum.failure_tolerance, "node"))
        .add("Raft term", grouped(cluster.term))
        .add("Committed events", grouped(cluster.committed));
    let details = html! {
        span class="id" title=(cluster.id) { (cluster.id.chars().take(12).collect::<String>()) }
        (event_links(&session))
    };
    let actions = html! { @if is_admin { (Action::new("/cluster/invite").form(&session, "Add node…", "")) } };
    let has_actions_column = is_admin && cluster.members.len() > 1;
    let mut columns = COLUMNS.to_vec();
    if has_actions_column {
        columns.push(("Actions", "num"));
    }
    let main = html! {
        (page_header("Cluster", Some(details), actions))
        (stats.stats())
        @if let Some(problem) = cluster.rules.problem() {
            section #rules { h2 { "Internal error" } p { (problem) } }
        }
        @if !cluster.warnings.is_empty() {
            section #warnings { h2 { "Warnings" } @for warning in &cluster.warnings { p { (warning) "." } } }
        }
        section #nodes {
            h2 { "Nodes" }
            @if cluster.leader.is_none() {
                p class="muted" { "Writes are rejected until a majority of the nodes is reachable." }
            } @else if cluster.members.len() == 1 {
                p class="muted" { "A single node has no redundancy. Run three nodes to tolerate the loss of one." }
            }
            (table(&columns, cluster.members.iter().map(|member| row(&session, member, has_actions_column))))
            @for member in &cluster.members {
                @if let Some(problem) = member.files.as_ref().and_then(MemberFiles::problem) {
                    p { "Node " (member.id) " " (problem) "." }
                }
            }
        }
        @if let Some(damage) = cluster.damage.as_ref().filter(|damage| damage.blobs > 0) { (lost_files(damage)) }
        (latency::section(&session).await?)
    };
    let command = "forge cluster status";
    Ok(layout::page(&session, Page { title: "Cluster", tab: "/cluster", command, is_live: true, main }).await)
}

/// Lists the files of which no node has an intact copy, with the jobs that they affect.
fn lost_files(damage: &Damage) -> Html {
    let rows = damage.lost.iter().map(|blob| {
        html! {
            tr {
                th scope="row" { (blob.name.as_deref().unwrap_or("Unnamed")) }
                td { @for job in &blob.jobs { (id_link(job)) " " } }
                td class="id muted hide-sm" title=(blob.digest) { (readable::digest(&blob.digest).unwrap_or_default()) }
                td class="num" { (bytes(blob.bytes)) }
            }
        }
    });
    html! {
        section #lost {
            h2 { "Lost files" }
            p { "No node has an intact copy of " (counted(damage.blobs, "file")) ". If a file is an input, upload it \
                again. If it is an output, run its job again." }
            (table(&[("File", ""), ("Jobs", ""), ("Digest", "hide-sm"), ("Size", "num")], rows))
        }
    }
}

fn event_links(session: &Session) -> Html {
    if !session.may(Permission::ReadLog) {
        return html! {};
    }
    html! {
        (link(&with_query("/log", [("type", "leader.started")]), "Leader changes"))
        (link(&with_query("/log", [("type", "node.*")]), "Membership changes"))
    }
}

/// Renders a node's row. With `has_actions`, it ends in a cell that can make a healthy follower the leader.
fn row(session: &Session, member: &Member, has_actions: bool) -> Html {
    let is_follower = member.role == MemberRole::Follower;
    html! {
        tr #(member.id) {
            th scope="row" { (member.id) @if member.id == session.version.node { small { "this node" } } }
            td { (status(member.state.name())) }
            td { (label(member.role.name())) }
            td class="id muted hide-sm" { (member.addr) }
            td class="num" title="Raft log entries behind the leader" { (member.lag.map_or(MISSING.into(), grouped)) }
            td class="num" { (member.files.as_ref().map_or(MISSING.into(), MemberFiles::progress)) }
            td class="hide-sm" { (member.round_trips().unwrap_or(MISSING.into())) }
            td class="num hide-sm" { (member.disk_free_bytes.map_or(MISSING.into(), bytes)) }
            td class="muted hide-md" { (member.version.as_deref().unwrap_or(MISSING)) }
            @if has_actions {
                td class="num" {
                    @if is_follower && member.state == MemberState::Healthy {
                        (Action::new("/cluster/leader").variant(&member.id).hidden("node", &member.id).form(session, "Make leader", "link"))
                    }
                }
            }
        }
    }
}

/// Transfers leadership to another node.
pub async fn transfer(session: Session, form: Form) -> PageResult {
    let request = TransferRequest { node: form.get("node").into() };
    session.post_and_redirect("/v1/cluster/leader/transfer", &request, "/cluster").await
}

/// Creates a join token and shows how to use it.
pub async fn invite(session: Session) -> PageResult {
    let invite: NodeInvite = session.api.post("/v1/cluster/members", &InviteRequest { ttl: None }, None).await?;
    let main = html! {
        (page_header("Add node", Some(link("/cluster", "Back to cluster")), html! {}))
        section {
            p {
                "Run these commands on the new machine. The token is single-use, expires at "
                (session.clock.minutes(&invite.expires_at))
                " and will not be shown again."
            }
            pre class="copy" tabindex="0" {
                "forge hub init --data hub --join " (invite.token.unwrap_or_default()) "\nforge hub start --data hub"
            }
        }
    };
    let command = "forge invite --node";
    Ok(layout::page(&session, Page { title: "Add node", tab: "/cluster", command, is_live: false, main }).await)
}

//! `forge cluster …`

use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, NONE, column, field, text, wide, with_symbol};
use crate::terminal::progress::Progress;
use crate::terminal::prompt::confirm;
use clap::Subcommand;
use forge_api::Code;
use forge_api::agent::NodeInvite;
use forge_api::cluster::LostBlob;
use forge_api::cluster::MemberFiles;
use forge_api::cluster::{Cluster, Leadership, Member, MemberRole, NodeRemoval};
use forge_api::readable::{bytes, counted};
use forge_api::requests::{InviteRequest, TransferRequest};
use forge_api::retention::{Retention, RetentionRequest};
use forge_client::{Body, Request, path};
use forge_protocol::token::Token;
use std::net::IpAddr;
use std::time::Duration;

/// How long `status` waits for a leader election before falling back to one node's view.
const LEADER_WAIT: Duration = Duration::from_secs(3);

/// The pause between two looks at a removal that waits for files.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub const HELP: &str = "\
Common tasks:
  Add a node       forge cluster add              prints a join token; then, on the new machine:
                   forge hub init --data DIR --join TOKEN && forge hub run --data DIR
                   It votes once it has the log and all files. The number of voters is
                   kept odd, so a second node remains a standby until a third joins.
  Remove a node    forge cluster remove NODE      it hands over its files and shuts down
  Replace a node   forge cluster replace NODE     removes a lost node and prints a join token
  Move leadership  forge cluster transfer NODE    a leader also does this when it shuts down
  Recover quorum   forge hub recover --help       after a majority of nodes is permanently lost
  Back up          forge backup create DIR        while the cluster runs";

#[derive(Subcommand)]
pub enum Verb {
    /// Show the nodes, leader and quorum
    Status {
        /// Show a single node's view, which works without a leader
        #[arg(long)]
        local: bool,
    },
    /// Create a one-time join token for a new node
    #[command(after_help = "Then, on the new machine:
  forge hub init --data DIR --join TOKEN
  forge hub run --data DIR")]
    Add {
        /// Token lifetime
        #[arg(long, default_value = "15m")]
        ttl: String,
    },
    /// Permanently remove a node, once the others have copied its files
    Remove {
        /// Node ID, e.g. n2
        node: String,
        /// Remove the node even if the cluster would lose quorum or files
        #[arg(long)]
        force_i_understand: bool,
    },
    /// Transfer leadership to another node
    Transfer {
        /// Node ID, e.g. n2
        node: String,
    },
    /// Show or change what happens to finished jobs
    #[command(after_help = "Examples:
  forge cluster retention
  forge cluster retention --period 365d
  forge cluster retention --retire-after 1m")]
    Retention {
        /// How long a finished job stays in memory before it moves to disk, where it remains readable
        #[arg(long, value_name = "DURATION")]
        retire_after: Option<String>,
        /// Delete every project's finished jobs and unused uploads after this long, e.g. 365d, or `none`
        #[arg(long, value_name = "DURATION")]
        period: Option<String>,
    },
    /// Remove a lost node and create a join token for its replacement
    Replace {
        /// Node ID, e.g. n2
        node: String,
    },
}

const MEMBERS: &[Column<Member>] = &[
    field!("NODE", id),
    column("ROLE", |member| match member.role {
        MemberRole::Follower if !member.voter => "follower (standby)".into(),
        role => text(&role),
    }),
    with_symbol(field!("STATE", state)),
    field!("LAG", lag),
    column("FILES", |member| member.files.as_ref().map_or(NONE.into(), MemberFiles::progress)),
    column("RTT (ms)", |member| member.round_trips().unwrap_or(NONE.into())),
    column("DISK FREE", |member| member.disk_free_bytes.map_or(NONE.into(), bytes)),
    field!("VERSION", version),
    field!("ADDRESS", addr),
    wide(field!("LAST CONTACT (ms)", last_contact_ms)),
    wide(field!("AGENTS", agents)),
    wide(field!("PEERS", peers)),
    wide(field!("LAST LOG", last_log)),
    wide(field!("ARCHIVED", archived_index)),
];

const LOST: &[Column<LostBlob>] = &[
    column("FILE", |blob| blob.name.clone().unwrap_or_else(|| "(unnamed)".into())),
    column("SIZE", |blob| bytes(blob.bytes)),
    field!("JOBS", jobs),
    field!("DIGEST", digest),
];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::Status { local } => status(session, local).await,
        Verb::Add { ttl } => invite(session, &ttl).await,
        Verb::Remove { node, force_i_understand } => {
            confirm(session.global.yes, &format!("Remove {node} from the cluster"))?;
            let removed = remove(session, &node, force_i_understand).await?;
            output::object::<NodeRemoval>(session.global.output, &removed, &[field!("removed", id)]);
            Ok(0)
        }
        Verb::Transfer { node } => {
            let request = Request::post("/v1/cluster/leader/transfer", &TransferRequest { node });
            session
                .print::<Leadership>(Request { wait: Duration::from_secs(5), ..request }, &[field!("leader", leader)])
                .await
        }
        Verb::Retention { retire_after, period } => {
            let period = period.map(|period| Some(period).filter(|period| period != "none"));
            if let Some(Some(period)) = &period {
                let question = format!("Delete the finished jobs and unused uploads of every project after {period}");
                confirm(session.global.yes, &question)?;
            }
            let request = match (retire_after, period) {
                (None, None) => Request::get("/v1/cluster/retention"),
                (retire_after, period) => {
                    Request::patch("/v1/cluster/retention", &RetentionRequest { retire_after, period })
                }
            };
            let period = column("period", |settings: &Retention| super::deletion::or_none(&settings.period));
            session.print::<Retention>(request, &[period, field!("retire after", retire_after)]).await
        }
        Verb::Replace { node } => {
            confirm(session.global.yes, &format!("Remove {node} and replace it"))?;
            remove(session, &node, false).await?;
            invite(session, "1h").await
        }
    }
}

async fn status(session: &Session, local: bool) -> CommandResult {
    let local_view = || Request::get("/v1/cluster?consistency=local");
    let request = if local { local_view() } else { Request { retry_for: LEADER_WAIT, ..Request::get("/v1/cluster") } };
    let cluster: Body<Cluster> = match session.client.json(request).await.map_err(Failure::from) {
        // This is when the user most needs to see which nodes are down.
        Err(failure) if failure.code() == Code::NoLeader.name() => {
            let cluster: Body<Cluster> = session.client.json(local_view()).await?;
            output::warn(&format!("the cluster has no leader; showing the local view of {}", cluster.node));
            cluster
        }
        response => response?,
    };
    let format = session.global.output;
    if format.is_table() {
        output::out(&format!(
            "cluster {:.12}  leader {} (term {})  committed {}  tolerates {}\n",
            cluster.id,
            text(&cluster.leader),
            cluster.term,
            cluster.committed,
            counted(cluster.quorum.failure_tolerance, "failure"),
        ));
    }
    output::list(format, &cluster, &cluster.members, MEMBERS);
    for problem in cluster.rules.problem().iter().chain(&cluster.warnings).filter(|_| format.is_table()) {
        output::out(&format!("⚠ {problem}\n"));
    }
    for member in cluster.members.iter().filter(|_| format.is_table()) {
        if let Some(problem) = member.files.as_ref().and_then(MemberFiles::problem) {
            output::out(&format!("⚠ {} {problem}\n", member.id));
        }
    }
    if let Some(damage) = cluster.damage.as_ref().filter(|_| format.is_table()) {
        for [first, last] in &damage.events {
            output::out(&format!("⚠ events {first} to {last} are corrupt or missing on {}\n", cluster.node));
        }
        if damage.blobs > 0 {
            output::out(&format!(
                "\n✗ {} lost; upload an input again with `forge blob put`, or run the job again\n",
                counted(damage.blobs, "file")
            ));
            output::list(format, &cluster, &damage.lost, LOST);
        }
    }
    Ok(0)
}

async fn invite(session: &Session, ttl: &str) -> CommandResult {
    let request = Request::post("/v1/cluster/members", &InviteRequest { ttl: Some(ttl.into()) });
    let invite: Body<NodeInvite> = session.client.json(request).await?;
    let format = session.global.output;
    output::object::<NodeInvite>(format, &invite, &[field!("token", token), field!("expires", expires_at)]);
    let token = invite.token.as_deref().unwrap_or_default();
    if !format.is_json() && token.parse().is_ok_and(|token| is_local_only(&token)) {
        output::warn("this token contains only loopback addresses, so other machines cannot use it");
        output::err("  help: restart the nodes with `--listen 0.0.0.0:7400 --advertise HOST`, then create a new token");
    }
    let join = format!("forge hub init --data DIR --join {token}");
    output::next_steps(format, &["on the new machine:".into(), join, "forge hub run --data DIR".into()]);
    Ok(0)
}

/// Returns whether all of a token's addresses are unreachable from other machines.
fn is_local_only(token: &Token) -> bool {
    token.hubs.iter().all(|hub| {
        let host = hub.address.rsplit_once(':').map_or(&*hub.address, |(host, _)| host);
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        ip.map_or(host == "localhost", |ip| ip.is_loopback() || ip.is_unspecified())
    })
}

/// Removes a node, and returns once it is safe to delete its data.
async fn remove(session: &Session, node: &str, force: bool) -> Result<Body<NodeRemoval>, Failure> {
    let url = path(&format!("/v1/cluster/members/{node}"), &[("force_i_understand", force.then(|| "true".into()))]);
    let client = &session.client;
    let mut progress = Progress::new(session.global.output);
    let look = async || {
        client
            .json::<Cluster>(Request { retry_for: LEADER_WAIT, ..Request::get("/v1/cluster?consistency=local") })
            .await
    };
    let removed = loop {
        match client.json(Request::delete(&url)).await {
            Err(forge_client::Error::Problem(problem)) if problem.more.get("syncing") == Some(&true.into()) => {
                show_copying(&mut progress, &look().await?)
            }
            done => break done,
        }
    };
    while removed.is_ok() && !force {
        match look().await {
            Ok(cluster) if cluster.members.iter().all(|member| member.id != node) => break,
            Ok(cluster) => show_copying(&mut progress, &cluster),
            // The only node that this client knows may be the one that has left.
            Err(_) => {
                output::warn(&format!(
                    "could not confirm that {node} has handed over its files; keep its data until it has exited by itself"
                ));
                break;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    progress.clear();
    Ok(removed?)
}

/// Shows the progress of the node that has the most left to copy.
fn show_copying(progress: &mut Progress, cluster: &Cluster) {
    let nodes = cluster.members.iter().filter_map(|member| Some((&member.id, member.files.as_ref()?)));
    if let Some((id, files)) = nodes.filter(|(_, files)| files.missing > 0).max_by_key(|(_, files)| files.missing_bytes)
    {
        progress.show_line(
            100 * (files.total - files.missing) / files.total,
            id,
            &format!("copying files: {}", files.progress()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::Digest;
    use forge_protocol::message::{HubAddress, Secret};
    use forge_protocol::token::TokenKind;

    #[test]
    fn token_with_loopback_addresses_is_local_only() {
        let of = |addresses: &[&str]| {
            let hub =
                |address: &&str| HubAddress { address: (*address).into(), url: String::new(), public_key: [0; 32] };
            let hubs = addresses.iter().map(hub).collect();
            is_local_only(&Token { kind: TokenKind::Node, cluster: Digest([0; 32]), secret: Secret([0; 32]), hubs })
        };
        assert!(of(&["127.0.0.1:7402", "[::1]:7402", "0.0.0.0:7402", "localhost:7402"]));
        assert!(!of(&["127.0.0.1:7402", "hub1.example.org:7402"]) && !of(&["10.0.0.7:7402"]));
    }
}

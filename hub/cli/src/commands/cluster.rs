//! `forge cluster …`

use super::{CommandResult, Session, confirm};
use crate::client::{Request, path};
use crate::fail::Failure;
use crate::output::{self, column, fields, text, wide, wide_fields};
use clap::Subcommand;
use forge_api::Code;
use forge_protocol::token::Token;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::time::Duration;

/// Electing a leader takes at most this long.
const LEADER_WAIT: Duration = Duration::from_secs(3);

pub const HELP: &str = "\
Grow      forge cluster add                   prints a token; then, on the new machine:
          forge hub init --data DIR --join TOKEN && forge hub run --data DIR
          The node votes once it has the log. The number of voters is odd: a second node is a reserve until
          there is a third.
Shrink    forge cluster remove NODE           the node's process ends; delete its folder
Replace   forge cluster replace NODE          removes a node that is lost for good, and prints a token for a new one
Maintain  forge cluster transfer NODE         moves leadership; a leader that you stop does this itself
Recover   forge hub recover --help            if a majority of the nodes is lost for good";

#[derive(Subcommand)]
pub enum Verb {
    /// Show the nodes, the leader and the quorum
    Status {
        /// Show what one node knows; works without a leader
        #[arg(long)]
        local: bool,
    },
    /// Create a one-time token for a new node
    #[command(after_help = "Then, on the new machine:
  forge hub init --data DIR --join TOKEN
  forge hub run --data DIR")]
    Add {
        /// Validity of the token
        #[arg(long, default_value = "15m")]
        ttl: String,
    },
    /// Remove a node for good
    Remove {
        node: String,
        /// Remove it even if no quorum is left
        #[arg(long)]
        force_i_understand: bool,
    },
    /// Make a node the leader
    Transfer { node: String },
    /// Remove a lost node and create a token for its replacement
    Replace { node: String },
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::Status { local } => status(session, local).await,
        Verb::Add { ttl } => invite(session, &ttl).await,
        Verb::Remove { node, force_i_understand } => {
            confirm(session.global.yes, &format!("Remove {node} from the cluster"))?;
            let body = remove(session, &node, force_i_understand).await?;
            output::object(session.global.output, &body, &[column("removed", |b| text(&b["id"]))]);
            Ok(0)
        }
        Verb::Transfer { node } => {
            let request = Request::post("/v1/cluster/leader/transfer", json!({"node": node}));
            let body = session.client.json(Request { wait: Duration::from_secs(5), ..request }).await?;
            output::object(session.global.output, &body, &[fields("leader")]);
            Ok(0)
        }
        Verb::Replace { node } => {
            confirm(session.global.yes, &format!("Remove {node} and replace it"))?;
            remove(session, &node, false).await?;
            invite(session, "1h").await
        }
    }
}

async fn status(session: &Session, local: bool) -> CommandResult {
    let one_view = || Request::get("/v1/cluster?consistency=local");
    let request = if local { one_view() } else { Request { retry_for: LEADER_WAIT, ..Request::get("/v1/cluster") } };
    let body = match session.client.json(request).await {
        // The user wants to see which nodes are missing.
        Err(failure) if failure.code() == Code::NoLeader.name() => {
            let body = session.client.json(one_view()).await?;
            output::err(&format!("no leader has a majority; this is the view of {}", text(&body["node"])));
            body
        }
        response => response?,
    };
    let is_csv = session.global.output == output::Format::Csv;
    if !is_csv && !matches!(session.global.output, output::Format::Table | output::Format::Wide) {
        output::object(session.global.output, &body, &[]);
        return Ok(0);
    }
    let (leader, quorum) = (text(&body["leader"]), &body["quorum"]);
    let summary = format!(
        "cluster {}  leader {leader} (term {})  committed {}  tolerates {} failure(s)\n",
        text(&body["id"]).chars().take(12).collect::<String>(),
        text(&body["term"]),
        text(&body["committed"]),
        text(&quorum["failure_tolerance"]),
    );
    if !is_csv {
        output::out(&summary);
    }
    let columns = [
        column("NODE", |m| text(&m["id"])),
        column("ROLE", |m| match (m["role"].as_str(), m["voter"].as_bool()) {
            (Some("follower"), Some(false)) => "follower, in reserve".into(),
            _ => text(&m["role"]),
        }),
        fields("STATE LAG"),
        column("RTT ms", |m| text(&m["rtt_ms"])),
        column("DISK FREE", |m| disk(&m["disk_free"])),
        fields("VERSION"),
        column("ADDRESS", |m| text(&m["addr"])),
        wide("HEARD ms", |m| text(&m["last_contact_ms"])),
        wide_fields("AGENTS PEERS"),
        wide("LAST LOG", |m| text(&m["last_log"])),
        wide("ARCHIVED", |m| text(&m["archived_index"])),
    ];
    output::list(session.global.output, &json!({"data": body["members"]}), &columns);
    if is_csv {
        return Ok(0);
    }
    for range in body["damage"]["events"].as_array().into_iter().flatten() {
        let (first, last) = (text(&range[0]), text(&range[1]));
        output::out(&format!(
            "⚠ {}: events {first} to {last} are damaged or missing on this node\n",
            text(&body["node"])
        ));
    }
    if let Some(count) = body["damage"]["blobs"].as_u64().filter(|count| *count > 0) {
        output::out(&format!("⚠ {count} blobs are lost; upload them again with `forge blob put`\n"));
    }
    Ok(0)
}

fn disk(bytes: &Value) -> String {
    bytes.as_u64().map_or_else(|| "—".into(), |bytes| format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)))
}

async fn invite(session: &Session, ttl: &str) -> CommandResult {
    let body = session.client.json(Request::post("/v1/cluster/members", json!({"ttl": ttl}))).await?;
    let fields = [fields("token"), column("expires", |b| text(&b["expires_at"]))];
    let format = session.global.output;
    output::object(format, &body, &fields);
    let token = body["token"].as_str().unwrap_or_default();
    if !format.is_json() && token.parse().is_ok_and(|token| is_local_only(&token)) {
        output::err("warning: other machines cannot join with this token, since it contains only local addresses");
        output::err("  help: run the nodes with `--listen 0.0.0.0:7400 --advertise HOST`, then create a new token");
    }
    let join = format!("forge hub init --data DIR --join {token}");
    output::next_steps(format, &["on the new machine:".into(), join, "forge hub run --data DIR".into()]);
    Ok(0)
}

/// Whether other machines can reach none of a token's addresses.
fn is_local_only(token: &Token) -> bool {
    token.hubs.iter().all(|hub| {
        let host = hub.address.rsplit_once(':').map_or(&*hub.address, |(host, _)| host);
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        ip.map_or(host == "localhost", |ip| ip.is_loopback() || ip.is_unspecified())
    })
}

async fn remove(session: &Session, node: &str, force: bool) -> Result<Value, Failure> {
    let force = force.then(|| "true".into());
    let path = path(&format!("/v1/cluster/members/{node}"), &[("force_i_understand", force)]);
    session.client.json(Request::delete(path)).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::Digest;
    use forge_protocol::message::{HubAddress, Secret};
    use forge_protocol::token::TokenKind;

    #[test]
    fn a_token_with_loopback_addresses_is_local_only() {
        let of = |addresses: &[&str]| {
            let hub = |address: &&str| HubAddress { address: (*address).into(), public_key: [0; 32] };
            let hubs = addresses.iter().map(hub).collect();
            is_local_only(&Token { kind: TokenKind::Node, cluster: Digest([0; 32]), secret: Secret([0; 32]), hubs })
        };
        assert!(of(&["127.0.0.1:7402", "[::1]:7402", "0.0.0.0:7402", "localhost:7402"]));
        assert!(!of(&["127.0.0.1:7402", "hub1.example.org:7402"]) && !of(&["10.0.0.7:7402"]));
    }
}

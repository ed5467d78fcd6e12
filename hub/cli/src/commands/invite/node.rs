//! Join tokens for nodes: `forge invite --node` and `forge invite list --node`.

use crate::session::Session;
use crate::terminal::fail::{AUTH, CommandResult, Failure, NOT_FOUND};
use crate::terminal::output::{self, Column, field};
use forge_api::agent::{JoinToken, NodeInvite};
use forge_api::requests::InviteRequest;
use forge_client::{Body, Request};
use forge_protocol::token::Token;
use std::net::IpAddr;

/// How long a join token is valid without `--ttl`.
pub const DEFAULT_TTL: &str = "15m";

/// Creates a one-time join token, and prints what to run on the new machine.
pub async fn invite(session: &Session, ttl: &str) -> CommandResult {
    let request = Request::post("/v1/cluster/members", &InviteRequest { ttl: Some(ttl.into()) });
    let invite: Body<NodeInvite> = session.client.json(request).await?;
    let format = session.global.format;
    output::object::<NodeInvite>(
        format,
        &invite,
        &[field!("token", token), field!("id", id), field!("expires", expires_at)],
    );
    let token = invite.token.as_deref().unwrap_or_default();
    if !format.is_json() && token.parse().is_ok_and(|token| is_local_only(&token)) {
        output::warn("this token contains only loopback addresses, so other machines cannot use it");
        output::err("  help: restart the nodes with `--listen 0.0.0.0:7400 --advertise HOST`, then create a new token");
    }
    let join = format!("forge hub init --data DIR --join {token}");
    output::next_steps(format, &["on the new machine:".into(), join, "forge hub start --data DIR".into()]);
    Ok(0)
}

pub const JOIN_TOKENS: &[Column<JoinToken>] =
    &[field!("ID", id), field!("CREATED BY", user_name), field!("KEY", created_with), field!("EXPIRES", expires_at)];

/// Prints up to `limit` tokens with which a node can still join.
pub async fn list(session: &Session, limit: usize) -> CommandResult {
    session.print_list("/v1/cluster/tokens", limit, JOIN_TOKENS).await
}

/// Returns whether `id` is the ID of a token with which a node can still join. Only an operator may list such tokens,
/// so this is `false` for any other API key.
pub async fn is_join_token(session: &Session, id: u64) -> Result<bool, Failure> {
    match session.client.list::<JoinToken>("/v1/cluster/tokens", usize::MAX).await.map_err(Failure::from) {
        Ok(tokens) => Ok(tokens.data.iter().any(|token| token.id == id.to_string())),
        Err(failure) if matches!(failure.exit, AUTH | NOT_FOUND) => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Returns whether all of a token's addresses are unreachable from other machines.
fn is_local_only(token: &Token) -> bool {
    token.hubs.iter().all(|hub| {
        let host = hub.address.rsplit_once(':').map_or(&*hub.address, |(host, _)| host);
        match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
            Err(_) => host == "localhost",
        }
    })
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

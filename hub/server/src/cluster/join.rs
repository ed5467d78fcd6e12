//! The join handshake: a new node asks an existing one to admit it, and receives its ID and the cluster's
//! configuration. It presents either a one-time token, or proof of the [secret](super::secret) of a declared cluster.
//!
//! # Replacing a member
//!
//! Suppose that n2 loses its disk, and its machine joins again. It becomes n4. If n2 stayed a voter, the cluster would
//! have four voters of which one is dead, and would tolerate no failure. So before a node is admitted, each member's
//! address is dialled with the *new* node's key. If the new node answers at the address of n2, it has taken that
//! member's place, and n2 is removed. The removal has to pass the same checks as an operator's, and n2 must be silent.

use super::directory::SeedNode;
use super::peers::{Peers, request_node_info};
use super::removal;
use super::secret::Declaration;
use crate::handle::Hub;
use bytes::Bytes;
use forge_event::{Addresses, Digest, NodeId, NodeRemoved};
use forge_log::Health;
use forge_network::{Incoming, JoinTransport, Link, Peer, PublicKey};
use forge_projections::{Command, CommandError, Rejection};
use forge_protocol::message::Secret;
use forge_protocol::token::node_token_digest;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tracing::info;

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for receiving the request and for sending the response.
pub(super) const FRAME_TIMEOUT: Duration = forge_network::round_trips(2);

/// A request to join. The node's public key is taken from the TLS handshake.
#[derive(Serialize, Deserialize, Debug)]
pub struct JoinRequest {
    pub secret: Secret,
    pub addresses: Addresses,
}

/// A node's answer when another node, which has proved that it knows the cluster secret, asks whether it has data.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(super) struct Presence {
    /// The node's own key. A node without data has a new one whenever it starts.
    pub public_key: PublicKey,
    pub stage: Stage,
}

/// Whether a node has data.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(super) enum Stage {
    /// The node has no data, and was started with this list of nodes.
    Empty { nodes: BTreeSet<String> },
    /// The node has asked to join, and is waiting for the response.
    Joining,
    /// The node has data. Its cluster may have no leader.
    Member,
}

/// Everything a new node needs to start.
#[derive(Serialize, Deserialize, Debug)]
pub struct JoinResponse {
    pub node: NodeId,
    pub cluster: Digest,
    pub cluster_name: String,
    /// The settings that should be the same on all nodes, as TOML.
    pub shared_settings: String,
    pub members: Vec<SeedNode>,
    /// The REST CA's certificate and key, in PEM format. Only ever sent over this authenticated link.
    pub ca_pem: String,
    pub ca_key_pem: String,
}

/// Why a node could not join the cluster.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum JoinError {
    #[error("the join token has already been used; create a new one with `forge invite --node`")]
    Spent,
    #[error("the join token is unknown, has expired or was revoked; create a new one with `forge invite --node`")]
    Unknown,
    #[error("the cluster rejected the request to join: {0}")]
    Rejected(String),
    #[error("the new node takes the place of {node}, which cannot be removed yet: {reason}")]
    CannotReplace { node: NodeId, reason: String },
    #[error("the new node does not answer at any of the addresses that this node was started with ({0})")]
    NotDeclared(String),
    #[error("the cluster has no leader; try again")]
    NoLeader,
    #[error("lost the connection to the cluster: {0}")]
    Link(String),
}

impl From<CommandError> for JoinError {
    fn from(error: CommandError) -> JoinError {
        match error {
            CommandError::Rejected(Rejection::EnrolmentSpent) => JoinError::Spent,
            CommandError::Rejected(Rejection::TokenUnknown) => JoinError::Unknown,
            CommandError::Rejected(other) => JoinError::Rejected(other.to_string()),
            CommandError::Overloaded => JoinError::Rejected("it is overloaded; try again".into()),
            _ => JoinError::NoLeader,
        }
    }
}

/// Sends a join request over `link`, whose peer has been authenticated against the public key in the token, or
/// that of the cluster's secret.
///
/// # Errors
/// [`JoinError`].
pub async fn request(mut link: Link, request: JoinRequest) -> Result<JoinResponse, JoinError> {
    let link_error = |e: &dyn std::fmt::Display| JoinError::Link(e.to_string());
    let frame = postcard::to_vec(&request).map_err(|error| link_error(&error))?;
    let exchange = async {
        link.send(Bytes::from(frame)).await.map_err(|error| link_error(&error))?;
        link.recv()
            .await
            .map_err(|e| link_error(&e))?
            .ok_or_else(|| link_error(&"connection closed before a response arrived"))
    };
    let frame =
        timeout(JOIN_TIMEOUT, exchange).await.map_err(|_| link_error(&"timed out waiting for a response"))??;
    super::decode_frame::<Result<JoinResponse, JoinError>>(&frame).map_err(|error| link_error(&error))?
}

/// Sends the only frame of a response.
pub(super) async fn respond(mut link: Link, response: &impl Serialize) {
    if let Ok(frame) = postcard::to_vec(response) {
        // The frame is still delivered after the link is dropped.
        let _ = timeout(FRAME_TIMEOUT, link.send(Bytes::from(frame))).await;
    }
}

/// What a member needs in order to answer nodes that are not members.
#[derive(Clone)]
pub struct JoinServer {
    pub peers: Peers,
    pub transport: Arc<dyn JoinTransport>,
    /// This node's own key.
    pub public_key: PublicKey,
    /// The configured list of nodes and their shared secret. `None` unless this node was started with them.
    pub declaration: Option<Declaration>,
    pub cluster_name: String,
    /// See [`JoinResponse::shared_settings`].
    pub shared_settings: String,
}

/// The REST CA's certificate and key, in PEM format.
#[derive(Default)]
pub struct CaPem {
    pub certificate: String,
    pub key: String,
}

impl JoinServer {
    fn hub(&self) -> &Hub {
        self.peers.hub()
    }

    /// Returns the configured list of nodes and their shared secret, if `proof` shows that its sender knows that
    /// secret.
    fn declaration_for(&self, proof: &[u8]) -> Option<&Declaration> {
        self.declaration.as_ref().filter(|declaration| declaration.secret.is_proof(proof))
    }

    /// Handles a link from a non-member, which asks whether it was removed, whether this node has data, or to join.
    pub async fn serve(self, incoming: Incoming, ca: CaPem) {
        let Peer::Unknown(public_key) = incoming.from else { return };
        let mut link = incoming.link;
        let Ok(Ok(Some(frame))) = timeout(FRAME_TIMEOUT, link.recv()).await else { return };
        if frame == removal::REMOVAL_REQUEST {
            removal::response(self.hub(), public_key, link).await;
        } else if self.declaration_for(&frame).is_some() {
            respond(link, &Presence { public_key: self.public_key, stage: Stage::Member }).await;
        } else if let Ok(request) = postcard::from_bytes::<JoinRequest>(&frame) {
            respond(link, &self.admit(request, public_key, &ca).await).await;
        }
    }

    /// Commits a node's admission, and returns what the node needs to start.
    async fn admit(&self, request: JoinRequest, public_key: PublicKey, ca: &CaPem) -> Result<JoinResponse, JoinError> {
        let hub = self.hub();
        match self.declaration_for(&request.secret.0) {
            Some(_) => hub.barrier().await?,
            None => hub.barrier_for_unknown_key().await?,
        };
        // The node asks again if the response to its admission was lost.
        if let Some(welcome) = self.welcome(public_key, ca) {
            return Ok(welcome);
        }
        let token = self.authenticate(&request.secret, public_key).await?;
        if let Some(former) = self.former_self(&request.addresses, public_key).await? {
            self.replace(former).await?;
        }
        let committed = hub.command(Command::AdmitNode { token, addresses: request.addresses, public_key }).await?;
        hub.wait_applied(committed.index, JOIN_TIMEOUT).await;
        self.welcome(public_key, ca).ok_or(JoinError::NoLeader)
    }

    /// Checks that a node may join. Returns the digest of its token, or `None` if it has the cluster's secret.
    async fn authenticate(&self, secret: &Secret, public_key: PublicKey) -> Result<Option<Digest>, JoinError> {
        // Every node accepts connections for the key that is derived from the secret. A new node with that key would
        // therefore seem to be at every member's address.
        if self.declaration.as_ref().is_some_and(|declared| declared.secret.identity().public_key() == public_key) {
            return Err(JoinError::Rejected("a node must join with a key of its own".into()));
        }
        if let Some(Declaration { nodes, .. }) = self.declaration_for(&secret.0) {
            // The secret does not expire, so it is not enough by itself. Its holder must also be at a declared address.
            let probes = nodes.iter().map(|address| self.answers_at(address, public_key));
            if join_all(probes).await.contains(&true) {
                return Ok(None);
            }
            return Err(JoinError::NotDeclared(Vec::from_iter(nodes.iter().cloned()).join(", ")));
        }
        // The rules check the token again on admission. Check it here too, so that an invalid token cannot get a member
        // removed.
        let token = node_token_digest(secret);
        let now = self.hub().clock().now();
        let checked = self.hub().read(|world| {
            world.check_node_invite(world.cluster.invite(&token).ok_or(Rejection::TokenUnknown)?, now.max(world.at))
        });
        checked.map_err(CommandError::Rejected)?;
        Ok(Some(token))
    }

    /// Returns whether the node that has this key accepts connections at an address.
    async fn answers_at(&self, address: &str, public_key: PublicKey) -> bool {
        self.transport.join(address, public_key).await.is_ok()
    }

    /// Returns the member at whose address the new node answers, if there is one.
    ///
    /// # Errors
    /// If the new node claims a member's address, but does not answer there.
    async fn former_self(&self, addresses: &Addresses, public_key: PublicKey) -> Result<Option<NodeId>, JoinError> {
        let members = self.hub().read(SeedNode::all);
        let probes = join_all(members.iter().map(|member| self.answers_at(&member.peers, public_key))).await;
        let answered = members.iter().zip(probes).filter_map(|(member, has_answered)| has_answered.then_some(member));
        // A stale DNS record can lead a second member's address to the new node, so prefer the address that it claims.
        if let Some(member) = answered.min_by_key(|member| member.peers != addresses.peers) {
            return Ok(Some(member.node));
        }
        match members.iter().find(|member| member.peers == addresses.peers) {
            Some(SeedNode { node, peers, .. }) => {
                let reason = format!("the new node does not answer at {peers}, which is the address of {node}");
                Err(JoinError::CannotReplace { node: *node, reason })
            }
            None => Ok(None),
        }
    }

    /// Removes a member whose address a new node has taken.
    async fn replace(&self, node: NodeId) -> Result<(), JoinError> {
        let hub = self.hub();
        let leader_view = self.peers.current_member_statuses().await.ok_or(JoinError::NoLeader)?;
        let is_lost = leader_view.iter().any(|member| member.node == node && member.health == Health::Lost);
        if !is_lost || request_node_info(self.peers.transport(), hub.clock(), node).await.is_ok() {
            return Err(JoinError::CannotReplace { node, reason: "it may still be running".into() });
        }
        if let Err(refusal) = removal::check(&self.peers, node).await {
            return Err(JoinError::CannotReplace { node, reason: refusal.detail });
        }
        let committed = hub.command(Command::Fact(NodeRemoved { node }.into())).await?;
        hub.wait_applied(committed.index, JOIN_TIMEOUT).await;
        info!(%node, "replacing a node that has returned without its data");
        Ok(())
    }

    /// Builds the response to a successful join for the member that has this public key. Returns `None` if no member
    /// has it.
    fn welcome(&self, public_key: PublicKey, ca: &CaPem) -> Option<JoinResponse> {
        let members = self.hub().read(SeedNode::all);
        let node = members.iter().find(|member| member.public_key == public_key)?.node;
        Some(JoinResponse {
            node,
            cluster: self.hub().cluster(),
            cluster_name: self.cluster_name.clone(),
            shared_settings: self.shared_settings.clone(),
            members,
            ca_pem: ca.certificate.clone(),
            ca_key_pem: ca.key.clone(),
        })
    }
}

//! The join handshake: a new node presents a one-time token to an existing node and receives its id and the cluster's
//! configuration.

use crate::cluster::directory::SeedNode;
use crate::cluster::removal;
use crate::handle::Hub;
use bytes::Bytes;
use forge_event::{Addresses, Digest, NodeId};
use forge_network::{Incoming, Link, Peer};
use forge_projections::{Command, CommandError, Rejection};
use forge_protocol::message::Secret;
use forge_protocol::token::node_token_digest;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for receiving the request and for sending the response.
const FRAME_TIMEOUT: Duration = forge_network::round_trips(2);

/// A request to join. The node's public key is taken from the TLS handshake.
#[derive(Serialize, Deserialize, Debug)]
pub struct JoinRequest {
    pub secret: Secret,
    pub addresses: Addresses,
}

/// Everything a new node needs to start.
#[derive(Serialize, Deserialize, Debug)]
pub struct JoinResponse {
    pub node: NodeId,
    pub cluster: Digest,
    pub cluster_name: String,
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
    #[error("the join token is unknown or has expired; create a new one with `forge invite --node`")]
    Unknown,
    #[error("the cluster rejected the request: {0}")]
    Rejected(String),
    #[error("the cluster has no leader; try again")]
    NoLeader,
    #[error("lost the connection to the cluster: {0}")]
    Link(String),
}

/// The fields of a [`JoinResponse`] that are not part of the replicated state.
#[derive(Clone, Debug)]
pub struct JoinSecrets {
    pub cluster_name: String,
    pub ca_pem: String,
    pub ca_key_pem: String,
}

/// Sends a join request over `link`, whose peer has been authenticated against the public key in the token.
///
/// # Errors
/// [`JoinError`].
pub async fn request(mut link: Link, request: JoinRequest) -> Result<JoinResponse, JoinError> {
    let link_error = |e: &dyn std::fmt::Display| JoinError::Link(e.to_string());
    let frame = postcard::to_stdvec(&request).map_err(|error| link_error(&error))?;
    let exchange = async {
        link.send(Bytes::from(frame)).await.map_err(|error| link_error(&error))?;
        link.recv()
            .await
            .map_err(|e| link_error(&e))?
            .ok_or_else(|| link_error(&"connection closed before a response arrived"))
    };
    let frame = tokio::time::timeout(JOIN_TIMEOUT, exchange)
        .await
        .map_err(|_| link_error(&"timed out waiting for a response"))??;
    postcard::from_bytes::<Result<JoinResponse, JoinError>>(&frame).map_err(|error| link_error(&error))?
}

/// Handles a link from a non-member: either a join request or a removal check.
pub async fn serve(hub: Hub, secrets: JoinSecrets, incoming: Incoming) {
    let Peer::Unknown(public_key) = incoming.from else { return };
    let mut link = incoming.link;
    let Ok(Ok(Some(frame))) = tokio::time::timeout(FRAME_TIMEOUT, link.recv()).await else { return };
    if frame == removal::REMOVAL_REQUEST {
        return removal::response(&hub, public_key, link).await;
    }
    let Ok(request) = postcard::from_bytes::<JoinRequest>(&frame) else { return };
    let response = admit(&hub, secrets, request, public_key).await;
    if let Ok(frame) = postcard::to_stdvec(&response) {
        // The frame is still delivered after the link is dropped.
        let _ = tokio::time::timeout(FRAME_TIMEOUT, link.send(Bytes::from(frame))).await;
    }
}

/// Commits a node's admission, and returns what the node needs to start.
async fn admit(
    hub: &Hub,
    secrets: JoinSecrets,
    request: JoinRequest,
    public_key: [u8; 32],
) -> Result<JoinResponse, JoinError> {
    let token = node_token_digest(&request.secret);
    let command = Command::AdmitNode { token, addresses: request.addresses, public_key };
    let committed = hub.command(command).await.map_err(|error| match error {
        CommandError::Rejected(Rejection::EnrolmentSpent) => JoinError::Spent,
        CommandError::Rejected(Rejection::TokenUnknown) => JoinError::Unknown,
        CommandError::Rejected(other) => JoinError::Rejected(other.to_string()),
        _ => JoinError::NoLeader,
    })?;
    hub.wait_applied(committed.index, JOIN_TIMEOUT).await;
    let (node, members) = hub.read(|world| {
        let members = SeedNode::all(world);
        let node = members.iter().find(|m| m.public_key == public_key).map(|m| m.node);
        (node, members)
    });
    let node = node.ok_or(JoinError::NoLeader)?;
    let JoinSecrets { cluster_name, ca_pem, ca_key_pem } = secrets;
    Ok(JoinResponse { node, cluster: hub.cluster(), cluster_name, members, ca_pem, ca_key_pem })
}

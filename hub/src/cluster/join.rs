//! How a new node joins: it sends its one-time token to a node whose key it knows, and gets everything else from there.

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

const JOIN_WAIT: Duration = Duration::from_secs(15);
/// Time for the other side to send its request, and to read the response.
const FRAME_WAIT: Duration = Duration::from_secs(2);

/// The request of a new node. Its public key is the one that its connection proved.
#[derive(Serialize, Deserialize, Debug)]
pub struct JoinRequest {
    pub secret: Secret,
    pub addresses: Addresses,
}

/// What a new node needs to start.
#[derive(Serialize, Deserialize, Debug)]
pub struct JoinResponse {
    pub node: NodeId,
    pub cluster: Digest,
    pub cluster_name: String,
    pub members: Vec<SeedNode>,
    /// Certificate and key of the REST CA, as PEM. Sent over this authenticated link only.
    pub ca_pem: String,
    pub ca_key_pem: String,
}

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum JoinError {
    #[error("the token was used before; ask for a new one with `forge cluster add`")]
    Spent,
    #[error("the token is expired or unknown; ask for a new one with `forge cluster add`")]
    Unknown,
    #[error("the cluster refused: {0}")]
    Refused(String),
    #[error("the cluster has no leader now; try again")]
    NoLeader,
    #[error("the link to the inviting node broke: {0}")]
    Link(String),
}

/// The parts of a response that are not in the replicated state.
#[derive(Clone, Debug)]
pub struct JoinSecrets {
    pub cluster_name: String,
    pub ca_pem: String,
    pub ca_key_pem: String,
}

/// Sends a request to join. The token named the public key of the other node.
///
/// # Errors
/// [`JoinError`].
pub async fn request(mut link: Link, request: JoinRequest) -> Result<JoinResponse, JoinError> {
    let broken = |e: &dyn std::fmt::Display| JoinError::Link(e.to_string());
    let frame = postcard::to_stdvec(&request).map_err(|e| broken(&e))?;
    let talk = async {
        link.send(Bytes::from(frame)).await.map_err(|e| broken(&e))?;
        link.recv().await.map_err(|e| broken(&e))?.ok_or_else(|| broken(&"closed without an answer"))
    };
    let frame = tokio::time::timeout(JOIN_WAIT, talk).await.map_err(|_| broken(&"no answer in time"))??;
    postcard::from_bytes::<Result<JoinResponse, JoinError>>(&frame).map_err(|e| broken(&e))?
}

/// Serves one link of a new or removed node.
pub async fn serve(hub: Hub, secrets: JoinSecrets, incoming: Incoming) {
    let Peer::Unknown(public_key) = incoming.from else { return };
    let mut link = incoming.link;
    let Ok(Ok(Some(frame))) = tokio::time::timeout(FRAME_WAIT, link.recv()).await else { return };
    if frame == removal::REMOVAL_REQUEST {
        return removal::answer(&hub, public_key, link).await;
    }
    let Ok(request) = postcard::from_bytes::<JoinRequest>(&frame) else { return };
    let answer = admit(&hub, secrets, request, public_key).await;
    if let Ok(frame) = postcard::to_stdvec(&answer) {
        // The response is delivered even though the link is dropped afterwards.
        let _ = tokio::time::timeout(FRAME_WAIT, link.send(Bytes::from(frame))).await;
    }
}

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
        CommandError::Rejected(other) => JoinError::Refused(other.to_string()),
        _ => JoinError::NoLeader,
    })?;
    hub.wait_applied(committed.index, JOIN_WAIT).await;
    let (node, members) = hub.read(|w| {
        let members = SeedNode::all(w);
        let node = members.iter().find(|m| m.public_key == public_key).map(|m| m.node);
        (node, members)
    });
    let node = node.ok_or(JoinError::NoLeader)?;
    let JoinSecrets { cluster_name, ca_pem, ca_key_pem } = secrets;
    Ok(JoinResponse { node, cluster: hub.cluster(), cluster_name, members, ca_pem, ca_key_pem })
}

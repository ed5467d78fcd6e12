//! Node-to-node RPC: announcements, command forwarding, status polling, leadership transfer and requests to agents.

mod agents;
mod announce;
mod forward;
mod leadership;
mod reports;
mod request;
mod serve;
mod statuses;
pub(super) mod upgrade_check;

pub use announce::{Announcement, Refusal, RunId, Verdict};
pub use forward::forwarder;
pub use request::{
    MemberStatus, NoResponse, NodeInfo, NodeStatus, PeerRequest, PeerResponse, TransferError, request,
    request_node_info,
};
pub use serve::serve;
pub use statuses::PeerStatuses;

use super::installed::Installed;
use crate::handle::BlobHealth;
use crate::handle::{COMMAND_TIMEOUT, CommandResult, Hub};
use crate::retired::Condition;
use bytes::Bytes;
use forge_event::NodeId;
use forge_log::files::{Files, RealFiles};
use forge_network::{FrameSender, Transport};
use forge_projections::Command;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// This node's view of its peers, and its connections to them. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    pub(super) hub: Hub,
    transport: Arc<dyn Transport>,
    statuses: Arc<PeerStatuses>,
    reports: Arc<reports::Reports>,
    agents: Arc<agents::AgentRequests>,
    run: RunId,
    /// The log's directory, or `None` for simulated nodes and exported logs.
    log_dir: Option<PathBuf>,
    /// The program that the node would run after a restart, if it can restart itself.
    pub(super) installed: Option<Arc<dyn Installed>>,
}

impl Peers {
    /// Returns a node's interface to its peers, with a new random ID for this run of the process.
    pub fn new(hub: Hub, transport: Arc<dyn Transport>, log_dir: Option<PathBuf>) -> Peers {
        let run = RunId(hub.clock().random());
        Peers {
            hub,
            transport,
            statuses: Arc::default(),
            reports: Arc::default(),
            agents: agents::AgentRequests::without_agents(),
            run,
            log_dir,
            installed: None,
        }
    }

    /// Sets the program that this node would run after a restart, which the node needs in order to take part in
    /// upgrades.
    pub(crate) fn with_installed(self, installed: Option<Arc<dyn Installed>>) -> Peers {
        Peers { installed, ..self }
    }

    /// Returns the handle of the local node.
    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// Returns the transport that opens links to other nodes.
    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// Returns the statuses collected by [`Peers::poll`].
    pub fn statuses(&self) -> &PeerStatuses {
        &self.statuses
    }

    /// Returns what a node has last reported about its files, unless it has been silent since.
    pub fn blob_health(&self, node: NodeId) -> Option<BlobHealth> {
        if node == self.hub.node() {
            Some(self.hub.blob_health())
        } else {
            self.statuses.of(node).map(|seen| seen.info.blobs)
        }
    }

    /// Returns this node's version, condition and wall-clock time.
    pub fn node_info(&self) -> NodeInfo {
        let disk_free_bytes = self.log_dir.clone().and_then(|dir| RealFiles::new(dir).free_bytes().ok());
        NodeInfo { disk_free_bytes, ..self.node_info_from_memory() }
    }

    /// Like [`Peers::node_info`], but leaves out the free disk space, so that it cannot block on a hanging disk.
    fn node_info_from_memory(&self) -> NodeInfo {
        let status = self.hub.log().status();
        NodeInfo {
            run: self.run,
            is_repairing: status.repairing,
            is_storage_degraded: status.storage_degraded,
            is_halted: self.hub.is_halted(),
            blobs: self.hub.blob_health(),
            damaged_records: match self.hub.retired().condition() {
                Condition::Intact => None,
                Condition::Damaged(damage) | Condition::Unrepaired(damage) => Some(damage),
            },
            version: forge_event::RELEASE.into(),
            disk_free_bytes: None,
            wall: self.hub.clock().uncorrected(),
            kept_alive: self.statuses.kept_alive(),
            round_trips: self.statuses.round_trips(),
            stalled_peers: self.transport.stalled_peers(),
        }
    }
}

/// Maximum number of forwarded commands in flight between two nodes.
pub const FORWARDED_MAX: usize = 4096;

const FRAME_COMMANDS_MAX: usize = 256;
/// A frame is flushed once it reaches this size.
const FRAME_BYTES: usize = 128 * 1024;

/// Timeout for sending a frame. When it expires, the link is closed and the outcome of its commands is unknown.
const SEND_TIMEOUT: Duration = COMMAND_TIMEOUT;

async fn send(sender: &mut dyn FrameSender, frame: Vec<u8>) -> io::Result<()> {
    tokio::time::timeout(SEND_TIMEOUT, sender.send(Bytes::from(frame))).await?
}

/// Opening frame of a long-lived link that carries commands.
const COMMANDS: &[u8] = &[1];
/// Opening frame of a link that carries a single request and its response.
const REQUEST: &[u8] = &[2];
/// Opening frame of a link that carries the check before an upgrade.
const UPGRADE_CHECK: &[u8] = &[3];

/// A command that a follower forwards to the leader, with a number that identifies its response. A frame can hold
/// several.
#[derive(Serialize, Deserialize, Debug)]
struct NumberedCommand {
    number: u64,
    command: Command,
}

/// The leader's response to the forwarded command with the same number. A frame can hold several, in commit order.
#[derive(Serialize, Deserialize, Debug)]
struct NumberedResponse {
    number: u64,
    response: CommandResult,
}

/// Decodes a frame of concatenated postcard values. Returns `None` if it is malformed.
fn items<T: serde::de::DeserializeOwned>(mut frame: &[u8]) -> Option<Vec<T>> {
    let mut items = Vec::new();
    while !frame.is_empty() {
        let (item, rest) = postcard::take_from_bytes(frame).ok()?;
        items.push(item);
        frame = rest;
    }
    Some(items)
}

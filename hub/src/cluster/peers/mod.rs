//! Links between nodes for commands that go to the leader, and for short requests such as a node's status.

mod forward;
mod request;
mod serve;
mod statuses;

pub use forward::{Forwarder, forwarder};
pub use request::{
    MemberStatus, NoAnswer, NodeInfo, NodeStatus, PeerRequest, PeerResponse, TransferError, request, request_node_info,
};
pub use serve::serve;
pub use statuses::{PeerStatuses, run as poll};

use crate::handle::COMMAND_WAIT;
use crate::sequencer::Answer;
use bytes::Bytes;
use forge_network::FrameSender;
use forge_projections::Command;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;

/// Commands that one node may have waiting at another.
pub const FORWARDED_MAX: usize = 4096;

const FRAME_COMMANDS_MAX: usize = 256;
/// A frame that is longer than this takes no more commands. Units: bytes.
const FRAME_BYTES: usize = 128 * 1024;

/// Time for the other node to take a frame. Afterwards the link is closed, and its commands have an unknown outcome.
const SEND_WAIT: Duration = COMMAND_WAIT;

/// Sends a frame of commands or answers.
async fn send(sender: &mut dyn FrameSender, frame: Vec<u8>) -> io::Result<()> {
    tokio::time::timeout(SEND_WAIT, sender.send(Bytes::from(frame))).await?
}

/// The first frame of a link that carries commands, for as long as it lives.
const COMMANDS: &[u8] = &[1];
/// The first frame of a link for one request and its response.
const REQUEST: &[u8] = &[2];

/// Follower to leader; a frame holds several.
#[derive(Serialize, Deserialize, Debug)]
struct NumberedCommand {
    number: u64,
    command: Command,
}

/// Leader to follower; a frame holds several, in the order of commits.
#[derive(Serialize, Deserialize, Debug)]
struct NumberedAnswer {
    number: u64,
    answer: Answer,
}

/// Decodes a frame that holds several postcard values.
fn items<T: serde::de::DeserializeOwned>(mut frame: &[u8]) -> Result<Vec<T>, postcard::Error> {
    let mut items = Vec::new();
    while !frame.is_empty() {
        let (item, rest) = postcard::take_from_bytes(frame)?;
        items.push(item);
        frame = rest;
    }
    Ok(items)
}

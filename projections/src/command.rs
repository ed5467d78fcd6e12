//! Commands: requests to the leader's sequencer, and its responses.

use crate::rejection::Rejection;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// A result, as the node that received it from the agent sends it to the leader.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Delivery {
    pub lease: LeaseId,
    pub digest: Digest,
    pub bytes: u64,
    /// The result's bytes, if the log holds them.
    pub inline: Option<Vec<u8>>,
    pub checks: Checks,
}

/// A request to change the state; may be refused. Nodes send it to the leader; it is never stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// A fact that is complete.
    Fact(Fact),
    /// An agent uses its enrolment token. Becomes `agent.enrolled`.
    Enrol { token: Digest, public_key: [u8; 32] },
    /// A node uses its invite. Becomes `node.admitted` with the next node number.
    AdmitNode { token: Digest, addresses: Addresses, public_key: [u8; 32] },
    /// An agent connected to a node. Becomes `agent.joined` with the next epoch.
    Join { agent: AgentId, node: NodeId, slots: u32, capabilities: Capabilities },
    /// Results of one session. The leader orders, numbers and groups them when it seals the turn.
    Deliver { agent: AgentId, epoch: Epoch, deliveries: Vec<Delivery> },
    /// An agent could not do a shard. Becomes `attempt.logged` and `shard.reported_failed`.
    ReportFailed { agent: AgentId, epoch: Epoch, lease: LeaseId, code: String, log: String },
}

/// The response to a command whose turn is committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Committed {
    /// Position of the fact; for results, of the last one.
    pub index: EventIndex,
    /// Log time of the turn.
    pub at: Timestamp,
    /// Whether an earlier request with the same Idempotency-Key was committed, and this is its response.
    pub replayed: bool,
    /// For [`Command::Deliver`]: one for each delivery, in order.
    pub recorded: Vec<RecordedResult>,
}

/// Why a command was not committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CommandError {
    /// The state does not admit the command; nothing was applied.
    Rejected(Rejection),
    /// No leader is known; nothing was applied.
    NoLeader,
    /// A queue is full; nothing was applied.
    Overloaded,
    /// The node takes no commands; nothing was applied.
    Refusing(Refusing),
    /// The command may or may not be committed. Send it again with the same Idempotency-Key to find out.
    Unknown,
    /// The hub ran into a bug; nothing was applied.
    Internal,
}

/// Why a node takes no commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusing {
    Draining,
    StorageDegraded,
}

impl From<Rejection> for CommandError {
    fn from(rejection: Rejection) -> Self {
        CommandError::Rejected(rejection)
    }
}

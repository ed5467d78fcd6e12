//! The messages between agents and hubs, one enum per direction.
//!
//! postcard numbers the variants in this order. Only append new ones, each with a golden frame.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// From the agent to the hub.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum AgentToHub {
    /// First message on the control stream.
    Hello(Hello),
    /// Control stream: the agent signs its chain of results.
    SignResults(Signature),
    /// Control stream: the agent's load and measured speed.
    Report { load_permille: u16 },
    /// Control stream: the agent wants no more work.
    Draining,
    /// Control stream: nothing is held and all results are signed. The hub closes the connection.
    Leaving,
    /// Enrolment: exchanges a token; the agent's key is that of the connection.
    Enrol { secret: Secret },
    /// Attempt's stream: the shard is being computed since an earlier connection; the result follows.
    AlreadyRunning,
    /// Attempt's stream, last message.
    Result { digest: Digest, bytes: Vec<u8> },
    /// Attempt's stream, last message.
    Failed {
        /// Lower case with hyphens, at most [`crate::limits::CODE_BYTES_MAX`] bytes.
        code: String,
        /// Error text for the job's owner, at most [`crate::limits::DETAIL_BYTES_MAX`] bytes.
        detail: String,
    },
    /// Control stream: a partial result of a running attempt. Optional; there is no answer.
    Checkpoint(Checkpoint),
    /// Enrolment: the key of the connection replaces the agent's old one.
    ReplaceKey {
        agent: AgentId,
        /// Ed25519 over [`signing::key_message`] by the old key: 64 bytes, as two halves.
        signature: [[u8; 32]; 2],
    },
}

/// From the hub to the agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum HubToAgent {
    /// Control stream: the answer to [`AgentToHub::Hello`].
    Welcome(Welcome),
    /// Control stream: the addresses of all hub nodes, after a change.
    Addresses(Vec<HubAddress>),
    /// Control stream: the node shuts down; connect to another.
    Drain,
    /// Control stream: the signature does not match the chain in the log.
    SignatureRejected { position: u64 },
    /// The answer to [`AgentToHub::Enrol`] and [`AgentToHub::ReplaceKey`].
    Enrolled(Enrolled),
    /// The answer to [`AgentToHub::Enrol`] and [`AgentToHub::ReplaceKey`].
    EnrolRejected(EnrolRejection),
    /// Attempt's stream, first message.
    Assign(Assign),
    /// Attempt's stream, last message: the result is in the log, so the agent need not keep it.
    Ack {
        /// Position in the agent's chain of results, from 1.
        position: u64,
        outcome: ResultOutcome,
    },
    /// Attempt's stream, last message: the failure is in the log.
    FailureRecorded,
    /// Attempt's stream, last message: stop and forget the attempt.
    Cancel { reason: CancelReason },
}

/// A secret that debug output does not show.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// First message of a session: the agent and everything that it holds.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Hello {
    /// [`crate::PROTOCOL_VERSION`].
    pub protocol: u16,
    pub agent: AgentId,
    pub slots: u32,
    pub capabilities: Capabilities,
    /// The agent's own chain of results.
    pub position: u64,
    pub chain: [u8; 32],
    /// Leases without a result. Ascending.
    pub held: Vec<LeaseId>,
    /// Results without an acknowledgement. Ascending.
    pub unacknowledged: Vec<(LeaseId, Digest)>,
}

/// The session has started.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Welcome {
    pub epoch: Epoch,
    /// The agent's chain of results in the log.
    pub position: u64,
    pub chain: [u8; 32],
    /// Position of the last signed result.
    pub signed: u64,
    /// The state of all leases in [`Hello`]: first `held`, then `unacknowledged`.
    pub leases: Vec<(LeaseId, LeaseState)>,
    pub hubs: Vec<HubAddress>,
}

/// The state of a lease that a reconnecting agent listed.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum LeaseState {
    /// Continue; its stream opens soon.
    Live,
    /// The result is in the log, as after [`HubToAgent::Ack`].
    Recorded { position: u64, outcome: ResultOutcome },
    /// Stop and forget it.
    Ended(EndReason),
}

/// Why a lease ended.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum EndReason {
    /// It expired or was revoked.
    LeaseEnded,
    JobEnded,
    /// This agent never had such a lease.
    NeverHeld,
}

/// Why an attempt was cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum CancelReason {
    Expired,
    Revoked(RevokeReason),
    /// The lease is no longer live; this node did not see why.
    Ended,
}

/// Address and public key of a hub node, for agents.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct HubAddress {
    /// `HOST:PORT`, UDP.
    pub address: String,
    /// Ed25519.
    pub public_key: [u8; 32],
}

/// One attempt to compute a shard.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Assign {
    pub lease: LeaseId,
    pub kind: String,
    pub adapter_version: u16,
    /// In log time. The lease ends earlier, mostly much earlier, unless the hub extends it: the hub cancels the attempt.
    pub deadline: Timestamp,
    /// Input for the executor of this kind and version.
    pub payload: Vec<u8>,
    /// Access to the blobs of this attempt; `None` if it has none.
    pub blobs: Option<BlobAccess>,
}

/// Signed URLs for the blobs of one attempt. They are valid on every node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BlobAccess {
    /// Base URLs of the nodes, for example `https://10.0.0.1:7400`. Try them in order.
    pub bases: Vec<String>,
    /// The CA certificate of the nodes, as PEM; `None` without TLS.
    pub ca: Option<String>,
    /// Inputs: `GET {base}/v1/blobs/{digest}?{query}`.
    pub read: Vec<BlobGrant>,
    /// Query for uploading outputs: `PUT {base}/v1/blobs/{digest}?{write_query}`.
    pub write_query: String,
}

/// Permission to read one blob.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BlobGrant {
    pub digest: Digest,
    pub bytes: u64,
    pub query: String,
}

/// The result of an attempt's first cells.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Checkpoint {
    pub lease: LeaseId,
    /// Cells since the start of the payload.
    pub cells: u64,
    pub bytes: Vec<u8>,
    /// Ed25519 over [`signing::checkpoint_message`]: 64 bytes, as two halves.
    pub signature: [[u8; 32]; 2],
}

/// The agent's signature over its chain of results.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Signature {
    /// The last position that is covered.
    pub upto: u64,
    pub head: [u8; 32],
    /// Ed25519 over `forge_event::signing::message`: 64 bytes, as two halves.
    pub signature: [[u8; 32]; 2],
}

/// A new agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Enrolled {
    pub agent: AgentId,
    pub provider: ProviderId,
    /// The cluster's id.
    pub cluster: Digest,
    pub hubs: Vec<HubAddress>,
}

/// Why an enrolment was refused.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum EnrolRejection {
    /// The token was used already.
    Spent,
    /// The token expired or never existed.
    Unknown,
    /// There is no leader now. The token is still valid: try again.
    Unavailable,
    /// The key belongs to an enrolled agent.
    KeyInUse,
    /// An agent keeps its key while it is connected or has results to sign.
    Connected,
    /// There is no such agent, it was removed, or its key did not sign the new one.
    NotSigned,
}

impl EnrolRejection {
    /// The problem code in the CLI and in REST.
    pub fn code(self) -> &'static str {
        match self {
            EnrolRejection::Spent => "enrolment-spent",
            EnrolRejection::Unknown => "token-unknown",
            EnrolRejection::Unavailable => "no-leader",
            EnrolRejection::KeyInUse => "key-in-use",
            EnrolRejection::Connected => "agent-connected",
            EnrolRejection::NotSigned => "key-not-signed",
        }
    }
}

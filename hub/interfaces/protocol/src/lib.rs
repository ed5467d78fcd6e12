//! The agent protocol: messages, frames, tokens, and sans-I/O state machines for both sides of a session.
//!
//! `hub/docs/reference/agent-protocol.md` specifies the wire format, for agents written in other languages.
#![no_std]

extern crate alloc;

pub mod affinity;
pub mod agent;
pub mod blocks;
pub mod close;
pub mod frame;
pub mod greeting;
pub mod hub;
pub mod limits;
pub mod log;
pub mod message;
mod run_queue;
pub mod token;

pub use agent::{AgentSession, AssignAction, AttemptOutcome, ChainFault, SignatureDue};
pub use close::CloseCode;
pub use frame::{Assembler, FrameError};
pub use greeting::Greeting;
pub use hub::{Action, Delivery, HubSession, LeaderReply, Submission, SubmissionId};
pub use message::{
    AgentToHub, Assign, BlobAccess, BlobGrant, CachedBlobs, CancelReason, Checkpoint, EndReason, EnrolRejection,
    Enrolled, Hello, HubAddress, HubToAgent, LeaseState, Signature, TaskSample, TaskTerms, Welcome,
};
pub use run_queue::{RunQueue, TooLarge};
pub use token::{Token, TokenError, TokenKind};

/// The ALPN identifier for agent sessions.
pub const ALPN_AGENT: &[u8] = b"forge-agent/1";
/// The ALPN identifier for enrolment.
pub const ALPN_ENROL: &[u8] = b"forge-enrol/1";
/// The ALPN identifier for an agent's status query.
pub const ALPN_STATUS: &[u8] = b"forge-status/1";
/// The path of the WebSocket tunnel on a node's REST port. An agent that cannot use UDP sends the datagrams of its QUIC
/// connection through this tunnel.
pub const TUNNEL_PATH: &str = "/tunnel";

/// A time on the caller's monotonic clock, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Now(pub u64);

impl Now {
    /// Adds `ms` milliseconds, saturating on overflow.
    pub fn plus(self, ms: u64) -> Now {
        Now(self.0.saturating_add(ms))
    }
}

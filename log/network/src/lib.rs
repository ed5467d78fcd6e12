//! Networking between nodes and from agents to nodes: Ed25519 identities, TLS 1.3 with pinned keys, and QUIC.
//!
//! [`QuicTransport`] provides links between nodes. Agents and the hub's agent listener speak their own protocol
//! (`forge_protocol`) and use only the identities, TLS configuration and QUIC settings from this crate.

mod accept;
mod congestion;
mod connection;
mod framing;
mod greeting;
mod identity;
mod link;
mod quic;
mod settings;
mod socket;
mod tcp;
mod tls;
pub mod tunnel;

pub use accept::HandshakeLimit;
pub use connection::{Connection, ConnectionEnd, StreamReceiver, StreamSender};
pub use identity::{Identity, IdentityError, PublicKey, Signature, verify};
pub use link::FRAME_BYTES_MAX;
pub use link::{
    FrameReceiver, FrameSender, INBOX_LINKS_MAX, Inbox, Incoming, JoinTransport, Link, LinkKind, Peer, Transport,
};
pub use quic::{Directory, QuicTransport};
pub use settings::{ConnectionSettings, ROUND_TRIP_MAX, round_trips};
pub use socket::bind_endpoint;
pub use tls::{TLS_NAME, application_protocol, crypto_provider, install_crypto_provider, peer_key, server_name};

//! The ways in which a session can end.

use forge_network::{Connection, ConnectionEnd};
use forge_protocol::{ChainFault, CloseCode};

/// How far a connection had come when it ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The hub had not welcomed the agent yet.
    Handshake,
    Established,
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
pub enum End {
    #[error("{0}")]
    Unreached(String),
    #[error("the hub closed the connection: {}", .code.phrase())]
    Closed { code: CloseCode, was_up: bool },
    /// The agent was removed from the cluster, for this reason.
    #[error("the hub removed the agent: {0}")]
    Removed(String),
    /// The hub cannot serve this release. The text names both releases.
    #[error("{0}")]
    Incompatible(String),
    #[error("connection lost: {0}")]
    Broken(String),
    #[error("the hub violated the protocol: {0}")]
    Protocol(String),
    #[error("{0}")]
    Chain(ChainFault),
    /// The agent's capabilities have changed. Only `Hello` carries them, so it starts a new session. It keeps its
    /// leases.
    #[error("the resources or capabilities that the agent offers have changed")]
    OfferChanged,
    /// The agent drained and disconnected cleanly.
    #[error("the agent finished draining and disconnected")]
    Left,
    #[error("the agent was stopped")]
    Stopped,
}

impl End {
    /// Returns whether the session counts as having been established before it ended.
    pub(crate) fn was_up(&self) -> bool {
        !matches!(self, End::Unreached(_) | End::Incompatible(_) | End::Closed { was_up: false, .. })
    }

    /// Classifies how `connection` ended.
    pub(crate) fn of(connection: &impl Connection, phase: Phase) -> End {
        let was_up = phase == Phase::Established;
        match connection.end() {
            Some(ConnectionEnd::Closed(code, reason)) => match CloseCode::from_number(code) {
                Some(CloseCode::Removed) => End::Removed(reason),
                Some(CloseCode::Incompatible) => End::Incompatible(reason),
                code => End::Closed { code: code.unwrap_or(CloseCode::Unavailable), was_up },
            },
            Some(ConnectionEnd::Lost(reason)) if was_up => End::Broken(reason),
            Some(ConnectionEnd::Lost(reason)) => End::Unreached(reason),
            None => End::Protocol("the hub closed a stream prematurely".into()),
        }
    }
}

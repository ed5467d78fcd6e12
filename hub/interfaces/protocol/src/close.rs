//! The QUIC application error codes used to close connections and streams.

/// Error code of a CONNECTION_CLOSE, RESET_STREAM or STOP_SENDING frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum CloseCode {
    /// Normal closure: the agent left, or enrolment is complete.
    Done = 0,
    /// The peer violated the protocol.
    Protocol = 1,
    /// The key does not belong to an enrolled agent. Do not reconnect with it.
    Unknown = 2,
    /// A newer session of the same agent replaced this one. Do not reconnect.
    Superseded = 3,
    /// The hub has ended this session, because it considered the session's node lost. The agent should reconnect.
    Rejoin = 4,
    /// The sender is shutting down. An agent connects to another node; a node reassigns the agent's shards at once.
    GoingAway = 5,
    /// The node has no leader or is overloaded. Back off, then retry on any node.
    Unavailable = 6,
    /// On a stream: the attempt was cancelled.
    Cancelled = 7,
    /// The hub's hash chain of this agent's results differs from the agent's own.
    ChainFault = 8,
    /// The agent was removed from the cluster, and the reason phrase says why. Do not reconnect.
    Removed = 9,
    /// Another agent with the same identity and newer state is connected. Retry for a short while, in case the other
    /// session is about to time out.
    Duplicate = 10,
    /// The agent's capabilities differ from those of its provider's other agents, and the provider has reached its
    /// limit on such distinct classes. Back off, then retry.
    TooManyClasses = 11,
    /// The agent and the hub have no protocol format in common, and the reason phrase names both releases. The number
    /// of this code must never change.
    Incompatible = 12,
}

impl CloseCode {
    /// Every close code.
    pub const ALL: [CloseCode; 13] = [
        CloseCode::Done,
        CloseCode::Protocol,
        CloseCode::Unknown,
        CloseCode::Superseded,
        CloseCode::Rejoin,
        CloseCode::GoingAway,
        CloseCode::Unavailable,
        CloseCode::Cancelled,
        CloseCode::ChainFault,
        CloseCode::Removed,
        CloseCode::Duplicate,
        CloseCode::TooManyClasses,
        CloseCode::Incompatible,
    ];

    /// Returns the close code with this number on the wire, or `None` for an unknown number, which should be treated as
    /// [`CloseCode::Unavailable`].
    pub fn from_number(number: u64) -> Option<CloseCode> {
        CloseCode::ALL.into_iter().find(|c| u64::from(c.number()) == number)
    }

    /// Returns the number that is sent on the wire.
    pub fn number(self) -> u32 {
        self as u32
    }

    /// The reason phrase sent with the code.
    pub fn phrase(self) -> &'static str {
        match self {
            CloseCode::Done => "done",
            CloseCode::TooManyClasses => {
                "the provider has too many agent classes; match an existing agent's capabilities"
            }
            CloseCode::Incompatible => "incompatible release",
            CloseCode::Protocol => "protocol violation",
            CloseCode::Unknown => "key not enrolled",
            CloseCode::Superseded => "superseded by a newer session",
            CloseCode::Rejoin => "session ended; reconnect",
            CloseCode::GoingAway => "shutting down",
            CloseCode::Unavailable => "temporarily unavailable",
            CloseCode::Cancelled => "attempt cancelled",
            CloseCode::ChainFault => "result chain mismatch",
            CloseCode::Removed => "the agent was removed",
            CloseCode::Duplicate => "another copy of this agent is connected",
        }
    }
}

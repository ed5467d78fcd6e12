//! Limits of the protocol.

/// Length of a frame with its header. Units: bytes.
pub const FRAME_BYTES_MAX: usize = 1 << 20;
/// Streams that the hub may have open to one agent: one per lease, and as many that are ending.
pub const ATTEMPT_STREAMS_MAX: u32 = 256;
/// Streams that an agent may have open: the control stream, and one that replaces it.
pub const CONTROL_STREAMS_MAX: u32 = 2;
/// Leases and results in a [`crate::Hello`].
pub const PRESENTED_MAX: usize = 1024;
pub const HUB_ADDRESSES_MAX: usize = 64;
/// Error text of a failed attempt: as much as the log keeps. Units: bytes.
pub const DETAIL_BYTES_MAX: usize = forge_event::limits::ATTEMPT_LOG_BYTES_MAX;
/// Code of a failed attempt. Units: bytes.
pub const CODE_BYTES_MAX: usize = 64;

/// The agent sends a signature after this many acknowledged results,
pub const SIGN_RESULTS: u64 = 256;
/// or after this time. Units: milliseconds.
pub const SIGN_WAIT_MS: u64 = 1_000;
/// or when it has held no lease for this long: an agent that the hub still has work for gets it sooner. Units: milliseconds.
pub const SIGN_IDLE_MS: u64 = 20;
/// or after this time, if it holds no lease of the oldest result's job, which may be finished. Units: milliseconds.
pub const SIGN_JOB_MS: u64 = 250;

/// Results in one request to the leader.
pub const BATCH_DELIVERIES_MAX: usize = 256;
/// Bytes of results in one request to the leader. A larger result is sent alone. Units: bytes.
pub const BATCH_BYTES_MAX: usize = 48 * 1024;
/// Requests of one session with results that may wait for their commit.
pub const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// If more bytes of results wait for the leader, the session stops reading streams. Units: bytes.
pub const HELD_BYTES_MAX: usize = 1 << 20;
/// First and longest pause before a request is repeated. Units: milliseconds.
pub const RETRY_MS_MIN: u64 = 25;
pub const RETRY_MS_MAX: u64 = 1_000;

/// Interval of the agent's keep-alive packets. Units: milliseconds.
pub const KEEP_ALIVE_MS: u64 = 2_500;
/// A connection without packets is closed after this time. Units: milliseconds.
///
/// Invariant: after the loss of a node, its agents must reach another one before their leases end. That is 3 s until
/// the node counts as lost, and a grace period of 10 s.
pub const IDLE_TIMEOUT_MS: u64 = 6_000;

//! Protocol limits and timeouts.

/// Maximum size of a frame, including its header.
pub const FRAME_BYTES_MAX: usize = 1 << 20;
/// Returns the number of concurrent streams that an agent must allow the hub: one per lease, plus as many again that are
/// closing.
pub const fn attempt_streams_max(cpus: u32) -> u32 {
    2 * forge_event::limits::leases_max(cpus)
}

/// How long a Python worker process that was asked to exit may take before it is killed.
pub const WORKER_EXIT_MS_MAX: u64 = 5_000;
/// How long the hub waits for an agent to confirm that its idle Python worker processes have exited.
pub const RETIRE_TIMEOUT_MS: u64 = WORKER_EXIT_MS_MAX + 2_000;

/// Maximum concurrent streams from an agent: the control stream and its replacement.
pub const CONTROL_STREAMS_MAX: u32 = 2;
/// Maximum number of leases and results listed in a [`crate::Hello`].
pub const PRESENTED_MAX: usize = 4 * forge_event::limits::CPUS_MAX as usize;
/// Maximum number of node addresses that an agent is given.
pub const HUB_ADDRESSES_MAX: usize = 64;
/// Maximum size of a failed attempt's error output, matching what the log stores.
pub const DETAIL_BYTES_MAX: usize = forge_event::limits::ATTEMPT_LOG_BYTES_MAX;

/// Maximum size of the logs, files and values that are sent with a result.
pub const ATTACHMENT_BYTES_MAX: usize = 256 << 10;
/// Limit on the unacknowledged bytes of attachments, which are the small logs and files sent with results. At the
/// limit, an agent sends no further attachment. That leaves room in [`WINDOW_BYTES`] for its other messages, even on a
/// slow uplink.
pub const ATTACHMENTS_IN_FLIGHT_BYTES: usize = 2 << 20;
/// The flow control window of a connection, in each direction.
pub const WINDOW_BYTES: u32 = 4 << 20;

/// How often an agent that holds leases reports them. The hub renews only leases that are reported.
pub const PROGRESS_INTERVAL_MS: u64 = 2_000;

/// The agent signs once this many acknowledged results are unsigned.
pub const SIGN_RESULTS: u64 = 256;
/// The agent signs at most this long after the oldest unsigned result was acknowledged.
pub const SIGN_WAIT_MS: u64 = 1_000;
/// An agent signs its unsigned results once it has been without a lease for this long. If the hub had more work for the
/// agent, that work would have arrived by then.
pub const SIGN_IDLE_MS: u64 = 20;
/// The agent signs after this delay, instead of the longer [`SIGN_WAIT_MS`], if it holds no more leases of the job of
/// its oldest unsigned result. That job may need only the signature in order to finish.
pub const SIGN_JOB_MS: u64 = 250;

/// Maximum number of results per request to the leader.
pub const BATCH_DELIVERIES_MAX: usize = 256;
/// Maximum total size of the results in one request to the leader. A larger result is sent alone.
pub const BATCH_BYTES_MAX: usize = 48 * 1024;
/// Maximum number of uncommitted result batches per session.
pub const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// The session stops reading streams while this many bytes of results are waiting for the leader.
pub const HELD_BYTES_MAX: usize = 1 << 20;
/// Bounds of the exponential backoff for retrying a request.
pub const RETRY_MS_MIN: u64 = 25;
pub const RETRY_MS_MAX: u64 = 1_000;

/// Interval between the agent's keep-alive packets.
pub const KEEP_ALIVE_MS: u64 = 2_500;
/// A silent connection is closed after this long.
///
/// Invariant: when a node fails, its agents must reach another node before their leases are revoked. They have 3 s
/// until the node is declared lost, plus a 10 s grace period.
pub const IDLE_TIMEOUT_MS: u64 = 6_000;

/// Maximum number of blobs in one [`CachedBlobs`](crate::CachedBlobs).
pub const CACHED_BLOBS_MAX: usize = 1024;
/// Minimum interval between an agent's `CachedBlobs` messages. The hub ignores one that arrives sooner.
pub const CACHED_INTERVAL_MS_MIN: u64 = 1000;

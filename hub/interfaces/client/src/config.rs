//! The settings of a client, and what it reports while it works.

use forge_event::Timestamp;
use std::sync::Arc;
use std::time::Duration;

/// Where a cluster is, and how to talk to it.
#[derive(Clone, Default)]
pub struct Config {
    /// Base URLs of the nodes, in order of preference.
    pub nodes: Vec<String>,
    /// Whether to prefer the nearest node over the order of `nodes`. Latency is measured during the first request.
    pub prefers_nearest: bool,
    /// A CA certificate in PEM format. It is the only CA that is trusted, unless `trusts_system_roots` is set. If this
    /// is `None`, the system's root certificates are used.
    ///
    /// If a CA is given, even an `http` URL is reached over TLS. A local node serves both protocols on one port, and
    /// another process that takes over that port must not get the API key.
    pub ca_pem: Option<Vec<u8>>,
    /// Whether to trust the system's root certificates even if there is a CA.
    pub trusts_system_roots: bool,
    /// The API key.
    pub key: Option<String>,
    /// An event index or a time, to read the state as it was then.
    pub at: Option<String>,
    /// The base from which each write's idempotency key is derived, so that a sequence of writes can be repeated
    /// safely. Random by default.
    pub idempotency_key: Option<String>,
    pub timeouts: Timeouts,
    /// The minimum number of attempts at a failing upload or download. They are made even if that takes longer than
    /// [`Timeouts::unreachable`], for up to two minutes.
    pub transfer_attempts_min: usize,
    /// Whether to open as few connections as possible. Agents set this, because a hub may have thousands of them.
    pub spares_connections: bool,
    pub observer: Option<Arc<dyn Observer>>,
}

impl Config {
    /// Returns the URL to request for a path on a node.
    pub(crate) fn url(&self, node: &str, path: &str) -> String {
        match node.strip_prefix("http://") {
            Some(address) if self.ca_pem.is_some() => format!("https://{address}{path}"),
            _ => format!("{node}{path}"),
        }
    }
}

/// How long to wait for a node. For a long poll, the time that the request asks the hub to wait is added. The defaults
/// suit a person at a terminal.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a node may stay silent during one attempt.
    pub attempt: Duration,
    /// How long to wait for a response before sending the same request to the next node as well. Twice the measured
    /// response time of the connection is added to this.
    pub hedge_after: Duration,
    /// How long a request is retried when no node responds at all.
    pub unreachable: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        let [attempt, hedge_after, unreachable] = [15_000, 500, 5_000].map(Duration::from_millis);
        Timeouts { attempt, hedge_after, unreachable }
    }
}

/// Receives the client's notices, such as retries and warnings. The same notice may arrive many times.
pub trait Observer: Send + Sync {
    fn notice(&self, notice: Notice<'_>);
}

/// Something that a user may want to know, although no call has failed.
#[derive(Clone, Copy, Debug)]
pub enum Notice<'a> {
    /// An attempt has failed, and another will follow.
    Retrying { node: &'a str, cause: &'a str },
    /// There is no response yet, and the request will be retried for `remaining`.
    Delayed { cause: &'a str, remaining: Duration },
    /// An outage has begun, and the client waits for its end. See [`RetryPolicy`](crate::RetryPolicy).
    Waiting { cause: &'a str },
    /// The hub has sent a warning, or has an older cluster format than this client.
    Warning(&'a str),
    /// A response lacks the events up to `index`, because they have been pruned.
    Pruned { index: u64 },
    /// The point in the log that [`Config::at`] resolved to.
    AsOf { index: u64, time: Timestamp },
}

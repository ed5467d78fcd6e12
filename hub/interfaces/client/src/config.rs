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
    /// The only CA to trust, unless `trusts_system_roots`. Without one, the system's root certificates are used.
    ///
    /// With one, an `http` URL is reached over TLS as well. A local node offers both on its port, and whoever takes that
    /// port over must not get the API key.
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
    /// A failing transfer makes this many attempts even if they outlast [`Timeouts::unreachable`], for up to two minutes.
    pub transfer_attempts_min: usize,
    /// Whether the hub has thousands of clients like this one, which should therefore open few connections.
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

/// How long to wait for a node. The wait of a long poll is added. The default suits a person at a terminal.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a node may stay silent during one attempt.
    pub attempt: Duration,
    /// How long to wait before sending the same request to the next node as well, plus twice the measured delay.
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

/// Receives notices. The same one may arrive many times.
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

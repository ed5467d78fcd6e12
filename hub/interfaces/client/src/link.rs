//! A client's connections, and what they reveal about the network: its delay and its bandwidth.
//!
//! Small requests share one HTTP/2 connection. Files go over a pool of HTTP/1.1 connections, because a single TCP
//! connection often cannot use the whole bandwidth: on a high-latency link its buffer size limits it, and on a lossy
//! link its congestion window does.

use crate::config::Config;
use crate::error::{Error, Result, cause_of};
use reqwest::redirect::Policy;
use reqwest::{Certificate, ClientBuilder, StatusCode};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// A connection has stalled if no data has been sent or received for this long.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a node that has not responded yet is asked whether it is alive.
pub const LIVENESS_INTERVAL: Duration = Duration::from_secs(10);
/// How often a silent HTTP/2 connection with open requests is checked, and how long it has to answer.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for connecting. It allows for the TCP, proxy and TLS handshakes at 300 ms latency, with lost packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for connecting to the object store. It is short, because the hub can serve the download instead.
const STORE_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long downloads bypass the object store after it has failed.
const STORE_PAUSE: Duration = Duration::from_secs(600);
/// The largest body that counts as small. By default, the shared HTTP/2 connection carries at most this many bytes of
/// bodies at a time.
pub const SMALL_BYTES_MAX: u64 = 32 << 10;
/// With [`Config::spares_connections`], the shared HTTP/2 connection carries bodies of up to this size, and has room
/// for `SPARED_BODIES_MAX` of them at a time.
const SPARED_BYTES_MAX: u64 = 128 << 10;
const SPARED_BODIES_MAX: u64 = 16;
/// If the shared connection has been busy with bodies for this long without a break, bodies use the connection pool for
/// `SPARED_PAUSE`. Such a backlog arises when packet loss makes a single connection too slow.
const SPARED_BACKLOG_MAX: Duration = Duration::from_secs(2);
const SPARED_PAUSE: Duration = Duration::from_secs(60);
/// Maximum numbers of pooled connections in use. Small bodies have their own, so that they never wait for large ones.
const SMALL_CONNECTIONS_MAX: usize = 32;
pub const DOWNLOAD_CONNECTIONS_MAX: usize = 16;
const UPLOAD_CONNECTIONS_MAX: usize = 8;
/// Minimum latency at which transfers use several connections. Below it, one connection saturates the link.
const LONG_DELAY_MIN: Duration = Duration::from_millis(20);
/// The latency estimate can at most double within this time, however many responses are slow. It rises slowly because a
/// slow response may be due to a busy hub rather than to the network.
const DELAY_HOLD: Duration = Duration::from_secs(10);
/// The bandwidth estimate is updated after this much download time, or after `SAMPLE_BYTES`, whichever comes first.
const SAMPLE_TIME: Duration = Duration::from_secs(2);
const SAMPLE_BYTES: u64 = 32 << 20;

/// The client's HTTP connections, with its limits on concurrent transfers and its measurements of the network.
pub struct Link {
    pub shared: reqwest::Client,
    pool: reqwest::Client,
    store: OnceLock<Option<reqwest::Client>>,
    /// The largest body that may use the shared connection. `shared_bytes` has one permit for each further byte that
    /// the connection may carry at the moment.
    shared_body_bytes_max: u64,
    shared_bytes: Semaphore,
    spares_connections: bool,
    small: Semaphore,
    pub downloads: Semaphore,
    pub uploads: Semaphore,
    /// Limits how many pieces of parallel downloads are in memory, including finished pieces that wait for an earlier
    /// piece.
    pub pieces: Semaphore,
    observations: Mutex<Observations>,
}

#[derive(Default)]
struct Observations {
    /// When the shared connection was last found without a body.
    shared_idle_at: Option<Instant>,
    shared_behind_at: Option<Instant>,
    delay: Option<Duration>,
    delay_set_at: Option<Instant>,
    bandwidth: Option<u64>,
    /// The size and duration of the current sample of the bandwidth.
    sample_bytes: u64,
    sample_time: Duration,
    /// The end of the last interval that was added to `sample_time`, so that overlapping downloads count their time
    /// only once.
    counted_until: Option<Instant>,
    has_used_store: bool,
    store_failed_at: Option<Instant>,
}

/// Returns a builder with the settings that all HTTP clients have in common.
fn builder() -> ClientBuilder {
    // A temporary redirect leads to the object store, which needs other root certificates. Stop there, so that the
    // download can follow it with another HTTP client.
    let redirects = Policy::custom(|redirect| match redirect.status() {
        StatusCode::TEMPORARY_REDIRECT => redirect.stop(),
        _ => Policy::default().redirect(redirect),
    });
    let builder = reqwest::Client::builder().connect_timeout(CONNECT_TIMEOUT).redirect(redirects);
    // Pings detect a connection that died when the computer slept or changed networks. Without them, every request
    // would time out on it.
    let builder = builder.http2_keep_alive_interval(PING_INTERVAL).http2_keep_alive_timeout(PING_TIMEOUT);
    builder.tls_backend_rustls().user_agent(concat!("forge/", env!("CARGO_PKG_VERSION")))
}

/// Returns an HTTP client for the hub that leaves redirects to its caller.
///
/// # Errors
/// `Error::Config` if the CA certificate is invalid.
pub fn without_redirects(config: &Config) -> Result<reqwest::Client> {
    for_hub(config, || builder().redirect(Policy::none()))
}

/// Builds an HTTP client that trusts the hub's certificate.
fn for_hub(config: &Config, builder: fn() -> ClientBuilder) -> Result<reqwest::Client> {
    // Install rustls's crypto provider for this process. That fails only if one is installed already, which is fine.
    #[expect(deprecated, reason = "ring has no post-quantum key exchange; see log/DECISIONS.md")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let invalid_ca = |error| Error::Config(format!("invalid CA certificate: {}", cause_of(&error)));
    let ca = Certificate::from_pem_bundle(config.ca_pem.as_deref().unwrap_or_default()).map_err(invalid_ca)?;
    let needs_system_roots = (config.ca_pem.is_none() || config.trusts_system_roots)
        && config.nodes.iter().any(|url| url.starts_with("https:"));

    // Building the client can fail on a machine without root certificates. In that case, trust only the configured CA.
    if needs_system_roots && let Ok(http) = builder().tls_certs_merge(ca.clone()).build() {
        return Ok(http);
    }
    builder().tls_certs_only(ca).build().map_err(invalid_ca)
}

impl Link {
    /// Creates the HTTP clients for the hub, without connecting yet.
    ///
    /// # Errors
    /// `Error::Config` if the CA certificate is invalid.
    pub fn new(config: &Config) -> Result<Link> {
        let (shared_body_bytes_max, body_count) =
            if config.spares_connections { (SPARED_BYTES_MAX, SPARED_BODIES_MAX) } else { (SMALL_BYTES_MAX, 1) };
        Ok(Link {
            shared_body_bytes_max,
            shared: for_hub(config, builder)?,
            pool: for_hub(config, || builder().http1_only())?,
            store: OnceLock::new(),
            shared_bytes: Semaphore::new((shared_body_bytes_max * body_count) as usize),
            spares_connections: config.spares_connections,
            small: Semaphore::new(SMALL_CONNECTIONS_MAX),
            downloads: Semaphore::new(DOWNLOAD_CONNECTIONS_MAX),
            uploads: Semaphore::new(UPLOAD_CONNECTIONS_MAX),
            pieces: Semaphore::new(2 * DOWNLOAD_CONNECTIONS_MAX),
            observations: Mutex::default(),
        })
    }

    fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a connection is available for a body of this size, and returns the HTTP client to use with a permit
    /// to hold during the transfer. A large body takes its permit from `large_connections`.
    pub async fn connection<'l>(
        &'l self,
        bytes: u64,
        large_connections: &'l Semaphore,
    ) -> (&'l reqwest::Client, SemaphorePermit<'l>) {
        let is_small = bytes <= SMALL_BYTES_MAX;
        let is_shared_too_slow = self.spares_connections && self.has_fallen_behind();
        // Small bodies use the shared connection while it has room for their bytes.
        if bytes <= self.shared_body_bytes_max
            && !is_shared_too_slow
            && let Ok(permit) = self.shared_bytes.try_acquire_many(bytes as u32)
        {
            return (&self.shared, permit);
        }
        let connections = if is_small { &self.small } else { large_connections };
        (&self.pool, connections.acquire().await.expect("the semaphore is never closed"))
    }

    /// Returns whether the shared connection has lately been busy for longer than [`SPARED_BACKLOG_MAX`].
    fn has_fallen_behind(&self) -> bool {
        let mut observations = self.observations();
        if self.shared_bytes.available_permits() as u64 == SPARED_BYTES_MAX * SPARED_BODIES_MAX {
            observations.shared_idle_at = Some(Instant::now());
        }
        if observations.shared_idle_at.is_some_and(|at| at.elapsed() > SPARED_BACKLOG_MAX) {
            observations.shared_behind_at = Some(Instant::now());
        }
        observations.shared_behind_at.is_some_and(|at| at.elapsed() < SPARED_PAUSE)
    }

    /// Returns the estimated latency to the hub, which is the time of the quickest recent response. Returns `None`
    /// before the first response.
    pub fn delay(&self) -> Option<Duration> {
        self.observations().delay
    }

    /// Returns whether the latency is so high that a transfer needs several connections to use the whole bandwidth.
    pub fn is_long(&self) -> bool {
        self.delay() >= Some(LONG_DELAY_MIN)
    }

    /// Updates the latency estimate with the response time of one request.
    pub fn record_delay(&self, time: Duration) {
        let mut observations = self.observations();
        let previous = observations.delay.unwrap_or(time);
        if time <= previous || observations.delay_set_at.is_none_or(|at| at.elapsed() >= DELAY_HOLD) {
            observations.delay = Some(time.min(2 * previous));
            observations.delay_set_at = Some(Instant::now());
        }
    }

    /// Returns the recent rate of all downloads together, in bytes per second.
    pub fn bandwidth(&self) -> Option<u64> {
        self.observations().bandwidth
    }

    /// Updates the bandwidth estimate with bytes that arrived during `wait`. Time in which several waits overlap counts
    /// once.
    pub fn record_download(&self, bytes: u64, wait: std::ops::Range<Instant>) {
        let Observations { sample_bytes, sample_time, counted_until, bandwidth, .. } = &mut *self.observations();
        let start = counted_until.unwrap_or(wait.start).max(wait.start);
        *counted_until = Some(wait.end);
        *sample_time += wait.end - start;
        *sample_bytes += bytes;
        // Once the sample is large enough, average its rate into the estimate and start a new sample.
        if *sample_time >= SAMPLE_TIME || *sample_bytes >= SAMPLE_BYTES {
            let rate = (*sample_bytes as f64 / sample_time.as_secs_f64()) as u64;
            *sample_bytes = 0;
            *sample_time = Duration::ZERO;
            *bandwidth = Some(bandwidth.map_or(rate, |previous| previous.midpoint(rate)));
        }
    }

    /// Whether transfers may go directly to the object store, which is avoided for `STORE_PAUSE` after a failure.
    pub fn accepts_store(&self) -> bool {
        self.observations().store_failed_at.is_none_or(|at| at.elapsed() > STORE_PAUSE)
    }

    /// Returns the client for the object store, which trusts the system's root certificates.
    pub fn store(&self) -> Option<&reqwest::Client> {
        self.observations().has_used_store = true;
        self.store.get_or_init(|| builder().connect_timeout(STORE_CONNECT_TIMEOUT).http1_only().build().ok()).as_ref()
    }

    /// Makes downloads bypass the object store for `STORE_PAUSE`, so that the hub serves them itself. Returns whether
    /// any earlier download has used the object store.
    pub fn avoid_store(&self) -> bool {
        let mut observations = self.observations();
        observations.store_failed_at = Some(Instant::now());
        observations.has_used_store
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn link_is_long_only_if_responses_stay_late() {
        let link = Link::new(&Config::default()).expect("a link");
        link.record_delay(LONG_DELAY_MIN / 4);
        for is_long in [false, false, true] {
            for _ in 0..100 {
                link.record_delay(10 * LONG_DELAY_MIN);
            }
            assert_eq!(link.is_long(), is_long, "{:?}", link.delay());
            tokio::time::advance(DELAY_HOLD).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bursts_share_a_connection_until_it_falls_behind() {
        let link = Link::new(&Config { spares_connections: true, ..Config::default() }).expect("a link");
        let download = || link.connection(SPARED_BYTES_MAX, &link.downloads);
        let is_shared = |(client, _): &(&reqwest::Client, SemaphorePermit<'_>)| std::ptr::eq(*client, &link.shared);
        drop(download().await);
        tokio::time::advance(2 * SPARED_BACKLOG_MAX).await;
        let burst = [download().await, download().await];
        assert!(burst.iter().all(is_shared), "idle time is no backlog");
        tokio::time::advance(2 * SPARED_BACKLOG_MAX).await;
        assert!(!is_shared(&download().await), "the burst is still in progress");
        drop(burst);
        tokio::time::advance(SPARED_PAUSE).await;
        assert!(is_shared(&download().await), "the pause is over");
    }

    #[test]
    fn bandwidth_adds_up_parallel_downloads_and_ignores_idle_time() {
        let link = Link::new(&Config::default()).expect("a link");
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for (bytes, second) in [(300, 0), (700, 0), (1000, 60)] {
            assert_eq!(link.bandwidth(), None);
            link.record_download(bytes, at(second)..at(second + 1));
        }
        assert_eq!(link.bandwidth(), Some(1000));
    }
}

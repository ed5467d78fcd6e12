//! Limits the number of REST connections and closes those with slow clients.
//!
//! Anyone can connect, so an unauthenticated connection gets only a few seconds per request, and in a flood of such
//! connections, new ones evict other unauthenticated ones. A single measure, how long the server has been waiting for
//! the client, covers stalled TLS handshakes, slow headers, idle connections and unread responses.

use super::limits::RestLimits;
use super::read_ahead::ReadAhead;
use axum::Extension;
use axum::body::{Body, HttpBody};
use axum::middleware::AddExtension;
use axum_server::accept::Accept;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::{Ready, ready};
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tower::Layer;

/// Timeout on unauthenticated connections: for the TLS handshake and first request combined, then for each request.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout on authenticated connections: for the next request, or for the client to read the next response chunk.
const AUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(120);
/// An authenticated client that has taken this much more of its responses is still reading, however much is left.
const PROGRESS_BYTES: usize = 16 << 10;
/// The default for what the kernel buffers beyond the bytes in flight. It would otherwise take megabytes, and then
/// nothing for minutes while a slow client reads those.
const UNSENT_BYTES_MAX: u32 = 256 << 10;
/// Connections accepted beyond the limit, to replace ones that are being evicted or to receive a 503.
const SURPLUS_MAX: usize = 256;
/// Unauthenticated connections are evicted before others only if there are more of them than the connection limit
/// divided by this. Every connection starts out unauthenticated, so without that allowance, new connections would evict
/// each other while idle ones stayed.
const UNAUTHENTICATED_DIVISOR: usize = 4;
/// A search for connections to evict collects 1/N of the connection limit at once. The search visits every connection,
/// so sharing it among many evictions keeps the cost per new connection constant.
const CANDIDATES_DIVISOR: usize = 64;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The open connections of a REST listener. Cheap to clone.
#[derive(Clone)]
pub struct Connections(Arc<Shared>);

struct Shared {
    limits: RestLimits,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    next: u64,
    /// Keyed by sequence number, so oldest first.
    connections: BTreeMap<u64, Arc<Connection>>,
    per_address: HashMap<IpAddr, usize>,
    /// The connections to evict next, each as the start of its wait and its sequence number.
    candidates: VecDeque<(Instant, u64)>,
}

/// The state of one open connection to the REST server.
pub struct Connection {
    number: u64,
    address: IpAddr,
    /// Whether the connection is over the limit, in which case its requests get a 503.
    pub is_surplus: bool,
    is_authenticated: AtomicBool,
    /// The value to set for the socket's `TCP_NOTSENT_LOWAT`, which limits the unsent bytes that the kernel buffers.
    unsent_bytes_max: AtomicU32,
    close: CancellationToken,
    activity: Mutex<Activity>,
    all: Connections,
}

/// Tracks whether the server is working for the client or waiting for it.
struct Activity {
    /// Number of requests being handled plus response chunks being produced.
    busy_count: usize,
    /// When the server began to wait for the client. It is meaningful only if `busy_count` is 0 and `unsent` is empty.
    idle_since: Instant,
    /// When each response chunk that the client has yet to read became ready, by sequence number.
    unsent: BTreeMap<u64, Instant>,
    next_part: u64,
    /// When the client last took another `PROGRESS_BYTES`.
    progress_at: Instant,
}

impl Connection {
    fn activity(&self) -> MutexGuard<'_, Activity> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call this when a request on the connection presents a valid API key or signed URL.
    pub fn set_authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
    }

    /// Changes what the kernel may buffer beyond the bytes that are in flight.
    pub fn limit_unsent(&self, bytes: u32) {
        self.unsent_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Restarts the wait for unread responses, unless the client is anonymous.
    fn note_progress(&self) {
        if self.is_authenticated.load(Ordering::Relaxed) {
            self.activity().progress_at = Instant::now();
        }
    }

    /// Returns how long the server has been waiting for the client, or `None` if the server is busy or the connection
    /// is closing.
    fn waiting_time(&self, now: Instant) -> Option<Duration> {
        self.waiting_since().map(|since| now.saturating_duration_since(since))
    }

    /// Returns when the server began to wait for the client, or `None` if it is busy or the connection is closing.
    fn waiting_since(&self) -> Option<Instant> {
        if self.close.is_cancelled() {
            return None;
        }
        let activity = self.activity();
        // An unread response counts even if the client keeps sending other requests.
        if let Some(since) = activity.unsent.values().next() {
            return Some(activity.progress_at.max(*since));
        }
        if activity.busy_count == 0 { Some(activity.idle_since) } else { None }
    }
}

/// Marks a connection as busy while the server handles a request or produces a response chunk.
pub struct BusyGuard {
    connection: Arc<Connection>,
    is_busy: bool,
}

impl BusyGuard {
    /// Marks a connection as busy, so that it is not closed as idle.
    pub fn new(connection: Arc<Connection>) -> BusyGuard {
        let mut guard = BusyGuard { connection, is_busy: false };
        guard.set(true);
        guard
    }

    /// Updates the connection's count of busy guards, if this guard's state changes.
    fn set(&mut self, is_busy: bool) {
        let was_busy = std::mem::replace(&mut self.is_busy, is_busy);
        if was_busy == is_busy {
            return;
        }
        let mut activity = self.connection.activity();
        if is_busy {
            activity.busy_count += 1;
        } else {
            activity.busy_count -= 1;
            activity.idle_since = Instant::now();
        }
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.set(false);
    }
}

/// A response chunk. The HTTP server drops it once sent, which HTTP/2 flow control may delay.
struct Part {
    bytes: Bytes,
    number: u64,
    connection: Arc<Connection>,
}

impl Part {
    /// Wraps a chunk so that the connection counts it as unsent until it is dropped.
    fn track(bytes: Bytes, connection: &Arc<Connection>) -> Bytes {
        let mut activity = connection.activity();
        let number = activity.next_part;
        activity.next_part += 1;
        activity.unsent.insert(number, Instant::now());
        drop(activity);
        Bytes::from_owner(Part { bytes, number, connection: connection.clone() })
    }
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let mut activity = self.connection.activity();
        activity.unsent.remove(&self.number);
        activity.idle_since = Instant::now();
    }
}

/// A response body that tracks when the server is waiting for the client to read.
pub struct TrackedBody {
    /// `None` after the end of the stream: the compression layer polls once more, which not every body tolerates.
    body: Option<Body>,
    busy: Option<BusyGuard>,
}

impl TrackedBody {
    pub fn new(body: Body, mut busy: Option<BusyGuard>) -> TrackedBody {
        if let Some(busy) = &mut busy {
            busy.set(false);
        }
        TrackedBody { body: Some(body), busy }
    }
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    /// Polls the response's body. The connection counts as busy while the server produces a frame, and then as waiting
    /// for the client until that frame has been sent.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let TrackedBody { body, busy } = &mut *self;
        let Some(unfinished_body) = body else { return Poll::Ready(None) };
        if let Some(busy) = busy {
            busy.set(true);
        }
        let polled = Pin::new(unfinished_body).poll_frame(context);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            *body = None;
        }
        let Some(busy) = busy else { return polled };
        if polled.is_ready() {
            busy.set(false);
        }
        polled.map_ok(|frame| frame.map_data(|bytes| Part::track(bytes, &busy.connection)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Connections {
    pub fn new(limits: RestLimits) -> Connections {
        Connections(Arc::new(Shared { limits, open: Mutex::default() }))
    }

    fn open(&self) -> MutexGuard<'_, Open> {
        self.0.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a new connection. Returns `None` if there is no capacity even to send a 503.
    fn register(&self, from: IpAddr) -> Option<Arc<Connection>> {
        let address = client_network(from);
        let RestLimits { connections: total_max, connections_per_address: per_address_max, .. } = self.0.limits;
        let mut open = self.open();
        let address_count = open.per_address.get(&address).copied().unwrap_or(0);
        // At a limit, try to evict another connection. If that fails, the new one is surplus, and only gets a 503.
        let is_surplus = if address_count >= per_address_max {
            !open.close_one(Some(address), per_address_max)
        } else {
            open.connections.len() >= total_max && !open.close_one(None, total_max)
        };
        if open.connections.len() >= total_max + total_max.min(SURPLUS_MAX) {
            return None;
        }
        let number = open.next;
        open.next += 1;
        let connection = Arc::new(Connection {
            number,
            address,
            is_surplus,
            is_authenticated: AtomicBool::new(false),
            unsent_bytes_max: AtomicU32::new(UNSENT_BYTES_MAX),
            close: CancellationToken::new(),
            activity: Mutex::new(Activity {
                busy_count: 0,
                idle_since: Instant::now(),
                unsent: BTreeMap::new(),
                next_part: 0,
                progress_at: Instant::now(),
            }),
            all: self.clone(),
        });
        open.connections.insert(number, connection.clone());
        *open.per_address.entry(address).or_default() += 1;
        Some(connection)
    }

    /// Closes connections with slow clients until `stop` is cancelled.
    pub async fn sweep(self, stop: CancellationToken) {
        let mut interval = tokio::time::interval(SWEEP_INTERVAL);
        while stop.run_until_cancelled(interval.tick()).await.is_some() {
            let now = Instant::now();
            let open = self.open();
            for connection in open.connections.values() {
                let timeout = if connection.is_authenticated.load(Ordering::Relaxed) {
                    AUTHENTICATED_TIMEOUT
                } else {
                    UNAUTHENTICATED_TIMEOUT
                };
                if connection.waiting_time(now).is_some_and(|time| time >= timeout) {
                    connection.close.cancel();
                }
            }
        }
    }
}

impl Open {
    /// Evicts a connection that is waiting for its client. Returns `false` if there is none.
    ///
    /// `only` restricts the choice to one client network, and `limit` is the limit that has been reached.
    fn close_one(&mut self, only: Option<IpAddr>, limit: usize) -> bool {
        if self.close_candidate(only) {
            return true;
        }
        self.candidates = self.find_candidates(only, limit);
        self.close_candidate(only)
    }

    /// Evicts the next connection on the `candidates` list, skipping any that has been active since it was listed.
    /// Returns `false` if the list runs out.
    fn close_candidate(&mut self, only_address: Option<IpAddr>) -> bool {
        while let Some((since, number)) = self.candidates.pop_front() {
            if let Some(connection) = self.connections.get(&number)
                && only_address.is_none_or(|address| connection.address == address)
                && connection.waiting_since() == Some(since)
            {
                connection.close.cancel();
                return true;
            }
        }
        false
    }

    /// Returns the connections that have waited longest: unauthenticated ones if there are too many, and otherwise any.
    fn find_candidates(&self, only_address: Option<IpAddr>, limit: usize) -> VecDeque<(Instant, u64)> {
        let all = self
            .connections
            .values()
            .filter(|connection| only_address.is_none_or(|address| connection.address == address));
        let anonymous = all.clone().filter(|connection| !connection.is_authenticated.load(Ordering::Relaxed));
        let is_flooded = anonymous.clone().count() > limit / UNAUTHENTICATED_DIVISOR;
        let candidate = |connection: &Arc<Connection>| Some((connection.waiting_since()?, connection.number));
        let mut candidates = Vec::new();
        if is_flooded {
            candidates.extend(anonymous.filter_map(candidate));
        }
        if candidates.is_empty() {
            candidates.extend(all.filter_map(candidate));
        }
        candidates.sort_unstable();
        candidates.truncate(limit.div_ceil(CANDIDATES_DIVISOR));
        candidates.into()
    }
}

/// Maps an address to the network that identifies a client: a single IPv4 address or an IPv6 /64.
fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
        v4 => v4,
    }
}

impl<S> Accept<TcpStream, S> for Connections {
    type Stream = Stream;
    type Service = AddExtension<S, Arc<Connection>>;
    type Future = Ready<io::Result<(Self::Stream, Self::Service)>>;

    fn accept(&self, tcp: TcpStream, service: S) -> Self::Future {
        let registered = tcp.peer_addr().and_then(|from| {
            tcp.set_nodelay(true)?;
            self.register(from.ip()).ok_or_else(|| io::Error::other("too many connections"))
        });
        ready(registered.map(|connection| {
            let service = Extension(connection.clone()).layer(service);
            let closed = Box::pin(connection.close.clone().cancelled_owned());
            let ahead = ReadAhead::default();
            (Stream { tcp, ahead, closed, connection, unsent_bytes_max: 0, written_bytes: 0 }, service)
        }))
    }
}

/// A TCP stream that fails once [`Connection::close`] is cancelled.
pub struct Stream {
    tcp: TcpStream,
    ahead: ReadAhead,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The last [`Connection::limit_unsent`] that has been applied.
    unsent_bytes_max: u32,
    /// The bytes that have been written since the last [`Connection::note_progress`].
    written_bytes: usize,
    connection: Arc<Connection>,
}

impl Stream {
    /// Returns the first byte without consuming it, or 0 if the client has hung up.
    pub async fn peek(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        let peeked = self.connection.close.run_until_cancelled(self.tcp.peek(&mut byte)).await;
        peeked.ok_or(io::ErrorKind::TimedOut)?.map(|_| byte[0])
    }

    fn apply_unsent_limit(&mut self) {
        let wanted = self.connection.unsent_bytes_max.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.unsent_bytes_max, wanted) != wanted {
            // Ignore a failure. Without the option, the hub merely has a coarser view of how fast the client reads.
            #[cfg(target_os = "linux")]
            let _ = socket2::SockRef::from(&self.tcp).set_tcp_notsent_lowat(wanted);
        }
    }

    fn count_written(&mut self, polled: &Poll<io::Result<usize>>) {
        let Poll::Ready(Ok(bytes)) = polled else { return };
        self.written_bytes += bytes;
        if self.written_bytes >= PROGRESS_BYTES {
            self.written_bytes = 0;
            self.connection.note_progress();
        }
    }

    /// Passes `polled` on, or fails with a timeout once the connection has been told to close.
    fn unless_closed<T>(&mut self, context: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if self.closed.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        polled
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let Connection { number, address, all, .. } = &*self.connection;
        let mut open = all.open();
        open.connections.remove(number);
        if let Some(count) = open.per_address.get_mut(address) {
            *count -= 1;
            if *count == 0 {
                open.per_address.remove(address);
            }
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Stream { tcp, ahead, .. } = &mut *self;
        let polled = ahead.poll_read(Pin::new(tcp), context, out);
        self.unless_closed(context, polled)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.apply_unsent_limit();
        let polled = Pin::new(&mut self.tcp).poll_write(context, bytes);
        self.count_written(&polled);
        self.unless_closed(context, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.apply_unsent_limit();
        let polled = Pin::new(&mut self.tcp).poll_write_vectored(context, parts);
        self.count_written(&polled);
        self.unless_closed(context, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests;

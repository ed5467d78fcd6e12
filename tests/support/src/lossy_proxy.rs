//! A UDP proxy that drops and delays datagrams between clients and a server.
//!
//! Each client gets its own upstream socket, so the server sees a distinct address per client. Drops are drawn from a
//! random number generator seeded per client and direction, which makes them reproducible. Datagrams are never
//! reordered, modified or duplicated.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of clients. Datagrams from any others are dropped and counted as `overflowed`.
const CLIENTS_MAX: usize = 4096;
/// Queue capacity per client and direction. Excess datagrams are dropped and counted as `overflowed`.
const QUEUE_MAX: usize = 4096;
const DATAGRAM_BYTES_MAX: usize = 65_536;
/// Spreads out the seeds of different clients and directions.
const SEED_STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;

/// A running proxy. Dropping it stops the proxy.
#[derive(Debug)]
pub struct LossyProxy {
    shared: Arc<Shared>,
    address: SocketAddr,
    // Dropping the set aborts the tasks.
    _tasks: JoinSet<()>,
}

/// Datagram counters, summed over both directions.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counts {
    pub forwarded: u64,
    /// Dropped to simulate loss.
    pub dropped: u64,
    /// Dropped because the proxy could not keep up.
    pub overflowed: u64,
}

#[derive(Debug)]
struct Shared {
    front: UdpSocket,
    server: SocketAddr,
    seed: u64,
    delay: Duration,
    /// A datagram is dropped if a random 32-bit number falls below this threshold.
    loss: AtomicU64,
    clients: AtomicU32,
    forwarded: AtomicU64,
    dropped: AtomicU64,
    overflowed: AtomicU64,
}

/// A delayed datagram.
struct Datagram {
    due: Instant,
    bytes: Vec<u8>,
}

/// The traffic of one client in one direction.
struct Direction {
    shared: Arc<Shared>,
    rng: StdRng,
    queue: mpsc::Sender<Datagram>,
}

impl LossyProxy {
    /// Starts a proxy from `listen` to `server` with a one-way `delay` and, initially, no loss.
    ///
    /// # Errors
    /// Fails if `listen` cannot be bound.
    pub async fn open(listen: SocketAddr, server: SocketAddr, seed: u64, delay: Duration) -> io::Result<LossyProxy> {
        let front = UdpSocket::bind(listen).await?;
        let address = front.local_addr()?;
        let shared = Arc::new(Shared {
            front,
            server,
            seed,
            delay,
            loss: AtomicU64::new(0),
            clients: AtomicU32::new(0),
            forwarded: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            overflowed: AtomicU64::new(0),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(receive_from_clients(shared.clone()));
        Ok(LossyProxy { shared, address, _tasks: tasks })
    }

    /// Returns the address that clients should send to.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the fraction of datagrams to drop, from 0 to 1.
    pub fn set_loss(&self, fraction: f64) {
        let threshold = (fraction.clamp(0.0, 1.0) * (1u64 << 32) as f64) as u64;
        self.shared.loss.store(threshold, Ordering::Relaxed);
    }

    pub fn counts(&self) -> Counts {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let Shared { forwarded, dropped, overflowed, .. } = &*self.shared;
        Counts { forwarded: read(forwarded), dropped: read(dropped), overflowed: read(overflowed) }
    }
}

impl Direction {
    /// Returns a new direction and the receiving end of its queue.
    fn new(shared: &Arc<Shared>, client: u32, back: bool) -> (Direction, mpsc::Receiver<Datagram>) {
        let stream = u64::from(client) * 2 + u64::from(back) + 1;
        let rng = StdRng::seed_from_u64(shared.seed.wrapping_add(stream.wrapping_mul(SEED_STRIDE)));
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        (Direction { shared: shared.clone(), rng, queue }, receiver)
    }

    /// Drops or queues a datagram.
    fn forward(&mut self, bytes: &[u8]) {
        // Always draw, so that the random sequence does not depend on the current loss rate.
        let draw = u64::from(self.rng.random::<u32>());
        let shared = &self.shared;
        if draw < shared.loss.load(Ordering::Relaxed) {
            shared.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let due = Instant::now() + shared.delay;
        let count = match self.queue.try_send(Datagram { due, bytes: bytes.to_vec() }) {
            Ok(()) => &shared.forwarded,
            Err(_) => &shared.overflowed,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Receives datagrams from all clients. Owns the per-client tasks, which stop when this one does.
async fn receive_from_clients(shared: Arc<Shared>) {
    let mut clients: HashMap<SocketAddr, Direction> = HashMap::new();
    let mut tasks = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        // An error only means that an earlier datagram to one client was undeliverable.
        let Ok((length, from)) = shared.front.recv_from(&mut buffer).await else { continue };
        if let Some(direction) = clients.get_mut(&from) {
            direction.forward(&buffer[..length]);
            continue;
        }
        let upstream = if clients.len() < CLIENTS_MAX { upstream(shared.server).await.ok() } else { None };
        let Some(upstream) = upstream else {
            shared.overflowed.fetch_add(1, Ordering::Relaxed);
            continue;
        };
        let upstream = Arc::new(upstream);
        let number = shared.clients.fetch_add(1, Ordering::Relaxed);
        let (mut outbound, queue) = Direction::new(&shared, number, false);
        tasks.spawn(deliver_to_server(upstream.clone(), queue));
        let (back, queue) = Direction::new(&shared, number, true);
        tasks.spawn(receive_from_server(upstream, back));
        tasks.spawn(deliver_to_client(shared.clone(), from, queue));
        outbound.forward(&buffer[..length]);
        clients.insert(from, outbound);
    }
}

async fn upstream(server: SocketAddr) -> io::Result<UdpSocket> {
    let any = match server {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    Ok(socket)
}

async fn receive_from_server(upstream: Arc<UdpSocket>, mut back: Direction) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        // An error means that the server is not currently listening.
        if let Ok(length) = upstream.recv(&mut buffer).await {
            back.forward(&buffer[..length]);
        }
    }
}

async fn deliver_to_server(upstream: Arc<UdpSocket>, mut queue: mpsc::Receiver<Datagram>) {
    while let Some(bytes) = next_due(&mut queue).await {
        // Undeliverable datagrams are lost, as on a real network.
        let _ = upstream.send(&bytes).await;
    }
}

async fn deliver_to_client(shared: Arc<Shared>, client: SocketAddr, mut queue: mpsc::Receiver<Datagram>) {
    while let Some(bytes) = next_due(&mut queue).await {
        let _ = shared.front.send_to(&bytes, client).await;
    }
}

/// Returns the next datagram once its delay has elapsed.
async fn next_due(queue: &mut mpsc::Receiver<Datagram>) -> Option<Vec<u8>> {
    let Datagram { due, bytes } = queue.recv().await?;
    if due > Instant::now() {
        tokio::time::sleep_until(due).await;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
    const WAIT: Duration = Duration::from_secs(20);

    async fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; 64];
        let (length, from) =
            tokio::time::timeout(WAIT, socket.recv_from(&mut buffer)).await.expect("timed out").expect("a datagram");
        (buffer[..length].to_vec(), from)
    }

    /// Sends 1,000 datagrams in one direction and returns the indices of those that were dropped.
    async fn lost(seed: u64, client: u32, back: bool) -> Vec<u32> {
        let proxy = LossyProxy::open(ANY, ANY, seed, Duration::ZERO).await.expect("proxy starts");
        proxy.set_loss(0.02);
        let (mut direction, _queue) = Direction::new(&proxy.shared, client, back);
        let mut lost = |number: &u32| {
            let before = proxy.counts().dropped;
            direction.forward(&number.to_le_bytes());
            proxy.counts().dropped > before
        };
        (0..1000).filter(|number| lost(number)).collect()
    }

    #[tokio::test]
    async fn drops_are_determined_by_seed_client_and_direction() {
        let first = lost(7, 0, false).await;
        assert!((8..40).contains(&first.len()), "expected about 20 drops, got {}", first.len());
        assert_eq!(first, lost(7, 0, false).await);
        for other in [lost(8, 0, false).await, lost(7, 1, false).await, lost(7, 0, true).await] {
            assert_ne!(first, other);
        }
    }

    #[tokio::test]
    async fn datagrams_arrive_in_order_in_both_directions() {
        let server = UdpSocket::bind(ANY).await.expect("socket binds");
        let to = server.local_addr().expect("bound");
        let proxy = LossyProxy::open(ANY, to, 1, Duration::from_millis(1)).await.expect("proxy starts");
        let clients =
            [UdpSocket::bind(ANY).await.expect("socket binds"), UdpSocket::bind(ANY).await.expect("socket binds")];
        let mut seen = Vec::new();
        for (number, client) in clients.iter().enumerate() {
            client.send_to(&[number as u8], proxy.address()).await.expect("sent");
            let (bytes, from) = receive(&server).await;
            assert_eq!(bytes, [number as u8]);
            seen.push(from);
        }
        assert_ne!(seen[0], seen[1], "clients must not share an upstream socket");
        for (client, from) in clients.iter().zip(&seen) {
            for number in 0..20 {
                server.send_to(&[number], from).await.expect("sent");
            }
            for number in 0..20 {
                assert_eq!(receive(client).await, (vec![number], proxy.address()));
            }
        }
        assert_eq!(proxy.counts(), Counts { forwarded: 42, dropped: 0, overflowed: 0 });
    }

    #[tokio::test]
    async fn full_loss_drops_every_datagram() {
        let server = UdpSocket::bind(ANY).await.expect("socket binds");
        let to = server.local_addr().expect("bound");
        let proxy = LossyProxy::open(ANY, to, 3, Duration::ZERO).await.expect("proxy starts");
        let client = UdpSocket::bind(ANY).await.expect("socket binds");
        proxy.set_loss(1.0);
        for _ in 0..50 {
            client.send_to(b"x", proxy.address()).await.expect("sent");
        }
        while proxy.counts().dropped < 50 {
            tokio::task::yield_now().await;
        }
        proxy.set_loss(0.0);
        client.send_to(b"y", proxy.address()).await.expect("sent");
        assert_eq!(receive(&server).await.0, b"y");
    }
}

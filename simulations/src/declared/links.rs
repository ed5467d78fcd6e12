//! Join links between the hosts of a declared cluster. They go by name, and exist before any node has an ID.

use crate::lock;
use crate::rng::SimRng;
use bytes::Bytes;
use forge_network::{FrameReceiver, FrameSender, Incoming, JoinTransport, Link, LinkKind, Peer, PublicKey};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// How long a connection to a host that does not answer takes to fail.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most frames that a join link carries in one direction.
const FRAMES_MAX: usize = 2;

/// Returns the address at which a host listens for its peers.
pub fn address_of(host: usize) -> String {
    format!("host{host}:7402")
}

/// Which hosts are listening, and which can reach each other. Cheap to clone.
#[derive(Clone)]
pub struct Links(Arc<Mutex<State>>);

struct State {
    listeners: BTreeMap<usize, Listener>,
    /// The hosts on one side of a partition. All others are on the other side.
    one_side: BTreeSet<usize>,
    rng: SimRng,
}

struct Listener {
    /// The process's own key, and that of the cluster's secret.
    keys: [PublicKey; 2],
    inbox: mpsc::Sender<Incoming>,
}

impl Links {
    pub fn new(rng: SimRng) -> Links {
        Links(Arc::new(Mutex::new(State { listeners: BTreeMap::new(), one_side: BTreeSet::new(), rng })))
    }

    /// Accepts links for a host until the returned inbox is dropped.
    pub fn listen(&self, host: usize, keys: [PublicKey; 2]) -> mpsc::Receiver<Incoming> {
        let (inbox, receiver) = mpsc::channel(forge_network::INBOX_LINKS_MAX);
        lock(&self.0).listeners.insert(host, Listener { keys, inbox });
        receiver
    }

    pub fn partition(&self, one_side: &[usize]) {
        lock(&self.0).one_side = one_side.iter().copied().collect();
    }

    pub fn is_cut(&self, a: usize, b: usize) -> bool {
        let state = lock(&self.0);
        state.one_side.contains(&a) != state.one_side.contains(&b)
    }

    /// Waits for as long as a message is under way. A few take long enough for much else to happen meanwhile.
    async fn travel(&self) {
        let delay = {
            let rng = &mut lock(&self.0).rng;
            if rng.chance(50) { rng.ms(200, 1_500) } else { rng.ms(1, 30) }
        };
        sleep(delay).await;
    }
}

/// One process's end of the links.
pub struct HostTransport {
    pub links: Links,
    pub host: usize,
    pub public_key: PublicKey,
}

impl HostTransport {
    /// Returns the host that has this address, and its inbox, if it can be reached and presents the key `pin`.
    fn find(&self, address: &str, pin: PublicKey) -> io::Result<(usize, mpsc::Sender<Incoming>)> {
        let (host, keys, inbox) = {
            let state = lock(&self.links.0);
            let mut listeners = state.listeners.iter().filter(|(_, listener)| !listener.inbox.is_closed());
            let (host, listener) =
                listeners.find(|(host, _)| address_of(**host) == address).ok_or(io::ErrorKind::TimedOut)?;
            (*host, listener.keys, listener.inbox.clone())
        };
        if self.links.is_cut(self.host, host) {
            Err(io::ErrorKind::TimedOut.into())
        } else if keys.contains(&pin) {
            Ok((host, inbox))
        } else {
            Err(io::ErrorKind::PermissionDenied.into())
        }
    }
}

impl JoinTransport for HostTransport {
    fn join<'a>(&'a self, address: &'a str, pin: PublicKey) -> BoxFuture<'a, io::Result<Link>> {
        Box::pin(async move {
            self.links.travel().await;
            let found = self.find(address, pin);
            if found.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
                sleep(CONNECT_TIMEOUT).await;
            }
            let (host, inbox) = found?;
            let half = || {
                let (frames, receiver) = mpsc::channel(FRAMES_MAX);
                (
                    Box::new(Sending { links: self.links.clone(), ends: [self.host, host], frames }),
                    Box::new(Receiving(receiver)),
                )
            };
            let (request_sender, request_receiver) = half();
            let (response_sender, response_receiver) = half();
            let link = Link::new(response_sender, request_receiver);
            let incoming = Incoming { from: Peer::Unknown(self.public_key), kind: LinkKind::Join, link };
            inbox.try_send(incoming).or(Err(io::ErrorKind::ConnectionRefused))?;
            Ok(Link::new(request_sender, response_receiver))
        })
    }
}

struct Sending {
    links: Links,
    ends: [usize; 2],
    frames: mpsc::Sender<Bytes>,
}

impl FrameSender for Sending {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, io::Result<()>> {
        // The frame arrives even if its sender has crashed by then, and is lost if a partition has begun.
        let links = self.links.clone();
        let [a, b] = self.ends;
        let frames = self.frames.clone();
        tokio::spawn(async move {
            links.travel().await;
            if !links.is_cut(a, b) {
                let _ = frames.try_send(frame);
            }
        });
        Box::pin(async { Ok(()) })
    }
}

struct Receiving(mpsc::Receiver<Bytes>);

impl FrameReceiver for Receiving {
    fn recv(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move { Ok(self.0.recv().await) })
    }
}

//! Establishes links between nodes and connections from agents.

use super::pipe::VoteMessages;
use super::votes::Votes;
use super::{Connection, End, Endpoint, Network, Pipe};
use crate::lock;
use crate::rng::SimRng;
use bytes::Bytes;
use forge_event::{NodeId, Version};
use forge_network::{FrameReceiver, FrameSender, Incoming, Link, LinkKind, Peer, Transport};
use futures::future::BoxFuture;
use std::io;
use std::sync::Arc;

/// Range of connect timeouts for an unreachable node.
const CONNECT_MS: (u64, u64) = (100, 500);

/// A node's transport.
pub struct NodeTransport {
    pub network: Network,
    pub node: u64,
    pub start_number: u64,
    /// The cluster format that the node runs.
    pub format: u8,
}

struct Sending(Arc<Pipe>);

struct Receiving(Arc<Pipe>);

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.close(0);
    }
}

impl FrameSender for Sending {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.0.send(frame))
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        self.0.end(End::Broken, tokio::time::Instant::now());
    }
}

impl FrameReceiver for Receiving {
    fn recv(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            match self.0.take().await {
                Ok((_, frame)) => Ok(Some(frame)),
                Err(End::Closed(_)) => Ok(None),
                Err(End::Broken) => Err(io::ErrorKind::ConnectionReset.into()),
            }
        })
    }
}

/// Returns whether messages on this kind of link carry sequence numbers that both sides check.
fn is_numbered(kind: LinkKind) -> bool {
    matches!(kind, LinkKind::Heartbeat | LinkKind::Append | LinkKind::Vote | LinkKind::Read)
}

impl Transport for NodeTransport {
    fn version_of(&self, node: NodeId) -> Option<Version> {
        lock(&self.network.0).listeners.get(&node.0).map(|listener| Version::with_format(listener.format))
    }

    fn open(&self, to: NodeId, kind: LinkKind) -> BoxFuture<'static, io::Result<Link>> {
        let network = self.network.clone();
        let from = self.node;
        let start_number = self.start_number;
        let format = self.format;
        Box::pin(async move {
            let here = Endpoint::Node(from);
            let there = Endpoint::Node(to.0);
            network.handshake(here, there).await?;
            let alive =
                |inner: &super::Inner| inner.listeners.get(&from).is_some_and(|d| d.start_number == start_number);
            if !alive(&lock(&network.0)) {
                return Err(io::ErrorKind::NotConnected.into());
            }
            let is_foreign = lock(&network.0).listeners.get(&to.0).is_some_and(|listener| listener.format != format);
            if is_foreign && kind.is_for_hub() {
                return Err(io::ErrorKind::Unsupported.into());
            }
            let numbered = is_numbered(kind);
            let (requests, responses) = match kind {
                LinkKind::Vote => {
                    let votes = Arc::new(Votes::default());
                    (VoteMessages::Requests(votes.clone()), VoteMessages::Responses(votes))
                }
                _ => (VoteMessages::None, VoteMessages::None),
            };
            let out = network.pipe(here, there, numbered, requests);
            let back = network.pipe(there, here, numbered, responses);
            let theirs = Link::new(Box::new(Sending(back.clone())), Box::new(Receiving(out.clone())));
            let ours = Link::new(Box::new(Sending(out)), Box::new(Receiving(back)));
            let incoming = Incoming { from: Peer::Member(NodeId(from)), kind, link: theirs };
            let inner = lock(&network.0);
            let listener = inner.listeners.get(&to.0).ok_or(io::ErrorKind::ConnectionRefused)?;
            let taken = listener.links.try_send(incoming);
            drop(inner);
            match taken {
                Ok(()) => Ok(ours),
                Err(refused) => {
                    drop(refused);
                    Err(io::ErrorKind::ConnectionRefused.into())
                }
            }
        })
    }
}

impl Network {
    /// Waits for a round trip, or until the attempt fails.
    async fn handshake(&self, from: Endpoint, to: Endpoint) -> io::Result<()> {
        let (up, wait) = {
            let mut inner = lock(&self.0);
            let inner = &mut *inner;
            let there = match to {
                Endpoint::Node(node) => inner.listeners.contains_key(&node),
                _ => true,
            };
            let up = there && !inner.cut.contains(&(from, to)) && !inner.cut.contains(&(to, from));
            let (least, most) = inner.conditions.delay_ms;
            (
                up,
                if up {
                    2 * inner.geography.delay(from, to) + inner.rng.ms(2 * least, 2 * most)
                } else {
                    inner.rng.ms(CONNECT_MS.0, CONNECT_MS.1)
                },
            )
        };
        tokio::time::sleep(wait).await;
        if up { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
    }

    /// Connects an agent to a node. With `repeats`, the agent sends some messages twice.
    ///
    /// # Errors
    /// Fails if the node is unreachable or its accept queue is full.
    pub async fn dial(&self, agent: u64, node: u64, repeats: Option<SimRng>) -> io::Result<Connection> {
        let here = Endpoint::Agent(agent);
        let there = Endpoint::Node(node);
        self.handshake(here, there).await?;
        let out = self.pipe(here, there, false, VoteMessages::None);
        let back = self.pipe(there, here, false, VoteMessages::None);
        let theirs = Connection::new(agent, (back.clone(), out.clone()), 1, None);
        let ours = Connection::new(agent, (out, back), 0, repeats);
        let inner = lock(&self.0);
        let listener = inner.listeners.get(&node).ok_or(io::ErrorKind::ConnectionRefused)?;
        let taken = listener.agents.try_send(theirs);
        drop(inner);
        match taken {
            Ok(()) => Ok(ours),
            Err(refused) => {
                drop(refused);
                Err(io::ErrorKind::ConnectionRefused.into())
            }
        }
    }
}

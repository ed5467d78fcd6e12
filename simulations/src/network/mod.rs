//! The simulated network: directed links with delay, loss, reordering, duplication and partitions.

mod conditions;
mod connection;
mod geography;
mod pipe;
mod transport;
mod votes;

pub use conditions::{LinkConditions, Transit};
pub use connection::Connection;
pub use geography::Geography;
use pipe::VoteMessages;
pub use pipe::{End, Pipe};
pub use transport::NodeTransport;

use crate::lock;
use crate::rng::SimRng;
use crate::trace::{Kind, Trace};
use forge_network::Incoming;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Range of idle timeouts for a connection.
const IDLE_MS: (u64, u64) = (400, 1_500);

/// One end of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Endpoint {
    Node(u64),
    Agent(u64),
    Client(u64),
}

impl Endpoint {
    /// Returns the endpoint's ID in the trace.
    pub fn number(self) -> u64 {
        match self {
            Endpoint::Node(n) => n,
            Endpoint::Agent(n) => 0x100 + n,
            Endpoint::Client(n) => 0x200 + n,
        }
    }
}

/// Where a node accepts links.
struct Listener {
    format: u8,
    start_number: u64,
    links: mpsc::Sender<Incoming>,
    agents: mpsc::Sender<Connection>,
}

/// The network of one run. Cheap to clone.
#[derive(Clone)]
pub struct Network(Arc<Mutex<Inner>>);

struct Inner {
    geography: Geography,
    conditions: LinkConditions,
    /// Directions in which all messages are lost.
    cut: BTreeSet<(Endpoint, Endpoint)>,
    listeners: BTreeMap<u64, Listener>,
    pipes: Vec<(Endpoint, Endpoint, Weak<Pipe>)>,
    rng: SimRng,
    trace: Trace,
    next_pipe: u64,
    on_promise: Arc<OnPromise>,
}

/// Callback invoked with a node and the term in which it voted.
pub type OnPromise = dyn Fn(u64, u64) + Send + Sync;

impl Network {
    pub fn new(rng: SimRng, trace: Trace, on_promise: Arc<OnPromise>) -> Network {
        Network(Arc::new(Mutex::new(Inner {
            conditions: LinkConditions::perfect(),
            geography: Geography::default(),
            cut: BTreeSet::new(),
            listeners: BTreeMap::new(),
            pipes: Vec::new(),
            rng,
            trace,
            next_pipe: 0,
            on_promise,
        })))
    }

    pub fn set_geography(&self, geography: Geography) {
        lock(&self.0).geography = geography;
    }

    pub fn set_conditions(&self, conditions: LinkConditions) {
        lock(&self.0).conditions = conditions;
    }

    /// Drops all messages from `from` to `to`.
    pub fn cut(&self, from: Endpoint, to: Endpoint) {
        lock(&self.0).cut.insert((from, to));
    }

    /// Breaks the connections between two endpoints if they are still cut off, as missing keep-alive packets would.
    pub fn time_out(&self, one: Endpoint, other: Endpoint) {
        if !self.is_cut(one, other) && !self.is_cut(other, one) {
            return;
        }
        let inner = lock(&self.0);
        let between = inner.pipes.iter().filter(|(from, to, _)| [(one, other), (other, one)].contains(&(*from, *to)));
        for pipe in between.filter_map(|(.., pipe)| pipe.upgrade()) {
            pipe.end(End::Broken, Instant::now());
        }
    }

    pub fn reconnect(&self, from: Endpoint, to: Endpoint) {
        lock(&self.0).cut.remove(&(from, to));
    }

    pub fn reconnect_all(&self) {
        lock(&self.0).cut.clear();
    }

    pub fn is_cut(&self, from: Endpoint, to: Endpoint) -> bool {
        lock(&self.0).cut.contains(&(from, to))
    }

    /// Starts accepting links for a node.
    pub(crate) fn enter(
        &self,
        node: u64,
        start_number: u64,
        format: u8,
        links: mpsc::Sender<Incoming>,
        agents: mpsc::Sender<Connection>,
    ) {
        lock(&self.0).listeners.insert(node, Listener { format, start_number, links, agents });
    }

    /// Removes an endpoint. Its peers notice after a random delay.
    pub fn leave(&self, endpoint: Endpoint) {
        let mut inner = lock(&self.0);
        let inner = &mut *inner;
        if let Endpoint::Node(node) = endpoint {
            inner.listeners.remove(&node);
        }
        for (from, to, pipe) in &inner.pipes {
            let Some(pipe) = pipe.upgrade() else { continue };
            if *from == endpoint || *to == endpoint {
                let notice = if *to == endpoint { Duration::ZERO } else { inner.rng.ms(2, IDLE_MS.1 / 3) };
                pipe.end(End::Broken, Instant::now() + notice);
            }
        }
        inner.pipes.retain(|(from, to, pipe)| *from != endpoint && *to != endpoint && pipe.strong_count() > 0);
    }

    fn pipe(&self, from: Endpoint, to: Endpoint, is_numbered: bool, votes: VoteMessages) -> Arc<Pipe> {
        let mut inner = lock(&self.0);
        inner.next_pipe += 1;
        let pipe = Arc::new(Pipe::new(self.clone(), inner.next_pipe, from, to, is_numbered, votes));
        inner.pipes.push((from, to, Arc::downgrade(&pipe)));
        if inner.pipes.len().is_multiple_of(256) {
            inner.pipes.retain(|(.., pipe)| pipe.strong_count() > 0);
        }
        pipe
    }

    /// Reports the vote in an outgoing message, if it contains one.
    fn note_promise(&self, pipe: &Pipe, bytes: &[u8]) {
        let promised = match &pipe.votes {
            VoteMessages::None => None,
            VoteMessages::Requests(votes) => votes.term_of_request(bytes),
            VoteMessages::Responses(votes) => votes.term_of_response(bytes),
        };
        if let (Some(term), Endpoint::Node(node)) = (promised, pipe.from) {
            let on_promise = lock(&self.0).on_promise.clone();
            on_promise(node, term);
        }
    }

    /// Records a message in the trace and draws its fate.
    fn transit(&self, pipe: &Pipe, bytes: &[u8]) -> Transit {
        let mut inner = lock(&self.0);
        let inner = &mut *inner;
        inner.trace.note(Kind::Sent, pipe.from.number() << 16 | pipe.to.number(), pipe.number, bytes);
        if inner.cut.contains(&(pipe.from, pipe.to)) {
            inner.trace.count_fault("message cut by partition");
            return Transit::Cut { breaks_after: inner.rng.ms(IDLE_MS.0, IDLE_MS.1) };
        }
        let distance = inner.geography.send(pipe.from, pipe.to, bytes.len());
        inner.conditions.transit(distance, &mut inner.rng, &inner.trace, pipe.is_numbered)
    }

    fn note_arrived(&self, pipe: &Pipe, bytes: &[u8]) {
        lock(&self.0).trace.note(Kind::Arrived, pipe.from.number() << 16 | pipe.to.number(), pipe.number, bytes);
    }

    fn count_fault(&self, fault: &'static str) {
        lock(&self.0).trace.count_fault(fault);
    }

    /// Simulates one message between a client and a node. Returns false if it is lost.
    pub async fn send_once(&self, from: Endpoint, to: Endpoint) -> bool {
        let transit = {
            let mut inner = lock(&self.0);
            let inner = &mut *inner;
            let up = match to {
                Endpoint::Node(node) => inner.listeners.contains_key(&node),
                _ => true,
            };
            if up && !inner.cut.contains(&(from, to)) {
                inner.conditions.transit(inner.geography.delay(from, to), &mut inner.rng, &inner.trace, true)
            } else {
                Transit::Lost
            }
        };
        match transit {
            Transit::Arrives { after } | Transit::Twice { after, .. } => {
                tokio::time::sleep(after).await;
                true
            }
            Transit::Lost | Transit::Cut { .. } => false,
        }
    }
}

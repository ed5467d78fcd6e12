//! Test nodes and clusters.

use crate::machine::{Tally, batch};
use forge_event::archive::Reader;
use forge_event::codec::encode_batch;
use forge_event::{CLUSTER_FORMAT, Digest, EventBatch, EventIndex, Head, NodeId, Version};
use forge_log::{AppendRejection, Appended, Log, Options, RaftLog, StateMachine};
use forge_network::{Directory, Identity, Inbox, PublicKey, QuicTransport};
use futures::StreamExt;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::timeout;

/// A timeout that is generous enough for any step on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// Events per segment. Small, so that a few batches fill several segments.
pub const SEGMENT_EVENTS: u64 = 32;

pub async fn within<T>(work: impl Future<Output = T>) -> T {
    timeout(DEADLINE, work).await.expect("timed out")
}

/// Keys and addresses, shared by all nodes of a test.
#[derive(Default)]
pub struct AddressBook(Mutex<BTreeMap<NodeId, (String, PublicKey)>>);

impl AddressBook {
    fn get(&self, node: NodeId) -> Option<(String, PublicKey)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }
}

impl Directory for AddressBook {
    fn public_key(&self, node: NodeId) -> Option<PublicKey> {
        self.get(node).map(|(_, key)| key)
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.get(node).map(|(address, _)| address)
    }

    fn node_of(&self, key: &PublicKey) -> Option<NodeId> {
        let book = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        book.iter().find(|(_, (_, pinned))| pinned == key).map(|(node, _)| *node)
    }
}

pub struct Cluster {
    book: Arc<AddressBook>,
    pub segment_events: u64,
}

pub struct Node {
    pub id: NodeId,
    pub log: Arc<RaftLog>,
    pub machine: Arc<Tally>,
    pub transport: Arc<QuicTransport>,
    pub links: Inbox,
    pub folder: TempDir,
}

impl Cluster {
    pub fn new() -> Cluster {
        Cluster { book: Arc::default(), segment_events: SEGMENT_EVENTS }
    }

    pub fn directory(&self) -> Arc<dyn Directory> {
        self.book.clone()
    }

    pub fn entry(&self, node: NodeId) -> Option<(String, PublicKey)> {
        self.book.get(node)
    }

    pub async fn start_new(&self, id: u64) -> Node {
        self.start(NodeId(id), tempfile::tempdir().expect("create a temporary directory")).await
    }

    pub async fn start(&self, id: NodeId, folder: TempDir) -> Node {
        self.start_as(CLUSTER_FORMAT, id, folder).await
    }

    /// Starts a node as a build with the cluster format `format`.
    pub async fn start_as(&self, format: u8, id: NodeId, folder: TempDir) -> Node {
        let identity = Arc::new(Identity::from_seed([id.0 as u8; 32]));
        let key = identity.public_key();
        let any: SocketAddr = "127.0.0.1:0".parse().expect("valid address");
        let (transport, inbox) = QuicTransport::bind_as(Version::with_format(format), identity, any, self.book.clone())
            .expect("bind a socket");
        let address = transport.local_addr().expect("bind").to_string();
        self.book.0.lock().unwrap_or_else(PoisonError::into_inner).insert(id, (address, key));
        let machine = Arc::new(Tally::with_format(format));
        if !folder.path().join("raft.redb").exists() {
            forge_log::create(folder.path(), id, Some(key)).expect("a new log");
        }
        let mut options = Options::production(id, folder.path().to_owned());
        options.public_key = Some(key);
        options.reserve_bytes = 1 << 20;
        options.segment_events = self.segment_events;
        options.purge_keep_entries = 5;
        let started = RaftLog::start(options, machine.clone(), transport.clone(), inbox).await;
        let (log, links) = started.expect("the log opens");
        Node { id, log, machine, transport, links, folder }
    }

    /// Starts a cluster of three voters.
    pub async fn three(&self) -> Vec<Node> {
        let nodes = vec![self.start_new(1).await, self.start_new(2).await, self.start_new(3).await];
        within(nodes[0].log.bootstrap("n1".into())).await.expect("bootstrap");
        let mut role = nodes[0].log.role();
        let role = *within(role.wait_for(|role| role.leads().is_some())).await.expect("the log is running");
        // Membership cannot change until the leader has committed an entry in its own term.
        within(nodes[0].log.wait_applied(role.leads().unwrap_or(0))).await;
        for node in &nodes[1..] {
            within(nodes[0].log.add_learner(node.id, "address".into())).await.expect("add a learner");
        }
        within(nodes[0].log.set_voters(nodes.iter().map(|node| node.id).collect())).await.expect("promote the voters");
        nodes
    }
}

impl Node {
    /// Appends one batch as the leader, retrying until the leader is ready.
    pub async fn append(&self, head: Head) -> Head {
        let batch = EventBatch { version: Version::with_format(self.machine.format()), ..batch(head, 3, 64, 1) };
        let append = async {
            loop {
                let mut role = self.log.role();
                let term = role.wait_for(|role| role.leads().is_some()).await.expect("the log is running").term;
                match self.log.append(term, encode_batch(&batch)).await {
                    Appended::Committed { head, .. } => return head,
                    Appended::Rejected(AppendRejection::RetryHere) => {
                        tokio::time::sleep(Duration::from_millis(5)).await
                    }
                    other => panic!("the leader did not commit the batch: {other:?}"),
                }
            }
        };
        within(append).await
    }

    /// Waits until no archive segment is missing.
    pub async fn history_complete(&self) {
        within(async {
            while self.log.status().incomplete {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
    }

    pub async fn stop(self) -> (TempDir, NodeId) {
        self.log.shutdown().await;
        self.transport.close();
        (self.folder, self.id)
    }
}

/// Waits for a leader and returns its index in `nodes`.
pub async fn leader(nodes: &[Node]) -> usize {
    let waits = nodes.iter().enumerate().map(|(index, node)| {
        let mut role = node.log.role();
        Box::pin(async move { role.wait_for(|role| role.leads().is_some()).await.map(|_| index) })
    });
    let (index, ..) = within(futures::future::select_all(waits)).await;
    index.expect("the log is running")
}

pub async fn export(node: &Node, from: EventIndex, to: EventIndex) -> Vec<u8> {
    let genesis = node.log.read(EventIndex(1)).next().await.expect("a batch").expect("read history");
    let parts = node
        .log
        .export(Digest::of(&genesis.frame), from, to)
        .map(|part| part.expect("read history"))
        .collect::<Vec<_>>();
    within(parts).await.concat()
}

/// Asserts that `bytes` is a valid archive file.
pub fn verify_export(bytes: &[u8]) {
    let mut reader = Reader::new(bytes).expect("valid header");
    while let Some(batch) = reader.next() {
        batch.expect("valid batch");
    }
}

//! Runs the real store and Raft on one thread in virtual time, so that a seed determines the whole run.

#[allow(dead_code, reason = "shared with the store tests, which use the rest")]
#[path = "../../support/disk.rs"]
mod disk;
mod rollback;

use crate::machine::{Tally, frame};
use bytes::Bytes;
use disk::VirtualDisk;
use forge_event::{Head, NodeId};
use forge_log::files::{FileWriter, Files, RealFiles};
use forge_log::{AppendRejection, Appended, Disk, Executor, Log, Options, RaftLog, RoleState, seed_this_thread};
use forge_network::{FrameReceiver, FrameSender, Inbox, Incoming, Link, LinkKind, Peer, Transport};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// The inboxes of all nodes.
type Switch = Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<Incoming>>>>;

struct Wire {
    from: NodeId,
    switch: Switch,
}

impl Transport for Wire {
    fn open(&self, to: NodeId, kind: LinkKind) -> BoxFuture<'static, io::Result<Link>> {
        let inbox = self.switch.lock().unwrap_or_else(PoisonError::into_inner).get(&to).cloned();
        let from = Peer::Member(self.from);
        Box::pin(async move {
            sleep(Duration::from_millis(1)).await;
            let inbox = inbox.ok_or(io::ErrorKind::NotConnected)?;
            let (to_there, at_there) = mpsc::channel(64);
            let (to_here, at_here) = mpsc::channel(64);
            let here = Link::new(Box::new(Sending(to_there)), Box::new(Receiving(at_here)));
            let there = Link::new(Box::new(Sending(to_here)), Box::new(Receiving(at_there)));
            inbox.try_send(Incoming { from, kind, link: there }).map_err(|_| io::ErrorKind::NotConnected)?;
            Ok(here)
        })
    }
}

/// The two ends of an in-memory link.
struct Sending(mpsc::Sender<Bytes>);
struct Receiving(mpsc::Receiver<Bytes>);

impl FrameSender for Sending {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { self.0.send(frame).await.map_err(|_| io::ErrorKind::BrokenPipe.into()) })
    }
}

impl FrameReceiver for Receiving {
    fn recv(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move { Ok(self.0.recv().await) })
    }
}

struct Node {
    log: Arc<RaftLog>,
    machine: Arc<Tally>,
    _links: Inbox,
}

async fn start(id: u64, folder: &Path, switch: &Switch) -> Node {
    let files = Arc::new(RealFiles::new(folder.join(id.to_string())));
    start_with(id, files, 0, Arc::new(Tally::default()), VirtualDisk::new(id), switch).await
}

async fn start_with(
    id: u64,
    files: Arc<dyn Files>,
    reserve_bytes: u64,
    machine: Arc<Tally>,
    disk: VirtualDisk,
    switch: &Switch,
) -> Node {
    let (sender, inbox) = mpsc::channel(64);
    switch.lock().unwrap_or_else(PoisonError::into_inner).insert(NodeId(id), sender);
    let options = Options {
        node: NodeId(id),
        public_key: None,
        disk: Disk::Backend(Arc::new(disk)),
        files,
        executor: Executor::Inline {
            wait_for_disk: Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_millis(1)))),
        },
        on_fsync: None,
        reserve_bytes,
        segment_events: 32,
        purge_keep_entries: 5,
    };
    let transport = Arc::new(Wire { from: NodeId(id), switch: switch.clone() });
    let started = RaftLog::start(options, machine.clone(), transport, inbox).await;
    let (log, links) = started.expect("the log opens");
    Node { log, machine, _links: links }
}

async fn lead(nodes: &[Node]) -> usize {
    loop {
        let leads = |node: &Node| node.log.role().borrow().leads().is_some();
        if let Some(index) = nodes.iter().position(leads) {
            return index;
        }
        sleep(Duration::from_millis(7)).await;
    }
}

/// Runs a cluster through a failover and returns a timestamped trace.
async fn scenario(folder: &Path) -> Vec<String> {
    let begun = Instant::now();
    let mut trace = Vec::new();
    let switch = Switch::default();
    let mut nodes =
        vec![start(1, folder, &switch).await, start(2, folder, &switch).await, start(3, folder, &switch).await];
    nodes[0].log.bootstrap("n1".into()).await.expect("bootstrap");
    let index = lead(&nodes[..1]).await;
    let first = nodes[index].log.role().borrow().leads().unwrap_or(0);
    assert!(nodes[index].log.wait_applied(first).await);
    for id in [2, 3] {
        nodes[0].log.add_learner(NodeId(id), format!("n{id}")).await.expect("add a learner");
    }
    nodes[0].log.set_voters([1, 2, 3].map(NodeId).into()).await.expect("promote the voters");
    let mut head = Head::default();
    for round in 0..120u8 {
        if round == 60 {
            nodes.remove(lead(&nodes).await).log.shutdown().await;
            trace.push(format!("{:?} the leader is down", begun.elapsed()));
        }
        loop {
            let index = lead(&nodes).await;
            let term = nodes[index].log.role().borrow().term;
            match nodes[index].log.append(term, frame(head, 2, 100, round)).await {
                Appended::Committed { head: after, raft_index } => {
                    head = after;
                    trace.push(format!("{:?} {raft_index} {term} {}", begun.elapsed(), head.digest));
                    break;
                }
                Appended::Rejected(AppendRejection::RetryHere) => sleep(Duration::from_millis(5)).await,
                other => panic!("the leader did not commit the batch: {other:?}"),
            }
        }
    }
    for node in &nodes {
        node.log.read_barrier(Duration::from_secs(10)).await.expect("a barrier passes");
        assert_eq!(node.machine.counted().head, head);
        let mut count = node.log.segment_count();
        count.wait_for(|count| *count == head.events / 32).await.expect("the log is running");
    }
    for node in &nodes {
        node.log.shutdown().await;
        assert_eq!(node.log.role().borrow().state, RoleState::Stopped);
    }
    trace
}

fn run(seed: u64) -> Vec<String> {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    seed_this_thread(seed);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = builder.build().expect("build a runtime");
    runtime.block_on(scenario(folder.path()))
}

#[test]
fn runs_with_the_same_seed_are_identical() {
    for seed in [1, 2] {
        let one = run(seed);
        let two = run(seed);
        if let Some(index) = one.iter().zip(&two).position(|(a, b)| a != b) {
            panic!("seed {seed} differs at {index}: {:?} and {:?}", one[index], two[index]);
        }
        assert_eq!(one.len(), two.len());
        assert!(one.len() > 120, "the run ended early: {} steps", one.len());
    }
}

/// Real files, with free disk space controlled by the test.
struct SmallDisk {
    files: RealFiles,
    free: AtomicU64,
    /// Whether space can be preallocated.
    has_fallocate: bool,
}

impl Files for SmallDisk {
    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>> {
        self.files.create(name)
    }
    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        self.files.read_at(name, offset, length)
    }
    fn length(&self, name: &str) -> io::Result<u64> {
        self.files.length(name)
    }
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.files.list(folder)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }
    fn quarantine(&self, name: &str) -> io::Result<()> {
        self.files.quarantine(name)
    }
    fn remove_quarantined(&self, name: &str) -> io::Result<()> {
        self.files.remove_quarantined(name)
    }
    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.free.load(Ordering::Relaxed))
    }
    fn reserve(&self, bytes: u64) -> io::Result<()> {
        if bytes == 0 || self.has_fallocate { Ok(()) } else { Err(io::ErrorKind::Unsupported.into()) }
    }
}

fn small_disk(folder: &Path, has_fallocate: bool) -> Arc<SmallDisk> {
    let files = RealFiles::new(folder.to_owned());
    Arc::new(SmallDisk { files, free: AtomicU64::new(1 << 30), has_fallocate })
}

async fn one(node: &Node) -> u64 {
    node.log.bootstrap("n1".into()).await.expect("bootstrap");
    let mut role = node.log.role();
    let role = *role.wait_for(|role| role.leads().is_some()).await.expect("the log is running");
    assert!(node.log.wait_applied(role.leads().unwrap_or(0)).await);
    role.term
}

#[tokio::test(start_paused = true)]
async fn appends_are_rejected_before_the_disk_is_full() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files = small_disk(folder.path(), true);
    let disk = VirtualDisk::new(1);
    let switch = Switch::default();
    let node = start_with(1, files.clone(), 1 << 20, Arc::new(Tally::default()), disk, &switch).await;
    let term = one(&node).await;
    let head = match node.log.append(term, frame(Head::default(), 1, 64, 0)).await {
        Appended::Committed { head, .. } => head,
        other => panic!("append failed despite free space: {other:?}"),
    };
    let mut degraded = node.log.storage_degraded();
    files.free.store(1 << 10, Ordering::Relaxed);
    degraded.wait_for(|degraded| *degraded).await.expect("the log is running");
    let rejected = node.log.append(term, frame(head, 1, 64, 0)).await;
    assert_eq!(rejected, Appended::Rejected(AppendRejection::StorageDegraded));
    files.free.store(1 << 30, Ordering::Relaxed);
    degraded.wait_for(|degraded| !degraded).await.expect("the log is running");
    let taken = node.log.append(term, frame(head, 1, 64, 0)).await;
    assert!(matches!(taken, Appended::Committed { .. }), "{taken:?}");
    node.log.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn file_system_without_preallocation_does_not_count_as_full() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files = small_disk(folder.path(), false);
    let disk = VirtualDisk::new(1);
    let switch = Switch::default();
    let node = start_with(1, files.clone(), 1 << 20, Arc::new(Tally::default()), disk, &switch).await;
    let term = one(&node).await;
    let taken = node.log.append(term, frame(Head::default(), 1, 64, 0)).await;
    let Appended::Committed { head, .. } = taken else { panic!("append failed despite free space: {taken:?}") };
    let mut degraded = node.log.storage_degraded();
    files.free.store(1 << 10, Ordering::Relaxed);
    degraded.wait_for(|degraded| *degraded).await.expect("low disk space is still detected");
    files.free.store(1 << 30, Ordering::Relaxed);
    degraded.wait_for(|degraded| !degraded).await.expect("the log is running");
    assert!(matches!(node.log.append(term, frame(head, 1, 64, 0)).await, Appended::Committed { .. }));
    node.log.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn write_error_poisons_the_store() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let disk = VirtualDisk::new(1);
    let switch = Switch::default();
    let node = start_with(1, files.clone(), 0, Arc::new(Tally::default()), disk.clone(), &switch).await;
    let term = one(&node).await;
    disk.cut_after(0);
    let lost = node.log.append(term, frame(Head::default(), 1, 64, 0)).await;
    assert_eq!(lost, Appended::Unknown);
    let fault = node.log.fatal().await;
    assert!(fault.what.contains("cannot write the log"), "{fault}");
    assert!(files.length("poisoned").is_ok(), "the poison marker is missing");
    let mut role = node.log.role();
    role.wait_for(|role| role.state == RoleState::Stopped).await.expect("the log is running");
    node.log.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn single_node_recovers_its_batches_after_a_restart() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.path().to_owned()));
    let disk = VirtualDisk::new(1);
    let switch = Switch::default();
    let node = start_with(1, files.clone(), 0, Arc::new(Tally::default()), disk.clone(), &switch).await;
    let term = one(&node).await;
    let mut head = Head::default();
    for round in 0..40 {
        match node.log.append(term, frame(head, 2, 64, round)).await {
            Appended::Committed { head: after, .. } => head = after,
            other => panic!("the leader did not commit the batch: {other:?}"),
        }
    }
    node.log.shutdown().await;
    let node = start_with(1, files, 0, Arc::new(Tally::default()), disk, &switch).await;
    node.log.read_barrier(Duration::from_secs(10)).await.expect("the node is re-elected");
    assert_eq!(node.machine.counted().head, head);
    assert!(node.log.role().borrow().term > term, "the node resumed its previous term");
    node.log.shutdown().await;
}

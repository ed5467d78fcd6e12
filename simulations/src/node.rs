//! Starts and crashes nodes. A node restarts from whatever survived in its storage.

mod agents;
mod binary;
mod router;

use crate::blob_folder::BlobFolder;
use crate::broken_kind::BrokenKind;
use crate::clock::{self, Skew};
use crate::disk::VirtualDisk;
use crate::files::VirtualFiles;
use crate::invariants::Observation;
use crate::lock;
use crate::network::{Endpoint, Network, NodeTransport};
use crate::oracle::{ObservedMachine, Oracle};
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::storage::{Image, Storage};
use crate::trace::{Kind, Trace};
use forge_event::{AgentId, CLUSTER_FORMAT, Digest, LeaseId, NodeId};
use forge_hub::cluster::peers::Peers;
use forge_hub::disks::{Directory, PROBE_INTERVAL};
use forge_hub::dispatcher::{RestAccess, Sessions};
use forge_hub::handle::committed::CommittedWorld;
use forge_hub::node::core::{self, CoreParts, NodeResources};
use forge_hub::retired::RetiredJobs;
use forge_hub::storage::blobs::{self, BlobDir, BlobStore};
use forge_hub::storage::past::PastStates;
use forge_hub::storage::prune;
use forge_hub::storage::scrub::{self, ScrubConfig};
use forge_hub::{Hub, Metrics, blocking};
use forge_log::{Disk, Executor, Log, Options, RaftLog, StateMachine};
use forge_network::{INBOX_LINKS_MAX, Identity, Incoming};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number of agent connections waiting to be accepted.
const CONNECTIONS_WAITING_MAX: usize = 64;
/// Log entries kept after a snapshot. Small, so that purges happen within a run.
const PURGE_KEEP_ENTRIES: u64 = 48;

/// All nodes of a run. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Cluster(Arc<Shared>);

struct Shared {
    adapters: &'static BrokenKind,
    seed: u64,
    node_count: u64,
    segment_events: u64,
    scrub: ScrubConfig,
    started: Instant,
    network: Network,
    oracle: Oracle,
    trace: Trace,
    nodes: Mutex<BTreeMap<u64, NodeSlot>>,
    agents: Mutex<BTreeMap<u64, KnownAgent>>,
}

/// An agent as the nodes' listeners know it.
pub(crate) struct KnownAgent {
    pub id: AgentId,
    pub public_key: [u8; 32],
    /// Other agents' leases that faulty nodes have handed to this agent. `None` if it never receives any.
    pub stolen_leases: Option<BTreeSet<LeaseId>>,
}

struct NodeSlot {
    storage: Storage,
    blob_folder: BlobFolder,
    /// The blobs whose files a fault has deleted or corrupted.
    destroyed_blobs: BTreeSet<Digest>,
    /// The index of the last Raft entry at the node's latest crash.
    last_log_at_crash: Option<u64>,
    /// The node's retired jobs, which survive crashes like `storage`.
    retired: RetiredJobs,
    identity: Arc<Identity>,
    skew: Skew,
    clock_step_ms: Arc<AtomicI64>,
    start_count: u64,
    crash_count: u64,
    /// The cluster format of the binary that is installed, which need not be the one that is running.
    installed_format: u8,
    /// Whether the operator was told that the next release can take over this node.
    is_prepared: bool,
    /// Held while the node starts, as the lock on its data directory would be.
    starting: Arc<tokio::sync::Mutex<()>>,
    running: Option<Running>,
    rng: SimRng,
}

/// A copy of all the data of a node.
pub(crate) struct NodeImage {
    storage: Image,
    blobs: BlobFolder,
    retired: RetiredJobs,
}

struct Running {
    start_number: u64,
    hub: Hub,
    blobs: BlobStore,
    peers: Peers,
    sessions: Sessions,
    router: axum::Router,
    log: Arc<RaftLog>,
    committed: Arc<CommittedWorld>,
    alive: Arc<AtomicBool>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Cluster {
    pub fn new(plan: &Plan, network: Network, oracle: Oracle, trace: Trace) -> Cluster {
        Cluster::with_nodes(plan.node_count, plan, network, oracle, trace)
    }

    /// Creates a cluster of `nodes` nodes. Nodes without a planned skew have accurate clocks.
    pub fn with_nodes(nodes: u64, plan: &Plan, network: Network, oracle: Oracle, trace: Trace) -> Cluster {
        let nodes = (1..=nodes).map(|node| {
            let storage = Storage::new(SimRng::of(plan.seed, &format!("storage {node}")), trace.clone());
            let mut rng = SimRng::of(plan.seed, &format!("node {node}"));
            let mut secret = [0; 32];
            rng.fill(&mut secret);
            let identity = Arc::new(Identity::from_seed(secret));
            let skew = plan.skews.get(node as usize - 1).copied().unwrap_or_default();
            (
                node,
                NodeSlot {
                    storage,
                    blob_folder: BlobFolder::default(),
                    destroyed_blobs: BTreeSet::new(),
                    last_log_at_crash: None,
                    retired: RetiredJobs::default(),
                    identity,
                    skew,
                    clock_step_ms: Arc::default(),
                    start_count: 0,
                    crash_count: 0,
                    installed_format: CLUSTER_FORMAT,
                    is_prepared: false,
                    starting: Arc::default(),
                    running: None,
                    rng,
                },
            )
        });
        let nodes = nodes.collect();
        Cluster(Arc::new(Shared {
            adapters: BrokenKind::leak(),
            seed: plan.seed,
            node_count: plan.node_count,
            segment_events: plan.segment_events,
            scrub: ScrubConfig::default(),
            started: Instant::now(),
            network,
            oracle,
            trace,
            nodes: Mutex::new(nodes),
            agents: Mutex::default(),
        }))
    }

    /// Replaces the default settings of the nodes' scrubbers. Call it before the cluster is cloned.
    pub fn with_scrub(mut self, scrub: ScrubConfig) -> Cluster {
        Arc::get_mut(&mut self.0).expect("the cluster has not been cloned").scrub = scrub;
        self
    }

    /// Switches the injected bug on or off in the rules of every node.
    pub fn set_rules_broken(&self, is_broken: bool) {
        self.0.adapters.set_broken(is_broken);
    }

    /// Returns the number of nodes that form the cluster at the start.
    pub fn node_count(&self) -> u64 {
        self.0.node_count
    }

    /// Returns the numbers of the nodes that form the cluster at the start.
    pub fn nodes(&self) -> RangeInclusive<u64> {
        1..=self.node_count()
    }

    pub fn add_agent(&self, number: u64, agent: KnownAgent) {
        lock(&self.0.agents).insert(number, agent);
    }

    pub fn identity(&self, node: u64) -> Arc<Identity> {
        lock(&self.0.nodes)[&node].identity.clone()
    }

    /// Gives a node that has never run the key with which it was admitted.
    pub fn set_identity(&self, node: u64, identity: Arc<Identity>) {
        lock(&self.0.nodes).get_mut(&node).expect("the node exists").identity = identity;
    }

    /// Returns the hub of a running node, and a token that is cancelled when the node crashes.
    pub fn hub(&self, node: u64) -> Option<(Hub, CancellationToken)> {
        let nodes = lock(&self.0.nodes);
        let running = nodes[&node].running.as_ref()?;
        Some((running.hub.clone(), running.stop.clone()))
    }

    /// Returns the hub of any running node.
    pub fn any_hub(&self) -> Option<Hub> {
        lock(&self.0.nodes).values().find_map(|slot| slot.running.as_ref()).map(|running| running.hub.clone())
    }

    pub fn blobs(&self, node: u64) -> Option<BlobStore> {
        lock(&self.0.nodes)[&node].running.as_ref().map(|r| r.blobs.clone())
    }

    pub fn peers(&self, node: u64) -> Option<Peers> {
        lock(&self.0.nodes)[&node].running.as_ref().map(|r| r.peers.clone())
    }

    /// Flips a bit in a node's copy of a blob.
    pub fn rot(&self, node: u64, digest: &Digest) {
        let mut nodes = lock(&self.0.nodes);
        let slot = nodes.get_mut(&node).expect("the node exists");
        slot.blob_folder.rot(digest, slot.rng.below(u32::MAX.into()));
        slot.destroyed_blobs.insert(*digest);
        self.0.trace.count_fault("bit flipped in a blob");
    }

    /// Crashes a node, and gives it an empty disk for its blobs.
    pub fn lose_blobs(&self, node: u64) {
        self.crash(node);
        let mut nodes = lock(&self.0.nodes);
        let slot = nodes.get_mut(&node).expect("the node exists");
        slot.destroyed_blobs.extend(slot.blob_folder.digests());
        slot.blob_folder = BlobFolder::default();
    }

    /// Tells the oracle how many disks have received an upload that `hub` has just acknowledged. A copy counts even if
    /// a fault has destroyed it since.
    pub fn observe_upload(&self, hub: &Hub, digest: &Digest) {
        let entry = *hub.log().applied().borrow();
        let mut event_copies = 0;
        let mut file_copies = 0;
        for slot in lock(&self.0.nodes).values() {
            let last_log = slot.running.as_ref().and_then(|running| running.log.status().last_log);
            if last_log.or(slot.last_log_at_crash) >= Some(entry) {
                event_copies += 1;
            }
            if slot.blob_folder.file(digest).exists() || slot.destroyed_blobs.contains(digest) {
                file_copies += 1;
            }
        }
        self.0.oracle.observe(&Observation::Uploaded { status: &hub.log().status(), event_copies, file_copies });
    }

    pub fn log(&self, node: u64) -> Option<Arc<RaftLog>> {
        lock(&self.0.nodes)[&node].running.as_ref().map(|r| r.log.clone())
    }

    pub fn committed(&self, node: u64) -> Option<Arc<CommittedWorld>> {
        lock(&self.0.nodes)[&node].running.as_ref().map(|r| r.committed.clone())
    }

    pub fn storage(&self, node: u64) -> Storage {
        lock(&self.0.nodes)[&node].storage.clone()
    }

    /// Sets how far the node's wall clock is off, in addition to its skew.
    pub fn step_clock(&self, node: u64, by_ms: i64) {
        lock(&self.0.nodes)[&node].clock_step_ms.store(by_ms, Ordering::Relaxed);
    }

    pub fn start_count(&self, node: u64) -> u64 {
        lock(&self.0.nodes)[&node].start_count
    }

    /// Returns the blobs that a node has files of, whether or not it is running.
    pub fn blob_files(&self, node: u64) -> BTreeSet<Digest> {
        lock(&self.0.nodes)[&node].blob_folder.digests()
    }

    /// Returns the contents of a node's copy of a blob, if that is intact.
    pub fn read_blob_file(&self, node: u64, digest: &Digest) -> Option<Vec<u8>> {
        let path = lock(&self.0.nodes)[&node].blob_folder.file(digest);
        std::fs::read(path).ok().filter(|contents| Digest::of(contents) == *digest)
    }

    /// Copies all the data of a node, if it is running.
    pub fn image(&self, node: u64) -> Option<NodeImage> {
        let mut dump = Vec::new();
        let copy = CommittedWorld::default();
        self.committed(node)?.export_projection(&mut dump).expect("a database in memory is readable");
        copy.import_projection(&mut &dump[..]).expect("the dump is intact");
        let slot = &lock(&self.0.nodes)[&node];
        Some(NodeImage {
            storage: slot.storage.image(),
            blobs: slot.blob_folder.copy(),
            retired: copy.retired().clone(),
        })
    }

    /// Replaces all the data of a node that is down.
    pub fn restore(&self, node: u64, NodeImage { storage, blobs, retired }: NodeImage) {
        let mut nodes = lock(&self.0.nodes);
        let slot = nodes.get_mut(&node).expect("the node exists");
        slot.storage.roll_back(storage);
        slot.blob_folder = blobs;
        slot.retired = retired;
    }

    /// Returns the node that considers itself leader in the highest term.
    pub fn leader(&self) -> Option<u64> {
        let nodes = lock(&self.0.nodes);
        let leaders = nodes.iter().filter_map(|(node, slot)| {
            let role = *slot.running.as_ref()?.log.role().borrow();
            role.leads().map(|_| (role.term, *node))
        });
        leaders.max().map(|(_, node)| node)
    }

    /// Starts a node and returns whether it is running.
    pub async fn start(&self, node: u64) -> bool {
        let shared = &self.0;
        let starting = lock(&shared.nodes)[&node].starting.clone();
        let _starting = starting.lock().await;
        let (storage, powered, identity, start_number, clock) = {
            let mut nodes = lock(&shared.nodes);
            let slot = nodes.get_mut(&node).expect("the node exists");
            if slot.running.is_some() {
                return true;
            }
            slot.start_count += 1;
            if slot.start_count > 1 {
                slot.skew.offset_ms = slot.rng.between(0, 3_000) as i64 - 1_500;
            }
            if slot.skew != Skew::default() {
                shared.trace.count_fault("clock skewed");
            }
            let rng = SimRng::of(shared.seed, &format!("clock {node} {}", slot.start_count));
            let clock = clock::skewed(shared.started, slot.skew, slot.clock_step_ms.clone(), rng);
            (slot.storage.clone(), slot.storage.power_on(), slot.identity.clone(), slot.start_count, clock)
        };
        shared.trace.note(Kind::Fault, node, start_number, b"start");
        let format = self.format_to_start(node, VirtualFiles(powered.clone()));
        let committed = self.recover_projection(node, format);
        let alive = Arc::new(AtomicBool::new(true));
        let up = Arc::new(AtomicBool::new(false));
        let machine = Arc::new(ObservedMachine {
            inner: committed.clone(),
            node,
            oracle: shared.oracle.clone(),
            alive: alive.clone(),
            up: up.clone(),
            trace: shared.trace.clone(),
        });
        let options = self.log_options(node, storage.clone(), VirtualDisk(powered.clone()), VirtualFiles(powered));
        let transport = Arc::new(NodeTransport { network: shared.network.clone(), node, start_number, format });
        let (links, inbox) = mpsc::channel(INBOX_LINKS_MAX);
        let (agents, waiting) = mpsc::channel(CONNECTIONS_WAITING_MAX);
        let opened = RaftLog::start(options, machine, transport.clone(), inbox).await;
        let (log, inbox) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                if !storage.has_lost_power() {
                    let reason = format!("failed to start (start number {start_number}): {}", chain(&error));
                    shared.oracle.observe(&Observation::Halted { node, reason });
                }
                storage.cut_power();
                return false;
            }
        };
        up.store(true, Ordering::Relaxed);
        for _ in 0..8 {
            // Let the log's task publish its role.
            tokio::task::yield_now().await;
        }
        shared.oracle.observe(&Observation::Recovered { node, term: log.role().borrow().term });
        shared.network.enter(node, start_number, format, links, agents);
        let stop = CancellationToken::new();
        let resources = self.resources(node);
        let metrics = Arc::new(Metrics::default());
        let core = core::start(CoreParts {
            node: NodeId(node),
            identity,
            log: log.clone(),
            committed: committed.clone(),
            clock,
            metrics: metrics.clone(),
            transport,
            inbox,
            resources,
            stop: stop.clone(),
        });
        let router = router::of(&core, metrics.clone(), stop.clone());
        let core::Core { hub, peers, blobs, budget, dispatcher, mut tasks, blob_links, .. } = core;
        tasks.spawn(peers.clone().poll());
        for directory in [Directory::Log, Directory::Blobs] {
            tasks.spawn(probe_disk(hub.clone(), storage.clone(), directory));
        }
        tasks.spawn(serve_blob_links(blobs.clone(), blob_links));
        tasks.spawn(blobs.clone().maintain(metrics.clone()));
        let blob_dir = blobs.dir().expect("a node has a blob directory").clone();
        tasks.spawn(scrub::run(hub.clone(), blob_dir, None, shared.scrub, metrics, stop.clone()));
        tasks.spawn(prune::run(hub.clone(), PastStates::new(hub.clone(), budget)));
        let sessions = dispatcher.sessions().clone();
        tasks.spawn(self.clone().accept_agents(hub.clone(), dispatcher, waiting, stop.clone()));
        tokio::spawn(self.clone().watch(node, start_number, log.clone()));
        tokio::spawn(self.clone().switch_when_ready(node, peers.clone(), stop.clone()));
        let running = Running { start_number, hub, blobs, peers, sessions, router, log, committed, alive, stop, tasks };
        let mut nodes = lock(&shared.nodes);
        nodes.get_mut(&node).expect("the node exists").running = Some(running);
        true
    }

    /// Returns the state that a node starts from: only the retired jobs that survived its crash.
    fn recover_projection(&self, node: u64, format: u8) -> Arc<CommittedWorld> {
        let mut nodes = lock(&self.0.nodes);
        let slot = nodes.get_mut(&node).expect("the node exists");
        slot.retired = slot.retired.after_crash().expect("a database in memory is readable");
        Arc::new(CommittedWorld::new(slot.retired.clone()).with_format(format))
    }

    /// Configures a node's log to run on simulated storage.
    fn log_options(&self, node: u64, storage: Storage, disk: VirtualDisk, files: VirtualFiles) -> Options {
        let synced = self.0.trace.clone();
        Options {
            node: NodeId(node),
            public_key: None,
            disk: Disk::Backend(Arc::new(disk)),
            files: Arc::new(files),
            executor: Executor::Inline {
                wait_for_disk: Arc::new(move || Box::pin(storage.clone().sync(Directory::Log))),
            },
            on_fsync: Some(Arc::new(move |_, entries| synced.note(Kind::Synced, node, entries as u64, &[]))),
            reserve_bytes: 0,
            segment_events: self.0.segment_events,
            purge_keep_entries: PURGE_KEEP_ENTRIES,
        }
    }

    /// Opens a node's blob directory, and returns it with the other resources that the node starts with.
    fn resources(&self, node: u64) -> NodeResources {
        let folder = lock(&self.0.nodes).get_mut(&node).expect("the node exists").blob_folder.relocate();
        let storage = self.storage(node);
        let wait = move || blocking::block_on(&Handle::current(), storage.wait_while_hanging(Directory::Blobs));
        let dir = BlobDir::open(folder).expect("the temporary directory is writable").simulated(wait);
        NodeResources {
            blobs: Some(dir),
            rest: Some(RestAccess { ca_pem: Arc::new(|| None), cluster_key: None }),
            sequencer_adapters: Some(self.0.adapters),
            installed: Some(Arc::new(binary::InstalledBinary { cluster: self.clone(), node })),
            ..NodeResources::default()
        }
    }

    /// Waits for a fatal log error. A planned power cut counts as a crash; anything else is a failure.
    async fn watch(self, node: u64, start_number: u64, log: Arc<RaftLog>) {
        let fault = log.fatal().await;
        drop(log);
        let (storage, current) = {
            let nodes = lock(&self.0.nodes);
            let slot = &nodes[&node];
            (slot.storage.clone(), slot.running.as_ref().is_some_and(|r| r.start_number == start_number))
        };
        if !current {
            return;
        }
        if storage.has_lost_power() {
            self.0.trace.count_fault("crash during a write");
        } else {
            self.0.oracle.observe(&Observation::Halted { node, reason: fault.to_string() });
        }
        self.crash(node);
    }

    /// Cuts the node's power.
    pub fn crash(&self, node: u64) {
        let (running, storage) = {
            let mut nodes = lock(&self.0.nodes);
            let slot = nodes.get_mut(&node).expect("the node exists");
            slot.blob_folder.relocate();
            slot.crash_count += 1;
            if let Some(running) = &slot.running {
                slot.last_log_at_crash = running.log.status().last_log;
            }
            (slot.running.take(), slot.storage.clone())
        };
        let Some(running) = running else { return };
        self.0.trace.note(Kind::Fault, node, running.start_number, b"crash");
        running.alive.store(false, Ordering::Relaxed);
        storage.cut_power();
        storage.set_sync((1, 4));
        self.0.network.leave(Endpoint::Node(node));
        running.stop.cancel();
        let Running { mut tasks, log, .. } = running;
        tasks.abort_all();
        // The tasks have lost their disk and network, so just let them wind down.
        tokio::spawn(async move {
            let _ = tokio::time::timeout(Duration::from_secs(5), log.shutdown()).await;
            while tasks.join_next().await.is_some() {}
        });
    }
}

/// Does what the threads of [`forge_hub::disks`] do, in simulated time.
async fn probe_disk(hub: Hub, storage: Storage, directory: Directory) {
    let timer = hub.disks().probe(directory);
    loop {
        let write = timer.start();
        storage.clone().sync(directory).await;
        drop(write);
        tokio::time::sleep(PROBE_INTERVAL.saturating_sub(timer.last())).await;
    }
}

/// Serves the blob transfers of other nodes until this one crashes.
async fn serve_blob_links(store: BlobStore, mut links: mpsc::Receiver<Incoming>) {
    let mut served = JoinSet::new();
    while let Some(incoming) = links.recv().await {
        while served.try_join_next().is_some() {}
        served.spawn(blobs::serve(store.clone(), incoming.link));
    }
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

//! Node startup and shutdown: opens the data directory and wires the subsystems together.

pub mod addresses;
pub mod admin_key;
pub mod certificates;
pub mod config;
pub mod core;
pub mod data_dir;
pub mod declared;
mod error;
pub mod exported;
pub mod free_port;
pub mod init;
pub mod offline;
pub mod os_limits;
pub mod recover;
pub mod restore;
pub mod runtimes;

pub use self::error::NodeError;

use self::certificates::{CertificateError, Certificates};
use self::config::{Listen, NodeFile};
use self::core::{CoreParts, NodeResources, run_until};
use self::data_dir::{IDENTITY_FILE, LOG_DIR, RecoveryAdvice};
use self::runtimes::SideRuntime;
use crate::budget::{Crashes, RUNNING_DIR};
use crate::clock::Clock;
use crate::cluster::directory::{NodeDirectory, SeedNode};
use crate::cluster::join::{CaPem, JoinServer};
use crate::cluster::peers::Refusal;
use crate::cluster::upgrade::{self, Installed};
use crate::cluster::{maintenance, removal};
use crate::disks::Directory;
use crate::dispatcher::{AgentListener, RestAccess, Tunnels};
use crate::handle::Hub;
use crate::handle::committed::CommittedWorld;
use crate::ingress::{self, RestCa, RestLimits, RestTls, Services};
use crate::records::history::{self, History};
use crate::retired::RetiredJobs;
use crate::storage::backup::BackupSource;
use crate::storage::blobs::{self, BlobDir, Bucket, BucketConfig};
use crate::storage::job_records;
use crate::storage::kv::{self, Kv};
use crate::storage::past::{self, PastStates};
use crate::storage::{prune, scrub};
use crate::telemetry::activity;
use crate::telemetry::metrics::Metrics;
use forge_event::{Addresses, NodeId};
use forge_log::{Fault, Log, Options, RaftLog};
use forge_network::{Identity, Incoming, QuicTransport};
use futures::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

/// Exit code after a storage failure.
pub const STORAGE_EXIT: u8 = 74;
/// Grace period during shutdown, first for the servers and then for the remaining tasks.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of concurrent links from joining or removed nodes.
const JOINERS_MAX: usize = 16;
/// Maximum number of concurrent inbound blob transfers.
const BLOB_LINKS_MAX: usize = 128;

fn cannot_listen(what: &'static str, address: SocketAddr) -> impl Fn(io::Error) -> NodeError + Copy {
    move |source| NodeError::Listen { what, address, source }
}

/// A running node.
///
/// # Examples
///
/// Bootstrap a single-node cluster and read its state through the [`Hub`] handle:
///
/// ```
/// use forge_hub::Node;
/// use forge_hub::node::config::{Listen, NodeFile};
/// use forge_hub::node::init::{self, Settings};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let dir = tempfile::tempdir()?;
/// let any_port = "127.0.0.1:0".parse()?;
/// let listen = Listen { rest: any_port, agents: any_port, peers: any_port };
/// init::found(dir.path(), "example", Settings { listen, plain_rest: true, ..Settings::default() }).await?;
///
/// let node = Node::start(dir.path(), NodeFile::load(dir.path())?).await?;
/// node.hub.barrier().await.expect("a single node is its own quorum");
/// assert_eq!(node.hub.read(|world| world.cluster.members().count()), 1);
/// node.drain().await;
/// # Ok(())
/// # }
/// ```
pub struct Node {
    pub hub: Hub,
    pub services: Services,
    dir: PathBuf,
    pub name: String,
    /// The bound addresses.
    pub listen: Listen,
    /// The addresses that others use.
    addresses: watch::Sender<Addresses>,
    pub plain_rest: bool,
    file: NodeFile,
    certificates: Certificates,
    refusal: watch::Receiver<Option<Refusal>>,
    stop: CancellationToken,
    listeners: CancellationToken,
    /// The REST and agent servers. They stop when `listeners` is cancelled, and all other tasks when `stop` is.
    servers: JoinSet<()>,
    tasks: JoinSet<()>,
    transport: Arc<QuicTransport>,
    _runtimes: [SideRuntime; 3],
}

impl Node {
    /// Starts a node from an initialised data directory. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`NodeError`].
    pub fn start(dir: &Path, file: NodeFile) -> BoxFuture<'_, Result<Node, NodeError>> {
        Node::start_upgradable(dir, file, None)
    }

    /// Like [`Node::start`], but supports upgrades. `installed` is the `forge` binary on this machine, which the caller
    /// starts in place of this process once [`Node::ready_to_switch`] resolves.
    ///
    /// # Errors
    /// [`NodeError`].
    pub fn start_upgradable(
        dir: &Path,
        file: NodeFile,
        installed: Option<Arc<dyn Installed>>,
    ) -> BoxFuture<'_, Result<Node, NodeError>> {
        // Boxing keeps compile times down: an `async fn` is compiled into each crate that awaits it, with every task
        // that it spawns.
        Box::pin(Node::start_subsystems(dir, file, installed))
    }

    /// Checks the data directory, opens the log, and starts the background tasks and then the listeners.
    async fn start_subsystems(
        dir: &Path,
        file: NodeFile,
        installed: Option<Arc<dyn Installed>>,
    ) -> Result<Node, NodeError> {
        let node = file.node(dir)?;
        data_dir::check(dir)?;
        data_dir::end_joining(dir)?;
        data_dir::check_version(dir, node, file.cluster_format(), false)
            .await
            .map_err(|source| NodeError::Log { dir: dir.to_owned(), source })?;
        if recover::is_unfinished(dir) {
            return Err(NodeError::Recovering(dir.to_owned()));
        }
        // Fail early if the configured addresses cannot work.
        file.addresses()?;
        let metrics = Arc::new(Metrics::with_disk(dir.join(LOG_DIR)));
        let certificates = Certificates::open(dir, &file, metrics.clone())?;
        let descriptors = os_limits::raise_descriptor_limit();
        // Check this before starting anything, since a misconfiguration needs the operator's attention.
        let bucket = match &file.blobs {
            Some(settings) => Some(open_bucket(settings, node).await?),
            None => None,
        };

        let own_identity = Identity::load(&dir.join(IDENTITY_FILE))?;
        // Agents and new nodes whose credentials were created before this node cannot know its public key, so the node
        // also answers under the cluster-wide keys.
        let agents_identity = own_identity.clone().with_alias(certificates.ca.borrow().identity());
        let identity = Arc::new(match &file.declaration {
            Some(declaration) => own_identity.with_alias(declaration.secret.identity()),
            None => own_identity,
        });
        let stop = CancellationToken::new();
        let listeners = stop.child_token();
        let log_thread = SideRuntime::for_log().map_err(NodeError::Thread)?;
        let packets = SideRuntime::for_packets().map_err(NodeError::Thread)?;
        let sessions = SideRuntime::for_sessions().map_err(NodeError::Thread)?;
        let ca = certificates.ca.subscribe();
        let serves_tls = !file.plain_rest;
        let cluster_key = file.declaration.as_ref().map(|_| ca.borrow().identity().public_key());
        let rest =
            RestAccess { ca_pem: Arc::new(move || serves_tls.then(|| ca.borrow().certificate.clone())), cluster_key };
        let planner_runtime = Some(tokio::runtime::Handle::current());
        let resources =
            NodeResources { installed, bucket, rest: Some(rest), planner_runtime, ..NodeResources::default() };
        let opening =
            open(node, dir.to_owned(), file.clone(), identity.clone(), resources, metrics.clone(), stop.clone());
        let (transport, started) = log_thread.run(opening).await.map_err(NodeError::Thread)??;
        let core::Core { hub, peers, blobs, budget, dispatcher, mut tasks, joiners, blob_links } = started;
        let directories = [
            (Directory::Data, dir.to_owned()),
            (Directory::Log, dir.join(LOG_DIR)),
            (Directory::Blobs, dir.join(blobs::DIR)),
        ];
        hub.disks().start_probes(directories, &stop).map_err(NodeError::Thread)?;
        tasks.spawn(os_limits::keep_blocking_thread(stop.clone()));
        tasks.spawn_on(os_limits::keep_blocking_thread(stop.clone()), &sessions.handle);

        // Open the database only now that the log's lock keeps other processes out of the directory.
        let kv = open_kv(dir).await;
        let services = Services {
            hub: hub.clone(),
            peers,
            blobs: blobs.clone(),
            backups: Some(BackupSource::new(hub.clone(), dir.into(), dir.join(LOG_DIR), metrics.clone())),
            tunnels: Some(Tunnels::new(&agents_identity, dispatcher.clone())),
            ca: Some(certificates.ca.subscribe()),
            history: History::new(hub.clone(), kv.clone()),
            past: PastStates::new(hub.clone(), budget.clone()),
            budget,
            metrics: metrics.clone(),
            activity: Arc::default(),
            login_links: forge_dashboard::LoginLinks::default(),
            sessions_dir: Some(dir.join(data_dir::SESSIONS_DIR)),
            serves_tls,
            alias_url: file.alias_url(),
            cors_origins: file.cors_origins.clone(),
            is_export: false,
        };
        // These run on the main runtime, off the log thread.
        let blob_dir = blobs.dir().expect("a node has a blob directory").clone();
        tasks.spawn(scrub::run(hub.clone(), blob_dir, kv, file.scrub, metrics.clone(), stop.clone()));
        tasks.spawn(serve_links(blob_links, BLOB_LINKS_MAX, move |link| blobs::serve(blobs.clone(), link.link)));
        tasks.spawn(run_until(stop.clone(), job_records::run(hub.clone(), transport.clone())));
        spawn_maintenance(&services, dir, &stop, &mut tasks);
        if let Some(declaration) = file.declaration.clone() {
            let watch = crate::cluster::split::watch(hub.clone(), declaration, transport.clone());
            tasks.spawn(run_until(listeners.clone(), watch));
        }
        let join_server = JoinServer {
            peers: services.peers.clone(),
            transport: transport.clone(),
            public_key: identity.public_key(),
            declaration: file.declaration.clone(),
            cluster_name: file.cluster_name.clone(),
            shared_settings: file.shared_settings(),
        };
        let ca = certificates.ca.subscribe();
        tasks.spawn(serve_links(joiners, JOINERS_MAX, move |link| {
            let RestCa { certificate, key } = ca.borrow().clone();
            join_server.clone().serve(link, CaPem { certificate, key })
        }));

        // A configured port may be 0, so record the address that each listener actually gets.
        let mut listen = file.listen;
        listen.peers = transport.local_addr().map_err(cannot_listen("peers", file.listen.peers))?;
        let mut servers = JoinSet::new();
        let agents = packets.run(async move { AgentListener::bind(&agents_identity, listen.agents) }).await;
        let agents = agents.flatten().map_err(cannot_listen("agents", file.listen.agents))?;
        listen.agents = agents.address();
        servers.spawn_on(agents.run(dispatcher, listeners.clone()), &sessions.handle);
        let limits = RestLimits::of(&file.limits, descriptors);
        let tls = Some(certificates.tls.clone());
        listen.rest = serve_rest(services.clone(), listen.rest, tls, limits, listeners.clone(), &mut servers)?;
        // The node works without this listener, so it comes last: REST may have the same port number.
        match tokio::net::TcpListener::bind(listen.peers).await {
            Ok(listener) => drop(tasks.spawn(run_until(stop.clone(), transport.accept_tcp(listener)))),
            Err(error) => warn!(address = %listen.peers, %error, "cannot listen for peers on TCP; large blobs use UDP"),
        }

        let file = NodeFile { listen, ..file };
        let (addresses, announced) = watch::channel(file.addresses()?);
        let (refuse, refusal) = watch::channel(None);
        let peers = services.peers.clone();
        let seeds: Vec<NodeId> = seed_nodes(&file).iter().map(|seed| seed.node).collect();
        tasks.spawn(run_until(listeners.clone(), async move {
            refuse.send_replace(Some(peers.announce(announced, seeds).await));
        }));
        Ok(Node {
            hub,
            services,
            dir: dir.to_owned(),
            name: file.cluster_name.clone(),
            listen,
            addresses,
            plain_rest: file.plain_rest,
            file,
            certificates,
            refusal,
            stop,
            listeners,
            servers,
            tasks,
            transport,
            _runtimes: [log_thread, packets, sessions],
        })
    }

    /// Returns the URL of the REST API at the node's start. See [`NodeFile::url`].
    pub fn url(&self) -> String {
        self.file.url().expect("the addresses were checked at start-up")
    }

    /// Applies the advertised host and the TLS settings of `changed`. Reads the CA and the certificate again, and uses
    /// them for new connections, assignments and joining nodes.
    ///
    /// # Errors
    /// [`CertificateError`]. The node keeps its current address and certificates.
    pub fn reload(&self, changed: NodeFile) -> Result<(), CertificateError> {
        let file = NodeFile { tls: changed.tls, advertise: changed.advertise, ..self.file.clone() };
        let addresses = file.addresses()?;
        self.certificates.reload(&self.dir, &file)?;
        self.addresses.send_replace(addresses);
        Ok(())
    }

    /// Resolves if the cluster refuses to let this process act as this node. The process must then exit without
    /// draining.
    pub async fn refused(&self) -> Refusal {
        let refusal = self.refusal.clone().wait_for(Option::is_some).await.ok().and_then(|refusal| refusal.clone());
        match refusal {
            Some(refusal) => refusal,
            None => std::future::pending().await,
        }
    }

    /// Returns the path of a single-use link that logs in to the dashboard with this API key.
    pub fn login_link(&self, key: &str) -> String {
        self.services.login_link(key)
    }

    /// Resolves if the log fails permanently. The process must then exit immediately with [`STORAGE_EXIT`].
    pub async fn fatal(&self) -> Fault {
        self.hub.log().fatal().await
    }

    /// Returns guidance for the operator after a [fatal](Node::fatal) error.
    pub fn recovery_advice(&self) -> RecoveryAdvice {
        // Only other voters count as a surviving copy of the log. A non-voting node may lack the latest events, and
        // cannot become the leader.
        let alone = self.hub.log().status().members.iter().all(|m| !m.voter || m.node == self.hub.node());
        RecoveryAdvice::after_storage_failure(&self.hub.node().to_string(), &self.dir, Some(alone))
    }

    /// Resolves once this node has been removed from the cluster.
    pub async fn removed(&self) {
        removal::wait(&self.services.peers, &seed_nodes(&self.file)).await;
    }

    /// Returns whether this node was removed from the cluster before it received the log.
    pub async fn is_removed_before_sync(&self) -> bool {
        removal::is_removed_before_sync(&self.services.peers, &seed_nodes(&self.file)).await
    }

    /// Resolves once a cluster upgrade needs this node to restart. The caller must then shut the node down with
    /// `drain`, and start the newly installed binary in its place.
    pub async fn ready_to_switch(&self) {
        upgrade::ready_to_switch(&self.services.peers).await;
    }

    /// Shuts down gracefully: transfers leadership, finishes in-flight requests, stops all tasks and writes a snapshot.
    pub async fn drain(mut self) {
        self.listeners.cancel();
        // While writes are paused for an upgrade, all nodes restart, so there is no node to transfer leadership to.
        if !self.hub.read(|world| world.is_at_barrier()) {
            self.services.peers.announce_shutdown().await;
            if self.hub.is_leader() {
                self.services.peers.hand_over().await;
            }
        }
        // In-flight requests still need the sequencer and the peer links.
        finish(&mut self.servers).await;
        self.stop.cancel();
        finish(&mut self.tasks).await;
        self.hub.log().shutdown_with_snapshot().await;
        self.transport.shutdown().await;
    }
}

/// Spawns the background tasks that keep a node's `services` up to date. They run until `stop` is cancelled.
fn spawn_maintenance(services: &Services, dir: &Path, stop: &CancellationToken, tasks: &mut JoinSet<()>) {
    let Services { hub, metrics, .. } = services;
    tasks.spawn(run_until(stop.clone(), services.blobs.clone().maintain(metrics.clone())));
    tasks.spawn(run_until(stop.clone(), history::index(services.history.clone(), metrics.clone())));
    tasks.spawn(run_until(stop.clone(), services.peers.clone().poll()));
    let tallies = crate::records::tasks::tally::refresh(hub.clone(), services.blobs.clone(), services.budget.clone());
    tasks.spawn(run_until(stop.clone(), tallies));
    tasks.spawn(run_until(stop.clone(), activity::report(hub.clone(), metrics.clone(), services.activity.clone())));
    tasks.spawn(run_until(stop.clone(), prune::run(hub.clone(), services.past.clone())));
    tasks.spawn(run_until(stop.clone(), admin_key::serve(hub.clone(), dir.to_owned())));
    tasks.spawn(run_until(stop.clone(), past::trail_committed_state(services.past.clone())));
    tasks.spawn(run_until(stop.clone(), past::evict_when_idle(services.past.clone())));
}

/// Waits for cancelled tasks to exit.
async fn finish(tasks: &mut JoinSet<()>) {
    let finished = tokio::time::timeout(DRAIN_TIMEOUT, async { while tasks.join_next().await.is_some() {} });
    if finished.await.is_err() {
        warn!("timed out waiting for requests to finish; continuing to shut down");
    }
}

/// Opens and checks the object store. If it is merely unreachable, the node starts anyway so that it can vote.
async fn open_bucket(settings: &BucketConfig, node: NodeId) -> Result<Bucket, NodeError> {
    let store_error = |source| NodeError::Store { bucket: settings.bucket.clone(), source };
    let bucket = Bucket::open(settings).map_err(store_error)?;
    match bucket.check(&node.to_string()).await {
        Ok(()) => info!(?bucket, "storing blobs in object store"),
        Err(error) if error.is_transient() => {
            let reason = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            warn!(?bucket, %error, reason, "object store is currently unavailable");
        }
        Err(error) => return Err(store_error(error)),
    }
    Ok(bucket)
}

/// Opens the local database, which can be slow after a crash. The node also works without it, only more slowly.
async fn open_kv(dir: &Path) -> Option<Arc<Kv>> {
    let path = dir.join(kv::FILE);
    let opened = tokio::task::spawn_blocking(move || Kv::open(&path)).await.ok()?;
    opened.inspect_err(|error| warn!(%error, "failed to open the local database")).ok().map(Arc::new)
}

/// Opens the log and the peer transport and starts the core. Runs on the log thread.
async fn open(
    node: NodeId,
    dir: PathBuf,
    file: NodeFile,
    identity: Arc<Identity>,
    mut resources: NodeResources,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
) -> Result<(Arc<QuicTransport>, core::Core), NodeError> {
    let retired = RetiredJobs::open(&dir).map_err(NodeError::Retired)?;
    let committed = Arc::new(CommittedWorld::new(retired).with_format(file.cluster_format()));
    let directory = Arc::new(NodeDirectory::new(committed.clone(), seed_nodes(&file), file.peer_hints()?));
    let version = forge_event::Version::with_format(file.cluster_format());
    let bound = QuicTransport::bind_as(version, identity.clone(), file.listen.peers, directory.clone());
    let (transport, inbox) = bound.map_err(cannot_listen("peers", file.listen.peers))?;

    let mut options = Options::production(node, dir.join(LOG_DIR));
    if let Some(testing) = file.testing {
        options = options.with_segment_events(testing.segment_events);
    }
    options.public_key = Some(identity.public_key());
    options.on_fsync = Some({
        let metrics = metrics.clone();
        Arc::new(move |took, _| {
            metrics.fsyncs.inc();
            metrics.fsync.record(took);
        })
    });
    let opened = RaftLog::start(options, committed.clone(), transport.clone(), inbox).await;
    let (log, inbox) = opened.map_err(|source| NodeError::Log { dir: dir.clone(), source })?;
    let log: Arc<dyn Log> = log;
    directory.set_log(&log);

    // If the retired jobs cannot be rebuilt from this node's log, copy them from a peer and try once more.
    let rebuild = async {
        match committed.rebuild_retired(&*log).await {
            Err(_) if job_records::copy_from_peer(committed.retired(), &*log, &*transport).await => {
                committed.rebuild_retired(&*log).await
            }
            rebuilt => rebuilt,
        }
    };
    // Decline leadership during the rebuild: Raft is already running, and a leader without a sequencer would stall
    // every write.
    let rebuilt = tokio::select! { biased;
        rebuilt = rebuild => rebuilt,
        never = maintenance::decline_leadership(&*log) => match never {},
    };
    if let Err(error) = rebuilt {
        log.shutdown().await;
        return Err(NodeError::Retired(error));
    }

    resources.log_dir = Some(dir.join(LOG_DIR));
    resources.blobs = Some(BlobDir::open(dir.join(blobs::DIR)).map_err(NodeError::Blobs)?);
    resources.snapshot_entries = file.testing.and_then(|testing| testing.snapshot_entries);
    resources.crashes = Crashes::open(dir.join(RUNNING_DIR)).map_err(NodeError::Crashes)?;
    resources.work_memory = file.limits.work_memory_bytes.unwrap_or_default();
    let parts = CoreParts {
        node,
        identity,
        log,
        committed,
        clock: Clock::system(),
        metrics,
        transport: transport.clone(),
        inbox,
        resources,
        stop,
    };
    Ok((transport, core::start(parts)))
}

/// Parses the seeds in `node.toml`, skipping malformed ones.
fn seed_nodes(file: &NodeFile) -> Vec<SeedNode> {
    let parsed = file.seeds.iter().filter_map(|seed| {
        let public_key = forge_event::digest::unhex(&seed.public_key)?;
        Some(SeedNode { node: seed.node.parse().ok()?, peers: seed.peers.clone(), public_key })
    });
    parsed.collect()
}

/// Serves up to `links_max` links concurrently until the core stops.
async fn serve_links<F: Future<Output = ()> + Send + 'static>(
    mut links: mpsc::Receiver<Incoming>,
    links_max: usize,
    serve: impl Fn(Incoming) -> F,
) {
    let mut served = JoinSet::new();
    loop {
        tokio::select! { biased;
            Some(_) = served.join_next() => {}
            incoming = links.recv(), if served.len() < links_max => {
                let Some(incoming) = incoming else { return };
                served.spawn(serve(incoming));
            }
        }
    }
}

/// Binds the REST listener, spawns its server on `tasks`, and returns the bound address.
fn serve_rest(
    services: Services,
    address: SocketAddr,
    tls: Option<RestTls>,
    limits: RestLimits,
    shutdown: CancellationToken,
    tasks: &mut JoinSet<()>,
) -> Result<SocketAddr, NodeError> {
    let listen_error = cannot_listen("REST", address);
    let listener = os_limits::listen(address).map_err(listen_error)?;
    let bound = listener.local_addr().map_err(listen_error)?;
    let serving = ingress::serve(services, listener, tls, limits, shutdown);
    tasks.spawn(async move {
        if let Err(error) = serving.await {
            error!(%error, "REST server failed");
        }
    });
    Ok(bound)
}

//! Starts and stops a node: connects the log, the core, REST and the listener for agents.

pub mod config;
pub mod core;
pub mod data_folder;
pub mod exported;
pub mod free_port;
pub mod init;
pub mod log_thread;
pub(crate) mod os_limits;
pub mod recover;

use self::config::{BlobStore, ConfigError, Listen, NodeFile};
use self::core::{CoreParts, Offload, run_until};
use self::data_folder::{FolderError, RecoveryAdvice};
use self::log_thread::LogThread;
use crate::clock::Clock;
use crate::cluster::directory::{NodeDirectory, SeedNode};
use crate::cluster::join::{self, JoinSecrets};
use crate::handle::{Hub, NodeResources, RestAccess};
use crate::ingress::{self, RestCa, RestLimits, ServeError, TlsError};
use crate::storage::blobs::{self, Bucket, Folder, StoreError};
use crate::storage::committed::CommittedWorld;
use crate::storage::kv::{self, Kv};
use crate::telemetry::metrics::Metrics;
use crate::{cluster::peers, cluster::removal, cluster::voters, storage::history, storage::past, telemetry::activity};
use forge_event::{Addresses, NodeId, NodeMoved};
use forge_log::{Fault, Log, OpenError, Options, RaftLog};
use forge_network::{Identity, IdentityError, Incoming, QuicTransport};
use forge_projections::Command;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

/// The node's key, in its data folder.
pub const IDENTITY_FILE: &str = "node.key";
/// The log, in a node's data folder.
pub const LOG_FOLDER: &str = "log";
/// Exit code after a storage failure.
pub const STORAGE_EXIT: u8 = 74;
/// Time for the servers of a stopping node to finish their requests, and then for its other tasks to end.
const DRAIN_WAIT: Duration = Duration::from_secs(15);
/// Time for another node to take over the leadership.
const HAND_OVER_WAIT: Duration = Duration::from_secs(3);
/// Links of new or removed nodes that are served at once.
const JOINERS_MAX: usize = 16;
/// Blobs that are exchanged with other nodes at once.
const BLOB_LINKS_MAX: usize = 32;
/// Pause before the node's new address is sent to the cluster again.
const PUBLISH_RETRY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("the node's identity")]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("the log of {folder}")]
    Log { folder: PathBuf, source: OpenError },
    #[error("starting the log thread")]
    Thread(#[source] io::Error),
    #[error("listening for {what} on {address}{}", if source.kind() == io::ErrorKind::AddrInUse { ", where another process listens: stop it, or choose another port with --listen" } else { "" })]
    Listen { what: &'static str, address: SocketAddr, source: io::Error },
    #[error("TLS for REST")]
    Tls(#[from] TlsError),
    #[error("the REST server")]
    Rest(#[from] ServeError),
    #[error("the blob folder")]
    Blobs(#[source] io::Error),
    #[error("the object store of the blobs, bucket {bucket}")]
    Store { bucket: String, source: StoreError },
    #[error("a recovery of {0} was begun and did not end: repeat `forge hub recover --data {0}`")]
    Recovering(PathBuf),
}

fn cannot_listen(what: &'static str, address: SocketAddr) -> impl Fn(io::Error) -> NodeError + Copy {
    move |source| NodeError::Listen { what, address, source }
}

/// A running node.
pub struct Node {
    pub hub: Hub,
    folder: PathBuf,
    pub name: String,
    /// The bound addresses.
    pub listen: Listen,
    pub plain_rest: bool,
    pub ca_pem: Option<String>,
    stop: CancellationToken,
    listeners: CancellationToken,
    /// The servers for REST and agents. They end with `listeners`, all other tasks with `stop`.
    servers: JoinSet<()>,
    tasks: JoinSet<()>,
    transport: Arc<QuicTransport>,
    _log_thread: LogThread,
}

impl Node {
    /// Starts the node of a data folder that `init` or `join` made. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// [`NodeError`].
    pub async fn start(folder: &Path, file: NodeFile) -> Result<Node, NodeError> {
        let node = file.node(folder)?;
        data_folder::check(folder)?;
        if recover::is_unfinished(folder) {
            return Err(NodeError::Recovering(folder.to_owned()));
        }
        let descriptors = os_limits::raise_descriptor_limit();
        // Checked before anything runs, because the operator must correct mistakes here.
        let bucket = match &file.blobs {
            Some(settings) => Some(open_bucket(settings, node).await?),
            None => None,
        };
        let identity = Arc::new(Identity::load(&folder.join(IDENTITY_FILE))?);
        let stop = CancellationToken::new();
        let listeners = stop.child_token();
        let log_thread = LogThread::start().map_err(NodeError::Thread)?;
        let ca = RestCa::load(folder)?;
        let ca_pem = (!file.plain_rest).then(|| ca.certificate.clone());
        let rest = RestAccess { ca_pem: ca_pem.clone() };
        let opening = open(node, folder.to_owned(), file.clone(), identity, bucket, rest, stop.clone());
        let (transport, started) = log_thread.run(opening).await.map_err(NodeError::Thread)??;
        let core::Core { hub, mut tasks, joiners, blob_links } = started;
        tasks.spawn(os_limits::keep_blocking_thread(stop.clone()));
        // On the main runtime, away from the log thread.
        let owner = hub.clone();
        tasks.spawn(serve_links(blob_links, BLOB_LINKS_MAX, move |link| blobs::serve(owner.clone(), link.link)));
        tasks.spawn(blobs::scrub(hub.clone(), stop.clone()));
        tasks.spawn(run_until(stop.clone(), history::index(hub.clone())));
        tasks.spawn(run_until(stop.clone(), peers::poll(hub.clone())));
        tasks.spawn(run_until(stop.clone(), activity::report(hub.clone())));
        tasks.spawn(run_until(stop.clone(), past::forget_unused(hub.clone())));
        let secrets = JoinSecrets {
            cluster_name: file.cluster_name.clone(),
            ca_pem: ca.certificate.clone(),
            ca_key_pem: ca.key.clone(),
        };
        let owner = hub.clone();
        tasks.spawn(serve_links(joiners, JOINERS_MAX, move |link| join::serve(owner.clone(), secrets.clone(), link)));
        let mut listen = file.listen;
        listen.peers = transport.local_addr().map_err(cannot_listen("peers", file.listen.peers))?;
        let mut servers = JoinSet::new();
        listen.agents = crate::dispatcher::serve(hub.clone(), file.listen.agents, listeners.clone(), &mut servers)
            .map_err(cannot_listen("agents", file.listen.agents))?;
        let limits = RestLimits::of(&file.limits, descriptors);
        listen.rest = serve_rest(&hub, &file, &ca, limits, listeners.clone(), &mut servers)?;
        let addresses = NodeFile { listen, ..file.clone() }.addresses();
        tasks.spawn(run_until(stop.clone(), publish_addresses(hub.clone(), addresses)));
        let (name, plain_rest) = (file.cluster_name, file.plain_rest);
        let folder = folder.to_owned();
        Ok(Node {
            hub,
            folder,
            name,
            listen,
            plain_rest,
            ca_pem,
            stop,
            listeners,
            servers,
            tasks,
            transport,
            _log_thread: log_thread,
        })
    }

    pub fn url(&self) -> String {
        let scheme = if self.plain_rest { "http" } else { "https" };
        format!("{scheme}://{}", self.listen.rest)
    }

    /// Resolves if the log fails permanently. The process must then exit with [`STORAGE_EXIT`] at once.
    pub async fn fatal(&self) -> Fault {
        self.hub.log().fatal().await
    }

    /// What the operator should know and do after such a failure.
    pub fn recovery_advice(&self) -> RecoveryAdvice {
        // Nodes in reserve may lack the latest events and cannot lead.
        let alone = self.hub.log().status().members.iter().all(|m| !m.voter || m.node == self.hub.node());
        RecoveryAdvice::after_storage_failure(&self.hub.node().to_string(), &self.folder, Some(alone))
    }

    /// Resolves once this node was removed from its cluster.
    pub async fn removed(&self) {
        removal::wait(&self.hub).await;
    }

    /// Hands over leadership, finishes open requests and stops.
    pub async fn drain(mut self) {
        self.listeners.cancel();
        if self.hub.is_leader() {
            hand_over(&self.hub).await;
        }
        // Open requests still need the sequencer and the links to other nodes.
        finish(&mut self.servers).await;
        self.stop.cancel();
        finish(&mut self.tasks).await;
        self.hub.log().shutdown().await;
        self.transport.close();
    }
}

/// Waits for tasks that were told to end.
async fn finish(tasks: &mut JoinSet<()>) {
    let finished = tokio::time::timeout(DRAIN_WAIT, async { while tasks.join_next().await.is_some() {} });
    if finished.await.is_err() {
        warn!("some requests did not finish in time");
    }
}

/// Opens and tests the object store. If the store is merely unreachable, the node starts anyway, so that it can vote.
async fn open_bucket(settings: &BlobStore, node: NodeId) -> Result<Bucket, NodeError> {
    let wrong = |source| NodeError::Store { bucket: settings.bucket.clone(), source };
    let bucket = Bucket::open(settings).map_err(wrong)?;
    match bucket.check(&node.to_string()).await {
        Ok(()) => info!(?bucket, "blobs lie in an object store"),
        Err(error) if error.may_pass() => {
            let why = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            warn!(?bucket, %error, why, "the object store cannot be used now");
        }
        Err(error) => return Err(wrong(error)),
    }
    Ok(bucket)
}

/// Opens the local database; the node also works without it, only slower.
fn open_kv(folder: &Path) -> Option<Arc<Kv>> {
    let opened = Kv::open(&folder.join(kv::FILE));
    opened
        .inspect_err(|error| warn!(%error, "the local database of blobs and history cannot be opened"))
        .ok()
        .map(Arc::new)
}

/// Opens the log and the links between nodes, and starts the core. Runs on the log thread.
async fn open(
    node: NodeId,
    folder: PathBuf,
    file: NodeFile,
    identity: Arc<Identity>,
    bucket: Option<Bucket>,
    rest: RestAccess,
    stop: CancellationToken,
) -> Result<(Arc<QuicTransport>, core::Core), NodeError> {
    let committed = Arc::new(CommittedWorld::default());
    let directory = Arc::new(NodeDirectory::new(committed.clone(), seed_nodes(&file)));
    let bound = QuicTransport::bind(identity.clone(), file.listen.peers, directory.clone());
    let (transport, inbox) = bound.map_err(cannot_listen("peers", file.listen.peers))?;
    let metrics = Arc::new(Metrics::default());
    let mut options = Options::production(node, folder.join(LOG_FOLDER));
    options.public_key = Some(identity.public_key());
    options.on_fsync = Some({
        let metrics = metrics.clone();
        Arc::new(move |took, _| {
            metrics.fsyncs.inc();
            metrics.fsync.record(took);
        })
    });
    let opened = RaftLog::start(options, committed.clone(), transport.clone(), inbox).await;
    let (log, inbox) = opened.map_err(|source| NodeError::Log { folder: folder.clone(), source })?;
    let log: Arc<dyn Log> = log;
    directory.set_log(&log);
    // Only now, because the opened log keeps other processes away from this folder. A repair after a crash can take long, and
    // Raft runs on this thread.
    let database = folder.clone();
    let kv = tokio::task::spawn_blocking(move || open_kv(&database)).await.ok().flatten();
    let resources = NodeResources {
        log_folder: Some(folder.join(LOG_FOLDER)),
        blobs: Some(Arc::new(Folder::open(folder.join(blobs::FOLDER)).map_err(NodeError::Blobs)?)),
        bucket,
        kv,
        rest: Some(rest),
        is_export: false,
    };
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
        offload: Offload::Threads,
        stop,
    };
    Ok((transport, core::start(parts)))
}

/// Gives leadership to the voter with the newest log, or to a node in reserve if there is no other voter.
async fn hand_over(hub: &Hub) {
    let voter = voters::successor(&hub.log().status(), |_| true);
    let reserve = hub.member_statuses().into_iter().flatten().find(|m| m.in_reserve).map(|m| m.node);
    let Some(next) = voter.or(reserve) else { return };
    if let Err(error) = hub.transfer_leadership(next).await {
        warn!(?error, "leadership was not handed over");
        return;
    }
    let votes = || hub.log().status().members.iter().any(|m| m.node == hub.node() && m.voter);
    let handed = tokio::time::timeout(HAND_OVER_WAIT, async {
        let mut role = hub.log().role();
        let _ = role.wait_for(|r| r.leads().is_none()).await;
        // Of two voters both are needed. So this node keeps running until the new leader has removed its vote.
        while voter.is_none() && votes() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    if handed.await.is_err() {
        warn!(to = %next, "leadership was not taken over in time");
    }
}

fn seed_nodes(file: &NodeFile) -> Vec<SeedNode> {
    let known = file.seeds.iter().filter_map(|seed| {
        let public_key = forge_event::digest::unhex(&seed.public_key)?;
        Some(SeedNode { node: seed.node.parse().ok()?, peers: seed.peers.clone(), public_key })
    });
    known.collect()
}

/// Serves links, at most `links_max` at once, until the core stops.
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

fn serve_rest(
    hub: &Hub,
    file: &NodeFile,
    ca: &RestCa,
    limits: RestLimits,
    shutdown: CancellationToken,
    tasks: &mut JoinSet<()>,
) -> Result<SocketAddr, NodeError> {
    let address = file.listen.rest;
    let bad = cannot_listen("REST", address);
    let listener = TcpListener::bind(address).map_err(bad)?;
    listener.set_nonblocking(true).map_err(bad)?;
    let bound = listener.local_addr().map_err(bad)?;
    if file.plain_rest && !bound.ip().is_loopback() {
        return Err(ServeError::PlainBeyondLoopback { address: bound }.into());
    }
    let tls = if file.plain_rest {
        None
    } else {
        let mut hosts = vec![bound.ip().to_string(), "localhost".to_owned(), "127.0.0.1".to_owned()];
        hosts.extend(file.advertise.clone());
        hosts.dedup();
        Some(ca.issue(&hosts)?)
    };
    let hub = hub.clone();
    tasks.spawn(async move {
        if let Err(error) = ingress::serve(hub, listener, tls, limits, shutdown).await {
            error!(%error, "the REST server failed");
        }
    });
    Ok(bound)
}

/// Publishes the node's addresses if they differ from those in the state.
async fn publish_addresses(hub: Hub, addresses: Addresses) {
    let node: NodeId = hub.node();
    loop {
        let known = hub.read(|w| w.cluster.nodes.get(&node).map(|n| n.addresses.clone()));
        match known {
            Some(known) if known == addresses => return,
            Some(_) => {
                let fact = NodeMoved { node, addresses: addresses.clone() };
                if hub.command(Command::Fact(fact.into())).await.is_ok() {
                    info!(%node, "the cluster knows the new addresses");
                    return;
                }
            }
            None => {}
        }
        tokio::time::sleep(PUBLISH_RETRY).await;
    }
}

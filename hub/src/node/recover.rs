//! Disaster recovery: restarts a cluster from a single node after quorum has been permanently lost.
//!
//! History, keys and accounts are preserved, and all other nodes are removed. If one of them comes back, this node
//! rejects its connections and tells it to shut down (see `cluster::removal`).

use super::config::{ConfigError, NodeFile};
use super::data_dir::{IDENTITY_FILE, LOG_DIR, write_private};
use super::init::NoPeers;
use crate::clock::Clock;
use crate::cluster::directory::SeedNode;
use crate::handle::committed::CommittedWorld;
use crate::handle::retired::RetiredJobs;
use crate::handle::{ReplyTo, Request};
use crate::sequencer::{self, Sequencer};
use crate::storage::blobs::{self, BlobDir};
use crate::telemetry::metrics::Metrics;
use forge_adapters::Registry;
use forge_event::{Digest, EventIndex, Fact, NodeId, NodeRemoved, RequestOrigin, Scope, Timestamp};
use forge_log::files::rewrite;
use forge_log::{Log, OpenError, Options, POISON_FILE, RaftLog, make_sole_voter};
use forge_network::{Identity, IdentityError, QuicTransport};
use forge_projections::{Command, CommandError};
use futures::StreamExt;
use futures::future::join_all;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Marker file that exists while a recovery is in progress.
const MARK_FILE: &str = "recovering";
/// Timeout for each step, such as replaying the log.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The outcome of a recovery.
#[derive(Clone, Debug)]
pub struct Recovered {
    pub node: NodeId,
    /// Nodes that were removed.
    pub removed: Vec<NodeId>,
    /// The last event on this node, and its time. Any later events are lost, even acknowledged ones.
    pub last: EventIndex,
    pub at: Timestamp,
    /// Number of recorded blobs that this node does not have.
    pub blobs_missing: u64,
    /// Whether part of the log's history is missing on this node.
    pub history_missing: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Address(#[from] super::addresses::AddressError),
    #[error("failed to load the node's key")]
    Identity(#[from] IdentityError),
    #[error("failed to open the log; if the node is running, stop it first")]
    Log(#[from] OpenError),
    #[error("{0} is the only voter and does not need recovery; start it with `forge hub run`")]
    NothingLost(NodeId),
    #[error(
        "other nodes are still reachable: {}. Start this node with `forge hub run` so that they can form a quorum. \
         If they cannot, shut them down permanently and rerun with --force-i-understand",
        .0.iter().map(|(node, address)| format!("{node} ({address})")).collect::<Vec<_>>().join(", ")
    )]
    OthersLive(Vec<(NodeId, String)>),
    #[error(
        "this node was the only voter, but nodes with a possibly outdated copy of the log are still reachable: {}. \
         Shut them down and rerun with --force-i-understand. They can rejoin with an empty data directory",
        .0.iter().map(|(node, address)| format!("{node} ({address})")).collect::<Vec<_>>().join(", ")
    )]
    CopiesLive(Vec<(NodeId, String)>),
    #[error("failed to open a UDP port to check whether the other nodes are reachable")]
    Probe(#[source] io::Error),
    #[error("this node's data contains no valid API key with the cluster:admin scope")]
    NoKey,
    #[error("cannot access {path}")]
    File { path: PathBuf, source: io::Error },
    #[error("timed out {what}; run the command again")]
    Deadline { what: &'static str },
    #[error("failed to remove {node} from the cluster: {reason:?}; run the command again")]
    NotRemoved { node: NodeId, reason: CommandError },
}

/// Makes this node the sole member of its cluster. The node must not be running.
///
/// If the node stopped after a storage failure, its data is verified and reused if intact.
///
/// # Errors
/// [`RecoverError`], including when another node is still reachable and `force` is not set. It is safe to retry.
pub async fn recover(dir: &Path, force: bool) -> Result<Recovered, RecoverError> {
    let file = NodeFile::load(dir)?;
    let (mark, poison) = (dir.join(MARK_FILE), dir.join(LOG_DIR).join(POISON_FILE));
    let aside = poison.with_extension("before");
    let bad = |path: &Path| {
        let path = path.to_owned();
        move |source| RecoverError::File { path, source }
    };
    let mut changed = mark.exists();
    let failed = poison.exists() || aside.exists();
    if poison.exists() {
        // The marker keeps the node from starting even if this process is killed now.
        set_mark(&mark).map_err(bad(&mark))?;
        for file in ["raft.redb", "raft.journal"].map(|name| dir.join(LOG_DIR).join(name)) {
            rewrite(&file).map_err(bad(&file))?;
        }
        std::fs::rename(&poison, &aside).map_err(bad(&poison))?;
    }
    let done = make_only_member(dir, file, force, failed, &mut changed).await;
    if failed {
        let after = if done.is_ok() { std::fs::remove_file(&aside) } else { std::fs::rename(&aside, &poison) };
        after.map_err(bad(&aside))?;
    }
    if mark.exists() && (done.is_ok() || !changed) {
        std::fs::remove_file(&mark).map_err(bad(&mark))?;
    }
    done
}

fn set_mark(mark: &Path) -> io::Result<()> {
    write_private(mark, b"`forge hub recover` was interrupted; run it again\n")
}

/// Sets `changed` before writing to the log.
async fn make_only_member(
    dir: &Path,
    file: NodeFile,
    force: bool,
    failed: bool,
    changed: &mut bool,
) -> Result<Recovered, RecoverError> {
    let (node, addresses) = (file.node(dir)?, file.addresses()?);
    let identity = Arc::new(Identity::load(&dir.join(IDENTITY_FILE))?);
    let (log, committed) = open(node, dir).await?;
    let mut others = committed.read(SeedNode::all);
    others.retain(|other| other.node != node);
    let is_alone = log.status().members.iter().filter(|m| m.voter).all(|m| m.node == node);
    log.shutdown().await;
    if is_alone && !*changed && !failed {
        return Err(RecoverError::NothingLost(node));
    }
    let live = if force { Vec::new() } else { reachable(identity, file.listen.peers, &others).await? };
    if !live.is_empty() {
        return Err(if is_alone && failed { RecoverError::CopiesLive(live) } else { RecoverError::OthersLive(live) });
    }
    let mark = dir.join(MARK_FILE);
    set_mark(&mark).map_err(|source| RecoverError::File { path: mark, source })?;
    *changed = true;
    make_sole_voter(Options::production(node, dir.join(LOG_DIR)), addresses.peers).await.map_err(OpenError::Store)?;

    let (log, committed) = open(node, dir).await?;
    let removed = remove(node, &log, &committed).await;
    let status = log.status();
    let history_missing =
        status.incomplete || !status.damaged.is_empty() || (failed && !history_is_readable(&log).await);
    log.shutdown().await;
    let (removed, last, at) = removed?;
    let blobs_missing = if file.blobs.is_some() { 0 } else { missing_blobs(dir, &committed)? };
    Ok(Recovered { node, removed, last, at, blobs_missing, history_missing })
}

/// Returns whether every event is readable, which cannot be assumed after a storage failure.
async fn history_is_readable(log: &Arc<dyn Log>) -> bool {
    let mut history = log.read(EventIndex(log.pruned().0 + 1));
    while let Some(batch) = history.next().await {
        if batch.is_err() {
            return false;
        }
    }
    true
}

/// Returns whether a recovery of this directory was interrupted.
pub fn is_unfinished(dir: &Path) -> bool {
    dir.join(MARK_FILE).exists()
}

/// Opens the log offline and waits until all committed entries have been applied.
async fn open(node: NodeId, dir: &Path) -> Result<(Arc<dyn Log>, Arc<CommittedWorld>), RecoverError> {
    let committed = Arc::new(CommittedWorld::new(RetiredJobs::open(dir).map_err(OpenError::Store)?));
    let (_links, inbox) = mpsc::channel(1);
    let options = Options::production(node, dir.join(LOG_DIR));
    let (log, _) = RaftLog::start(options, committed.clone(), Arc::new(NoPeers), inbox).await?;
    let log: Arc<dyn Log> = log;
    committed.rebuild_retired(&*log).await.map_err(OpenError::Store)?;
    let read = async {
        // Raft publishes its membership shortly after starting.
        while log.status().members.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        log.wait_applied(log.status().committed.unwrap_or(0)).await
    };
    match tokio::time::timeout(STEP_TIMEOUT, read).await {
        Ok(true) => Ok((log, committed)),
        _ => Err(RecoverError::Deadline { what: "replaying the log" }),
    }
}

/// Returns the other nodes that respond at their last known address with the expected key.
async fn reachable(
    identity: Arc<Identity>,
    listen: SocketAddr,
    others: &[SeedNode],
) -> Result<Vec<(NodeId, String)>, RecoverError> {
    let listen = SocketAddr::new(listen.ip(), 0);
    let (transport, _inbox) = QuicTransport::bind(identity, listen, Arc::new(NoPeers)).map_err(RecoverError::Probe)?;
    let asked = others.iter().map(async |other| {
        transport.join(&other.peers, other.public_key).await.ok().map(|_| (other.node, other.peers.clone()))
    });
    let live = join_all(asked).await.into_iter().flatten().collect();
    transport.close();
    Ok(live)
}

/// Becomes leader and records the removal of the other nodes. Returns those nodes and the previous end of the log.
async fn remove(
    node: NodeId,
    log: &Arc<dyn Log>,
    committed: &Arc<CommittedWorld>,
) -> Result<(Vec<NodeId>, EventIndex, Timestamp), RecoverError> {
    let mut role = log.role();
    let late = RecoverError::Deadline { what: "waiting to become leader" };
    let leads = tokio::time::timeout(STEP_TIMEOUT, role.wait_for(|r| r.leads().is_some())).await;
    let Some(end) = leads.ok().and_then(Result::ok).and_then(|r| r.leads()) else { return Err(late) };
    if !matches!(tokio::time::timeout(STEP_TIMEOUT, log.wait_applied(end)).await, Ok(true)) {
        return Err(late);
    }
    let (last, at, clock) = (committed.applied(), committed.read(|w| w.at), Clock::system());
    let last = *last.borrow();
    let key = committed.read(|w| {
        let now = clock.now().max(w.at);
        w.tenants.keys().find(|(_, key)| key.is_live(now) && key.has(Scope::ClusterAdmin)).map(|(id, _)| id)
    });
    let by = RequestOrigin { key: Some(key.ok_or(RecoverError::NoKey)?), idempotency: None, request: None };
    let others: Vec<NodeId> =
        committed.read(|w| w.cluster.members().map(|(id, _)| id).filter(|id| *id != node).collect());
    let (requests, waiting) = mpsc::channel(1);
    let stop = CancellationToken::new();
    let sequencing = tokio::spawn(sequencer::run(Sequencer {
        node,
        log: log.clone(),
        committed: committed.clone(),
        clock,
        adapters: &Registry,
        metrics: Arc::new(Metrics::default()),
        requests: waiting,
        transport: Arc::new(NoPeers),
        stop: stop.clone(),
    }));
    let mut removed = Ok(());
    for other in &others {
        let (response, receiver) = oneshot::channel();
        let fact = Fact { origin: Some(by), event: NodeRemoved { node: *other }.into() };
        // The sequencer runs until `stop` is cancelled, so this cannot fail.
        let _ = requests.send(Request { command: Command::Fact(fact), reply: ReplyTo::Channel(response) }).await;
        let response = tokio::time::timeout(STEP_TIMEOUT, receiver).await.ok().and_then(Result::ok);
        if let Err(reason) = response.unwrap_or(Err(CommandError::Unknown)) {
            removed = Err(RecoverError::NotRemoved { node: *other, reason });
            break;
        }
    }
    stop.cancel();
    let _ = sequencing.await;
    removed.map(|()| (others, last, at))
}

fn missing_blobs(dir: &Path, committed: &CommittedWorld) -> Result<u64, RecoverError> {
    let path = dir.join(blobs::DIR);
    let bad = |source| RecoverError::File { path: path.clone(), source };
    let kept = BlobDir::open(path.clone()).map_err(bad)?;
    let named: Vec<_> =
        committed.read(|w| w.tenants.blobs().from(Digest::default()).map(|(digest, _)| digest).collect());
    let mut missing = 0;
    for digest in named {
        missing += u64::from(kept.bytes(&digest).map_err(bad)?.is_none());
    }
    Ok(missing)
}

//! Disaster recovery: restarts a cluster from a single node after quorum has been permanently lost.
//!
//! History, keys and accounts are preserved, and the cluster starts a new *incarnation*: the log continues, after a gap
//! in its indices, without the other nodes. If one of those nodes comes back, this node rejects its connections and
//! tells it to shut down (see `cluster::removal`).

use super::config::{ConfigError, NodeFile};
use super::data_dir::{IDENTITY_FILE, LOG_DIR, write_private};
use super::init::NoPeers;
use super::offline::{OfflineError, OfflineLog};
use crate::clock::Clock;
use crate::cluster::directory::SeedNode;
use crate::handle::committed::CommittedWorld;
use crate::storage::blobs::{self, BlobDir};
use forge_event::{ClusterRecovered, EventIndex, Fact, NodeId, Timestamp};
use forge_log::files::rewrite;
use forge_log::{OpenError, Options, POISON_FILE, VersionError, make_sole_voter};
use forge_network::{Identity, IdentityError, JoinTransport, QuicTransport};
use forge_projections::World;
use futures::future::join_all;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Marker file that exists while a recovery is in progress.
const MARK_FILE: &str = "recovering";
/// After a recovery, the log skips this many event indices for each millisecond since the last surviving event, so that
/// no index, and therefore no ID, is used twice. No cluster sustains 100,000 events per second, so the gap is larger
/// than what the lost events, or another recovery of the same cluster, can have used.
const SKIPPED_PER_MS: u64 = 100;
/// The number of event indices that a recovery skips on top of `SKIPPED_PER_MS`, to cover bursts and clock skew.
const SKIPPED_MIN: u64 = 1_000_000;

/// The outcome of a recovery.
#[derive(Clone, Debug)]
pub struct Recovered {
    pub node: NodeId,
    /// Nodes that were removed.
    pub removed: Vec<NodeId>,
    /// The last event on this node, and its time. Any later events are lost, even acknowledged ones.
    pub last: EventIndex,
    pub at: Timestamp,
    /// The event index at which the log continues after the recovery.
    pub incarnation: EventIndex,
    /// Number of recorded blobs that this node does not have.
    pub blobs_missing: u64,
    /// Whether part of the log's history is missing on this node.
    pub history_missing: bool,
}

/// Why a cluster could not be recovered from this node.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Address(#[from] super::addresses::AddressError),
    #[error("failed to load the node's key")]
    Identity(#[from] IdentityError),
    #[error("the node is running; stop it first, and then run the recovery again")]
    Running,
    #[error(transparent)]
    Offline(OfflineError),
    #[error(
        "{0} is the only voter and does not need recovery; start it with `forge hub start`. If its data directory was \
         rolled back, rerun with --force-i-understand"
    )]
    NothingLost(NodeId),
    #[error(
        "other nodes are still reachable: {}. Start this node with `forge hub start` so that they can form a quorum. \
         If they cannot, shut them down permanently and rerun with --force-i-understand",
        .0.iter().map(|(node, address)| format!("{node} ({address})")).collect::<Vec<_>>().join(", ")
    )]
    OthersLive(Vec<(NodeId, String)>),
    #[error("failed to open a UDP port to check whether the other nodes are reachable")]
    Probe(#[source] io::Error),
    #[error("cannot access {path}")]
    File { path: PathBuf, source: io::Error },
}

impl From<OfflineError> for RecoverError {
    fn from(error: OfflineError) -> RecoverError {
        if error.is_node_running() { RecoverError::Running } else { RecoverError::Offline(error) }
    }
}

/// Makes this node the sole member of its cluster. The node must not be running.
///
/// If the node stopped after a storage failure, its data is verified and reused if intact.
///
/// # Errors
/// [`RecoverError`], including when another node is still reachable and `force` is not set. It is safe to retry.
pub async fn recover(dir: &Path, force: bool) -> Result<Recovered, RecoverError> {
    let file = NodeFile::load(dir)?;
    let mark = dir.join(MARK_FILE);
    let poison = dir.join(LOG_DIR).join(POISON_FILE);
    let poison_aside = poison.with_extension("before");
    let cannot_access = |path: &Path| {
        let path = path.to_owned();
        move |source| RecoverError::File { path, source }
    };

    // A marker that already exists is from an interrupted recovery, which may have changed the log.
    let mut has_changed_log = mark.exists();
    let had_storage_failure = poison.exists() || poison_aside.exists();
    if poison.exists() {
        // The marker keeps the node from starting even if this process is killed now.
        set_mark(&mark).map_err(cannot_access(&mark))?;
        for file in ["raft.redb", "raft.journal"].map(|name| dir.join(LOG_DIR).join(name)) {
            rewrite(&file).map_err(cannot_access(&file))?;
        }
        // The poison file records a storage failure and keeps the log from opening. Move it aside for now; it is put
        // back if the recovery fails.
        std::fs::rename(&poison, &poison_aside).map_err(cannot_access(&poison))?;
    }

    let outcome = make_only_member(dir, file, force, had_storage_failure, &mut has_changed_log).await;
    if had_storage_failure {
        let cleanup =
            if outcome.is_ok() { std::fs::remove_file(&poison_aside) } else { std::fs::rename(&poison_aside, &poison) };
        cleanup.map_err(cannot_access(&poison_aside))?;
    }
    // Keep the marker only if a failure has left the log partly changed, so that the node cannot start from it.
    if mark.exists() && (outcome.is_ok() || !has_changed_log) {
        std::fs::remove_file(&mark).map_err(cannot_access(&mark))?;
    }
    outcome
}

fn set_mark(mark: &Path) -> io::Result<()> {
    write_private(mark, b"`forge hub recover` was interrupted; run it again\n")
}

/// Rewrites the log's membership so that this node is the only member. Sets `has_changed_log` before writing to the
/// log.
async fn make_only_member(
    dir: &Path,
    file: NodeFile,
    force: bool,
    had_storage_failure: bool,
    has_changed_log: &mut bool,
) -> Result<Recovered, RecoverError> {
    let node = file.node(dir)?;
    let addresses = file.addresses()?;
    let identity = Arc::new(Identity::load(&dir.join(IDENTITY_FILE))?);
    let mark = dir.join(MARK_FILE);
    let was_interrupted = *has_changed_log;
    let mut begin = || {
        *has_changed_log = true;
        set_mark(&mark).map_err(|source| RecoverError::File { path: mark.clone(), source })
    };
    let offline = match OfflineLog::open(node, dir).await {
        // An earlier release's log can be taken over by one node, but only once the recovery is certain.
        Err(OfflineError::Log(OpenError::Version(VersionError::NotHandedOver { found, own })))
            if force && forge_event::applies_format(own.format, found.format) =>
        {
            begin()?;
            OfflineLog::open(node, dir).await?
        }
        opened => opened?,
    };
    let mut others = offline.committed.read(SeedNode::all);
    others.retain(|other| other.node != node);
    let is_alone = offline.is_sole_voter();
    offline.log.shutdown_with_snapshot().await;
    drop(offline);
    if is_alone && !was_interrupted && !had_storage_failure && !force {
        return Err(RecoverError::NothingLost(node));
    }
    let live = if force { Vec::new() } else { reachable(identity, file.listen.peers, &others).await? };
    if !live.is_empty() {
        return Err(RecoverError::OthersLive(live));
    }
    begin()?;
    let made = make_sole_voter(Options::production(node, dir.join(LOG_DIR)), addresses.peers).await;
    made.map_err(|error| OfflineError::Log(OpenError::Store(error)))?;

    let offline = OfflineLog::open(node, dir).await?;
    let recovered = async {
        let world = offline.lead().await?;
        let last = EventIndex(world.head.events);
        let at = world.at;
        let (incarnation, removed) = new_incarnation(&offline, world, Vec::new()).await?;
        let status = offline.log.status();
        // After a storage failure, it cannot be assumed that every event is readable.
        let history_missing = status.incomplete
            || !status.damaged.is_empty()
            || (had_storage_failure && !offline.history_is_readable().await);
        let blobs_missing = if file.blobs.is_some() { 0 } else { missing_blobs(dir, &offline.committed)? };
        Ok(Recovered { node, removed, last, at, incarnation, blobs_missing, history_missing })
    };
    let recovered = recovered.await;
    offline.log.shutdown_with_snapshot().await;
    recovered
}

/// Commits `cluster.recovered`, which removes all other nodes and skips a range of event indices, and then `facts`.
/// Returns the index at which the log continues, and the nodes that were removed.
pub(super) async fn new_incarnation(
    offline: &OfflineLog,
    world: World,
    mut facts: Vec<Fact>,
) -> Result<(EventIndex, Vec<NodeId>), OfflineError> {
    let node = offline.log.status().node;
    let wall = Clock::system().now();
    // Skip event indices in proportion to the elapsed time, so that IDs which the lost nodes may have issued are not
    // used again.
    let incarnation = EventIndex(world.head.events + SKIPPED_MIN + wall.since(world.at).0 * SKIPPED_PER_MS);
    let removed = world.cluster.members().map(|(id, _)| id).filter(|id| *id != node).collect();
    facts.insert(0, ClusterRecovered { node, wall, incarnation }.into());
    offline.commit(world, facts).await?;
    Ok((incarnation, removed))
}

/// Returns whether a recovery of this directory was interrupted.
pub fn is_unfinished(dir: &Path) -> bool {
    dir.join(MARK_FILE).exists()
}

/// Returns the other nodes that respond at their last known address with the expected key.
async fn reachable(
    identity: Arc<Identity>,
    listen: SocketAddr,
    others: &[SeedNode],
) -> Result<Vec<(NodeId, String)>, RecoverError> {
    let listen = SocketAddr::new(listen.ip(), 0);
    let (transport, _inbox) = QuicTransport::bind(identity, listen, Arc::new(NoPeers)).map_err(RecoverError::Probe)?;
    let probes = others.iter().map(async |other| {
        let failure = transport.join(&other.peers, other.public_key).await.err();
        // A node with another cluster format has responded too.
        let is_live = failure.is_none_or(|error| error.kind() == std::io::ErrorKind::Unsupported);
        is_live.then(|| (other.node, other.peers.clone()))
    });
    let live = join_all(probes).await.into_iter().flatten().collect();
    transport.close();
    Ok(live)
}

/// Counts the cluster's blobs that are not in this node's data directory.
fn missing_blobs(dir: &Path, committed: &CommittedWorld) -> Result<u64, RecoverError> {
    let path = dir.join(blobs::DIR);
    let cannot_access = |source| RecoverError::File { path: path.clone(), source };
    let blob_dir = BlobDir::open(path.clone()).map_err(cannot_access)?;
    let mut missing = 0;
    let count_if_missing = |digest, _| {
        if blob_dir.bytes(&digest)?.is_none() {
            missing += 1;
        }
        Ok(())
    };
    blobs::visit_all(&committed.read(Clone::clone), committed.retired(), count_if_missing).map_err(cannot_access)?;
    Ok(missing)
}

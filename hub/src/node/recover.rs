//! Recovers a cluster from one node, after the majority was lost for good.
//!
//! The log continues with its history, keys and accounts, and the other nodes are removed from it. If a removed node
//! starts again, this node refuses its connections and tells it to stop ([`crate::cluster::removal`]).

use crate::clock::Clock;
use crate::cluster::directory::SeedNode;
use crate::node::config::{ConfigError, NodeFile, write_private};
use crate::node::init::NoPeers;
use crate::node::{IDENTITY_FILE, LOG_FOLDER};
use crate::sequencer::{self, ReplyTo, Request, Sequencer};
use crate::storage::blobs::{self, Folder};
use crate::storage::committed::CommittedWorld;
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

/// This file exists while a recovery is incomplete.
const MARK_FILE: &str = "recovering";
/// Time for each step, such as reading the log again.
const STEP_WAIT: Duration = Duration::from_secs(120);
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// The state of the recovered cluster.
#[derive(Clone, Debug)]
pub struct Recovered {
    pub node: NodeId,
    /// Nodes that were removed.
    pub removed: Vec<NodeId>,
    /// The last event of this node, and its time. Later events are lost, even acknowledged ones.
    pub last: EventIndex,
    pub at: Timestamp,
    /// Blobs that the log names and this node lacks.
    pub blobs_missing: u64,
    /// Older history is missing on this node.
    pub history_missing: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("the node's identity")]
    Identity(#[from] IdentityError),
    #[error("the node's log cannot be used; if the node runs, stop it first")]
    Log(#[from] OpenError),
    #[error("{0} is not part of a cluster that lost nodes: start it with `forge hub run`")]
    NothingLost(NodeId),
    #[error(
        "{} of the old cluster still answers: start this node with `forge hub run`, and they may go on together. \
         If they cannot, stop them for good and repeat this with --force-i-understand",
        .0.iter().map(|(node, address)| format!("{node} ({address})")).collect::<Vec<_>>().join(", ")
    )]
    OthersLive(Vec<(NodeId, String)>),
    #[error(
        "only this node voted, and {} has a copy of its log that may be older: stop it for good, and repeat this with \
         --force-i-understand. It can join again with an empty folder",
        .0.iter().map(|(node, address)| format!("{node} ({address})")).collect::<Vec<_>>().join(", ")
    )]
    CopiesLive(Vec<(NodeId, String)>),
    #[error("whether other nodes of the old cluster still answer cannot be asked: no UDP port could be opened")]
    CannotAsk(#[source] io::Error),
    #[error("no API key with the scope cluster:admin is live in this node's data")]
    NoKey,
    #[error("{path}")]
    File { path: PathBuf, source: io::Error },
    #[error("{what} did not end in time; repeat the command")]
    Deadline { what: &'static str },
    #[error("removing {node} from the log: {why:?}; repeat the command")]
    NotRemoved { node: NodeId, why: CommandError },
}

/// Makes this node the only one of its cluster. The node must not be running.
///
/// If the node stopped because its storage failed, the recovery checks the data and continues if it is intact.
///
/// # Errors
/// [`RecoverError`]; without `force` also if another node still answers. The recovery can be repeated.
pub async fn recover(folder: &Path, force: bool) -> Result<Recovered, RecoverError> {
    let (mark, poison) = (folder.join(MARK_FILE), folder.join(LOG_FOLDER).join(POISON_FILE));
    let aside = poison.with_extension("before");
    let bad = |path: &Path| {
        let path = path.to_owned();
        move |source| RecoverError::File { path, source }
    };
    let mut changed = mark.exists();
    let failed = poison.exists() || aside.exists();
    if poison.exists() {
        // The mark prevents the node from starting, even if this process is killed now.
        set_mark(&mark).map_err(bad(&mark))?;
        for file in ["raft.redb", "raft.journal"].map(|name| folder.join(LOG_FOLDER).join(name)) {
            rewrite(&file).map_err(bad(&file))?;
        }
        std::fs::rename(&poison, &aside).map_err(bad(&poison))?;
    }
    let done = make_only_member(folder, force, failed, &mut changed).await;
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
    write_private(mark, b"`forge hub recover` was begun here and did not end: repeat it\n")
}

/// Sets `changed` before it writes to the log.
async fn make_only_member(
    folder: &Path,
    force: bool,
    failed: bool,
    changed: &mut bool,
) -> Result<Recovered, RecoverError> {
    let file = NodeFile::load(folder)?;
    let node = file.node(folder)?;
    let identity = Arc::new(Identity::load(&folder.join(IDENTITY_FILE))?);
    let (log, committed) = open(node, folder).await?;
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
    let mark = folder.join(MARK_FILE);
    set_mark(&mark).map_err(|source| RecoverError::File { path: mark, source })?;
    *changed = true;
    make_sole_voter(Options::production(node, folder.join(LOG_FOLDER)), file.addresses().peers)
        .await
        .map_err(OpenError::Store)?;

    let (log, committed) = open(node, folder).await?;
    let removed = remove(node, &log, &committed).await;
    let status = log.status();
    let history_missing =
        status.incomplete || !status.damaged.is_empty() || (failed && !history_is_readable(&log).await);
    log.shutdown().await;
    let (removed, last, at) = removed?;
    let blobs_missing = if file.blobs.is_some() { 0 } else { missing_blobs(folder, &committed)? };
    Ok(Recovered { node, removed, last, at, blobs_missing, history_missing })
}

/// Whether all events can be read. After a storage failure this must be checked.
async fn history_is_readable(log: &Arc<dyn Log>) -> bool {
    let mut history = log.read(EventIndex(1));
    while let Some(batch) = history.next().await {
        if batch.is_err() {
            return false;
        }
    }
    true
}

/// Whether a recovery of this folder is incomplete.
pub fn is_unfinished(folder: &Path) -> bool {
    folder.join(MARK_FILE).exists()
}

/// Opens the log without a network, and waits until all committed entries are applied.
async fn open(node: NodeId, folder: &Path) -> Result<(Arc<dyn Log>, Arc<CommittedWorld>), RecoverError> {
    let committed = Arc::new(CommittedWorld::default());
    let (_links, inbox) = mpsc::channel(1);
    let options = Options::production(node, folder.join(LOG_FOLDER));
    let (log, _) = RaftLog::start(options, committed.clone(), Arc::new(NoPeers), inbox).await?;
    let log: Arc<dyn Log> = log;
    let read = async {
        // Raft publishes its members shortly after it starts.
        while log.status().members.is_empty() {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        log.wait_applied(log.status().committed.unwrap_or(0)).await
    };
    match tokio::time::timeout(STEP_WAIT, read).await {
        Ok(true) => Ok((log, committed)),
        _ => Err(RecoverError::Deadline { what: "reading the log" }),
    }
}

/// The other nodes that answer at their last known address with their known key.
async fn reachable(
    identity: Arc<Identity>,
    listen: SocketAddr,
    others: &[SeedNode],
) -> Result<Vec<(NodeId, String)>, RecoverError> {
    let listen = SocketAddr::new(listen.ip(), 0);
    let (transport, _inbox) =
        QuicTransport::bind(identity, listen, Arc::new(NoPeers)).map_err(RecoverError::CannotAsk)?;
    let asked = others.iter().map(async |other| {
        transport.join(&other.peers, other.public_key).await.ok().map(|_| (other.node, other.peers.clone()))
    });
    let live = join_all(asked).await.into_iter().flatten().collect();
    transport.close();
    Ok(live)
}

/// Becomes the leader and records the removal of the other nodes. Gives them, and where the log ended before.
async fn remove(
    node: NodeId,
    log: &Arc<dyn Log>,
    committed: &Arc<CommittedWorld>,
) -> Result<(Vec<NodeId>, EventIndex, Timestamp), RecoverError> {
    let mut role = log.role();
    let late = RecoverError::Deadline { what: "leading the log alone" };
    let leads = tokio::time::timeout(STEP_WAIT, role.wait_for(|r| r.leads().is_some())).await;
    let Some(end) = leads.ok().and_then(Result::ok).and_then(|r| r.leads()) else { return Err(late) };
    if !matches!(tokio::time::timeout(STEP_WAIT, log.wait_applied(end)).await, Ok(true)) {
        return Err(late);
    }
    let (last, at, clock) = (committed.applied(), committed.read(|w| w.at), Clock::system());
    let last = *last.borrow();
    let key = committed.read(|w| {
        let now = clock.now().max(w.at);
        w.projects.keys.iter().find(|(_, key)| key.is_live(now) && key.has(Scope::ClusterAdmin)).map(|(id, _)| *id)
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
        let (answer, answered) = oneshot::channel();
        let fact = Fact { origin: Some(by), event: NodeRemoved { node: *other }.into() };
        // The sequencer runs until `stop`, so sending cannot fail.
        let _ = requests.send(Request { command: Command::Fact(fact), reply: ReplyTo::Channel(answer) }).await;
        let answer = tokio::time::timeout(STEP_WAIT, answered).await.ok().and_then(Result::ok);
        if let Err(why) = answer.unwrap_or(Err(CommandError::Unknown)) {
            removed = Err(RecoverError::NotRemoved { node: *other, why });
            break;
        }
    }
    stop.cancel();
    let _ = sequencing.await;
    removed.map(|()| (others, last, at))
}

fn missing_blobs(folder: &Path, committed: &CommittedWorld) -> Result<u64, RecoverError> {
    let path = folder.join(blobs::FOLDER);
    let bad = |source| RecoverError::File { path: path.clone(), source };
    let kept = Folder::open(path.clone()).map_err(bad)?;
    let named: Vec<_> =
        committed.read(|w| w.projects.blobs.from(Digest::default()).map(|(digest, _)| digest).collect());
    let mut missing = 0;
    for digest in named {
        missing += u64::from(kept.bytes(&digest).map_err(bad)?.is_none());
    }
    Ok(missing)
}

//! A stopped node's log, opened without any network for the commands that work on a data directory.

use super::data_dir::{LOG_DIR, check_version};
use super::init::NoPeers;
use crate::clock::Clock;
use crate::handle::committed::CommittedWorld;
use crate::retired::RetiredJobs;
use forge_adapters::Registry;
use forge_event::{EventIndex, Fact, NodeId};
use forge_log::{Appended, Log, OpenError, Options, RaftLog};
use forge_projections::{Rejection, World};
use futures::StreamExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Timeout for each step, such as replaying the log.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a stopped node's log could not be opened, replayed or appended to.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("failed to open the log")]
    Log(#[from] OpenError),
    #[error("failed to replay the log: {0}")]
    Replay(forge_log::Fault),
    #[error("timed out {0}; run the command again")]
    Deadline(&'static str),
    #[error("the cluster's rules reject this change: {0}")]
    Rejected(Rejection),
    #[error("failed to append to the log ({0:?}); run the command again")]
    NotCommitted(Appended),
}

impl OfflineError {
    /// Returns whether another process has the log open.
    pub fn is_node_running(&self) -> bool {
        matches!(self, OfflineError::Log(OpenError::Store(error)) if error.kind() == std::io::ErrorKind::ResourceBusy)
    }
}

/// An open log. Call [`Log::shutdown_with_snapshot`] when done.
pub struct OfflineLog {
    pub log: Arc<dyn Log>,
    pub committed: Arc<CommittedWorld>,
}

impl OfflineLog {
    /// Opens the log, and waits until the entries that are known to be committed have been applied.
    ///
    /// # Errors
    /// If the node is running, or its log cannot be opened or replayed in time.
    pub async fn open(node: NodeId, dir: &Path) -> Result<OfflineLog, OfflineError> {
        check_version(dir, node, forge_event::CLUSTER_FORMAT, super::recover::is_unfinished(dir)).await?;
        let committed = Arc::new(CommittedWorld::new(RetiredJobs::open(dir).map_err(OpenError::Store)?));
        let (_links, inbox) = mpsc::channel(1);
        let options = Options::production(node, dir.join(LOG_DIR));
        let (log, _) = RaftLog::start(options, committed.clone(), Arc::new(NoPeers), inbox).await?;
        let offline = OfflineLog { log, committed };
        let log = &offline.log;
        offline.committed.rebuild_retired(&**log).await.map_err(OpenError::Store)?;
        let replay = async {
            // Raft publishes its membership shortly after starting.
            while log.status().members.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            log.wait_applied(log.status().committed.unwrap_or(0)).await
        };
        offline.wait("replaying the log", replay).await?;
        Ok(offline)
    }

    /// Waits for a step that yields whether it succeeded. `what` describes the step in the error.
    async fn wait(&self, what: &'static str, step: impl Future<Output = bool>) -> Result<(), OfflineError> {
        tokio::select! { biased;
            fault = self.log.fatal() => Err(OfflineError::Replay(fault)),
            done = timeout(STEP_TIMEOUT, step) => if done == Ok(true) { Ok(()) } else { Err(OfflineError::Deadline(what)) },
        }
    }

    /// Returns whether no other node is a voter, so that this node can commit by itself.
    pub fn is_sole_voter(&self) -> bool {
        let status = self.log.status();
        status.members.iter().all(|member| !member.voter || member.node == status.node)
    }

    /// Waits until the sole voter has elected itself and applied its whole log, and returns the state.
    ///
    /// # Errors
    /// If the log fails, or on a timeout.
    pub async fn lead(&self) -> Result<World, OfflineError> {
        let mut role = self.log.role();
        let lead = async {
            let last_entry = role.wait_for(|role| role.leads().is_some()).await.ok().and_then(|role| role.leads());
            let Some(last_entry) = last_entry else { return false };
            self.log.wait_applied(last_entry).await
        };
        self.wait("waiting to become leader", lead).await?;
        Ok(self.committed.read(World::clone))
    }

    /// Commits one batch on top of the state that [`OfflineLog::lead`] returned, and returns its first index.
    ///
    /// The batch does not advance the log's clocks, so no deadline passes before the next leader has extended it.
    ///
    /// # Errors
    /// If the log fails, or on a timeout.
    pub async fn commit(&self, mut world: World, facts: Vec<Fact>) -> Result<EventIndex, OfflineError> {
        let derived = world.derive_batch(world.clocks(), Clock::system().random(), facts, &Registry);
        let batch = derived.map_err(OfflineError::Rejected)?;
        let term = self.log.role().borrow().term;
        match timeout(STEP_TIMEOUT, self.log.append(term, world.finish_batch(&batch))).await {
            Ok(Appended::Committed { .. }) => Ok(batch.first()),
            Ok(other) => Err(OfflineError::NotCommitted(other)),
            Err(_) => Err(OfflineError::Deadline("appending to the log")),
        }
    }

    /// Returns whether every retained event is readable, and the hash chain is intact.
    pub async fn history_is_readable(&self) -> bool {
        let mut history = self.log.read_frames(EventIndex(self.log.pruned().0 + 1));
        while let Some(batch) = history.next().await {
            if batch.is_err() {
                return false;
            }
        }
        true
    }
}

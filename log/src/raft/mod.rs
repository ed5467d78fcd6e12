//! The Raft-based implementation of [`Log`](crate::Log).

mod catch_up;
mod handle;
mod handover;
mod members;
mod proposals;
mod recover;
mod replicas;
mod roles;
mod timers;

pub use catch_up::{CatchUp, catch_up};
pub use recover::make_sole_voter;
pub(crate) use roles::Metrics;

use crate::apply::{AppliedProgress, Applier, install_pending};
use crate::archive::{Archive, ArchiveTask};
use crate::election::{LEADER_LEASE, SharedTimer};
use crate::files::Files;
use crate::handover::{VersionError, check_version, pending, resume};
use crate::log::Fault;
use crate::machine::StateMachine;
use crate::options::{Executor, Options};
use crate::role::{Role, RoleState};
use crate::rollback::RollbackDetector;
use crate::rpc::client::Network;
use crate::rpc::server::Server;
use crate::snapshot;
use crate::store::{LogStore, Space};
use crate::types::Types;
use forge_event::{NodeId, Version};
use forge_network::{INBOX_LINKS_MAX, Inbox, Transport};
use futures::future::BoxFuture;
use openraft::{Config, Raft, SnapshotPolicy};
use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// Maximum number of entries per append RPC. The log reader limits their total size.
const APPEND_ENTRIES_MAX: u64 = 512;
/// Timeout for each step of a snapshot transfer.
const SNAPSHOT_STEP_MS: u64 = 60_000;
/// How often free disk space is checked while nothing is being written.
const SPACE_CHECK: Duration = Duration::from_millis(250);

/// A node's log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("cannot open the log store")]
    Store(#[source] io::Error),
    #[error("cannot open the archive of the event log")]
    Archive(#[source] io::Error),
    #[error("cannot start the log thread")]
    Thread(#[source] io::Error),
    #[error("cannot start Raft: {reason}")]
    Raft { reason: String },
}

/// The log of one node.
pub struct RaftLog {
    core: Arc<Core>,
}

struct Core {
    node: NodeId,
    raft: Raft<Types, Applier>,
    store: LogStore,
    space: Arc<Space>,
    archive: Arc<Archive>,
    network: Network,
    rollback_detector: Arc<RollbackDetector>,
    stall_tracker: replicas::StallTracker,
    role: watch::Sender<Role>,
    progress: AppliedProgress,
    machine: Arc<dyn StateMachine>,
    executor: Executor,
    fault: watch::Sender<Option<Fault>>,
    /// Set when a shutdown has begun, after which appends are rejected.
    is_closing: AtomicBool,
    stopped: watch::Sender<bool>,
    tasks: Mutex<JoinSet<()>>,
    purge_keep_entries: u64,
    /// Each running backup holds a clone, which keeps the log from being purged.
    backups: Arc<()>,
}

impl RaftLog {
    /// Opens a node's log on the caller's runtime. The log handles Raft's incoming connections from `inbox`, and passes
    /// the others, which are meant for the hub, to the inbox that it returns.
    ///
    /// # Errors
    /// [`OpenError`]. After a store error, this node must not vote again.
    pub fn start(
        options: Options,
        machine: Arc<dyn StateMachine>,
        transport: Arc<dyn Transport>,
        inbox: Inbox,
    ) -> BoxFuture<'static, Result<(Arc<RaftLog>, Inbox), OpenError>> {
        // The future is boxed because an `async fn` is compiled into each crate that awaits it, in this case along with
        // all of openraft.
        Box::pin(RaftLog::open(options, machine, transport, inbox))
    }

    /// Opens the store and the archive, starts Raft, and spawns the log's background tasks.
    async fn open(
        options: Options,
        machine: Arc<dyn StateMachine>,
        transport: Arc<dyn Transport>,
        inbox: Inbox,
    ) -> Result<(Arc<RaftLog>, Inbox), OpenError> {
        check_version(&options.files, machine.format())?;
        let fault = watch::Sender::new(None);
        let store = LogStore::open(&options, fault.clone()).map_err(OpenError::Store)?;
        let Options { node, files, executor, segment_events, purge_keep_entries, .. } = options;
        // Delete the snapshots received before the restart. Opening the store has locked the directory, so no other
        // process is using them.
        for leftover in files.list("received").map_err(OpenError::Store)? {
            files.remove(&format!("received/{leftover}")).map_err(OpenError::Store)?;
        }
        let is_import = prepare_snapshot(&files, &store, &machine, &executor).await?;

        let progress = AppliedProgress::new(segment_events);
        let archive = Archive::open(files.clone(), store.clone(), &progress).map_err(OpenError::Archive)?;
        let archive = Arc::new(archive);
        let applier = Applier::new(
            machine.clone(),
            store.clone(),
            files.clone(),
            executor.clone(),
            progress.clone(),
            fault.clone(),
        );
        let rollback_detector =
            Arc::new(RollbackDetector::open(node, store.clone(), &*files).map_err(OpenError::Store)?);
        let config = Arc::new(config()?);
        let timer = SharedTimer::new(tokio::time::Instant::now());
        let network = Network {
            transport: transport.clone(),
            rollback_detector: rollback_detector.clone(),
            silence: Arc::default(),
            ends: store.ends(),
            machine: machine.clone(),
            executor: executor.clone(),
        };
        let raft = Raft::new(node.0, config, network.clone(), store.clone(), applier)
            .await
            .map_err(|error| OpenError::Raft { reason: error.to_string() })?;
        if !is_import && !progress.has_format_ended(&*machine) {
            resume(&*files, Version::with_format(machine.format())).map_err(OpenError::Store)?;
        }

        let space = store.space();
        let mut tasks = JoinSet::new();
        let (hub, hub_inbox) = mpsc::channel(INBOX_LINKS_MAX);
        tasks.spawn(replicas::save(rollback_detector.clone(), files.clone(), executor.clone()));
        if !rollback_detector.is_repairing() && !progress.is_superseded() {
            // Start an election at once, so that a sole voter need not wait. If other voters have a leader, the
            // pre-vote fails.
            raft.trigger().elect(true).await.map_err(|error| OpenError::Raft { reason: error.to_string() })?;
        }
        let timers = timers::Timers {
            raft: raft.clone(),
            election_timer: timer.clone(),
            write_timer: store.write_timer(),
            silence: network.silence.clone(),
            rollback_detector: rollback_detector.clone(),
            progress: progress.clone(),
        };
        tasks.spawn(timers.run());

        let (snapshot_requests, requests) = mpsc::channel(1);
        let server = Server {
            timer,
            raft: raft.clone(),
            store: store.clone(),
            rollback_detector: rollback_detector.clone(),
            files,
            executor: executor.clone(),
            space: space.clone(),
            archive: archive.clone(),
            progress: progress.clone(),
            network: network.clone(),
            snapshot_requests,
            receiving: Arc::new(AtomicU64::new(0)),
        };
        tasks.spawn(server.clone().send_requested_snapshots(requests));
        tasks.spawn(server.run(inbox, hub));
        let role = watch::Sender::new(Role { term: 0, leader: None, state: RoleState::Learner });
        tasks.spawn(roles::run(raft.metrics(), raft.server_metrics(), role.clone(), fault.clone()));
        if is_import {
            tasks.spawn(handover::conclude_import(raft.clone(), progress.clone()));
        }
        tasks.spawn(watch_space(space.clone()));
        let stopped = watch::Sender::new(false);
        let archiving = ArchiveTask {
            archive: archive.clone(),
            progress: progress.clone(),
            transport: transport.clone(),
            raft: raft.metrics(),
            node,
        };
        start_archive(&executor, archiving, &mut tasks, stopped.subscribe())?;

        let core = Core {
            node,
            raft,
            store,
            space,
            archive,
            network,
            rollback_detector,
            stall_tracker: replicas::StallTracker::default(),
            role,
            progress,
            machine,
            executor,
            fault,
            is_closing: AtomicBool::new(false),
            stopped,
            tasks: Mutex::new(tasks),
            purge_keep_entries,
            backups: Arc::default(),
        };
        let core = Arc::new(core);
        core.tasks.lock().unwrap_or_else(PoisonError::into_inner).spawn(replicas::follow(Arc::downgrade(&core)));
        Ok((Arc::new(RaftLog { core }), hub_inbox))
    }
}

impl Core {
    /// Stops Raft and the background tasks, closes the files, and announces that the log has stopped.
    async fn stop(self: Arc<Self>) {
        // An error means that Raft has already stopped.
        let _ = self.raft.shutdown().await;
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).abort_all();
        self.machine.close();
        self.store.close().await;
        self.role.send_modify(|role| role.state = RoleState::Stopped);
        self.stopped.send_replace(true);
    }
}

/// Makes sure that the newest snapshot is one that Raft can start from. Returns `true` if it has the previous cluster
/// format, and so has to be converted.
async fn prepare_snapshot(
    files: &Arc<dyn Files>,
    store: &LogStore,
    machine: &Arc<dyn StateMachine>,
    executor: &Executor,
) -> Result<bool, OpenError> {
    if let Some(file) = pending(files).map_err(OpenError::Store)? {
        let machine = machine.clone();
        let install = move || install_pending(&file, &*machine);
        executor.offload("forge-snapshot-read", install).await.map_err(OpenError::Store)?;
    }
    snapshot::check(files, store.purged()).map_err(OpenError::Store)?;
    // Check the version again, because an earlier snapshot may have taken the place of a corrupt one.
    Ok(check_version(files, machine.format())?.is_some())
}

fn config() -> Result<Config, OpenError> {
    let lease_ms = LEADER_LEASE.as_millis() as u64;
    let config = Config {
        cluster_name: "forge".into(),
        // `timers.rs` triggers heartbeats and elections. The three durations below therefore only set the heartbeat
        // timeout, the vote timeout and the leader lease. openraft requires them to be ascending. A range of one
        // value also leaves nothing to its random number generator, which simulations cannot seed.
        enable_heartbeat: false,
        enable_elect: false,
        heartbeat_interval: lease_ms - 2,
        election_timeout_min: lease_ms - 1,
        election_timeout_max: lease_ms,
        install_snapshot_timeout: SNAPSHOT_STEP_MS,
        max_payload_entries: APPEND_ENTRIES_MAX,
        // The hub decides when to snapshot and purge, because openraft is unaware of the archive.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // A restarted leader would otherwise campaign without a pre-vote, even if its disk has lost entries or the
        // cluster has been upgraded past its build.
        enable_leader_restore: Some(false),
        // The leader sends a rolled-back node its entries again, and `rollback_detector` keeps that node from voting
        // meanwhile.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    config.validate().map_err(|error| OpenError::Raft { reason: error.to_string() })
}

async fn watch_space(space: Arc<Space>) {
    loop {
        tokio::time::sleep(SPACE_CHECK).await;
        space.check();
    }
}

/// Runs the archive task on a dedicated thread, because it does blocking file I/O.
fn start_archive(
    executor: &Executor,
    task: ArchiveTask,
    tasks: &mut JoinSet<()>,
    mut stopped: watch::Receiver<bool>,
) -> Result<(), OpenError> {
    if matches!(executor, Executor::Inline { .. }) {
        tasks.spawn(task.run());
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(OpenError::Thread)?;
    let run = move || {
        runtime.block_on(async move {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => {}
                () = task.run() => {}
            }
        });
    };
    std::thread::Builder::new().name("forge-archive".into()).spawn(run).map(drop).map_err(OpenError::Thread)
}

/// Runs `work` with a timeout, returning the error `late` if it expires.
async fn within<T, E>(deadline: Duration, late: E, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    tokio::time::timeout(deadline, work).await.unwrap_or(Err(late))
}

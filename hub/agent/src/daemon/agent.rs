//! The agent's main loop: connect to a hub, serve the session, and reconnect until drained or stopped.

use super::capabilities;
use super::config::AgentConfig;
use super::connect_deadline::{ConnectDeadline, DELIVERY_DEADLINE};
use super::fleet::Fleet;
use super::local_host::LocalHost;
use super::monitor::{self, Monitor, Subject};
use crate::attempt::Shutdown;
use crate::blobs::Blobs;
use crate::data_dir::running_file::RunningFile;
use crate::data_dir::{Stored, epoch_file};
use crate::machine::disk::SCRATCH_FOLDER;
use crate::machine::mounts::Location;
use crate::session::{self, AgentState, End, Host, Order};
use crate::work::Work;
use crate::work::activity::{OutageLog, ShardCounts, with_causes};
use forge_event::{AgentId, Capabilities, ProcessId};
use forge_network::{Connection, Identity};
use forge_protocol::limits::attempt_streams_max;
use forge_protocol::{ALPN_AGENT, AgentSession, ChainFault, CloseCode, HubAddress};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

/// Bounds of the exponential reconnect backoff. The actual delay is uniformly random up to the current bound.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(200);
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The longest pause between attempts to reconnect while the agent has work. It is shorter than [`PAUSE_MAX`], because
/// once the hub is back, the agent has only a short time to reconnect before its leases expire.
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(3);
/// How long a draining agent tries to reach the hub if all its results have been delivered, and only its signature for
/// them remains to be sent. With undelivered results, [`DELIVERY_DEADLINE`] applies instead.
const DRAIN_DIAL_DEADLINE: Duration = Duration::from_secs(15);
/// How long an agent keeps retrying while the hub reports that another process is connected with the same identity. If
/// that process were dead, its session would have timed out sooner, so after this time the agent stops.
const DUPLICATE_DEADLINE: Duration = Duration::from_secs(20);

/// Why an agent terminated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stopped {
    #[error("drained")]
    Drained,
    #[error("the agent was told to stop at once; the hub reassigns any unfinished shards")]
    Stopped,
    #[error(
        "no hub was reachable while the agent was draining; the shards whose results it could not deliver will be \
         reassigned"
    )]
    Undelivered,
    #[error("gave up trying to reach the hub: {0}")]
    CutOff(String),
    #[error(
        "the hub does not know this agent's key: it was offline for days, the cluster was restored from a backup that \
         predates its enrolment, or its data directory predates a key rotation; enrol it again"
    )]
    Unknown,
    #[error("the hub permanently removed this agent: {0}")]
    Removed(String),
    #[error("another process took over this agent's session, from the same data directory or from a copy of it")]
    Superseded,
    #[error(
        "this data directory is an outdated copy of agent {0}, which is connected elsewhere; enrol this machine as an \
         agent of its own, in an empty directory"
    )]
    Duplicate(AgentId),
    #[error(
        "{0}. If this machine was rolled back or cloned, start the agent again. If the hub was rolled back, its \
         operator must run `forge hub recover --force-i-understand`"
    )]
    Chain(ChainFault),
    #[error("the agent's task panicked")]
    Panicked,
}

/// The agent's lifecycle state, as observed by its handle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Connecting,
    Ready,
    Ended(Stopped),
}

/// A running agent. Dropping the handle does not stop it.
#[derive(Debug)]
pub struct AgentHandle {
    agent: AgentId,
    orders: watch::Sender<Order>,
    phase: watch::Receiver<Phase>,
    task: JoinHandle<()>,
    counts: Arc<Mutex<ShardCounts>>,
    pub(super) shutdown: Shutdown,
}

impl AgentHandle {
    /// Returns the ID that the hub gave this agent at its enrolment.
    pub fn agent_id(&self) -> AgentId {
        self.agent
    }

    pub(crate) fn shard_counts(&self) -> ShardCounts {
        *self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the agent is connected.
    ///
    /// # Errors
    /// [`Stopped`] if the agent terminates first.
    pub async fn ready(&self) -> Result<(), Stopped> {
        let mut phase = self.phase.clone();
        match phase.wait_for(|p| *p != Phase::Connecting).await.as_deref() {
            Ok(Phase::Ended(reason)) => Err(reason.clone()),
            Ok(_) => Ok(()),
            Err(_) => Err(Stopped::Panicked),
        }
    }

    /// Stops accepting shards, finishes and delivers the current ones, and disconnects.
    pub async fn drain(&self) -> Stopped {
        // Never replace an earlier order to stop at once.
        self.orders.send_if_modified(|order| {
            let modified = *order == Order::Run;
            if modified {
                *order = Order::Drain;
            }
            modified
        });
        self.ended().await
    }

    /// Delivers the outcomes of the shards that have ended, abandons the others, and disconnects.
    pub(super) async fn leave(&self) -> Stopped {
        self.orders.send_replace(Order::Leave);
        self.ended().await
    }

    /// Stops the agent immediately. The hub reassigns its shards.
    pub fn stop(&self) {
        self.orders.send_replace(Order::Stop);
    }

    /// Waits until the agent terminates.
    pub async fn ended(&self) -> Stopped {
        let mut phase = self.phase.clone();
        match phase.wait_for(|p| matches!(p, Phase::Ended(_))).await.as_deref() {
            Ok(Phase::Ended(reason)) => reason.clone(),
            _ => Stopped::Panicked,
        }
    }

    /// Kills the agent without closing its connection, to simulate a crash in tests.
    pub fn abort(&self) {
        self.task.abort();
    }
}

/// Prepares an enrolled agent's data directory, its executors and its periodic checks of the machine, and starts its
/// main loop.
pub(crate) fn spawn(fleet: Fleet, key: Identity, mut stored: Stored, mut config: AgentConfig) -> AgentHandle {
    if let Some(hub) = &config.hub {
        hub.add_to(&mut stored.hubs);
    }
    let (orders, order) = watch::channel(Order::Run);
    let (phase_sender, phase) = watch::channel(Phase::Connecting);
    let agent = stored.agent;
    let cpus = config.cpus.max(1);

    config.policy.hide(&config.data);
    crate::executors::prepare(&config.data, &config.policy);
    let blobs = Blobs::new(&config.data, config.cache_bytes());
    let (running_file, crashed) = RunningFile::open(&config.data);
    if !crashed.is_empty() {
        tracing::warn!(%agent, shards = crashed.len(), "this agent's previous process ended while shards were running; \
            they will be reported to the hub as crashed");
    }
    let machine = AgentSession::new(agent, stored.position, stored.chain)
        .in_process(ProcessId(rand::random()))
        .after_crash(crashed)
        .after_session(stored.incarnation, epoch_file::load(&config.data));

    let capabilities = capabilities::offer(&config, []);
    let saved = watch::Sender::new(stored.clone());
    let mut monitor = monitor_of(&config, key.clone(), saved.subscribe());
    let mut registry = config.registry.clone();
    if let Some(sandbox) = config.task_sandbox()
        && !capabilities.commands.projects.is_empty()
    {
        let commands = &capabilities.commands;
        tracing::info!(
            projects = commands.projects.join(","),
            network = commands.network,
            "accepting commands and Python calls from these projects"
        );
        let environments = crate::executors::register_tasks(&mut registry, &config.tasks(), sandbox);

        // This probe and the next only clean up periodically, so they report no findings.
        monitor.add(Subject::Scratch, move |_, _| {
            environments.prune();
            Vec::new()
        });
    }
    let capacity = capabilities.resources(cpus);
    let blobs = Arc::new(blobs);
    let cache = blobs.clone();
    monitor.add(Subject::Scratch, move |_, _| {
        cache.trim();
        Vec::new()
    });
    let mut work = Work::new(
        registry,
        config.policy,
        config.kinds,
        config.checkpoint_interval,
        capacity,
        running_file,
        fleet.pool(),
        blobs,
    );
    work.equipment.accelerators = config.gpus.accelerators.clone();
    work.equipment.volumes = config.volumes.clone();

    let memory_mib = config.memory_bytes >> 20;
    tracing::info!(%agent, host = %config.host, cpus, memory_mib, data = %config.data.display(), "starting the agent");
    let counts = work.counts.clone();
    let shutdown = work.shutdown.clone();
    let cluster = stored.cluster;
    let host = LocalHost {
        work,
        stored,
        saved,
        storage: monitor.storage.clone(),
        preferred_hub: config.hub,
        connect_deadline: ConnectDeadline::new(config.connect_timeout, Instant::now()),
        folder: config.data,
        hub: String::new(),
        phase: phase_sender,
    };
    let (offers, offer) = watch::channel(capabilities);
    let task =
        tokio::spawn(run(fleet, AgentState::new(machine, host, key, cluster, cpus, offer), monitor, offers, order));
    AgentHandle { agent, orders, phase, task, counts, shutdown }
}

/// Returns the monitor, which periodically checks the machine, for a running agent. Unlike the monitor that `forge
/// doctor` uses, it also restores the agent's key and state if they are deleted from the data directory.
fn monitor_of(config: &AgentConfig, key: Identity, saved: watch::Receiver<Stored>) -> Monitor {
    let mut monitor = Monitor::new(config.clone(), &config.data.join(SCRATCH_FOLDER));
    let data = Location::new(&config.data);
    monitor.add(Subject::Scratch, move |_, _| {
        let stored = saved.borrow().clone();
        Vec::from_iter(monitor::restore_identity(&data, &key, &stored))
    });
    monitor
}

/// Waits until an agent has a session, and returns the nodes that it knows.
async fn connected_hubs(mut phase: watch::Receiver<Phase>, saved: watch::Receiver<Stored>) -> Vec<HubAddress> {
    let _ = phase.wait_for(|phase| *phase == Phase::Ready).await;
    saved.borrow().hubs.clone()
}

/// Runs an agent's periodic checks of its machine and its sessions with the hub, until the agent has to stop. Then
/// saves the agent's state and stops its Python worker processes.
async fn run(
    fleet: Fleet,
    mut agent: AgentState<LocalHost>,
    monitor: Monitor,
    offers: watch::Sender<Capabilities>,
    mut order: watch::Receiver<Order>,
) {
    let agent_count = fleet.join();
    let mut monitors = JoinSet::new();
    // Only the first agent of a process monitors the network and the clock, because they are the same for all of them.
    if agent_count() == 1 {
        let phase = agent.host.phase.subscribe();
        let saved = agent.host.saved.subscribe();
        monitors.spawn(monitor::network::watch(move || connected_hubs(phase.clone(), saved.clone())));
    }
    monitors.spawn(monitor.watch(offers, agent_count));
    // Wait for the first checks of the machine before connecting. The hub rejects jobs that no agent can run, so the
    // first list of capabilities that the agent sends has to be complete.
    tokio::select! { biased;
        Ok(()) = order.changed() => {}
        _ = agent.offer.changed() => {}
    }
    let reason = serve_sessions(&fleet, &mut agent, &mut order).await;
    monitors.shutdown().await;
    agent.host.save_chain(agent.machine.chain());
    let ShardCounts { completed, failed, .. } = *agent.host.work.counts.lock().unwrap_or_else(PoisonError::into_inner);
    tracing::info!(agent = %agent.host.stored.agent, completed, failed, "stopped: {reason}");
    let workers_exited = agent.host.work.retire_workers(None);
    drop(agent.host.work);
    workers_exited.await;
    agent.host.phase.send_replace(Phase::Ended(reason));
}

/// Runs one session after another, reconnecting with backoff, and returns why the agent has to stop.
async fn serve_sessions(
    fleet: &Fleet,
    agent: &mut AgentState<LocalHost>,
    order: &mut watch::Receiver<Order>,
) -> Stopped {
    let mut pause = PAUSE_MIN;
    let mut outages = OutageLog::default();
    // The node to try last when reconnecting: the previous session's, unless the agent should return to it.
    let mut avoided = None;
    let mut duplicate_since = None;
    let mut unreached_since = Instant::now();
    let key = agent.key.clone();
    loop {
        let wanted = *order.borrow_and_update();
        if matches!(wanted, Order::Drain | Order::Leave) {
            agent.host.draining();
        }

        // A draining agent's deadline for reaching the hub does not start until all its shards have finished.
        if wanted != Order::Leave && agent.machine.unfinished().next().is_some() {
            unreached_since = Instant::now();
        }
        if let Some(reason) = stop_on_order(wanted, agent, unreached_since) {
            return reason;
        }

        let hubs = agent.host.stored.hubs.clone();
        let preferred = agent.host.preferred_hub.clone();
        let is_preferred = |hub: &HubAddress| match &preferred {
            Some(preferred) => preferred.is(hub),
            None => avoided.as_ref() != Some(hub),
        };
        let dialled = tokio::select! {
            biased;
            Ok(()) = order.changed() => continue,
            dialled = agent.while_offline(fleet.dialer().connect(&key, ALPN_AGENT, &hubs, is_preferred)) => dialled,
        };
        avoided = dialled.as_ref().ok().map(|(_, hub)| (*hub).clone());
        agent.host.hub = avoided.as_ref().unwrap_or(&hubs[0]).to_string();
        let end = match dialled {
            Ok((connection, hub)) => {
                // If the session needs a tunnel through this URL, blob transfers have to use the same URL.
                if connection.is_tunnelled() {
                    agent.host.hub.clone_from(&hub.url);
                    agent.host.work.blobs.prefer(Some(hub.url.clone()));
                } else {
                    agent.host.work.blobs.prefer(preferred.as_ref().and_then(|hub| hub.url()));
                }
                connection.set_max_concurrent_bi_streams(attempt_streams_max(agent.cpus).into());
                session::run(&connection, agent, order).await
            }
            Err(error) => End::Unreached(with_causes(&error)),
        };

        agent.host.work.blobs.set_connected(false);
        if end.was_up() || agent.host.work.is_running_a_program() {
            agent.host.connect_deadline.renew(Instant::now());
        }
        if end.was_up() {
            unreached_since = Instant::now();
            pause = PAUSE_MIN;
            duplicate_since = None;
        }

        // Return to `Connecting`, and notify the watchers only if the agent was ready.
        agent.host.phase.send_if_modified(|phase| std::mem::replace(phase, Phase::Connecting) == Phase::Ready);
        if let Some(reason) = stop_after(&end) {
            return reason;
        }
        match &end {
            End::Closed { code: CloseCode::Duplicate, .. } => {
                if duplicate_since.get_or_insert_with(Instant::now).elapsed() > DUPLICATE_DEADLINE {
                    return Stopped::Duplicate(agent.host.stored.agent);
                }
                pause = pause.min(PAUSE_MAX / 4);
            }
            End::OfferChanged => {
                avoided = None;
                continue;
            }
            End::Closed { code: CloseCode::Rejoin, .. } => avoided = None,
            _ => {}
        }
        outages.session_ended(agent.host.stored.agent, &agent.host.hub, &end);
        if agent.host.connect_deadline.has_passed(Instant::now()) {
            return Stopped::CutOff(end.to_string());
        }

        // Full jitter, so that the agents of a failed node do not all reconnect at once.
        let sleep = tokio::time::sleep(rand::random_range(Duration::ZERO..pause));
        pause = (pause * 2).min(if agent.machine.is_idle() { PAUSE_MAX } else { BUSY_PAUSE_MAX });
        tokio::select! {
            biased;
            Ok(()) = order.changed() => {}
            () = agent.while_offline(sleep) => {}
        }
    }
}

/// Decides whether a disconnected agent should stop, given the command in `wanted` (run, drain, leave or stop) and how
/// long the hub has been unreachable. Returns the reason for stopping, or `None` if the agent should reconnect.
fn stop_on_order(wanted: Order, agent: &AgentState<LocalHost>, unreached_since: Instant) -> Option<Stopped> {
    let has_results = agent.machine.leases().chain(agent.machine.salvages()).next().is_some();
    let deadline = if has_results || agent.host.is_salvaging() { DELIVERY_DEADLINE } else { DRAIN_DIAL_DEADLINE };
    match wanted {
        Order::Stop => Some(Stopped::Stopped),
        Order::Run => None,
        _ if agent.may_exit(wanted) => Some(Stopped::Drained),
        _ if unreached_since.elapsed() > deadline => Some(Stopped::Undelivered),
        Order::Drain | Order::Leave => None,
    }
}

/// Returns why an agent stops after a session that ended in this way, or `None` if it may reconnect.
fn stop_after(end: &End) -> Option<Stopped> {
    match end {
        End::Left => Some(Stopped::Drained),
        End::Stopped => Some(Stopped::Stopped),
        End::Chain(fault) => Some(Stopped::Chain(*fault)),
        End::Removed(reason) => Some(Stopped::Removed(reason.clone())),
        End::Closed { code: CloseCode::Unknown, .. } => Some(Stopped::Unknown),
        End::Closed { code: CloseCode::Superseded, .. } => Some(Stopped::Superseded),
        _ => None,
    }
}

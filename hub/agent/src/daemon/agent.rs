//! The agent's main loop: connect to a hub, serve the session, and reconnect until drained or stopped.

use super::capabilities;
use super::config::AgentConfig;
use super::fleet::Fleet;
use super::patience::{DELIVERY_DEADLINE, Patience};
use super::preferred_hub::PreferredHub;
use super::survey::{self, Storage, Subject, Survey};
use crate::attempt::Shutdown;
use crate::blobs::Blobs;
use crate::data_dir::running_file::RunningFile;
use crate::data_dir::{Stored, epoch_file};
use crate::machine::disk::SCRATCH_FOLDER;
use crate::machine::mounts::Location;
use crate::session::{self, AgentState, End, Host, Order, ShardEvent};
use crate::work::Work;
use crate::work::activity::{OutageLog, ShardCounts, with_causes};
use forge_event::{AgentId, AttemptStatus, Capabilities, Digest, LeaseId, Resources};
use forge_network::{Connection, Identity};
use forge_protocol::limits::attempt_streams_max;
use forge_protocol::log::{LogPart, LogRequest};
use forge_protocol::message::WorkerGroup;
use forge_protocol::{
    ALPN_AGENT, AgentSession, Assign, AttemptOutcome, CachedBlobs, ChainFault, CloseCode, HubAddress, TaskSample,
    Welcome,
};
use futures::future::BoxFuture;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

/// Bounds of the exponential reconnect backoff. The actual delay is uniformly random up to the current bound.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(200);
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Replaces [`PAUSE_MAX`] for an agent with work, which has only a grace period to return once the hub is back.
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(3);
/// Replaces [`DELIVERY_DEADLINE`] for a draining agent that has only a signature left to send.
const DRAIN_DIAL_DEADLINE: Duration = Duration::from_secs(15);
/// An agent gives up if a copy of it is still connected after this long. The session of a dead process ends sooner.
const DUPLICATE_DEADLINE: Duration = Duration::from_secs(20);

/// Why an agent terminated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stopped {
    #[error("drained")]
    Drained,
    #[error("told to stop at once; the hub reassigns any unfinished shards")]
    Stopped,
    #[error("no hub was reachable while draining; undelivered shards will be reassigned")]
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
        self.orders.send_if_modified(|order| {
            let modified = *order == Order::Run;
            if modified {
                *order = Order::Drain;
            }
            modified
        });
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

/// Runs an agent's shards on this machine and persists its state.
struct LocalHost {
    work: Work,
    stored: Stored,
    /// The state as it was last saved, for the survey.
    saved: watch::Sender<Stored>,
    folder: PathBuf,
    storage: Arc<Storage>,
    /// The address that the agent last dialled.
    hub: String,
    preferred_hub: Option<PreferredHub>,
    patience: Patience,
    phase: watch::Sender<Phase>,
}

impl LocalHost {
    /// Saves `agent.toml`. Failures are logged and otherwise ignored.
    fn save(&self) {
        self.saved.send_replace(self.stored.clone());
        if let Err(error) = self.stored.save(&self.folder) {
            tracing::warn!(agent = %self.stored.agent, %error, "failed to save the agent's state");
        }
    }
}

impl Host for LocalHost {
    fn start(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        if assign.task.is_some() && !self.storage.check() {
            return Some(crate::work::handed_back("the agent cannot use its scratch space"));
        }
        self.work.start(assign)
    }

    fn cancel(&mut self, lease: LeaseId) {
        self.work.cancel(lease);
    }

    fn suspend(&mut self, lease: LeaseId) {
        self.work.suspend(lease);
    }

    fn renew(&mut self, assign: Assign) {
        self.work.renew(assign);
    }

    fn raise_time(&mut self, lease: LeaseId, time_left: forge_event::DurationMs) {
        self.work.raise_time(lease, time_left);
    }

    fn status(&self, lease: LeaseId) -> Option<AttemptStatus> {
        self.work.status(lease)
    }

    fn sample(&self, lease: LeaseId) -> Option<TaskSample> {
        self.work.sample(lease)
    }

    fn inventory(&self) -> Option<CachedBlobs> {
        self.work.blobs.inventory()
    }

    fn evict(&self, digests: Vec<Digest>) {
        self.work.blobs.evict(digests);
    }

    async fn next(&mut self) -> ShardEvent {
        self.work.next().await
    }

    fn bandwidth(&self) -> Option<u32> {
        self.work.blobs.bandwidth().map(|rate| rate.try_into().unwrap_or(u32::MAX))
    }

    fn load_permille(&self) -> u16 {
        self.work.load_permille()
    }

    fn progress_permille(&self, lease: LeaseId) -> u16 {
        self.work.progress_permille(lease)
    }

    fn read_log(&self, request: LogRequest) -> LogPart {
        self.work.read_log(request)
    }

    fn retire_workers(&self, group: WorkerGroup) -> BoxFuture<'static, ()> {
        self.work.retire_workers(Some(group))
    }

    fn readiness(&self) -> watch::Receiver<bool> {
        self.storage.is_usable.subscribe()
    }

    fn resize(&mut self, capacity: Resources) {
        self.work.resize(capacity);
    }

    fn draining(&mut self) {
        self.work.drain();
    }

    fn save_session(&mut self, welcome: &Welcome) {
        epoch_file::save(&self.folder, welcome.epoch);
        self.work.incarnation = welcome.incarnation;
        if self.stored.incarnation != welcome.incarnation {
            if self.stored.position > 0 || welcome.position > 0 {
                tracing::warn!(agent = %self.stored.agent, "resynchronising: the cluster was recovered or restored");
            }
            self.stored.incarnation = welcome.incarnation;
            self.stored.position = welcome.position;
            self.stored.chain = welcome.chain;
            self.save();
        }
    }

    fn connected(&mut self, hubs: &[HubAddress]) {
        tracing::info!(agent = %self.stored.agent, hub = %self.hub, "connected");
        self.work.running_file.forget_previous();
        self.work.blobs.set_connected(true);
        self.hubs_changed(hubs);
        self.phase.send_replace(Phase::Ready);
    }

    fn hubs_changed(&mut self, hubs: &[HubAddress]) {
        let mut hubs = self.stored.with_fallback(hubs);
        if hubs.is_empty() {
            return;
        }
        self.preferred_hub.iter().for_each(|hub| hub.add_to(&mut hubs));
        if self.stored.hubs != hubs {
            self.stored.hubs = hubs;
            self.save();
        }
    }

    fn save_chain(&mut self, chain: (u64, [u8; 32])) {
        if chain != (self.stored.position, self.stored.chain) {
            (self.stored.position, self.stored.chain) = chain;
            self.save();
        }
    }
}

pub(crate) fn spawn(fleet: Fleet, key: Identity, mut stored: Stored, config: AgentConfig) -> AgentHandle {
    config.hub.iter().for_each(|hub| hub.add_to(&mut stored.hubs));
    let (orders, order) = watch::channel(Order::Run);
    let (phase_sender, phase) = watch::channel(Phase::Connecting);
    let agent = stored.agent;
    let slots = config.slots.max(1);
    crate::executors::prepare(&config.data);
    let blobs = Blobs::new(&config.data, config.cache_bytes(), tokio::runtime::Handle::current());
    let (running_file, crashed) = RunningFile::open(&config.data);
    if !crashed.is_empty() {
        tracing::warn!(%agent, shards = crashed.len(), "the previous process ended while shards were running");
    }
    let machine = AgentSession::new(agent, stored.position, stored.chain).after_crash(crashed);
    let machine = machine.after_session(stored.incarnation, epoch_file::load(&config.data));
    let capabilities = capabilities::offer(&config, []);
    let saved = watch::Sender::new(stored.clone());
    let mut survey = survey_of(&config, key.clone(), saved.subscribe());
    let mut registry = config.registry.clone();
    if let Some(sandbox) = config.task_sandbox().filter(|_| !capabilities.commands.projects.is_empty()) {
        let commands = &capabilities.commands;
        tracing::info!(projects = commands.projects.join(","), network = commands.network, "accepting commands");
        let environments = crate::executors::register_tasks(&mut registry, &config.tasks(), sandbox);
        survey.add(Subject::Scratch, move |_, _| {
            environments.prune();
            Vec::new()
        });
    }
    let capacity = capabilities.resources(slots);
    let blobs = Arc::new(blobs);
    let cache = blobs.clone();
    survey.add(Subject::Scratch, move |_, _| {
        cache.trim();
        Vec::new()
    });
    let work =
        Work::new(registry, config.kinds, config.checkpoint_interval, capacity, running_file, fleet.pool(), blobs);
    let memory_mib = config.memory_bytes >> 20;
    tracing::info!(%agent, host = %config.host, cores = slots, memory_mib, data = %config.data.display(), "starting");
    let counts = work.counts.clone();
    let shutdown = work.shutdown.clone();
    let host = LocalHost {
        work,
        stored,
        saved,
        storage: survey.storage.clone(),
        preferred_hub: config.hub,
        patience: Patience::new(config.connect_timeout, Instant::now()),
        folder: config.data,
        hub: String::new(),
        phase: phase_sender,
    };
    let (offers, offer) = watch::channel(capabilities);
    let task = tokio::spawn(run(fleet, AgentState::new(machine, host, key, slots, offer), survey, offers, order));
    AgentHandle { agent, orders, phase, task, counts, shutdown }
}

/// Returns the survey of a running agent, which unlike that of `forge doctor` repairs its data directory.
fn survey_of(config: &AgentConfig, key: Identity, saved: watch::Receiver<Stored>) -> Survey {
    let mut survey = Survey::new(config.clone(), &config.data.join(SCRATCH_FOLDER));
    let data = Location::new(&config.data);
    survey.add(Subject::Scratch, move |_, _| {
        let stored = saved.borrow().clone();
        Vec::from_iter(survey::restore_identity(&data, &key, &stored))
    });
    survey
}

/// Waits until an agent has a session, and returns the nodes that it knows.
async fn connected_hubs(mut phase: watch::Receiver<Phase>, saved: watch::Receiver<Stored>) -> Vec<HubAddress> {
    let _ = phase.wait_for(|phase| *phase == Phase::Ready).await;
    saved.borrow().hubs.clone()
}

async fn run(
    fleet: Fleet,
    mut agent: AgentState<LocalHost>,
    survey: Survey,
    offers: watch::Sender<Capabilities>,
    mut order: watch::Receiver<Order>,
) {
    let agent_count = fleet.join();
    let mut surveys = JoinSet::new();
    // The agents of a process share its network and its clock.
    if agent_count() == 1 {
        let phase = agent.host.phase.subscribe();
        let saved = agent.host.saved.subscribe();
        surveys.spawn(survey::network::keep_up(move || connected_hubs(phase.clone(), saved.clone())));
    }
    surveys.spawn(survey.keep_up(offers, agent_count));
    // The hub rejects jobs that no agent can run, so the first offer has to be complete.
    tokio::select! { biased;
        Ok(()) = order.changed() => {}
        _ = agent.offer.changed() => {}
    }
    let reason = serve_sessions(&fleet, &mut agent, &mut order).await;
    surveys.shutdown().await;
    agent.host.save_chain(agent.machine.chain());
    let ShardCounts { completed, failed, .. } = *agent.host.work.counts.lock().unwrap_or_else(PoisonError::into_inner);
    tracing::info!(agent = %agent.host.stored.agent, completed, failed, "stopped: {reason}");
    let workers_exited = agent.host.work.retire_workers(None);
    drop(agent.host.work);
    workers_exited.await;
    agent.host.phase.send_replace(Phase::Ended(reason));
}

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
        if wanted == Order::Drain {
            agent.host.draining();
        }
        if agent.machine.unfinished().next().is_some() {
            unreached_since = Instant::now();
        }
        let deadline = if agent.machine.leases().next().is_some() { DELIVERY_DEADLINE } else { DRAIN_DIAL_DEADLINE };
        match wanted {
            Order::Stop => return Stopped::Stopped,
            Order::Drain if agent.machine.is_idle() => return Stopped::Drained,
            Order::Drain if unreached_since.elapsed() > deadline => return Stopped::Undelivered,
            Order::Drain | Order::Run => {}
        }
        let known = agent.host.stored.hubs.clone();
        let preferred = agent.host.preferred_hub.clone();
        let is_preferred = |hub: &HubAddress| match &preferred {
            Some(preferred) => preferred.is(hub),
            None => avoided.as_ref() != Some(hub),
        };
        let dialled = tokio::select! {
            biased;
            Ok(()) = order.changed() => continue,
            dialled = agent.while_offline(fleet.dialer().connect(&key, ALPN_AGENT, &known, is_preferred)) => dialled,
        };
        avoided = dialled.as_ref().ok().map(|(_, hub)| (*hub).clone());
        agent.host.hub = avoided.as_ref().unwrap_or(&known[0]).to_string();
        let end = match dialled {
            Ok((connection, hub)) => {
                // If the session needs a tunnel through this URL, blob transfers have to use the same URL.
                let tunnel = connection.is_tunnelled().then(|| hub.url.clone());
                tunnel.iter().for_each(|url| agent.host.hub.clone_from(url));
                agent.host.work.blobs.prefer(tunnel.or_else(|| preferred.as_ref()?.url()));
                connection.set_max_concurrent_bi_streams(attempt_streams_max(agent.slots).into());
                session::run(&connection, agent, order).await
            }
            Err(error) => End::Unreached(with_causes(&error)),
        };
        agent.host.work.blobs.set_connected(false);
        if end.was_up() || agent.host.work.is_running_a_program() {
            agent.host.patience.renew(Instant::now());
        }
        if end.was_up() {
            unreached_since = Instant::now();
            pause = PAUSE_MIN;
            duplicate_since = None;
        }
        agent.host.phase.send_if_modified(|p| std::mem::replace(p, Phase::Connecting) == Phase::Ready);
        match &end {
            End::Left => return Stopped::Drained,
            End::Stopped => return Stopped::Stopped,
            End::Chain(fault) => return Stopped::Chain(*fault),
            End::Removed(reason) => return Stopped::Removed(reason.clone()),
            End::Closed { code: CloseCode::Unknown, .. } => return Stopped::Unknown,
            End::Closed { code: CloseCode::Superseded, .. } => return Stopped::Superseded,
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
        if agent.host.patience.is_exhausted(Instant::now()) {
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

//! Routes committed events to this node's agent sessions.

use super::requests::{self, Requester};
use crate::handle::Hub;
use forge_event::{AgentId, AttemptNumber, Epoch, Event, EventIndex, JobId, LeaseId, Observation, Runs};
use forge_log::CommittedBatch;
use forge_network::Connection;
use forge_protocol::{AgentToHub, CancelReason, HubToAgent};
use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, broadcast};

/// Capacity of a session's event queue. On overflow, the session resynchronises from the state.
const EVENTS_MAX: usize = 64;
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An event for one session.
#[derive(Debug)]
pub enum SessionEvent {
    Assigned {
        index: EventIndex,
        epoch: Epoch,
        job: JobId,
        attempt: AttemptNumber,
        shards: Runs,
    },
    Ended {
        index: EventIndex,
        job: JobId,
        attempt: AttemptNumber,
        shards: Runs,
        reason: CancelReason,
    },
    /// The scheduler wants to move this task to another agent, so the agent should hand it back unless it has started.
    MoveRequested(LeaseId),
    /// The agent has to stop this task.
    PreemptionOrdered(LeaseId),
    /// Resynchronise from the state: events were dropped, or the session may have been closed.
    Resync,
    /// The set of node addresses changed.
    HubsChanged,
    /// The agent should connect again, so that it may choose another node.
    Redial,
}

/// Session state shared with the dispatcher's background tasks.
#[derive(Debug, Default)]
struct Shared {
    /// Set when the queue overflowed and the session must resynchronise.
    has_missed: AtomicBool,
    load_permille: AtomicU32,
    download_bytes_per_s: AtomicU32,
}

struct Entry {
    /// Index of the session's `agent.joined` event.
    joined: EventIndex,
    /// The session's event queue. A Tokio channel would allocate 32 entries up front, which adds up over thousands of
    /// idle sessions.
    events: mpsc::Sender<SessionEvent>,
    shared: Arc<Shared>,
    rtt: Box<dyn Fn() -> Duration + Send>,
    is_tunnelled: bool,
    ask: Requester,
    /// The values most recently recorded in the log.
    observed: Option<Observation>,
}

/// The registry of agents connected to this node.
#[derive(Clone, Default)]
pub struct Sessions(Arc<Registry>);

#[derive(Default)]
struct Registry {
    table: Mutex<Table>,
    /// Notified when a session registers.
    arrived: Notify,
}

#[derive(Default)]
struct Table {
    entries: BTreeMap<AgentId, Entry>,
}

/// A session's entry in the registry. Dropping it deregisters the session.
pub(super) struct Registration {
    sessions: Sessions,
    agent: AgentId,
    joined: EventIndex,
    /// The session's event queue, which is closed when a newer session of the same agent registers.
    events: mpsc::Receiver<SessionEvent>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Sessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Sessions({})", self.count())
    }
}

impl Entry {
    /// Queues an event for the session, or tells the session to resynchronise if its queue is full.
    fn notify(&mut self, event: SessionEvent) {
        if self.events.try_send(event).is_err_and(|rejected| rejected.is_full()) {
            self.shared.has_missed.store(true, Ordering::Release);
            // Setting the flag does not wake the session, so also send an event in case it has just emptied its queue.
            let _ = self.events.try_send(SessionEvent::Resync);
        }
    }
}

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of agents connected to this node.
    pub fn count(&self) -> usize {
        self.lock().entries.len()
    }

    /// Returns the agents connected to this node.
    pub(super) fn agents(&self) -> BTreeSet<AgentId> {
        self.lock().entries.keys().copied().collect()
    }

    /// Registers the session started by event `joined` and closes the queue of any earlier one. If a newer session is
    /// already registered, this one receives no events.
    pub(super) fn register<C: Connection>(&self, agent: AgentId, joined: EventIndex, connection: C) -> Registration {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let shared = Arc::new(Shared::default());
        let ask = requests::requester(connection.clone());
        let is_tunnelled = connection.is_tunnelled();
        let rtt = Box::new(move || connection.rtt());
        let observed = None;
        let entry = Entry { joined, events: sender, shared: shared.clone(), rtt, is_tunnelled, ask, observed };
        let mut table = self.lock();
        if table.entries.get(&agent).is_none_or(|existing| existing.joined < joined) {
            table.entries.insert(agent, entry);
        }
        drop(table);
        self.0.arrived.notify_one();
        Registration { sessions: self.clone(), agent, joined, events, shared }
    }

    /// Queues an event for the agent's session, if it is connected to this node.
    pub fn notify(&self, agent: AgentId, event: impl FnOnce() -> SessionEvent) {
        if let Some(entry) = self.lock().entries.get_mut(&agent) {
            entry.notify(event());
        }
    }

    /// Sends a request to an agent. Yields `None` unless it is connected to this node and answers in time.
    pub fn ask(&self, agent: AgentId, request: HubToAgent) -> BoxFuture<'static, Option<AgentToHub>> {
        let asked = self.lock().entries.get(&agent).map(|entry| (entry.ask)(request));
        Box::pin(async move { asked?.await })
    }

    /// Makes up to `count` agents reconnect, so that they may choose another node. Only sessions that began no later
    /// than event `joined_by` are affected.
    pub fn redial(&self, count: usize, joined_by: EventIndex) {
        let mut table = self.lock();
        for entry in table.entries.values_mut().filter(|entry| entry.joined <= joined_by).take(count) {
            entry.notify(SessionEvent::Redial);
        }
    }

    fn notify_all(&self, event: impl Fn() -> SessionEvent) {
        self.lock().entries.values_mut().for_each(|entry| entry.notify(event()));
    }

    /// Returns the current load and network measurements of the agents for which they have changed enough to be
    /// recorded. `is_news` decides that from the values last recorded in the log and the current ones.
    pub(super) fn observe(
        &self,
        quorum_delay: Duration,
        is_news: impl Fn(Option<Observation>, Observation) -> bool,
    ) -> Vec<Observation> {
        let micros = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        let mut observations = Vec::new();
        for (agent, entry) in &self.lock().entries {
            let link = forge_event::AgentLink {
                latency_us: micros((entry.rtt)()),
                quorum_us: micros(quorum_delay),
                download_bytes_per_s: entry.shared.download_bytes_per_s.load(Ordering::Relaxed),
                is_tunnelled: entry.is_tunnelled,
            };
            let load_permille = super::observe::quantise(entry.shared.load_permille.load(Ordering::Relaxed));
            let current = Observation { agent: *agent, link, load_permille };
            if is_news(entry.observed, current) {
                observations.push(current);
            }
        }
        observations
    }

    /// Marks these observations as recorded in the log.
    pub(super) fn mark_recorded(&self, observations: &[Observation]) {
        let mut table = self.lock();
        for observation in observations {
            if let Some(entry) = table.entries.get_mut(&observation.agent) {
                entry.observed = Some(*observation);
            }
        }
    }
}

impl Registration {
    /// Returns the session's next event. Never resolves once the session is deregistered.
    pub(super) async fn next(registered: &mut Option<Registration>) -> Option<SessionEvent> {
        match registered {
            Some(registered) => registered.events.next().await,
            None => std::future::pending().await,
        }
    }

    pub(super) fn report_bandwidth(&self, bytes_per_s: u32) {
        self.shared.download_bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Stores the load that the agent reports.
    pub(super) fn report(&self, load_permille: u16) {
        self.shared.load_permille.store(load_permille.into(), Ordering::Relaxed);
    }

    /// Returns whether events have been dropped since the last call.
    pub(super) fn take_missed(&self) -> bool {
        self.shared.has_missed.swap(false, Ordering::AcqRel)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut table = self.sessions.lock();
        if table.entries.get(&self.agent).is_some_and(|e| e.joined == self.joined) {
            table.entries.remove(&self.agent);
        }
    }
}

/// Routes committed batches. Stays unsubscribed while no agent is connected, to avoid needless wake-ups.
pub(super) async fn route(hub: &Hub, sessions: &Sessions) {
    loop {
        sessions.0.arrived.notified().await;
        let batches = hub.subscribe();
        // Events that were committed before the subscription will not be routed, so have every session reload its
        // leases from the state.
        sessions.notify_all(|| SessionEvent::Resync);
        route_while_any(hub, sessions, batches).await;
    }
}

/// Closes all sessions while this node cannot serve them, so that their agents move to other nodes.
pub(super) async fn shed_while_stalled(hub: &Hub, sessions: &Sessions) {
    loop {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        if hub.refuses_agents() {
            // A session that tries to resynchronise on such a node closes itself.
            sessions.notify_all(|| SessionEvent::Resync);
        }
    }
}

/// Routes batches until no sessions remain or the log shuts down.
async fn route_while_any(hub: &Hub, sessions: &Sessions, mut batches: broadcast::Receiver<Arc<CommittedBatch>>) {
    let mut batch_count_after_previous: Option<u64> = None;
    while sessions.count() > 0 {
        match batches.recv().await {
            Ok(batch) => {
                let batch_count_before_this = batch.batch.expected.batches;
                // If batches were skipped, as happens when this node installs a snapshot, every session has to reload
                // its leases from the state.
                if batch_count_after_previous.is_some_and(|count| count != batch_count_before_this) {
                    sessions.notify_all(|| SessionEvent::Resync);
                }
                batch_count_after_previous = Some(batch.head.batches);
                route_batch(hub, sessions, &batch);
            }
            Err(RecvError::Lagged(_)) => {
                batch_count_after_previous = None;
                sessions.notify_all(|| SessionEvent::Resync);
            }
            Err(RecvError::Closed) => return,
        }
    }
}

/// Notifies the sessions that each event of a batch concerns.
fn route_batch(hub: &Hub, sessions: &Sessions, batch: &CommittedBatch) {
    for (index, event) in batch.batch.events() {
        match event {
            Event::ShardAssigned(e) => sessions.notify(e.agent, || SessionEvent::Assigned {
                index,
                epoch: e.epoch,
                job: e.job,
                attempt: e.attempt,
                shards: e.shards.clone(),
            }),
            Event::LeaseExpired(e) => sessions.notify(e.agent, || SessionEvent::Ended {
                index,
                job: e.job,
                attempt: e.attempt,
                shards: e.shards.clone(),
                reason: CancelReason::Expired,
            }),
            Event::LeaseRevoked(e) => sessions.notify(e.agent, || SessionEvent::Ended {
                index,
                job: e.job,
                attempt: e.attempt,
                shards: e.shards.clone(),
                reason: CancelReason::Revoked(e.reason),
            }),
            Event::PreemptionOrdered(e) => sessions.notify(e.agent, || SessionEvent::PreemptionOrdered(e.lease())),
            Event::MoveRequested(e) => sessions.notify(e.agent, || SessionEvent::MoveRequested(e.lease())),
            Event::AgentJoined(e) => sessions.notify(e.agent, || SessionEvent::Resync),
            Event::AgentLost(e) => sessions.notify(e.agent, || SessionEvent::Resync),
            Event::AgentRemoved(e) => sessions.notify(e.agent, || SessionEvent::Resync),
            Event::AgentRetired(e) => sessions.notify(e.agent, || SessionEvent::Resync),
            Event::NodeLost(e) if e.node == hub.node() => sessions.notify_all(|| SessionEvent::Resync),
            Event::NodeAdmitted(_) | Event::NodeMoved(_) | Event::NodeRemoved(_) => {
                sessions.notify_all(|| SessionEvent::HubsChanged)
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn queue_overflow_is_reported_to_the_session() {
        let (sender, mut events) = mpsc::channel(EVENTS_MAX);
        let shared = Arc::new(Shared::default());
        let rtt = Box::new(Duration::default);
        let observed = None;
        let ask: Requester = Box::new(|_| Box::pin(async { None }));
        let mut entry = Entry {
            joined: EventIndex(1),
            events: sender,
            shared: shared.clone(),
            rtt,
            is_tunnelled: false,
            ask,
            observed,
        };
        let mut missed_after = |count: usize| {
            (0..count).for_each(|_| entry.notify(SessionEvent::HubsChanged));
            shared.has_missed.swap(false, Ordering::AcqRel)
        };
        assert!(!missed_after(EVENTS_MAX));
        assert!(missed_after(2), "the channel has one extra slot per sender");
        while events.next().now_or_never().is_some() {}
        assert!(!missed_after(1), "the queue has been drained");
    }
}

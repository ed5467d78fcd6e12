//! A node's sessions with agents.

use super::Cluster;
use crate::lock;
use crate::network::Connection;
use crate::trace::Kind;
use forge_event::{EventIndex, LeaseId, Runs};
use forge_hub::Hub;
use forge_hub::dispatcher::{self, Dispatcher, SessionEvent, Sessions};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Interval at which a faulty node hands out other agents' leases.
const STEAL_EVERY: Duration = Duration::from_millis(400);

impl Cluster {
    /// Accepts agent connections until the node crashes.
    pub(super) async fn accept_agents(
        self,
        hub: Hub,
        dispatcher: Arc<Dispatcher>,
        mut waiting: mpsc::Receiver<Connection>,
        stop: CancellationToken,
    ) {
        let mut tasks = JoinSet::new();
        dispatcher.spawn_background_tasks(&stop, &mut tasks);
        tasks.spawn(self.clone().steal_leases(hub, dispatcher.sessions().clone()));
        loop {
            tokio::select! { biased;
                Some(_) = tasks.join_next() => {}
                connection = waiting.recv() => {
                    let Some(connection) = connection else { return };
                    let key = lock(&self.0.agents)[&connection.agent()].public_key;
                    let session = dispatcher::serve_session(dispatcher.clone(), connection, key, stop.clone());
                    tasks.spawn(session);
                }
            }
        }
    }

    /// Has all agents of a node connect again, if it is running.
    pub fn redial(&self, node: u64) {
        if let Some(running) = &lock(&self.0.nodes)[&node].running {
            self.0.trace.count_fault("agents rebalanced");
            running.sessions.redial(usize::MAX, EventIndex(u64::MAX));
        }
    }

    /// Hands other agents' leases to dishonest agents, as a faulty node might. The leader must reject their results.
    async fn steal_leases(self, hub: Hub, sessions: Sessions) {
        loop {
            tokio::time::sleep(STEAL_EVERY).await;
            for (number, agent) in lock(&self.0.agents).iter_mut() {
                let Some(stolen) = &mut agent.stolen_leases else { continue };
                let found = hub.read(|world| {
                    let known = world.agents.get(agent.id)?;
                    known.session.filter(|session| session.node == hub.node())?;
                    let others = world.scheduler.leases().iter().filter(|(holder, _)| *holder != agent.id);
                    let lease = others.flat_map(|(_, grant)| grant.leases()).find(|lease| !stolen.contains(lease))?;
                    Some((lease, known.epoch, EventIndex(world.head.events + 1)))
                });
                let Some((lease, epoch, index)) = found else { continue };
                stolen.insert(lease);
                self.0.trace.count_fault("lease stolen");
                self.0.trace.note(Kind::Session, *number, lease.job.0, &[]);
                let LeaseId { job, shard, attempt } = lease;
                let shards = Runs::one(shard);
                sessions.notify(agent.id, || SessionEvent::Assigned { index, epoch, job, attempt, shards });
            }
        }
    }
}

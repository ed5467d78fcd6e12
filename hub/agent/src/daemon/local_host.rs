//! Connects an agent's sessions to its compute threads and its data directory.

use super::agent::Phase;
use super::connect_deadline::ConnectDeadline;
use super::monitor::Storage;
use super::preferred_hub::PreferredHub;
use crate::data_dir::{Stored, epoch_file};
use crate::session::{Host, ShardEvent};
use crate::work::Work;
use forge_event::{AttemptStatus, Digest, LeaseId, Resources};
use forge_protocol::log::{LogPart, LogRequest};
use forge_protocol::message::WorkerGroup;
use forge_protocol::{Assign, AttemptOutcome, CachedBlobs, HubAddress, TaskSample, Welcome};
use futures::future::BoxFuture;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// Runs an agent's shards on this machine and persists its state.
pub(super) struct LocalHost {
    pub work: Work,
    pub stored: Stored,
    /// Publishes the agent's state as it was last saved, so that a periodic check can restore `agent.toml` if it is
    /// deleted.
    pub saved: watch::Sender<Stored>,
    pub folder: PathBuf,
    pub storage: Arc<Storage>,
    /// The address that the agent last dialled.
    pub hub: String,
    pub preferred_hub: Option<PreferredHub>,
    pub connect_deadline: ConnectDeadline,
    pub phase: watch::Sender<Phase>,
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

    fn is_salvaging(&self) -> bool {
        self.work.is_salvaging()
    }

    fn preempt(&mut self, lease: LeaseId) {
        self.work.preempt(lease);
    }

    fn hand_back(&mut self, lease: LeaseId) {
        self.work.hand_back(lease, "another agent can start the task sooner");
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

    /// Saves the number (epoch) of the session that has just begun. If the cluster was recovered or restored since the
    /// last session, it may have lost recent results. The agent then also replaces its hash chain of delivered results
    /// with the hub's version.
    fn save_session(&mut self, welcome: &Welcome) {
        epoch_file::save(&self.folder, welcome.epoch);
        self.work.incarnation = welcome.incarnation;
        if self.stored.incarnation != welcome.incarnation {
            if self.stored.position > 0 || welcome.position > 0 {
                tracing::warn!(agent = %self.stored.agent, "the cluster was recovered or restored, so the agent adopts \
                    the hub's record of the results that it has delivered");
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

    /// Saves the hub's new list of node addresses, after adding the fallback URL from the token and the address that
    /// the owner prefers. Ignores an empty list.
    fn hubs_changed(&mut self, hubs: &[HubAddress]) {
        let mut hubs = self.stored.with_fallback(hubs);
        if hubs.is_empty() {
            return;
        }
        if let Some(hub) = &self.preferred_hub {
            hub.add_to(&mut hubs);
        }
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

//! One agent's queued and running shards.

use crate::activity::{FailureLog, ShardCounts};
use crate::blobs::{Blobs, ShardBlobs};
use crate::config::AgentConfig;
use crate::executor::{Checkpoints, Registry, ShardHost};
use crate::pool::{Pool, Task};
use crate::running_file::RunningFile;
use crate::session::ShardEvent;
use forge_event::{LeaseId, Resources};
use forge_kernels::host::Stop;
use forge_protocol::limits::{CODE_BYTES_MAX, DETAIL_BYTES_MAX, PRESENTED_MAX};
use forge_protocol::{Assign, AttemptOutcome, RunQueue};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;

/// The shards that an agent has accepted. They keep running while the agent reconnects.
pub(crate) struct Work {
    registry: Registry,
    pool: Pool,
    /// The kinds that the agent's owner accepts; empty means all.
    kinds: Vec<String>,
    queue: RunQueue,
    running: BTreeMap<LeaseId, ShardHost>,
    /// Shards that wait for a cancelled one with the same lease to stop. A recovered cluster may grant a lease again.
    successors: BTreeMap<LeaseId, Assign>,
    pub running_file: RunningFile,
    /// Cloned for each compute task.
    report_sender: mpsc::Sender<ShardEvent>,
    reports: mpsc::Receiver<ShardEvent>,
    blobs: Arc<Blobs>,
    checkpoint_interval: Duration,
    /// Shared with the agent's handle.
    pub counts: Arc<Mutex<ShardCounts>>,
    failures: FailureLog,
}

impl Work {
    pub(crate) fn new(
        config: &AgentConfig,
        capacity: Resources,
        running_file: RunningFile,
        pool: Pool,
        blobs: Arc<Blobs>,
    ) -> Work {
        let (report_sender, reports) = mpsc::channel(PRESENTED_MAX);
        Work {
            registry: config.registry.clone(),
            pool,
            kinds: config.kinds.clone(),
            queue: RunQueue::new(capacity),
            running: BTreeMap::new(),
            successors: BTreeMap::new(),
            running_file,
            report_sender,
            reports,
            blobs,
            checkpoint_interval: config.checkpoint_interval,
            counts: Arc::default(),
            failures: FailureLog::default(),
        }
    }

    /// Accepts a shard. Returns its outcome if it finished immediately.
    pub(crate) fn start(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        let lease = assign.lease;
        self.accept(assign).inspect(|outcome| self.record(lease, outcome))
    }

    fn record(&mut self, lease: LeaseId, outcome: &AttemptOutcome) {
        self.failures.record(lease, outcome);
        match outcome {
            AttemptOutcome::Result { .. } => self.count(|counts| counts.completed += 1),
            AttemptOutcome::Failed { .. } => self.count(|counts| counts.failed += 1),
        }
    }

    fn count(&self, change: impl FnOnce(&mut ShardCounts)) {
        change(&mut self.counts.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn accept(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        if self.running.contains_key(&assign.lease) {
            self.successors.insert(assign.lease, assign);
            return None;
        }
        let is_accepted = self.kinds.is_empty() || self.kinds.contains(&assign.kind);
        let Some(executor) = self.registry.find(&assign.kind, assign.adapter_version).filter(|_| is_accepted) else {
            let detail = format!("no executor for {} version {}", assign.kind, assign.adapter_version);
            return Some(outcome(Err(Stop::failed("unknown-kind", detail))));
        };
        if executor.is_instant(&assign.payload) {
            return Some(outcome(executor.run(&assign.payload, &mut ShardHost::default())));
        }
        if let Err(error) = self.queue.push(assign) {
            return Some(outcome(Err(Stop::failed("agent-too-small", error.to_string()))));
        }
        self.start_waiting();
        None
    }

    /// Stops a shard, or drops it if it has not started.
    pub(crate) fn cancel(&mut self, lease: LeaseId) {
        self.queue.withdraw(lease);
        self.successors.remove(&lease);
        if let Some(host) = self.running.get(&lease) {
            host.cancel();
        }
        self.start_waiting();
    }

    /// Waits for the next event from any shard that has not been cancelled. Cancel safe.
    pub(crate) async fn next(&mut self) -> ShardEvent {
        loop {
            let report = self.reports.recv().await.expect("`self` holds a sender");
            if matches!(report, ShardEvent::Checkpoint { lease, .. } if self.successors.contains_key(&lease)) {
                continue;
            }
            let ShardEvent::Ended(lease, ref outcome) = report else { return report };
            let is_cancelled = self.running.remove(&lease).is_some_and(|host| host.is_cancelled());
            self.queue.finish(lease);
            self.start_waiting();
            self.running_file.remove(lease);
            if !is_cancelled {
                self.record(lease, outcome);
                return report;
            }
            self.count(|counts| counts.cancelled += 1);
            if let Some(outcome) = self.successors.remove(&lease).and_then(|assign| self.start(assign)) {
                return ShardEvent::Ended(lease, outcome);
            }
        }
    }

    /// The share of cores in use.
    pub(crate) fn load_permille(&self) -> u16 {
        self.queue.load_permille()
    }

    /// Returns how far a shard has got, or 0 if it has not started.
    pub(crate) fn progress_permille(&self, lease: LeaseId) -> u16 {
        self.running.get(&lease).map_or(0, ShardHost::progress_permille)
    }

    /// Starts queued shards for as long as the next one fits.
    fn start_waiting(&mut self) {
        while let Some(assign) = self.queue.start_next() {
            self.running_file.add(assign.lease);
            let executor = self.registry.find(&assign.kind, assign.adapter_version).expect("checked in `start`");
            let blobs = assign.blobs.map(|access| ShardBlobs::new(self.blobs.clone(), access));
            let checkpoints = Checkpoints::new(assign.lease, self.report_sender.clone(), self.checkpoint_interval);
            let host = ShardHost::new(assign.resources, blobs, checkpoints);
            self.running.insert(assign.lease, host.clone());
            self.pool.submit(Task {
                lease: assign.lease,
                executor: executor.clone(),
                payload: assign.payload,
                host,
                reports: self.report_sender.clone(),
            });
        }
        self.count(|counts| counts.running = self.running.len() as u64);
    }
}

impl Drop for Work {
    /// Stops all shards. The agent is shutting down in an orderly way, so none of them has crashed it.
    fn drop(&mut self) {
        self.running.values().for_each(ShardHost::cancel);
        self.running_file.disable();
    }
}

/// Converts an executor's result into the outcome reported to the hub.
pub(crate) fn outcome(result: Result<Vec<u8>, Stop>) -> AttemptOutcome {
    let failed = |code: &str, mut detail: String| {
        detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
        AttemptOutcome::Failed { code: code.chars().filter(char::is_ascii).take(CODE_BYTES_MAX).collect(), detail }
    };
    match result {
        Ok(bytes) if bytes.len() > forge_event::limits::INLINE_BYTES_MAX => {
            failed("too-large-inline", format!("result of {} bytes exceeds the 64 KiB inline limit", bytes.len()))
        }
        Ok(bytes) => AttemptOutcome::of(bytes),
        Err(Stop::Cancelled) => failed("cancelled", "the shard was cancelled".into()),
        Err(Stop::BadPayload) => failed("bad-payload", "this agent cannot decode the payload".into()),
        Err(Stop::Failed { code, detail }) => failed(code, detail),
    }
}

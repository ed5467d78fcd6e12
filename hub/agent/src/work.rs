//! One agent's queued and running shards.

use crate::blobs::{Blobs, ShardBlobs};
use crate::config::AgentConfig;
use crate::executor::{Checkpoints, Registry, ShardHost};
use crate::pool::{Pool, Task};
use crate::session::ShardEvent;
use forge_event::LeaseId;
use forge_kernels::host::Stop;
use forge_protocol::limits::{CODE_BYTES_MAX, DETAIL_BYTES_MAX, PRESENTED_MAX};
use forge_protocol::{Assign, AttemptOutcome};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The shards that an agent has accepted. They keep running while the agent reconnects.
pub(crate) struct Work {
    registry: Registry,
    pool: Pool,
    slots: usize,
    waiting: VecDeque<Assign>,
    running: BTreeMap<LeaseId, ShardHost>,
    /// Cloned for each compute task.
    report_sender: mpsc::Sender<ShardEvent>,
    reports: mpsc::Receiver<ShardEvent>,
    blobs: Arc<Blobs>,
    checkpoint_interval: Duration,
}

impl Work {
    pub(crate) fn new(config: &AgentConfig, pool: Pool, blobs: Arc<Blobs>) -> Work {
        let slots = config.slots.max(1) as usize;
        let (report_sender, reports) = mpsc::channel(PRESENTED_MAX);
        Work {
            registry: config.registry.clone(),
            pool,
            slots,
            waiting: VecDeque::new(),
            running: BTreeMap::new(),
            report_sender,
            reports,
            blobs,
            checkpoint_interval: config.checkpoint_interval,
        }
    }

    /// Accepts a shard. Returns its outcome if it finished immediately.
    pub(crate) fn start(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        let Some(executor) = self.registry.find(&assign.kind, assign.adapter_version) else {
            let detail = format!("no executor for {} version {}", assign.kind, assign.adapter_version);
            return Some(outcome(Err(Stop::failed("unknown-kind", detail))));
        };
        if executor.is_instant(&assign.payload) {
            return Some(outcome(executor.run(&assign.payload, &mut ShardHost::default())));
        }
        self.waiting.push_back(assign);
        self.start_waiting();
        None
    }

    /// Stops a shard, or drops it if it has not started.
    pub(crate) fn cancel(&mut self, lease: LeaseId) {
        self.waiting.retain(|a| a.lease != lease);
        if let Some(host) = self.running.get(&lease) {
            host.cancel();
        }
    }

    /// Waits for the next event from any shard. Cancel safe.
    pub(crate) async fn next(&mut self) -> ShardEvent {
        let report = self.reports.recv().await.expect("`self` holds a sender");
        if let ShardEvent::Ended(lease, _) = &report {
            self.running.remove(lease);
            self.start_waiting();
        }
        report
    }

    /// The share of slots in use.
    pub(crate) fn load_permille(&self) -> u16 {
        (self.running.len() * 1000 / self.slots).min(1000) as u16
    }

    /// Stops all shards.
    pub(crate) fn cancel_all(&mut self) {
        self.waiting.clear();
        self.running.values().for_each(ShardHost::cancel);
    }

    /// Starts queued shards until all slots are busy.
    fn start_waiting(&mut self) {
        while self.running.len() < self.slots {
            let Some(assign) = self.waiting.pop_front() else { return };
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

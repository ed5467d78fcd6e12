//! What a running shard sees of its agent: blobs, cancellation, progress and checkpoints.

use super::report::Report;
use crate::accelerators::Accelerators;
use crate::attempt::{AgentHost, Attempt, Placement, Shutdown};
use crate::blobs::ShardBlobs;
use crate::executors::Volumes;
use crate::runner::SandboxPolicy;
use forge_contract::adapter::{Blobs, NoBlobs};
use forge_event::limits::CHECKPOINT_STEPS_MAX;
use forge_event::{Digest, LeaseId, Resources};
use forge_kernels::host::{Host, Kept, Stop};
use forge_protocol::TaskTerms;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// The [`Host`] of a running shard. Clones share the cancellation flag and the progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardHost {
    cancelled: Arc<AtomicBool>,
    progress_permille: Arc<AtomicU16>,
    resources: Resources,
    attempt: Option<Arc<Attempt>>,
    checkpoints: Option<Checkpoints>,
}

/// What the agent's owner lets the shards of built-in kinds use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Equipment {
    pub policy: Arc<SandboxPolicy>,
    pub accelerators: Arc<Accelerators>,
    pub volumes: Volumes,
}

/// Sends a shard's checkpoints.
#[derive(Clone, Debug)]
pub(crate) struct Checkpoints {
    lease: LeaseId,
    reports: mpsc::Sender<Report>,
    interval: Duration,
    next: Instant,
    /// Cells completed as of the last checkpoint.
    cells: u64,
}

impl Checkpoints {
    pub(crate) fn new(lease: LeaseId, reports: mpsc::Sender<Report>, interval: Duration) -> Checkpoints {
        Checkpoints { lease, reports, interval, next: Instant::now() + interval, cells: 0 }
    }
}

impl ShardHost {
    pub(crate) fn new(
        resources: Resources,
        placement: Placement,
        blobs: Option<ShardBlobs>,
        checkpoints: Checkpoints,
        terms: Option<TaskTerms>,
        shutdown: Shutdown,
        equipment: Equipment,
    ) -> ShardHost {
        let cancelled = Arc::<AtomicBool>::default();
        let blobs = blobs.map(|blobs| blobs.cancelled_by(cancelled.clone()));
        let attempt = Attempt::new(checkpoints.lease, blobs).placed(placement).with_terms(terms, shutdown);
        let Equipment { policy, accelerators, volumes } = equipment;
        let attempt = Some(Arc::new(attempt.with_policy(policy).with_accelerators(accelerators).with_volumes(volumes)));
        ShardHost { cancelled, progress_permille: Arc::default(), resources, attempt, checkpoints: Some(checkpoints) }
    }

    pub(crate) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.attempt().is_some_and(Attempt::is_revoked)
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.attempt().is_some_and(|attempt| attempt.build.is_parked())
    }

    pub(crate) fn is_task(&self) -> bool {
        self.attempt().and_then(Attempt::terms).is_some()
    }

    /// Returns how far the shard is, from 0 to 1000. It never decreases.
    pub(crate) fn progress_permille(&self) -> u16 {
        self.progress_permille.load(Ordering::Relaxed)
    }
}

impl AgentHost for ShardHost {
    fn attempt(&self) -> Option<&Attempt> {
        self.attempt.as_deref()
    }
}

impl Host for ShardHost {
    fn progress(&mut self, done: u64, total: u64) -> Result<(), Stop> {
        let permille = (done.min(total) as f64 * 1000.0 / total.max(1) as f64) as u16;
        if permille > self.progress_permille() {
            self.progress_permille.fetch_max(permille, Ordering::Relaxed);
        }
        if self.is_cancelled() { Err(Stop::Cancelled) } else { Ok(()) }
    }

    fn blobs(&self) -> &dyn Blobs {
        match self.attempt().and_then(Attempt::blobs) {
            Some(blobs) => blobs,
            None => &NoBlobs,
        }
    }

    fn resources(&self) -> Resources {
        self.resources
    }

    fn kept(&self, key: &Digest) -> Option<Kept> {
        self.attempt()?.blobs()?.kept_value(key)
    }

    fn keep(&self, key: Digest, source: Digest, value: Kept, bytes: u64) {
        if let Some(blobs) = self.attempt().and_then(Attempt::blobs) {
            blobs.keep_value(key, source, value, bytes);
        }
    }

    /// True once the interval has elapsed and enough cells are complete for the hub to accept another checkpoint.
    fn wants_checkpoint(&mut self, cells_done: u64, cells: u64) -> bool {
        let Some(last) = &self.checkpoints else { return false };
        let step = cells.div_ceil(CHECKPOINT_STEPS_MAX);
        cells_done < cells && cells_done >= last.cells.saturating_add(step) && Instant::now() >= last.next
    }

    fn checkpoint(&mut self, cells_done: u64, result: Vec<u8>) {
        let Some(checkpoints) = &mut self.checkpoints else { return };
        checkpoints.cells = cells_done;
        checkpoints.next = Instant::now() + checkpoints.interval;
        // If the channel is full, skip this checkpoint.
        let report = Report::Checkpoint { lease: checkpoints.lease, cells: cells_done, result };
        let _ = checkpoints.reports.try_send(report);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_the_largest_progress() {
        let host = ShardHost::default();
        let after = |(done, total)| {
            host.clone().progress(done, total).expect("the shard is not cancelled");
            host.progress_permille()
        };
        assert_eq!([(0, 0), (1, 4), (0, 1), (u64::MAX / 2, u64::MAX), (9, 8)].map(after), [0, 250, 250, 500, 1000]);
    }
}

//! The interface between the agent and the code that runs each kind of shard.

use crate::attempt::{Attempt, Placement};
use crate::blobs::ShardBlobs;
use crate::executors::{BUILT_IN, Kernel};
use crate::report::Report;
use forge_event::limits::CHECKPOINT_STEPS_MAX;
use forge_event::{LeaseId, Resources};
use forge_kernels::host::{Host, Stop};
use forge_projections::adapter::{Blobs, NoBlobs};
use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Runs shards of one kind and version.
///
/// Invariant: the result depends only on the payload and is identical on every machine.
///
/// # Examples
///
/// ```
/// use forge_agent::host::{Host, Stop};
/// use forge_agent::{Executor, Registry};
///
/// struct Echo;
///
/// impl Executor for Echo {
///     fn kind(&self) -> &str {
///         "echo"
///     }
///
///     fn version(&self) -> u16 {
///         1
///     }
///
///     fn run(&self, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
///         host.progress(1, 1)?;
///         Ok(payload.to_vec())
///     }
/// }
///
/// let registry = Registry::standard().with(Echo);
/// assert!(registry.find("echo", 1).is_some());
/// ```
pub trait Executor: Send + Sync + 'static {
    /// The job kind that this executor handles.
    fn kind(&self) -> &str;

    /// The adapter version whose payloads this executor understands.
    fn version(&self) -> u16;

    /// Whether this payload takes only microseconds, in which case it runs inline on the session's task.
    fn is_instant(&self, _payload: &[u8]) -> bool {
        false
    }

    /// Is called before a shard of another executor starts. An executor that keeps anything between its shards has to fit
    /// that into `room`. May block.
    fn make_room(&self, _room: Resources) {}

    /// Runs one shard. May block, but must call [`Host::progress`] every few milliseconds.
    ///
    /// # Errors
    /// [`Stop`], after which the hub reassigns the shard.
    fn run(&self, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop>;
}

/// The [`Host`] of a running shard. Clones share the cancellation flag and the progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardHost {
    cancelled: Arc<AtomicBool>,
    progress_permille: Arc<AtomicU16>,
    resources: Resources,
    attempt: Option<Arc<Attempt>>,
    checkpoints: Option<Checkpoints>,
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
    ) -> ShardHost {
        let cancelled = Arc::<AtomicBool>::default();
        let blobs = blobs.map(|blobs| blobs.cancelled_by(cancelled.clone()));
        let attempt = Some(Arc::new(Attempt::new(checkpoints.lease, blobs).placed(placement)));
        ShardHost { cancelled, progress_permille: Arc::default(), resources, attempt, checkpoints: Some(checkpoints) }
    }

    pub(crate) fn attempt(&self) -> Option<&Attempt> {
        self.attempt.as_deref()
    }

    pub(crate) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Returns how far the shard is, from 0 to 1000. It never decreases.
    pub(crate) fn progress_permille(&self) -> u16 {
        self.progress_permille.load(Ordering::Relaxed)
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
        self.attempt().and_then(Attempt::blobs).map_or(&NoBlobs, |blobs| blobs)
    }

    fn extension(&self) -> Option<&dyn Any> {
        self.attempt().map(|attempt| attempt as &dyn Any)
    }

    fn resources(&self) -> Resources {
        self.resources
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

/// The executors available to an agent.
#[derive(Clone, Default)]
pub struct Registry(Vec<Arc<dyn Executor>>);

impl Registry {
    /// Returns a registry of all built-in executors.
    pub fn standard() -> Self {
        BUILT_IN.into_iter().fold(Registry::default(), |registry, (kind, run)| registry.with(BuiltIn(kind, run)))
    }

    /// Adds an executor. It takes precedence over earlier ones with the same kind and version.
    pub fn with(mut self, executor: impl Executor) -> Self {
        self.0.insert(0, Arc::new(executor));
        self
    }

    /// Returns the kinds that have an executor, sorted and deduplicated.
    pub(crate) fn kinds(&self) -> Vec<String> {
        BTreeSet::from_iter(self.0.iter().map(|executor| executor.kind().to_string())).into_iter().collect()
    }

    /// Has all other executors [make room](Executor::make_room) for a shard of `executor`.
    pub(crate) fn make_room_for(&self, executor: &Arc<dyn Executor>, room: Resources) {
        self.0.iter().filter(|other| !Arc::ptr_eq(other, executor)).for_each(|other| other.make_room(room));
    }

    pub fn find(&self, kind: &str, version: u16) -> Option<&Arc<dyn Executor>> {
        self.0.iter().find(|e| e.version() == version && e.kind() == kind)
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|e| (e.kind(), e.version()))).finish()
    }
}

/// An entry of [`BUILT_IN`]: a job kind and the function that runs its shards.
pub(crate) struct BuiltIn(pub &'static str, pub Kernel);

impl Executor for BuiltIn {
    fn kind(&self) -> &str {
        self.0
    }

    fn version(&self) -> u16 {
        use forge_projections::adapter::Adapters;
        forge_adapters::Registry.newest(self.0).expect("a built-in kernel has an adapter").version()
    }

    fn is_instant(&self, payload: &[u8]) -> bool {
        let null = |p: forge_adapters::null::Payload| p.sleep_us == 0 && p.result_bytes <= 4096;
        self.0 == "null" && forge_adapters::null::Payload::decode(payload).is_some_and(null)
    }

    fn run(&self, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        (self.1)(payload, host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Echo;

    impl Executor for Echo {
        fn kind(&self) -> &str {
            "null"
        }

        fn version(&self) -> u16 {
            1
        }

        fn run(&self, payload: &[u8], _: &mut dyn Host) -> Result<Vec<u8>, Stop> {
            Ok(payload.to_vec())
        }
    }

    #[test]
    fn clones_share_the_largest_progress() {
        let host = ShardHost::default();
        let after = |(done, total)| {
            host.clone().progress(done, total).expect("the shard is not cancelled");
            host.progress_permille()
        };
        assert_eq!([(0, 0), (1, 4), (0, 1), (u64::MAX / 2, u64::MAX), (9, 8)].map(after), [0, 250, 250, 500, 1000]);
    }

    #[test]
    fn added_executors_take_precedence() {
        let registry = Registry::standard().with(Echo);
        let executor = registry.find("null", 1).expect("the executor is registered");
        assert_eq!(executor.run(b"abc", &mut ShardHost::default()), Ok(b"abc".to_vec()));
        assert!(registry.find("null", 2).is_none());
    }
}

//! Limits the memory, threads and time that a node spends on work whose size a client controls: validation, planning,
//! result checks, reduction and replays of the log.
//!
//! Work waits in a per-project fair queue (`queue.rs`) and starts with a small grant of memory. An adapter that needs
//! more calls [`Blobs::reserve`](forge_projections::adapter::Blobs::reserve) before it allocates. The work's `Meter`
//! then stops the work, which starts over once the larger amount is free. Work never waits while it holds memory, so
//! the budget cannot deadlock.

mod crashes;
mod meter;
mod queue;
#[cfg(test)]
mod tests;

pub use crashes::{Crashes, RUNNING_DIR, WorkId};
pub use meter::Meter;
pub use queue::{Class, Lane, Permit};

use crate::blocking::spawn_blocking;
use crate::disks::Disks;
use forge_event::{DurationMs, EffectFailure, ProjectId, UserId};
use forge_projections::adapter::{MemoryCause, UNRESERVED_BYTES_MAX};
use queue::{EXPRESS_BYTES, Queue};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Maximum running time of one piece of work. Time in the queue, in transfers or in a frozen process does not count.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);
/// Bounds of the pause before a job's work is repeated after an interruption.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Maximum number of long scans through the log or the jobs that a node runs at once. Further scans wait.
const SCANS_MAX: usize = 2;
const MIB: u64 = 1 << 20;

/// The total memory, in bytes, that a node may use for work such as validating, planning and checking jobs, and for
/// caching past states.
///
/// # Examples
/// ```
/// use forge_hub::budget::WorkMemory;
///
/// assert_eq!(WorkMemory::try_from(1 << 30), Ok(WorkMemory::default()));
/// assert!(WorkMemory::try_from(100 << 20).is_err());
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(try_from = "u64")]
pub struct WorkMemory(u64);

/// The default is 1 GiB, which is half of a node with 2 GiB. The other half is for the state, the log and the
/// connections.
impl Default for WorkMemory {
    fn default() -> WorkMemory {
        WorkMemory(1 << 30)
    }
}

impl TryFrom<u64> for WorkMemory {
    type Error = &'static str;

    fn try_from(bytes: u64) -> Result<WorkMemory, &'static str> {
        let is_valid = (512 * MIB..=1 << 40).contains(&bytes);
        if is_valid { Ok(WorkMemory(bytes)) } else { Err("the work memory must be between 512 MiB and 1 TiB") }
    }
}

impl WorkMemory {
    /// Returns the part of the memory budget that is used to cache past states, for queries about an earlier point in
    /// the log.
    pub fn past_bytes(self) -> u64 {
        self.0 / 4
    }

    /// Returns the part of the budget that all work shares, which is also the limit for one piece of work.
    fn shared_bytes(self) -> u64 {
        self.0 - self.past_bytes() - EXPRESS_BYTES
    }
}

/// Why work ended without an outcome.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WorkError {
    #[error("too many of this project's requests are waiting on this node; try again")]
    QueueFull,
    #[error("needs {} MiB of memory on the hub, which exceeds the limit of {} MiB", bytes.div_ceil(MIB), bytes_max / MIB)]
    TooLarge { bytes: u64, bytes_max: u64, cause: MemoryCause },
    #[error("timed out after {} s", RUN_TIMEOUT.as_secs())]
    TimedOut,
    #[error("failed with an internal error in the hub, possibly triggered by the job's input")]
    Panicked,
    /// The hub's storage or log failed during the work. See [`Meter::interrupt`].
    #[error("{0}")]
    Interrupted(String),
    #[error("was running each time that this node crashed, and is not run again")]
    Crashed,
}

impl From<WorkError> for EffectFailure {
    fn from(error: WorkError) -> EffectFailure {
        match error {
            WorkError::TooLarge { bytes, bytes_max, cause } => {
                EffectFailure::Memory { pointer: cause.pointer.into(), bytes, limit: bytes_max }
            }
            WorkError::TimedOut => EffectFailure::TimedOut(DurationMs(RUN_TIMEOUT.as_millis() as u64)),
            WorkError::Panicked => EffectFailure::Panicked,
            WorkError::Crashed => EffectFailure::Crashed,
            WorkError::QueueFull | WorkError::Interrupted(_) => EffectFailure::Overloaded,
        }
    }
}

/// Runs work such as planning and result checks within the node's limits on memory, threads and time. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget {
    queue: Arc<Queue>,
    memory: WorkMemory,
    crashes: Arc<Crashes>,
    scans: Arc<Semaphore>,
    disks: Arc<Disks>,
}

impl Budget {
    /// Returns a budget of this size, with no record of earlier crashes.
    pub fn new(memory: WorkMemory) -> Budget {
        Budget {
            queue: Arc::new(Queue::new(memory.shared_bytes())),
            memory,
            crashes: Arc::default(),
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            disks: Arc::default(),
        }
    }

    /// Adds the record of the work that was running when this node crashed.
    pub fn with_crashes(self, crashes: Crashes) -> Budget {
        Budget { crashes: crashes.into(), ..self }
    }

    /// Sets the monitor of the node's disks, so that the time for which a disk hangs does not count towards the work's
    /// time limit.
    pub fn with_disks(self, disks: Arc<Disks>) -> Budget {
        Budget { disks, ..self }
    }

    /// Returns the record of the work that was running when this node crashed.
    pub fn crashes(&self) -> &Crashes {
        &self.crashes
    }

    /// Returns the configured size of the budget.
    pub fn memory(&self) -> WorkMemory {
        self.memory
    }

    /// Waits in the queue `lane` until a piece of work may run, and returns its permit. The caller runs the work on its
    /// own thread.
    ///
    /// # Errors
    /// [`WorkError::QueueFull`].
    pub async fn admit(&self, lane: Lane) -> Result<Permit, WorkError> {
        self.queue.admit(lane, UNRESERVED_BYTES_MAX).await.ok_or(WorkError::QueueFull)
    }

    /// Waits until this user and project may start a long scan of events or jobs. Hold both permits until the scan
    /// ends.
    pub async fn admit_scan(&self, project: Option<ProjectId>, user: Option<UserId>) -> (Permit, OwnedSemaphorePermit) {
        let slot = self.admit(Lane { project, user, class: Class::Scan }).await.expect("any number of scans may wait");
        (slot, self.scans.clone().acquire_owned().await.expect("the semaphore is never closed"))
    }

    /// Like [`Budget::run`], for work on which an accepted job depends. Retries while the hub's storage or log fails.
    ///
    /// # Errors
    /// Only errors that the job itself has caused. [`WorkError::QueueFull`] and [`WorkError::Interrupted`] are retried
    /// instead.
    pub async fn run_for_job<T: Send + 'static>(
        &self,
        lane: Lane,
        id: WorkId,
        work: impl Fn(&Meter) -> T + Send + Sync + 'static,
    ) -> Result<T, WorkError> {
        if self.crashes.is_crash_cause(id) {
            return Err(WorkError::Crashed);
        }
        let crashes = self.crashes.clone();
        let work = Arc::new(move |meter: &Meter| {
            // If the process crashes during the work, this marker survives and makes the work a suspect.
            let _running = crashes.mark(id);
            work(meter)
        });
        let mut pause = PAUSE_MIN;
        loop {
            let outcome = {
                let _slot = self.crashes.take_slot(id).await;
                let _unmark_on_shutdown = self.crashes.unmark_on_drop(id);
                let work = work.clone();
                self.run(lane, move |meter| work(meter)).await
            };
            self.crashes.clear(id);
            match outcome {
                Err(error @ (WorkError::QueueFull | WorkError::Interrupted(_))) => {
                    tracing::debug!(job = %id.0, %error, "the hub's work for a job was interrupted; will retry");
                }
                outcome => return outcome,
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Waits in the queue `lane`, and then runs `work`. If the work asks for more memory than it was granted, it is
    /// stopped and run again with more.
    ///
    /// Dropping the future stops the work the next time that it uses its [`Meter`]. Its memory stays reserved until
    /// then.
    ///
    /// # Errors
    /// [`WorkError`].
    pub async fn run<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl Fn(&Meter) -> T + Send + Sync + 'static,
    ) -> Result<T, WorkError> {
        let stop = CancellationToken::new();
        let _stop_on_drop = stop.clone().drop_guard();
        let work = Arc::new(work);
        let mut bytes = UNRESERVED_BYTES_MAX;
        loop {
            let permit = self.queue.admit(lane, bytes).await.ok_or(WorkError::QueueFull)?;
            let work = work.clone();
            let meter = Meter::new(permit.bytes(), stop.clone());
            let is_waiting = meter.is_waiting.clone();
            let attempt = move || {
                let _permit = permit;
                let output = work(&meter);
                let outcome = meter.interruption().map_or(Ok(output), |cause| Err(WorkError::Interrupted(cause)));
                // Discard the outcome of work that was stopped for lack of memory.
                match meter.shortfall() {
                    Some(shortfall) => Err(shortfall),
                    None => Ok(outcome),
                }
            };
            let outcome_or_shortfall = tokio::select! {
                biased;
                finished = spawn_blocking(attempt) => finished.map_err(|_| WorkError::Panicked)?,
                () = run_out_of_time(&is_waiting, &self.disks) => return Err(WorkError::TimedOut),
            };
            let bytes_max = self.queue.bytes_max();
            match outcome_or_shortfall {
                Ok(outcome) => return outcome,
                Err((bytes, cause)) if bytes > bytes_max => {
                    return Err(WorkError::TooLarge { bytes, bytes_max, cause });
                }
                Err((needed, _)) => bytes = needed,
            }
        }
    }
}

/// Resolves once work has run for [`RUN_TIMEOUT`]. It counts one-second sleeps instead of reading a clock, so a
/// suspension of the whole process counts as only one second.
async fn run_out_of_time(is_waiting: &AtomicBool, disks: &Disks) {
    let mut seconds = 0;
    while seconds < RUN_TIMEOUT.as_secs() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if !is_waiting.load(Ordering::Relaxed) && !disks.slowest().hangs() {
            seconds += 1;
        }
    }
}

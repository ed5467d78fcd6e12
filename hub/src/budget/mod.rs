//! The node's budget for work whose size a client decides: validation, planning, result checks, reduction and replays.
//!
//! Work waits in a per-project fair queue (`queue.rs`) and starts with a small grant of memory. An adapter that needs
//! more says so with [`Blobs::reserve`](forge_projections::adapter::Blobs::reserve) before it allocates. Its `Meter`
//! then stops it, and it runs again once the larger grant is free. Work never waits while it holds memory, so the
//! budget cannot deadlock.

mod meter;
mod queue;
#[cfg(test)]
mod tests;

pub use meter::Meter;
pub use queue::{Class, Lane, Permit};

use crate::blocking::spawn_blocking;
use forge_event::{DurationMs, EffectFailure};
use forge_projections::adapter::{MemoryCause, UNRESERVED_BYTES_MAX};
use queue::{EXPRESS_BYTES, Queue};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Maximum running time of one piece of work. Time in the queue does not count.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);
const MIB: u64 = 1 << 20;

/// The size of a node's budget, in bytes.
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

/// Half of a node with 2 GiB. The other half is for the state, the log and the connections.
impl Default for WorkMemory {
    fn default() -> WorkMemory {
        WorkMemory(1 << 30)
    }
}

impl TryFrom<u64> for WorkMemory {
    type Error = &'static str;

    fn try_from(bytes: u64) -> Result<WorkMemory, &'static str> {
        let is_valid = (512 * MIB..=1 << 40).contains(&bytes);
        is_valid.then_some(WorkMemory(bytes)).ok_or("the work memory must be between 512 MiB and 1 TiB")
    }
}

impl WorkMemory {
    /// Returns the part that caches past states.
    pub fn past_bytes(self) -> u64 {
        self.0 / 4
    }

    /// Returns the part that any work may use, which is also the most that one piece of work can have.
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
}

impl From<WorkError> for EffectFailure {
    fn from(error: WorkError) -> EffectFailure {
        match error {
            WorkError::TooLarge { bytes, bytes_max, cause } => {
                EffectFailure::Memory { pointer: cause.pointer.into(), bytes, limit: bytes_max }
            }
            WorkError::TimedOut => EffectFailure::TimedOut(DurationMs(RUN_TIMEOUT.as_millis() as u64)),
            WorkError::Panicked => EffectFailure::Panicked,
            WorkError::QueueFull => EffectFailure::Overloaded,
        }
    }
}

/// Runs work within a node's budget. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget {
    queue: Arc<Queue>,
    memory: WorkMemory,
}

impl Budget {
    pub fn new(memory: WorkMemory) -> Budget {
        Budget { queue: Arc::new(Queue::new(memory.shared_bytes())), memory }
    }

    pub fn memory(&self) -> WorkMemory {
        self.memory
    }

    /// Waits for a lane's turn, for work that brings its own thread.
    ///
    /// # Errors
    /// [`WorkError::QueueFull`].
    pub async fn admit(&self, lane: Lane) -> Result<Permit, WorkError> {
        self.queue.admit(lane, UNRESERVED_BYTES_MAX).await.ok_or(WorkError::QueueFull)
    }

    /// Runs `work` in its lane's turn, and again whenever it reserves more memory than it was granted.
    ///
    /// Dropping the future stops the work the next time that it uses its [`Meter`]. Its memory counts until then.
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
            let attempt = move || {
                let _permit = permit;
                let outcome = work(&meter);
                // Discard the outcome of work that was stopped for lack of memory.
                meter.shortfall().map_or(Ok(outcome), Err)
            };
            let finished = tokio::time::timeout(RUN_TIMEOUT, spawn_blocking(attempt)).await;
            let outcome = finished.map_err(|_| WorkError::TimedOut)?.map_err(|_| WorkError::Panicked)?;
            let bytes_max = self.queue.bytes_max();
            match outcome {
                Ok(outcome) => return Ok(outcome),
                Err((bytes, cause)) if bytes > bytes_max => {
                    return Err(WorkError::TooLarge { bytes, bytes_max, cause });
                }
                Err((needed, _)) => bytes = needed,
            }
        }
    }
}

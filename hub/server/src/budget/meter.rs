//! Limits a running piece of work to the memory that it was granted, and stops the work once its result is not wanted
//! any more.

use forge_event::{Digest, FailureCode, JobId};
use forge_projections::adapter::{Blobs, Fault, MemoryCause, UNRESERVED_BYTES_MAX};
use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio_util::sync::CancellationToken;

/// Tracks one run of a piece of work: how much of its granted memory it uses, and whether it must stop.
#[derive(Debug)]
pub struct Meter {
    granted_bytes: u64,
    /// Memory that the work keeps until it ends. It is added to each of the adapter's reservations.
    held_bytes: Cell<u64>,
    /// The first amount of memory that the work requested beyond its grant, and what it was needed for.
    shortfall: Cell<Option<(u64, MemoryCause)>>,
    stop: CancellationToken,
    /// The first failure of the hub's own storage or log that the work ran into.
    interruption: OnceCell<String>,
    /// Whether the work is waiting for a transfer, which does not count as running time.
    pub(super) is_waiting: Arc<AtomicBool>,
}

impl Meter {
    pub(super) fn new(granted_bytes: u64, stop: CancellationToken) -> Meter {
        Meter {
            granted_bytes,
            held_bytes: Cell::new(UNRESERVED_BYTES_MAX),
            shortfall: Cell::new(None),
            stop,
            interruption: OnceCell::new(),
            is_waiting: Arc::default(),
        }
    }

    pub(super) fn shortfall(&self) -> Option<(u64, MemoryCause)> {
        self.shortfall.get()
    }

    /// Returns a token that is cancelled once the work is no longer wanted.
    pub fn stop(&self) -> &CancellationToken {
        &self.stop
    }

    /// Records a failure of the hub's storage or log. The work's outcome is then discarded, whatever the adapter
    /// returns.
    pub fn interrupt(&self, cause: String) {
        self.interruption.get_or_init(|| cause);
    }

    pub(super) fn interruption(&self) -> Option<String> {
        self.interruption.get().cloned()
    }

    /// Runs `transfer` without counting its time towards the work's time limit. `transfer` therefore needs a timeout of
    /// its own.
    pub fn wait_for<T>(&self, transfer: impl FnOnce() -> T) -> T {
        self.is_waiting.store(true, Ordering::Relaxed);
        let outcome = transfer();
        self.is_waiting.store(false, Ordering::Relaxed);
        outcome
    }

    /// Reserves memory that is held for the rest of the work, on top of what an adapter reserves.
    ///
    /// # Errors
    /// If the work must stop.
    pub fn hold(&self, bytes: u64, cause: MemoryCause) -> Result<(), Fault> {
        self.reserve(bytes, cause)?;
        self.held_bytes.set(self.held_bytes.get() + bytes);
        Ok(())
    }

    /// Wraps `blobs` for use by an adapter, so that every method fails once the work must stop.
    pub fn watch<'m>(&'m self, blobs: &'m dyn Blobs) -> impl Blobs + 'm {
        Metered { meter: self, blobs }
    }

    /// Checks that another `bytes` of memory fit into what the work was granted. If not, records how much the work
    /// needs, which stops it.
    fn reserve(&self, bytes: u64, cause: MemoryCause) -> Result<(), Fault> {
        self.ensure_wanted()?;
        let total = self.held_bytes.get().saturating_add(bytes);
        if total > self.granted_bytes {
            // This makes the `ensure_wanted` below fail.
            self.shortfall.set(Some((total, cause)));
        }
        self.ensure_wanted()
    }

    fn ensure_wanted(&self) -> Result<(), Fault> {
        if self.stop.is_cancelled() || self.shortfall.get().is_some() || self.interruption.get().is_some() {
            Err(Fault::new(FailureCode::Stopped, "the hub stopped this work"))
        } else {
            Ok(())
        }
    }
}

struct Metered<'m> {
    meter: &'m Meter,
    blobs: &'m dyn Blobs,
}

impl Blobs for Metered<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.ensure_wanted()?;
        self.blobs.bytes(digest)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.ensure_wanted()?;
        self.blobs.read(digest, first, buffer)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        self.ensure_wanted()?;
        self.blobs.put(&mut parts.map(|part| self.ensure_wanted().and(part)))
    }

    fn hold(&self, source: JobId, digests: &[Digest]) -> Result<(), Fault> {
        self.ensure_wanted()?;
        self.blobs.hold(source, digests)
    }

    fn keep_as(&self, digest: &Digest, name: &str) -> Result<(), Fault> {
        self.ensure_wanted()?;
        self.blobs.keep_as(digest, name)
    }

    fn reserve(&self, bytes: u64, cause: MemoryCause) -> Result<(), Fault> {
        self.meter.reserve(bytes, cause)
    }

    fn ensure_wanted(&self) -> Result<(), Fault> {
        self.meter.ensure_wanted()
    }
}

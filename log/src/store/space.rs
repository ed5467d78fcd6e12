//! Monitors free disk space so that the log stops accepting batches before the disk fills up.
//!
//! When space runs low, a preallocated reserve is released so that votes and in-flight entries still fit.

use crate::files::{Files, is_disk_full};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Delay before retrying a file that did not fit.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct Space {
    files: Arc<dyn Files>,
    reserve_bytes: u64,
    degraded: watch::Sender<bool>,
    checked: Mutex<Option<Instant>>,
}

impl Space {
    /// # Errors
    /// On I/O errors. Low disk space is not an error: the store starts in degraded mode.
    pub fn new(files: Arc<dyn Files>, reserve_bytes: u64) -> io::Result<Space> {
        let space = Space { files, reserve_bytes, degraded: watch::Sender::new(false), checked: Mutex::new(None) };
        if reserve_bytes > 0 && !space.take_reserve() {
            space.files.reserve(0)?;
            tracing::warn!(wanted = reserve_bytes, "disk space is low; rejecting appends until space is freed");
            space.degraded.send_replace(true);
        }
        Ok(space)
    }

    pub fn degraded(&self) -> watch::Receiver<bool> {
        self.degraded.subscribe()
    }

    pub fn is_degraded(&self) -> bool {
        *self.degraded.borrow()
    }

    /// Checks free space, unless it was checked recently. Below the reserve's size, the store enters degraded mode
    /// and releases the reserve; at three times that size, it recovers.
    pub fn check(&self) {
        if self.reserve_bytes == 0 || !self.due() {
            return;
        }
        // If the file system does not report free space, rely on allocating the reserve to detect a full disk.
        let free = self.files.free_bytes().unwrap_or(u64::MAX);
        let degraded = self.is_degraded();
        let enough = 3 * self.reserve_bytes;
        if !degraded && free < self.reserve_bytes {
            tracing::warn!(free, enough, "disk space is low; rejecting appends until space is freed");
            self.degraded.send_replace(true);
            if let Err(error) = self.files.reserve(0) {
                tracing::warn!(%error, "failed to release the disk reserve");
            }
        } else if degraded && free >= enough && self.take_reserve() {
            tracing::warn!(free, "disk space recovered; accepting appends again");
            self.degraded.send_replace(false);
        }
    }

    /// Blocks until a file of `bytes` fits alongside the reserve, then writes it. Failing is not an option, because
    /// openraft treats a failed snapshot as fatal.
    pub fn write<T>(&self, bytes: u64, write: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let mut is_logged = false;
        loop {
            let free = if self.reserve_bytes == 0 { u64::MAX } else { self.files.free_bytes().unwrap_or(u64::MAX) };
            if free >= bytes.saturating_add(self.reserve_bytes) {
                match write() {
                    Err(error) if is_disk_full(&error) => {}
                    done => return done,
                }
            }
            if !is_logged {
                tracing::warn!(free, bytes, "waiting for disk space to write a snapshot");
                is_logged = true;
            }
            std::thread::sleep(WRITE_RETRY_DELAY);
        }
    }

    /// Allocates the reserve. Returns `false` if it does not fit.
    fn take_reserve(&self) -> bool {
        match self.files.reserve(self.reserve_bytes) {
            Err(error) if is_disk_full(&error) => false,
            Err(error) => {
                tracing::warn!(%error, "failed to preallocate the disk reserve; continuing without it");
                true
            }
            Ok(()) => true,
        }
    }

    fn due(&self) -> bool {
        let now = Instant::now();
        let mut checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        let due = checked.is_none_or(|at| now.duration_since(at) >= CHECK_INTERVAL);
        if due {
            *checked = Some(now);
        }
        due
    }
}

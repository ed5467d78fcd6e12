//! Monitors free disk space so that the log stops accepting batches before the disk fills up.
//!
//! Even deleting data takes a log entry, so a node with a completely full disk could never free space. The log
//! therefore preallocates a *reserve* file. It releases that space in portions and only on demand, because the program
//! that has filled the disk may take whatever is released.

use crate::files::{Files, RESERVE_FILE, is_disk_full};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Delay before retrying a file that did not fit.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The number of portions in which the reserved disk space is released. The log rejects appends while less than half a
/// portion is free.
const PORTIONS: u64 = 4;

/// Tracks free disk space, and manages the *reserve*: disk space that the log preallocates, and releases when the disk
/// is full.
pub struct Space {
    files: Arc<dyn Files>,
    reserve_bytes: u64,
    /// How many portions of the reserve are allocated.
    portions_left: Mutex<u64>,
    degraded: watch::Sender<bool>,
    checked: Mutex<Option<Instant>>,
}

impl Space {
    /// Starts monitoring free disk space. Allocates the reserve file if it fits, or releases part of it if the disk is
    /// so full that the store could not start.
    pub fn new(files: Arc<dyn Files>, reserve_bytes: u64) -> Space {
        let allocated = files.length(RESERVE_FILE).unwrap_or(0);
        // The reserve is spent in equal portions. Its file's size shows how many an earlier run has left.
        let portions_left = Mutex::new((allocated * PORTIONS).checked_div(reserve_bytes).unwrap_or(0).min(PORTIONS));
        let space = Space {
            files,
            reserve_bytes,
            portions_left,
            degraded: watch::Sender::new(false),
            checked: Mutex::new(None),
        };
        space.make_room();
        space
    }

    /// Subscribes to changes of `is_degraded`.
    pub fn degraded(&self) -> watch::Receiver<bool> {
        self.degraded.subscribe()
    }

    /// Whether the node is short of disk space.
    pub fn is_degraded(&self) -> bool {
        *self.degraded.borrow()
    }

    /// Checks free space, unless it was checked recently.
    pub fn check(&self) {
        if self.claim_check() {
            self.balance(false);
        }
    }

    /// If the disk is full, releases a portion of the reserved disk space, for a write that must not wait.
    pub fn make_room(&self) {
        self.balance(true);
    }

    /// Releases a portion of the reserved space if the disk is nearly full, or restores the reserve once there is ample
    /// room. The store is degraded for as long as the disk remains nearly full.
    fn balance(&self, is_urgent: bool) {
        if self.reserve_bytes == 0 {
            return;
        }
        let portion_bytes = self.reserve_bytes / PORTIONS;
        let mut left = self.portions_left.lock().unwrap_or_else(PoisonError::into_inner);
        // If the file system does not report free space, it never counts as full.
        let free_bytes = || self.files.free_bytes().unwrap_or(u64::MAX);
        let free = free_bytes();
        // The first portion is spent even if the need is not urgent, so that entries in flight are stored and agents
        // keep their leases.
        let may_spend = *left == PORTIONS || (is_urgent && *left > 0);
        if free < portion_bytes / 2 && may_spend {
            *left -= 1;
            tracing::warn!(
                free,
                portions_left = *left,
                "the disk is full; releasing a portion of the log's emergency reserve of disk space"
            );
            if let Err(error) = self.files.reserve(*left * portion_bytes) {
                tracing::warn!(%error, "failed to release the log's emergency reserve of disk space");
            }
        } else if *left < PORTIONS && free >= 2 * self.reserve_bytes && self.allocate_reserve() {
            *left = PORTIONS;
        }
        let is_full = free_bytes() < portion_bytes / 2;
        let has_changed = self.degraded.send_if_modified(|degraded| std::mem::replace(degraded, is_full) != is_full);
        if has_changed && is_full {
            tracing::warn!(free, "disk space is low; rejecting appends to the log until space is freed");
        } else if has_changed {
            tracing::warn!(free, "disk space recovered; accepting appends to the log again");
        }
    }

    /// Blocks until the disk has room for a file of `bytes`, with `reserve_bytes` to spare, and then calls `write`. It
    /// waits instead of failing, because openraft treats a failed snapshot as fatal.
    ///
    /// # Errors
    /// Any error of `write` except a full disk, after which the write is retried.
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

    /// Allocates the reserve. Returns `false` only if it does not fit; any other failure is logged and tolerated.
    fn allocate_reserve(&self) -> bool {
        match self.files.reserve(self.reserve_bytes) {
            Err(error) if is_disk_full(&error) => false,
            Err(error) => {
                tracing::warn!(%error, "failed to preallocate the log's emergency reserve of disk space; continuing \
                    without it");
                true
            }
            Ok(()) => true,
        }
    }

    /// Returns whether it is time for another check, and if so, restarts the interval.
    fn claim_check(&self) -> bool {
        let now = Instant::now();
        let mut checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        let due = checked.is_none_or(|at| now.duration_since(at) >= CHECK_INTERVAL);
        if due {
            *checked = Some(now);
        }
        due
    }
}

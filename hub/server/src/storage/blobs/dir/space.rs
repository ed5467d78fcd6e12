//! The disk space available for blobs. Blobs leave a margin free, so that the log can still record deletions.

use super::BlobDir;
use crate::handle::DiskState;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::Instant;

/// Blobs leave 1/`MARGIN_DIVISOR` of the disk free for the log, but at least `MARGIN_BYTES_MIN` and at most
/// `MARGIN_BYTES_MAX`.
const MARGIN_DIVISOR: u64 = 50;
const MARGIN_BYTES_MIN: u64 = 128 << 20;
const MARGIN_BYTES_MAX: u64 = 1 << 30;
/// Disk space counts as low once the space left for blobs is less than their total size divided by this, that is, once
/// blobs use 80% of the space that they may.
const LOW_DIVISOR: u64 = 4;
/// The disk counts as full for this long after a write did not fit. This is longer than the writer's retry
/// interval.
const REFUSAL_TIME: Duration = Duration::from_secs(8);

/// The free space on a disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// The space that blobs may still use.
    pub room_bytes: u64,
    /// The space that blobs must leave free for the log.
    pub margin_bytes: u64,
}

impl BlobDir {
    /// Returns the free space, which is unlimited if the file system does not report it.
    pub fn space(&self) -> DiskSpace {
        let Some(disk) = rustix::fs::statvfs(&self.root).ok().filter(|disk| disk.f_blocks > 0) else {
            return DiskSpace { room_bytes: u64::MAX, margin_bytes: MARGIN_BYTES_MIN };
        };
        let total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
        let margin_bytes = (total_bytes / MARGIN_DIVISOR).clamp(MARGIN_BYTES_MIN, MARGIN_BYTES_MAX);
        DiskSpace { room_bytes: disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(margin_bytes), margin_bytes }
    }

    /// Returns whether the disk has been found full, and still has no room for `bytes`.
    pub fn is_too_full_for(&self, bytes: u64) -> bool {
        bytes > self.space().room_bytes && self.disk_state(0) == DiskState::Full
    }

    /// Records that a write has failed for lack of space, which makes the disk count as full for a while. Never call
    /// this just because a client has announced a blob that would not fit.
    pub(super) fn report_full(&self) {
        *self.refused_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Classifies the free space, for example as low or full, given the total size of the hub's blobs.
    pub fn disk_state(&self, stored_bytes: u64) -> DiskState {
        let DiskSpace { room_bytes, margin_bytes } = self.space();
        let refused_at = *self.refused_at.lock().unwrap_or_else(PoisonError::into_inner);
        if room_bytes == 0 || refused_at.is_some_and(|at| at.elapsed() < REFUSAL_TIME) {
            DiskState::Full
        } else if room_bytes < margin_bytes.max(stored_bytes / LOW_DIVISOR) {
            DiskState::Low
        } else {
            DiskState::Ample
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn announced_size_neither_starts_nor_prolongs_a_full_disk() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let dir = BlobDir::open(root.path().join("blobs")).expect("a blob directory");
        assert!(!dir.is_too_full_for(u64::MAX));
        assert_ne!(dir.disk_state(0), DiskState::Full);

        dir.report_failure(&std::io::ErrorKind::StorageFull.into());
        tokio::time::advance(REFUSAL_TIME / 2).await;
        assert!(dir.is_too_full_for(u64::MAX));
        assert!(!dir.is_too_full_for(1), "a file that fits is still accepted");
        tokio::time::advance(REFUSAL_TIME / 2).await;
        assert_ne!(dir.disk_state(0), DiskState::Full);
    }
}

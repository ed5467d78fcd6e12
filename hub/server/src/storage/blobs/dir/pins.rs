//! Keeps the sweeper away from files that are about to be recorded.
//!
//! A file is pinned while this node stores it, replicates it or confirms it to a peer, and stays protected for
//! [`SWEEP_GRACE`] afterwards. Pins are not saved, so every file counts as pinned until the directory is opened.

use super::{BlobDir, if_exists};
use forge_event::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long an unrecorded copy is kept. Whoever stored it must send `blob.recorded` to the leader within this time.
pub const SWEEP_GRACE: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Pins {
    opened: Instant,
    /// The number of pins on each file, and when the last one was released.
    files: BTreeMap<Digest, (usize, Instant)>,
    /// The number of [`SweepPause`]s, and when the last one ended.
    pauses: (usize, Option<Instant>),
}

impl Default for Pins {
    fn default() -> Pins {
        Pins { opened: Instant::now(), files: BTreeMap::new(), pauses: (0, None) }
    }
}

/// Protects a file from the sweeper until [`SWEEP_GRACE`] after it is dropped.
pub struct Pin<'d> {
    dir: &'d BlobDir,
    digest: Digest,
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        if let Some((count, released)) = self.dir.pins().files.get_mut(&self.digest) {
            *count -= 1;
            *released = Instant::now();
        }
    }
}

/// Stops this node from sweeping until [`SWEEP_GRACE`] after it is dropped, so that a backup can download blobs that
/// were deleted after it began.
pub struct SweepPause(Arc<BlobDir>);

impl Drop for SweepPause {
    fn drop(&mut self) {
        let mut pins = self.0.pins();
        let (count, ended_at) = &mut pins.pauses;
        *count -= 1;
        *ended_at = Some(Instant::now());
    }
}

impl BlobDir {
    /// Keeps the sweeper from deleting any file until shortly after the returned guard is dropped.
    pub fn pause_sweeps(self: &Arc<BlobDir>) -> SweepPause {
        self.pins().pauses.0 += 1;
        SweepPause(self.clone())
    }

    /// Returns whether a backup is keeping the sweeper from deleting files.
    pub fn is_sweep_paused(&self) -> bool {
        let (count, ended) = self.pins().pauses;
        count > 0 || ended.is_some_and(|ended| ended.elapsed() < SWEEP_GRACE)
    }

    fn pins(&self) -> MutexGuard<'_, Pins> {
        self.pins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Protects a file from the sweeper. To avoid a race, pin the file first and then check that it exists.
    pub fn pin(&self, digest: Digest) -> Pin<'_> {
        self.pins().files.entry(digest).or_insert((0, Instant::now())).0 += 1;
        Pin { dir: self, digest }
    }

    /// Returns the blobs that are not `is_known`, but have left a file, an index or a quarantined copy.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn orphans(&self, is_known: impl Fn(&Digest) -> bool) -> io::Result<BTreeSet<Digest>> {
        let mut found = BTreeSet::from_iter(self.damaged()?.into_iter().filter(|digest| !is_known(digest)));
        for subdir in if_exists(fs::read_dir(&self.root))?.into_iter().flatten() {
            let subdir = subdir?;
            // Blobs are in folders that are named after the first two hex digits of their digests.
            if subdir.file_name().len() != 2 {
                continue;
            }
            for file in fs::read_dir(subdir.path())? {
                let path = file?.path();
                let digest = path.file_stem().and_then(|stem| forge_event::digest::unhex(stem.to_str()?)).map(Digest);
                if let Some(digest) = digest
                    && !is_known(&digest)
                {
                    found.insert(digest);
                }
            }
        }
        Ok(found)
    }

    /// Deletes the `unrecorded` blobs that no pin protects, and returns their number.
    ///
    /// `unrecorded` must be missing from a state that includes everything committed before `as_of`.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn remove_unpinned(&self, unrecorded: &[Digest], as_of: Instant) -> io::Result<u64> {
        // Forget the pins that were released more than a grace period ago. The others still protect their files.
        self.pins().files.retain(|_, (count, released)| *count > 0 || as_of < *released + SWEEP_GRACE);
        let mut removed = 0;
        for digest in unrecorded.iter().take_while(|_| !self.is_sweep_paused()) {
            // Freeing a large file is slow. Keeping the file open defers that until the lock has been released.
            let _open = File::open(self.path(digest));
            let pins = self.pins();
            // Pins do not survive a restart, so delete nothing for a grace period after the directory was opened.
            if as_of >= pins.opened + SWEEP_GRACE && !pins.files.contains_key(digest) {
                self.remove(digest)?;
                removed += 1;
            }
        }
        Ok(removed)
    }
}

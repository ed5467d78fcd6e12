//! Protects files that are about to be recorded in the log from the *sweeper*, the task that deletes unrecorded files.
//!
//! A file is pinned while this node stores it, replicates it or confirms it to a peer, and stays protected for
//! [`SWEEP_GRACE`] afterwards. Pins are not saved, so every file counts as pinned at the moment when the directory is
//! opened.

use super::{BlobDir, if_exists};
use forge_event::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long a node keeps a copy of a blob that the log does not record yet. Whoever stored the copy must send
/// `blob.recorded` to the leader within this time.
pub const SWEEP_GRACE: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Pins {
    opened: Instant,
    /// The number of pins on each file, and when the last one was released.
    files: BTreeMap<Digest, (usize, Instant)>,
    /// The number of active [`SweepPause`]s, which stop all deletions, and when the last one ended.
    pauses: (usize, Option<Instant>),
}

impl Default for Pins {
    fn default() -> Pins {
        Pins { opened: Instant::now(), files: BTreeMap::new(), pauses: (0, None) }
    }
}

/// A guard that keeps a blob's file from being deleted as unrecorded. The protection lasts until [`SWEEP_GRACE`] after
/// the guard is dropped.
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

/// A guard that keeps this node from deleting any unrecorded blob, until [`SWEEP_GRACE`] after the guard is dropped. It
/// lets a backup download blobs that were deleted after the backup began.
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
    /// Keeps this node from deleting any unrecorded blob, until shortly after the returned guard is dropped.
    pub fn pause_sweeps(self: &Arc<BlobDir>) -> SweepPause {
        self.pins().pauses.0 += 1;
        SweepPause(self.clone())
    }

    /// Returns whether the deletion of unrecorded blobs is paused, because a backup is running or has only just ended.
    pub fn is_sweep_paused(&self) -> bool {
        let (count, ended) = self.pins().pauses;
        count > 0 || ended.is_some_and(|ended| ended.elapsed() < SWEEP_GRACE)
    }

    fn pins(&self) -> MutexGuard<'_, Pins> {
        self.pins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps a blob's file from being deleted as unrecorded. To avoid a race, pin the file first and then check that it
    /// exists.
    pub fn pin(&self, digest: Digest) -> Pin<'_> {
        self.pins().files.entry(digest).or_insert((0, Instant::now())).0 += 1;
        Pin { dir: self, digest }
    }

    /// Returns the blobs that have a file, an index or a quarantined copy in this directory, but for which `is_known`
    /// is false.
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

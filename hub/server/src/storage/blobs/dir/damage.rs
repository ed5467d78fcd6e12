//! What is wrong with a blob directory: corrupt copies, lost blobs and a failing disk.

use super::{BlobDir, Indexer, if_exists};
use forge_event::Digest;
use forge_log::is_shortage;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{MutexGuard, PoisonError};

/// Subdirectory for corrupt files, each named after its expected digest.
const QUARANTINE: &str = "quarantine";
/// Subdirectory with an empty file for each blob that has to be restored to the object store, named after its digest.
const UNRESTORED: &str = "unrestored";

/// The disk problems since the repair task last collected them.
#[derive(Debug, Default)]
pub struct Incidents {
    pub quarantined_count: u64,
    /// The latest error of the disk.
    pub failure: Option<String>,
}

impl BlobDir {
    fn incidents(&self) -> MutexGuard<'_, Incidents> {
        self.incidents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a corrupt file has been moved to quarantine, or the disk has failed, since the last call of
    /// `take_incidents`.
    pub fn has_incidents(&self) -> bool {
        !matches!(*self.incidents(), Incidents { quarantined_count: 0, failure: None })
    }

    /// Returns the disk problems since the last call, and resets them.
    pub fn take_incidents(&self) -> Incidents {
        std::mem::take(&mut self.incidents())
    }

    /// Records that a file could not be written or read.
    pub fn report_failure(&self, error: &io::Error) {
        if forge_log::files::is_disk_full(error) {
            self.report_full();
        } else if !is_shortage(error) {
            self.incidents().failure = Some(error.to_string());
        }
    }

    /// Records that a new blob, which the cluster does not have yet, could not be written. If the blob exceeds the
    /// operating system's file size limit, only that write fails, and the node still counts as healthy.
    pub fn report_new_blob_failure(&self, error: &io::Error) {
        if error.kind() != io::ErrorKind::FileTooLarge {
            self.report_failure(error);
        }
    }

    /// Tests whether the disk works, by writing, syncing and reading a small file.
    ///
    /// # Errors
    /// If the disk cannot store blobs.
    pub fn probe(&self) -> io::Result<()> {
        let mut blob = self.create()?;
        blob.file.write_all(b"probe")?;
        if self.simulated_sync.is_none() {
            blob.file.sync_all()?;
        }
        fs::read(&blob.temp_file.0).map(drop)
    }

    /// Restores a quarantined copy if it turns out to be intact, as after a transient read error. Returns whether it
    /// did.
    pub fn restore_if_intact(&self, digest: &Digest) -> bool {
        let path = self.quarantine_path(digest);
        let hashed = File::open(&path).and_then(|file| Indexer::of_file(&file));
        hashed.is_ok_and(|indexer| indexer.finish().digest == *digest) && fs::rename(path, self.path(digest)).is_ok()
    }

    /// Returns up to `count_max` of the blobs that no node has, in order of digest, starting after the digest `after`.
    pub fn lost_blobs(&self, after: Option<Digest>, count_max: usize) -> Vec<Digest> {
        self.lost()
            .range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
            .take(count_max)
            .copied()
            .collect()
    }

    /// Removes from the list of lost blobs each one that `is_still_lost` rejects, because it has been deleted or is
    /// available again.
    pub fn retain_lost(&self, is_still_lost: impl Fn(&Digest) -> bool) {
        // Call `is_still_lost` without holding the lock, which other threads take while they read the state.
        for digest in self.lost_blobs(None, usize::MAX).iter().filter(|digest| !is_still_lost(digest)) {
            self.lost().remove(digest);
        }
    }

    pub(super) fn quarantine_path(&self, digest: &Digest) -> PathBuf {
        self.root.join(QUARANTINE).join(digest.hex())
    }

    /// Moves a corrupt blob to quarantine, where it stays until an intact copy arrives or the log no longer references
    /// it.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn quarantine(&self, digest: &Digest) -> io::Result<()> {
        self.incidents().quarantined_count += 1;
        fs::create_dir_all(self.root.join(QUARANTINE))?;
        if_exists(fs::rename(self.path(digest), self.quarantine_path(digest)))?;
        self.note_change();
        Ok(())
    }

    /// Returns the blobs whose local copy was found corrupt and has been moved to quarantine.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn damaged(&self) -> io::Result<Vec<Digest>> {
        self.digests_in(QUARANTINE)
    }

    /// Records that the object store has no intact copy of a blob, so that the local one must be kept.
    pub(crate) fn mark_unrestored(&self, digest: &Digest) -> io::Result<()> {
        let folder = self.root.join(UNRESTORED);
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(digest.hex()), "")
    }

    pub(crate) fn clear_unrestored(&self, digest: &Digest) -> io::Result<()> {
        if_exists(fs::remove_file(self.root.join(UNRESTORED).join(digest.hex()))).map(drop)
    }

    pub(crate) fn unrestored(&self) -> io::Result<Vec<Digest>> {
        self.digests_in(UNRESTORED)
    }

    pub(super) fn digests_in(&self, folder: &str) -> io::Result<Vec<Digest>> {
        let Some(files) = if_exists(fs::read_dir(self.root.join(folder)))? else { return Ok(Vec::new()) };
        let names = files.flatten().filter_map(|file| file.file_name().into_string().ok());
        Ok(names.filter_map(|name| forge_event::digest::unhex::<32>(&name).map(Digest)).collect())
    }

    pub(super) fn lost(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks a blob as missing from every node. Returns `false` if it was already marked.
    pub fn mark_lost(&self, digest: Digest) -> bool {
        self.lost().insert(digest)
    }

    /// Returns whether a recorded blob is lost and must be uploaded again.
    pub fn is_lost(&self, digest: &Digest) -> bool {
        self.lost().contains(digest)
    }

    /// Returns the number of lost blobs.
    pub fn lost_count(&self) -> usize {
        self.lost().len()
    }
}

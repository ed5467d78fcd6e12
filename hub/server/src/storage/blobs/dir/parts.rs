//! Uploads that are sent in several parts at once. Each part is written *in place*, at its final offset in one file
//! that all parts share.
//!
//! Each part is still an upload of its own, but its own file is an empty sparse file whose length says how much has
//! arrived. A part is therefore resumed, counted against the quota and evicted like any other upload.
//!
//! Invariant: the shared file holds no bytes that those lengths do not count. If it holds fewer, the blob fails the
//! check against its digest.

use super::{BlobDir, if_exists};
use forge_api::blob::{PARTS_MAX, part_range};
use forge_event::Digest;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::PoisonError;

/// Identifies one part of a blob that is uploaded in several parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    pub number: u64,
    /// The size of the whole blob, which determines the part's offset. If it is `None`, the part is stored in a file of
    /// its own and copied later.
    pub blob_bytes: Option<u64>,
}

impl Part {
    /// Returns the owner name under which this part is stored as an upload of its own, given the owner name of the
    /// whole upload.
    pub fn owner(self, whole: &str) -> String {
        match self.blob_bytes {
            Some(bytes) => format!("{whole}-{}of{bytes}", self.number),
            None => format!("{whole}-{}", self.number),
        }
    }

    /// Splits a name that [`Part::owner`] has built into the owner name of the whole upload and the part. Returns
    /// `None` for any other name.
    pub fn parse(owner: &str) -> Option<(&str, Part)> {
        let (whole, name) = owner.rsplit_once('-')?;
        let part = match name.split_once("of") {
            Some((number, bytes)) => Part { number: number.parse().ok()?, blob_bytes: Some(bytes.parse().ok()?) },
            None => Part { number: name.parse().ok()?, blob_bytes: None },
        };
        Some((whole, part))
    }

    /// Returns the parts of a blob of this size.
    pub fn all(blob_bytes: u64) -> impl Iterator<Item = Part> {
        (0..PARTS_MAX).map(move |number| Part { number, blob_bytes: Some(blob_bytes) })
    }
}

impl BlobDir {
    fn shared_path(&self, whole: &str, digest: &Digest, blob_bytes: u64) -> PathBuf {
        self.upload_path(whole, digest).with_extension(format!("{blob_bytes}.shared"))
    }

    /// Opens the file that all parts of an upload share, positioned at byte `from` of the part that `owner` names.
    /// Returns `None` unless `owner` names a part whose offset in the blob is known.
    pub(super) fn open_in_place(&self, owner: &str, digest: &Digest, from: u64) -> io::Result<Option<File>> {
        let Some((whole, Part { number, blob_bytes: Some(blob_bytes) })) = Part::parse(owner) else { return Ok(None) };
        let path = self.shared_path(whole, digest, blob_bytes);
        let mut file = File::options().create(true).truncate(false).write(true).open(path)?;
        file.seek(SeekFrom::Start(part_range(blob_bytes, number).start + from))?;
        Ok(Some(file))
    }

    /// Frees the disk space that one part of an upload uses in the file shared by all parts, before that part is
    /// deleted. If other parts remain, this can empty the whole file. `open` has the uploads in progress.
    pub(super) fn free_in_place(&self, open: &BTreeSet<PathBuf>, owner: &str, digest: &Digest) -> io::Result<()> {
        let Some((whole, Part { number, blob_bytes: Some(blob_bytes) })) = Part::parse(owner) else { return Ok(()) };
        let shared = self.shared_path(whole, digest, blob_bytes);
        let has_siblings = Part::all(blob_bytes).any(|part| {
            let path = self.upload_path(&part.owner(whole), digest);
            part.number != number && (open.contains(&path) || path.exists())
        });
        if !has_siblings {
            if_exists(fs::remove_file(shared))?;
        } else if self.uploaded(owner, digest) > 0 {
            // Not every file system can free a range, and unlinking frees nothing while a sibling has the file open.
            File::create(shared)?;
        }
        Ok(())
    }

    /// If all parts of an upload are complete, turns the file that they share into an ordinary upload of the owner
    /// `whole`. Returns whether it did.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn join(&self, whole: &str, digest: &Digest, blob_bytes: u64) -> io::Result<bool> {
        // No part may have the file open, or it could write to the blob after that has been verified.
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        for part in Part::all(blob_bytes) {
            let owner = part.owner(whole);
            let range = part_range(blob_bytes, part.number);
            let is_complete = self.uploaded(&owner, digest) == range.end - range.start;
            if !is_complete || open.contains(&self.upload_path(&owner, digest)) {
                return Ok(false);
            }
        }
        let shared = self.shared_path(whole, digest, blob_bytes);
        let target = self.upload_path(whole, digest);
        if open.contains(&target) || if_exists(fs::metadata(&shared))?.is_none_or(|meta| meta.len() != blob_bytes) {
            return Ok(false);
        }
        fs::rename(shared, target)?;
        Ok(true)
    }
}

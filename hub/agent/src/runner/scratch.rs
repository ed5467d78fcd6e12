//! A task's working directory, and the agent's access to it.
//!
//! A task controls everything in it, so the agent opens only regular files there and never follows a link.

use super::message::WORK;
use super::tree;
use crate::blobs::{BlobHost, ShardBlobs};
use crate::machine::disk::{self, split};
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode, Resources};
use forge_kernels::host::{Host, Stop};
use rustix::fs::{Mode, OFlags};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Parsing a file takes at most this many times its size in memory. A shard may therefore read a scratch file only up
/// to its reserved memory divided by this number.
const PARSED_FACTOR: u64 = 4;
/// Maximum size of a file that is read into memory, whatever the shard has reserved.
const READ_BYTES_MAX: u64 = 1 << 30;

/// Removes what a killed agent left in the scratch space of this data directory.
pub fn sweep(data: &Path) {
    remove_tree(&data.join(disk::SCRATCH_FOLDER));
}

pub(super) fn remove_tree(folder: &Path) {
    if let Err(error) = tree::remove(rustix::fs::CWD, folder) {
        tracing::warn!(directory = %folder.display(), %error, "failed to remove scratch files");
    }
}

/// A private directory for the tasks of one shard. It is removed on drop.
#[derive(Debug)]
pub struct Scratch {
    /// The parent directory of [`WORK`]. Only the agent's user can enter it.
    base: PathBuf,
    blob_inodes: RefCell<Vec<u64>>,
    read_bytes_max: u64,
    /// The shard's blobs in the agent's cache, if it runs on an agent.
    blobs: Option<ShardBlobs>,
}

impl Scratch {
    /// Creates a scratch directory in `folder`.
    ///
    /// # Errors
    /// Fails with `scratch_unwritable`, as does every method that writes.
    pub fn new(folder: &Path) -> Result<Scratch, Stop> {
        fs::create_dir_all(folder).map_err(unwritable)?;
        let mut builder = tempfile::Builder::new();
        let base = builder.prefix("task-").permissions(Permissions::from_mode(0o700)).tempdir_in(folder);
        let base = base.map_err(unwritable)?.keep();
        let scratch = Scratch { base, blob_inodes: RefCell::default(), blobs: None, read_bytes_max: READ_BYTES_MAX };
        fs::create_dir(scratch.path("")).map_err(unwritable)?;
        Ok(scratch)
    }

    /// Creates a scratch directory in the agent's data directory, or in the system's temporary directory if `host` is
    /// not an agent.
    ///
    /// # Errors
    /// See [`Scratch::new`].
    pub fn for_shard(host: &dyn BlobHost) -> Result<Scratch, Stop> {
        Scratch::with_blobs(host.shard_blobs(), host.resources())
    }

    /// Like [`Scratch::for_shard`], given the blobs and the resources of the shard.
    pub(crate) fn with_blobs(blobs: Option<&ShardBlobs>, resources: Resources) -> Result<Scratch, Stop> {
        let folder = blobs.map_or_else(crate::machine::temp_dir, |blobs| blobs.scratch_folder().to_owned());
        let mut scratch = Scratch::new(&folder)?;
        scratch.blobs = blobs.cloned();
        let reserved = resources.memory_bytes;
        if reserved > 0 {
            scratch.read_bytes_max = READ_BYTES_MAX.min(reserved / PARSED_FACTOR);
        }
        Ok(scratch)
    }

    pub(crate) fn base(&self) -> &Path {
        &self.base
    }

    pub(super) fn blob_inodes(&self) -> BTreeSet<u64> {
        self.blob_inodes.borrow().iter().copied().collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.base.join(WORK).join(name)
    }

    /// Makes a blob appear as the read-only file `name`.
    ///
    /// # Errors
    /// Fails if the blob cannot be downloaded.
    pub fn add_blob(&self, name: &str, digest: &Digest, host: &mut dyn Host) -> Result<(), Stop> {
        let whole = 0..host.blobs().bytes(digest)?;
        self.add_blob_ranges(name, digest, &[whole], host)
    }

    /// Like [`Scratch::add_blob`], but the contents outside `ranges` are unspecified.
    ///
    /// The file is a hard link into the agent's cache if possible, and otherwise a copy.
    ///
    /// # Errors
    /// Fails if the blob cannot be downloaded.
    pub fn add_blob_ranges(
        &self,
        name: &str,
        digest: &Digest,
        ranges: &[Range<u64>],
        host: &mut dyn Host,
    ) -> Result<(), Stop> {
        self.remove(name);
        let path = self.path(name);
        let is_linked = match &self.blobs {
            Some(blobs) => blobs.link(digest, ranges, &path)?,
            None => false,
        };
        if !is_linked {
            let file = self.create(name)?;
            file.set_len(host.blobs().bytes(digest)?).map_err(unwritable)?;
            for range in ranges {
                copy(digest, range.clone(), &file, host)?;
            }
            file.set_permissions(Permissions::from_mode(0o444)).map_err(unwritable)?;
        }
        self.blob_inodes.borrow_mut().push(fs::symlink_metadata(path).map_err(unwritable)?.ino());
        Ok(())
    }

    /// Creates or replaces a file that tasks can read.
    ///
    /// # Errors
    /// See [`Scratch::new`].
    pub fn create(&self, name: &str) -> Result<File, Stop> {
        self.remove(name);
        let file = File::create_new(self.path(name)).map_err(unwritable)?;
        file.set_permissions(Permissions::from_mode(0o644)).map_err(unwritable)?;
        Ok(file)
    }

    /// Creates a file that consists of `parts`.
    ///
    /// # Errors
    /// The first error in `parts`, or see [`Scratch::new`].
    pub fn write(&self, name: &str, parts: impl Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(), Stop> {
        let mut file = self.create(name)?;
        for part in parts {
            io::Write::write_all(&mut file, &part?).map_err(unwritable)?;
        }
        Ok(())
    }

    /// Removes a file if it exists.
    pub fn remove(&self, name: &str) {
        let path = self.path(name);
        // Forget that this inode belongs to an input. Its number may be reused for a file that the task writes, which
        // has to count towards the disk limit.
        if let Ok(file) = fs::symlink_metadata(&path) {
            self.blob_inodes.borrow_mut().retain(|inode| *inode != file.ino());
            let _ = fs::remove_file(path);
        }
    }

    /// Renames a file, replacing any file named `to`.
    ///
    /// # Errors
    /// See [`Scratch::new`].
    pub fn rename(&self, from: &str, to: &str) -> Result<(), Stop> {
        self.remove(to);
        fs::rename(self.path(from), self.path(to)).map_err(unwritable)
    }

    /// Opens a file for reading.
    ///
    /// # Errors
    /// Fails with `scratch_unreadable` unless it is a regular file, as does every method that reads.
    pub fn open(&self, name: &str) -> Result<File, Fault> {
        // Without `NONBLOCK`, opening a FIFO would block forever.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = rustix::fs::open(self.path(name), flags, Mode::empty()).map_err(|e| unreadable(name, e.into()))?;
        let file = File::from(file);
        let is_regular = file.metadata().map_err(|e| unreadable(name, e))?.is_file();
        if is_regular { Ok(file) } else { Err(unreadable(name, io::Error::other("not a regular file"))) }
    }

    /// Returns the size of a file.
    ///
    /// # Errors
    /// See [`Scratch::open`].
    pub fn bytes(&self, name: &str) -> Result<u64, Fault> {
        Ok(self.open(name)?.metadata().map_err(|e| unreadable(name, e))?.len())
    }

    /// Reads a range of a file into memory.
    ///
    /// # Errors
    /// Fails with `out_of_memory` if the shard has not reserved enough to process it, or see [`Scratch::open`].
    pub fn read_range(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>, Fault> {
        let bytes = range.end - range.start;
        let limit = self.read_bytes_max;
        if bytes > limit {
            let detail = format!(
                "`{name}` is {bytes} bytes long, which exceeds the shard's read limit of {limit} bytes for a file that \
                 the agent loads into memory"
            );
            return Err(Fault::new(FailureCode::OutOfMemory, detail));
        }
        let mut contents = vec![0; bytes as usize];
        self.open(name)?.read_exact_at(&mut contents, range.start).map_err(|e| unreadable(name, e))?;
        Ok(contents)
    }

    /// Reads a file into memory.
    ///
    /// # Errors
    /// See [`Scratch::read_range`].
    pub fn read(&self, name: &str) -> Result<Vec<u8>, Fault> {
        self.read_range(name, 0..self.bytes(name)?)
    }

    /// Reads a text file into memory.
    ///
    /// # Errors
    /// See [`Scratch::read_range`].
    pub fn text(&self, name: &str) -> Result<String, Fault> {
        Ok(String::from_utf8(self.read(name)?).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
    }

    /// Returns at most the first `bytes_max` bytes of a text file, or nothing if it cannot be read.
    pub fn head(&self, name: &str, bytes_max: u64) -> String {
        let mut text = Vec::new();
        let _ = self.open(name).map(|file| file.take(bytes_max).read_to_end(&mut text));
        String::from_utf8_lossy(&text).into_owned()
    }

    /// Reads a range of a file in parts, as [`Blobs::put`](forge_contract::adapter::Blobs::put) takes them.
    pub fn parts(&self, name: String, range: Range<u64>) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
        split(range).map(move |part| self.read_range(&name, part))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        remove_tree(&self.base);
    }
}

/// Copies a range of a blob to the same offset in `file`.
fn copy(digest: &Digest, range: Range<u64>, file: &File, host: &mut dyn Host) -> Result<(), Stop> {
    for part in split(range) {
        let mut buffer = vec![0; (part.end - part.start) as usize];
        host.read(digest, part.start, &mut buffer)?;
        file.write_all_at(&buffer, part.start).map_err(unwritable)?;
    }
    Ok(())
}

pub(super) fn unwritable(error: io::Error) -> Stop {
    disk::fault(FailureCode::ScratchUnwritable, "the scratch directory", &error).into()
}

fn unreadable(name: &str, error: io::Error) -> Fault {
    Fault::new(FailureCode::ScratchUnreadable, format!("cannot read the scratch file {name}: {error}"))
}

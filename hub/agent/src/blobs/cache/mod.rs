//! The agent's disk cache of blobs. It tracks each blob's file, and which blocks of a partly downloaded blob are
//! present.
//!
//! A complete blob is named after its digest. An incomplete one is a sparse file with the suffix `.part`, which does
//! not survive a restart. All files are read-only, because tasks see them through hard links.

mod excerpts;
mod users;

pub use excerpts::Excerpt;
pub use users::{Cursor, User};

use crate::machine::disk;
use forge_event::Digest;
use forge_event::digest::unhex;
use forge_protocol::blocks::{BLOCK_BYTES, BlockHash};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::SystemTime;
use tokio::sync::OnceCell;

/// On a cache miss, a blob up to this size is downloaded whole. This is also the largest single download, so a failed
/// download wastes at most this much.
pub const WHOLE_BYTES_MAX: u64 = 64 << 20;
/// The cache shrinks to keep at least this much disk space free.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// On a cache miss in a blob larger than `WHOLE_BYTES_MAX`, the surrounding chunks of this size are downloaded.
pub const CHUNK_BYTES: u64 = 16 * BLOCK_BYTES;
/// Limits which of its own uploads the agent keeps in its cache. An upload may be at most the cache's size, and at most
/// the free disk space, divided by this number.
const KEPT_DIVISOR: u64 = 4;
const PARTIAL: &str = "part";

/// The agent's size-limited disk cache of blobs.
#[derive(Debug)]
pub struct Cache {
    folder: PathBuf,
    bytes_max: u64,
    index: Mutex<Index>,
}

/// The index of cached blobs. All shards share it behind one lock, so operations that a shard waits for must not scan
/// all of its entries.
#[derive(Debug, Default)]
struct Index {
    /// Each cached blob, with the time when it was last opened. A blob is in use, and cannot be evicted, while there
    /// are other references to its `Arc`.
    entries: BTreeMap<Digest, (SystemTime, Arc<Entry>)>,
    by_age: BTreeSet<(SystemTime, Digest)>,
    /// The total size that counts against the cache's limit: the sum of `charged_bytes` over all entries.
    charged_bytes: u64,
}

impl Index {
    /// Adds an entry, or replaces the one with its digest.
    fn insert(&mut self, opened: SystemTime, entry: Arc<Entry>) {
        self.remove(&entry.digest);
        self.charged_bytes += entry.charged_bytes.load(Ordering::Relaxed);
        self.by_age.insert((opened, entry.digest));
        self.entries.insert(entry.digest, (opened, entry));
    }

    fn remove(&mut self, digest: &Digest) -> Option<Arc<Entry>> {
        let (opened, entry) = self.entries.remove(digest)?;
        self.by_age.remove(&(opened, *digest));
        self.charged_bytes -= entry.charged_bytes.load(Ordering::Relaxed);
        Some(entry)
    }

    /// Removes the least recently opened entry that is not in use.
    fn pop_unused(&mut self) -> Option<Arc<Entry>> {
        let (_, digest) = *self.by_age.iter().find(|(_, digest)| Arc::strong_count(&self.entries[digest].1) == 1)?;
        self.remove(&digest)
    }
}

/// A blob in the cache.
#[derive(Debug)]
pub struct Entry {
    pub digest: Digest,
    pub bytes: u64,
    /// The lock that a shard holds while it downloads part of this blob, so that other shards do not download the same
    /// blocks.
    pub download: tokio::sync::Mutex<()>,
    /// The hashes of the blob's blocks, against which partial downloads are verified. They are fetched when a part of
    /// the blob is first downloaded.
    pub hashes: OnceCell<Vec<BlockHash>>,
    uses: users::Uses,
    excerpts: Mutex<excerpts::Excerpts>,
    /// The path of the complete file.
    path: PathBuf,
    /// The state of the download while some blocks are missing. `None` once the blob is complete.
    partial: Mutex<Option<Partial>>,
    /// How many bytes of this blob count against the cache's size limit, including a download in progress. It changes
    /// only while the cache's index is locked.
    charged_bytes: AtomicU64,
}

#[derive(Debug)]
struct Partial {
    /// The blob's sparse file, which stays open while a shard uses it.
    file: Weak<File>,
    is_present: Vec<bool>,
}

impl Cache {
    /// Opens the cache in `folder`, and indexes the files that an earlier process left there.
    pub fn open(folder: PathBuf, bytes_max: u64) -> Cache {
        let mut index = Index::default();
        for file in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let digest = file.file_name().to_str().and_then(unhex).map(Digest);
            // Without a record of the job that used a blob, the agent could never ask the hub whether it was deleted.
            if let Some(digest) = digest
                && let Ok(metadata) = file.metadata()
                && User::load(&file.path()).is_some()
            {
                let entry = Entry::new(digest, metadata.len(), file.path(), None);
                index.insert(metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH), entry);
            } else {
                remove_files(&file.path());
            }
        }
        let cache = Cache { folder, bytes_max, index: Mutex::new(index) };
        cache.evict(0);
        cache
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the size limit of the cache.
    pub fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Returns whether there is room to cache a blob that this agent has uploaded. It may never be read, so it may take
    /// only a fraction of the cache and of the free disk space.
    pub fn has_room_to_keep(&self, bytes: u64) -> bool {
        let free = disk::free_bytes(self.folder.parent().unwrap_or(&self.folder)).unwrap_or(u64::MAX);
        bytes <= self.bytes_max.min(free) / KEPT_DIVISOR
    }

    /// Returns the size of a cached blob, or `None` unless this process has verified the blob. A file that an earlier
    /// process left may be truncated, so its size cannot be trusted.
    pub fn bytes(&self, digest: &Digest) -> Option<u64> {
        let index = self.index();
        let (_, entry) = index.entries.get(digest)?;
        if entry.uses.is_verified() { Some(entry.bytes) } else { None }
    }

    /// Returns the cache entry of a blob and its open file. If the blob is not cached yet, this creates an entry and a
    /// sparse file with no data.
    fn entry(&self, digest: Digest, bytes: u64) -> io::Result<(Arc<Entry>, Arc<File>)> {
        let mut index = self.index();
        if let Some((_, entry)) = index.entries.get(&digest).filter(|(_, entry)| entry.bytes == bytes).cloned() {
            // Inserting the entry again marks it as recently opened.
            index.insert(SystemTime::now(), entry.clone());
            match entry.file() {
                // The agent's owner may delete cached files at any time. The blob is then created anew below.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => return Ok((entry, file?)),
            }
        }
        fs::create_dir_all(&self.folder)?;
        let path = self.folder.join(digest.hex());
        remove_files(&path);
        let file = File::options().read(true).write(true).create_new(true).open(path.with_extension(PARTIAL))?;
        file.set_permissions(Permissions::from_mode(0o444))?;
        file.set_len(bytes)?;
        let file = Arc::new(file);
        let partial =
            Partial { file: Arc::downgrade(&file), is_present: vec![false; bytes.div_ceil(BLOCK_BYTES) as usize] };
        let entry = Entry::new(digest, bytes, path, Some(partial));
        index.insert(SystemTime::now(), entry.clone());
        Ok((entry, file))
    }

    /// Counts the download of `range` towards the cache's size, and evicts other blobs to make room for it.
    pub fn reserve(&self, entry: &Entry, range: &Range<u64>) {
        let present_blocks =
            entry.partial().iter().flat_map(|partial| &partial.is_present).filter(|is_present| **is_present).count()
                as u64;
        let bytes = range.end - range.start;
        let charged = entry.bytes.min(present_blocks * BLOCK_BYTES + entry.excerpts().bytes + bytes);
        let mut index = self.index();
        let charged_before = entry.charged_bytes.fetch_max(charged, Ordering::Relaxed);
        let added = charged.saturating_sub(charged_before);
        // If the blob's file was deleted meanwhile, the index may have a new entry for the same digest. Add to the
        // cache's total only if `entry` is still the indexed one.
        if index.entries.get(&entry.digest).is_some_and(|(_, indexed)| std::ptr::eq(&**indexed, entry)) {
            index.charged_bytes += added;
        }
        drop(index);
        self.evict(bytes);
    }

    /// Removes the least recently opened blobs that are not in use, until the cache is within its limit and the disk
    /// has room for `incoming_bytes`.
    pub fn evict(&self, incoming_bytes: u64) {
        let free = disk::free_bytes(&self.folder).unwrap_or(u64::MAX);
        let mut index = self.index();
        let shortfall_bytes = (incoming_bytes + FREE_BYTES_MIN).saturating_sub(free);
        let target_bytes = self.bytes_max.min(index.charged_bytes.saturating_sub(shortfall_bytes));
        while index.charged_bytes > target_bytes
            && let Some(entry) = index.pop_unused()
        {
            remove_files(&entry.path);
        }
    }
}

/// Deletes a blob's file, whether complete or partial, and the record of the last job that used the blob.
fn remove_files(path: &Path) {
    let _ = fs::remove_file(path);
    let _ = fs::remove_file(User::path(path));
    let _ = fs::remove_file(path.with_extension(PARTIAL));
}

/// Returns the blocks that overlap a range of bytes.
fn blocks(range: &Range<u64>) -> Range<usize> {
    (range.start / BLOCK_BYTES) as usize..range.end.div_ceil(BLOCK_BYTES) as usize
}

impl Entry {
    fn new(digest: Digest, bytes: u64, path: PathBuf, partial: Option<Partial>) -> Arc<Entry> {
        let charged_bytes = AtomicU64::new(if partial.is_some() { bytes.min(BLOCK_BYTES) } else { bytes });
        Arc::new(Entry {
            digest,
            bytes,
            download: Default::default(),
            hashes: OnceCell::new(),
            uses: users::Uses::of(&path),
            excerpts: Mutex::default(),
            path,
            partial: partial.into(),
            charged_bytes,
        })
    }

    fn partial(&self) -> MutexGuard<'_, Option<Partial>> {
        self.partial.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the blob's file. While the blob is incomplete, the file is open for writing, and all shards that use the
    /// blob share one handle.
    fn file(&self) -> io::Result<Arc<File>> {
        let mut partial = self.partial();
        let partial_path = self.path.with_extension(PARTIAL);
        let Some(partial) = &mut *partial else { return File::open(&self.path).map(Arc::new) };
        if let Some(file) = partial.file.upgrade() {
            // Fail if the open file has been deleted.
            fs::metadata(partial_path)?;
            return Ok(file);
        }
        // Tasks see the file through hard links, so its mode allows writing only while it is being opened.
        fs::set_permissions(&partial_path, Permissions::from_mode(0o644))?;
        let file = File::options().read(true).write(true).open(&partial_path).map(Arc::new);
        fs::set_permissions(&partial_path, Permissions::from_mode(0o444))?;
        file.inspect(|file| partial.file = Arc::downgrade(file))
    }

    /// Returns whether none of the blob's blocks have been downloaded yet.
    pub fn is_blank(&self) -> bool {
        self.partial().as_ref().is_some_and(|partial| !partial.is_present.contains(&true))
    }

    /// Creates a hard link to the blob's file.
    pub fn link(&self, link: &Path) -> io::Result<()> {
        let partial = self.partial();
        fs::hard_link(if partial.is_some() { self.path.with_extension(PARTIAL) } else { self.path.clone() }, link)
    }

    /// Widens the range of a cache miss in order to read ahead. A range that is out of bounds stays out of bounds.
    pub fn with_read_ahead(&self, range: Range<u64>) -> Range<u64> {
        let step = if self.bytes <= WHOLE_BYTES_MAX { WHOLE_BYTES_MAX } else { CHUNK_BYTES };
        let start = range.start - range.start % step;
        let end_in_blob = range.end.min(self.bytes).next_multiple_of(step).min(self.bytes);
        start..end_in_blob.max(range.end)
    }

    /// Returns the next byte range to download in order to have all of `range`, or `None` if all of it is already
    /// present.
    pub fn next_download(&self, range: &Range<u64>) -> Option<Range<u64>> {
        let partial = self.partial();
        let is_present = &partial.as_ref()?.is_present;
        let wanted = blocks(range);
        let first_missing = wanted.clone().find(|block| !is_present[*block])?;
        let count_max = (wanted.end - first_missing).min((WHOLE_BYTES_MAX / BLOCK_BYTES) as usize);
        let count = is_present[first_missing..].iter().take(count_max).take_while(|present| !**present).count();
        Some(first_missing as u64 * BLOCK_BYTES..self.bytes.min((first_missing + count) as u64 * BLOCK_BYTES))
    }

    /// Records a verified download. Once all blocks are present, the file gets its final name.
    pub fn add(&self, range: &Range<u64>) -> io::Result<()> {
        let mut partial = self.partial();
        let Some(Partial { is_present, .. }) = &mut *partial else { return Ok(()) };
        is_present[blocks(range)].fill(true);
        if !is_present.contains(&false) {
            fs::rename(self.path.with_extension(PARTIAL), &self.path)?;
            *partial = None;
        }
        Ok(())
    }
}

//! Blobs on the local disk, stored as `ab/<hex digest>`. Files are written to a temporary path, fsynced and then
//! renamed.
//!
//! All methods block.

mod damage;
mod index;
mod parts;
mod pins;
mod prefix;
mod reader;
mod space;
mod verify;

pub use parts::Part;
pub use pins::SWEEP_GRACE;
pub use prefix::Prefix;
pub use reader::BlobFile;

use crate::clock::changed_at;
use forge_event::{Digest, Timestamp};
use forge_log::files::{GrowingFile, private_folder, sync_folder};
use index::{Index, Indexer};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Abandoned uploads are deleted after this long.
const PART_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// A node's blob directory.
#[derive(Debug)]
pub struct BlobDir {
    root: PathBuf,
    /// Uploads in progress. Each has a single writer.
    open: Mutex<BTreeSet<PathBuf>>,
    /// For each upload that a reader is following (see [`Prefix`]), the number of bytes that have arrived, by the
    /// upload's path.
    followed: Mutex<BTreeMap<PathBuf, tokio::sync::watch::Sender<u64>>>,
    /// Recorded blobs with no intact copy on any node.
    lost: Mutex<BTreeSet<Digest>>,
    pins: Mutex<pins::Pins>,
    incidents: Mutex<damage::Incidents>,
    /// The last time that a write failed for lack of disk space.
    refused_at: Mutex<Option<tokio::time::Instant>>,
    /// The subdirectories that this process has created or found, and synced to disk.
    durable_folders: Mutex<BTreeSet<PathBuf>>,
    change_count: AtomicU64,
    scrub_count: AtomicU64,
    /// Replaces syncing in simulations.
    simulated_sync: Option<SimulatedSync>,
}

/// Blocks for as long as a simulated disk takes to store a file.
struct SimulatedSync(Box<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for SimulatedSync {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimulatedSync")
    }
}

/// Why an upload could not be written to the blob directory.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error("checksum mismatch: the uploaded data hashes to {found}")]
    Mismatch { found: Digest },
    #[error("another upload of this blob is in progress")]
    Busy,
    #[error("the upload must resume at byte {at}")]
    Offset { at: u64 },
    #[error("the upload was interrupted")]
    Cut,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl BlobDir {
    /// Opens the directory, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn open(root: PathBuf) -> io::Result<BlobDir> {
        private_folder(&root)?;
        let dir = BlobDir {
            root,
            open: Mutex::default(),
            followed: Mutex::default(),
            lost: Mutex::default(),
            pins: Mutex::default(),
            incidents: Mutex::default(),
            refused_at: Mutex::default(),
            durable_folders: Mutex::default(),
            change_count: AtomicU64::default(),
            scrub_count: AtomicU64::default(),
            simulated_sync: None,
        };
        dir.upload_dir()?;
        Ok(dir)
    }

    /// Calls `wait` instead of syncing each new file, for simulations.
    pub fn simulated(self, wait: impl Fn() + Send + Sync + 'static) -> BlobDir {
        BlobDir { simulated_sync: Some(SimulatedSync(Box::new(wait))), ..self }
    }

    /// Returns a number that grows after a file has been added or removed.
    pub(super) fn change_count(&self) -> u64 {
        self.change_count.load(Ordering::Acquire)
    }

    /// Records that the files have changed, so that the repair and deletion loops compare them with the log again.
    pub(super) fn note_change(&self) {
        self.change_count.fetch_add(1, Ordering::Release);
    }

    /// Returns the directory for partial uploads, recreating it if it has been deleted.
    fn upload_dir(&self) -> io::Result<PathBuf> {
        let incoming = self.root.join("incoming");
        if !incoming.is_dir() {
            // The disk may have failed or been wiped.
            self.note_change();
            private_folder(&self.root)?;
            fs::create_dir_all(&incoming)?;
        }
        Ok(incoming)
    }

    /// Returns a blob's path, whether or not it exists.
    pub fn path(&self, digest: &Digest) -> PathBuf {
        let hex = digest.hex();
        self.root.join(&hex[..2]).join(hex)
    }

    fn index_path(&self, digest: &Digest) -> PathBuf {
        self.path(digest).with_extension("blocks")
    }

    /// Writes a blob's index file. Errors are ignored: the file is only a cache, and is validated whenever it is read.
    fn save_index(&self, index: &Index) {
        let _ = index.save(&self.index_path(&index.digest));
    }

    fn upload_path(&self, owner: &str, digest: &Digest) -> PathBuf {
        self.root.join("incoming").join(format!("{owner}-{}.part", digest.hex()))
    }

    /// Returns a blob's size, or `None` if it is not stored locally.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn bytes(&self, digest: &Digest) -> io::Result<Option<u64>> {
        Ok(if_exists(fs::metadata(self.path(digest)))?.map(|meta| meta.len()))
    }

    /// Returns whether `owner` is currently uploading this blob.
    pub fn is_busy(&self, owner: &str, digest: &Digest) -> bool {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.contains(&self.upload_path(owner, digest))
    }

    /// Returns how many bytes of an upload have been received.
    pub fn uploaded(&self, owner: &str, digest: &Digest) -> u64 {
        fs::metadata(self.upload_path(owner, digest)).map_or(0, |meta| meta.len())
    }

    /// Returns the owner, digest and size of every partial upload that can be listed.
    pub fn partial_uploads(&self) -> Vec<(String, Digest, u64)> {
        let describe = |file: fs::DirEntry| {
            let (owner, digest) = upload_of(&file)?;
            Some((owner, digest, file.metadata().ok()?.len()))
        };
        let Ok(files) = self.upload_dir().and_then(fs::read_dir) else { return Vec::new() };
        files.flatten().filter_map(describe).collect()
    }

    /// Deletes a partial upload unless it is in progress.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn discard_upload(&self, owner: &str, digest: &Digest) -> io::Result<()> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let part = self.upload_path(owner, digest);
        if open.contains(&part) {
            return Ok(());
        }
        self.free_in_place(&open, owner, digest)?;
        if_exists(fs::remove_file(part)).map(drop)
    }

    /// Opens a partial upload, if it exists.
    pub(super) fn open_upload(&self, owner: &str, digest: &Digest) -> io::Result<Option<File>> {
        if_exists(File::open(self.upload_path(owner, digest)))
    }

    /// Starts or resumes an upload. `owner` isolates the uploads of different projects.
    ///
    /// # Errors
    /// [`UploadError::Busy`], [`UploadError::Offset`] if `from` is not where the upload left off, or an I/O error.
    pub fn upload(&self, owner: &str, digest: Digest, from: u64) -> Result<Upload<'_>, UploadError> {
        let path = self.upload_path(owner, &digest);
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if !open.insert(path.clone()) {
            return Err(UploadError::Busy);
        }
        drop(open);

        let lock = UploadLock { dir: self, path: path.clone() };
        self.upload_dir()?;
        let file = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&path)?;
        let uploaded_bytes = file.metadata()?.len();
        if let Some(shared) = self.open_in_place(owner, &digest, uploaded_bytes)? {
            // A part that is written into a file shared with other parts cannot restart, because its bytes would stay
            // in that file without being counted.
            if from != uploaded_bytes {
                return Err(UploadError::Offset { at: uploaded_bytes });
            }
            let shared = GrowingFile::for_blob(shared, self.space().margin_bytes)?;
            return Ok(Upload { digest, path, file: shared, progress: Some(file), indexer: Indexer::default(), lock });
        }
        if from == 0 && uploaded_bytes > 0 {
            // Uploading from byte 0 restarts the upload.
            file.set_len(0)?;
        } else if from != uploaded_bytes {
            return Err(UploadError::Offset { at: uploaded_bytes });
        }
        // Hash the bytes that are already there, which also moves the file's position to its end.
        let indexer = Indexer::of_file(&file)?;
        let file = GrowingFile::for_blob(file, self.space().margin_bytes)?;
        Ok(Upload { digest, path, file, progress: None, indexer, lock })
    }

    /// Stores `parts` as a blob and returns its digest and size.
    ///
    /// # Errors
    /// The first error from `parts` or from the disk.
    #[cfg(test)]
    pub fn store(&self, parts: &mut dyn Iterator<Item = io::Result<Vec<u8>>>) -> io::Result<(Digest, u64)> {
        let mut blob = self.create()?;
        for part in parts {
            blob.append(&part?)?;
        }
        blob.finish()
    }

    /// Starts a blob that this node writes itself.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn create(&self) -> io::Result<NewBlob<'_>> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = self.upload_dir()?.join(format!("own-{}-{number}.tmp", std::process::id()));
        let temp_file = TempFile(path);
        let file = GrowingFile::for_blob(File::create(&temp_file.0)?, self.space().margin_bytes)?;
        Ok(NewBlob { dir: self, temp_file, file, indexer: Indexer::default() })
    }

    /// Makes sure that a folder of blobs exists and survives a power cut.
    fn create_folder(&self, folder: &Path) -> io::Result<()> {
        // That the folder exists is not enough: another thread, or a process that crashed, may not have synced it yet.
        let mut durable_folders = self.durable_folders.lock().unwrap_or_else(PoisonError::into_inner);
        if durable_folders.contains(folder) && folder.is_dir() {
            return Ok(());
        }
        durable_folders.remove(folder);
        fs::create_dir_all(folder)?;
        if self.simulated_sync.is_none() {
            sync_folder(&self.root)?;
        }
        durable_folders.insert(folder.to_owned());
        Ok(())
    }

    /// Makes a finished file durable at its final path.
    fn publish(&self, file: &GrowingFile, from: &Path, index: &Index) -> io::Result<()> {
        let digest = &index.digest;
        let _pin = self.pin(*digest);
        let to = self.path(digest);
        let parent = to.parent().expect("blob paths have a parent");
        match &self.simulated_sync {
            Some(SimulatedSync(wait)) => wait(),
            None => file.sync_all()?,
        }
        self.create_folder(parent)?;
        fs::rename(from, &to)?;
        self.note_change();
        if self.simulated_sync.is_none() {
            sync_folder(parent)?;
        }
        self.save_index(index);
        self.lost().remove(digest);
        // The intact copy supersedes any quarantined one.
        if_exists(fs::remove_file(self.quarantine_path(digest))).map(drop)
    }

    /// Deletes a blob and any quarantined copy.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn remove(&self, digest: &Digest) -> io::Result<()> {
        self.lost().remove(digest);
        if_exists(fs::remove_file(self.index_path(digest)))?;
        if_exists(fs::remove_file(self.path(digest)))?;
        self.note_change();
        if_exists(fs::remove_file(self.quarantine_path(digest))).map(drop)
    }

    /// Lists all blobs with their file ages as of `now`.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn list(&self, now: Timestamp) -> io::Result<Vec<(Digest, Duration)>> {
        let mut found = Vec::new();
        for subdir in fs::read_dir(&self.root)? {
            let subdir = subdir?;
            // Blobs are in folders that are named after the first two hex digits of their digests.
            if subdir.file_name().len() != 2 {
                continue;
            }
            for file in fs::read_dir(subdir.path())? {
                let file = file?;
                let name = file.file_name();
                let digest = name.to_str().and_then(forge_event::digest::unhex::<32>).map(Digest);
                let Some(digest) = digest else { continue };
                found.push((digest, age(&file.metadata()?, now)));
            }
        }
        Ok(found)
    }

    /// Deletes abandoned uploads.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn remove_old_uploads(&self, now: Timestamp) -> io::Result<()> {
        for file in fs::read_dir(self.upload_dir()?)? {
            let file = file?;
            let busy = self.open.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(meta) = if_exists(file.metadata())? else { continue };
            if !busy.contains(&file.path()) && age(&meta, now) > PART_AGE_MAX {
                if let Some((owner, digest)) = upload_of(&file) {
                    self.free_in_place(&busy, &owner, &digest)?;
                }
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }
}

/// Returns the owner and digest of a partial upload's file.
fn upload_of(file: &fs::DirEntry) -> Option<(String, Digest)> {
    let name = file.file_name().into_string().ok()?;
    let (owner, hex) = name.strip_suffix(".part")?.rsplit_once('-')?;
    Some((owner.into(), Digest(forge_event::digest::unhex(hex)?)))
}

/// Maps `NotFound` to `None`.
pub(super) fn if_exists<T>(done: io::Result<T>) -> io::Result<Option<T>> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        done => done.map(Some),
    }
}

/// Returns the time since a file was modified, or zero if the modification time is in the future.
fn age(meta: &fs::Metadata, now: Timestamp) -> Duration {
    Duration::from_millis(now.since(changed_at(meta)).0)
}

/// Deletes a temporary file when dropped.
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        // Fails harmlessly if the file has been renamed.
        let _ = fs::remove_file(&self.0);
    }
}

/// A blob that this node is writing. If dropped, it is deleted.
pub struct NewBlob<'f> {
    dir: &'f BlobDir,
    temp_file: TempFile,
    file: GrowingFile,
    indexer: Indexer,
}

impl NewBlob<'_> {
    /// Returns the number of bytes written so far.
    pub fn bytes(&self) -> u64 {
        self.indexer.bytes()
    }

    /// Writes and hashes the next bytes of the blob.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.indexer.update(bytes);
        self.file.write_all(bytes)
    }

    /// Deletes the file and returns the hash of its contents.
    pub fn discard(self) -> Indexer {
        self.indexer
    }

    /// Publishes the blob and returns its digest and size.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn finish(self) -> io::Result<(Digest, u64)> {
        let bytes = self.bytes();
        let index = self.indexer.finish();
        self.dir.publish(&self.file, &self.temp_file.0, &index)?;
        Ok((index.digest, bytes))
    }
}

/// Exclusive write access to an upload, released on drop.
#[derive(Debug)]
struct UploadLock<'f> {
    dir: &'f BlobDir,
    path: PathBuf,
}

impl Drop for UploadLock<'_> {
    fn drop(&mut self) {
        self.dir.open.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.path);
    }
}

/// An upload in progress. If dropped, it can be resumed later.
#[derive(Debug)]
pub struct Upload<'f> {
    digest: Digest,
    path: PathBuf,
    file: GrowingFile,
    /// If this upload is one part of a blob and is written into a file that all parts share, the placeholder file whose
    /// length counts this part's bytes. The bytes are hashed only after all parts have been joined.
    progress: Option<File>,
    indexer: Indexer,
    lock: UploadLock<'f>,
}

impl Upload<'_> {
    /// Writes and hashes the next bytes of the upload.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        if let Some(progress) = &self.progress {
            return progress.set_len(progress.metadata()?.len() + bytes.len() as u64);
        }
        self.indexer.update(bytes);
        self.lock.dir.announce_prefix(&self.path, self.indexer.bytes());
        Ok(())
    }

    /// Verifies the digest and publishes the blob. On a mismatch, the upload is deleted.
    ///
    /// # Errors
    /// [`UploadError::Mismatch`] or an I/O error.
    pub fn finish(self) -> Result<u64, UploadError> {
        let expected = self.digest;
        self.publish(Some(expected)).map(|(_, bytes)| bytes)
    }

    /// Publishes the blob under its computed digest and returns that digest and its size.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn finish_unnamed(self) -> Result<(Digest, u64), UploadError> {
        self.publish(None)
    }

    /// Publishes the blob and returns its digest and size. If it does not have the `expected` digest, deletes it
    /// instead.
    fn publish(self, expected: Option<Digest>) -> Result<(Digest, u64), UploadError> {
        let bytes = self.indexer.bytes();
        let index = self.indexer.finish();
        let found = index.digest;
        if expected.is_some_and(|expected| expected != found) {
            fs::remove_file(&self.path)?;
            return Err(UploadError::Mismatch { found });
        }
        self.lock.dir.publish(&self.file, &self.path, &index)?;
        Ok((found, bytes))
    }
}

#[cfg(test)]
mod tests;

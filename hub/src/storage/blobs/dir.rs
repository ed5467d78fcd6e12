//! Blobs on the local disk, stored as `ab/<hex digest>`. Files are written to a temporary path, fsynced and then
//! renamed.
//!
//! All methods block.

use crate::clock::changed_at;
use forge_event::{Digest, Timestamp};
use forge_log::files::{GrowingFile, private_folder, sync_folder};
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Abandoned uploads are deleted after this long.
const PART_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Disk space kept free for the log, which rejects writes below 64 MiB.
const DISK_FREE_BYTES_MIN: u64 = 80 << 20;
/// Subdirectory for corrupt files, each named after its expected digest.
const QUARANTINE: &str = "quarantine";

/// A node's blob directory.
#[derive(Debug)]
pub struct BlobDir {
    root: PathBuf,
    /// Uploads in progress. Each has a single writer.
    open: Mutex<BTreeSet<String>>,
    /// Recorded blobs with no intact copy on any reachable node.
    lost: Mutex<BTreeSet<Digest>>,
}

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
        let dir = BlobDir { root, open: Mutex::default(), lost: Mutex::default() };
        dir.upload_dir()?;
        Ok(dir)
    }

    /// Returns the directory for partial uploads, recreating it if it has been deleted.
    fn upload_dir(&self) -> io::Result<PathBuf> {
        let incoming = self.root.join("incoming");
        if !incoming.is_dir() {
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

    pub(super) fn block_hashes_path(&self, digest: &Digest) -> PathBuf {
        self.path(digest).with_extension("blocks")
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

    /// Reads `count` bytes, starting at offset `first`.
    ///
    /// # Errors
    /// `NotFound` if the blob is not stored locally, or `UnexpectedEof` if it is too short.
    pub fn read(&self, digest: &Digest, first: u64, count: usize) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.path(digest))?;
        file.seek(SeekFrom::Start(first))?;
        // Unlike `read_exact`, this does not zero the buffer first.
        let mut buffer = Vec::with_capacity(count);
        file.take(count as u64).read_to_end(&mut buffer)?;
        if buffer.len() == count { Ok(buffer) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Returns how many uploads `owner` has in progress.
    pub fn uploads(&self, owner: &str) -> usize {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let of_owner = self.root.join("incoming").join(format!("{owner}-")).display().to_string();
        open.iter().filter(|name| name.starts_with(&of_owner)).count()
    }

    /// Returns whether `owner` is currently uploading this blob.
    pub fn is_busy(&self, owner: &str, digest: &Digest) -> bool {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.contains(&self.upload_path(owner, digest).display().to_string())
    }

    /// Returns how many bytes of an upload have been received.
    pub fn uploaded(&self, owner: &str, digest: &Digest) -> u64 {
        fs::metadata(self.upload_path(owner, digest)).map_or(0, |meta| meta.len())
    }

    /// Returns the owner, digest and size of every partial upload that can be listed.
    pub fn partial_uploads(&self) -> Vec<(String, Digest, u64)> {
        let describe = |file: fs::DirEntry| {
            let name = file.file_name().into_string().ok()?;
            let (owner, hex) = name.strip_suffix(".part")?.rsplit_once('-')?;
            Some((owner.into(), Digest(forge_event::digest::unhex(hex)?), file.metadata().ok()?.len()))
        };
        self.upload_dir().and_then(fs::read_dir).into_iter().flatten().flatten().filter_map(describe).collect()
    }

    /// Deletes a partial upload unless it is in progress.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn discard_upload(&self, owner: &str, digest: &Digest) -> io::Result<()> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let part = self.upload_path(owner, digest);
        if open.contains(&part.display().to_string()) {
            return Ok(());
        }
        if_exists(fs::remove_file(part)).map(drop)
    }

    /// Starts or resumes an upload. `owner` isolates the uploads of different projects.
    ///
    /// # Errors
    /// [`UploadError::Busy`], [`UploadError::Offset`] if `from` is not where the upload left off, or an I/O error.
    pub fn upload(&self, owner: &str, digest: Digest, from: u64) -> Result<Upload<'_>, UploadError> {
        let path = self.upload_path(owner, &digest);
        let name = path.display().to_string();
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if !open.insert(name.clone()) {
            return Err(UploadError::Busy);
        }
        drop(open);
        let lock = UploadLock { dir: self, name };
        self.upload_dir()?;
        let mut file = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&path)?;
        let at = file.metadata()?.len();
        if from == 0 && at > 0 {
            // Uploading from byte 0 restarts the upload.
            file.set_len(0)?;
        } else if from != at {
            return Err(UploadError::Offset { at });
        }
        let mut hasher = blake3::Hasher::new();
        if from > 0 {
            hasher.update_reader(&mut file)?;
        }
        let file = GrowingFile::leaving(file, DISK_FREE_BYTES_MIN)?;
        Ok(Upload { digest, path, file, hasher, bytes: from, lock })
    }

    /// Stores `parts` as a blob and returns its digest and size.
    ///
    /// # Errors
    /// The first error from `parts` or from the disk.
    pub fn store(&self, parts: &mut dyn Iterator<Item = io::Result<Vec<u8>>>) -> io::Result<(Digest, u64)> {
        static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let number = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let path = self.upload_dir()?.join(format!("own-{}-{number}.tmp", std::process::id()));
        let temp_file = TempFile(path);
        let mut file = GrowingFile::leaving(File::create(&temp_file.0)?, DISK_FREE_BYTES_MIN)?;
        let (mut hasher, mut bytes) = (blake3::Hasher::new(), 0);
        for part in parts {
            let part = part?;
            hasher.update(&part);
            file.write_all(&part)?;
            bytes += part.len() as u64;
        }
        file.sync_all()?;
        let digest = Digest(*hasher.finalize().as_bytes());
        self.publish(&temp_file.0, &digest)?;
        Ok((digest, bytes))
    }

    /// Moves a finished file to its final path.
    fn publish(&self, from: &Path, digest: &Digest) -> io::Result<()> {
        let to = self.path(digest);
        let parent = to.parent().expect("blob paths have a parent");
        fs::create_dir_all(parent)?;
        fs::rename(from, &to)?;
        sync_folder(parent)?;
        sync_folder(&self.root)?;
        self.lost().remove(digest);
        // The intact copy supersedes any quarantined one.
        if_exists(fs::remove_file(self.quarantine_path(digest))).map(drop)
    }

    fn quarantine_path(&self, digest: &Digest) -> PathBuf {
        self.root.join(QUARANTINE).join(digest.hex())
    }

    /// Moves a corrupt blob to quarantine, where it stays until an intact copy arrives or the log no longer references
    /// it.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn quarantine(&self, digest: &Digest) -> io::Result<()> {
        fs::create_dir_all(self.root.join(QUARANTINE))?;
        if_exists(fs::rename(self.path(digest), self.quarantine_path(digest))).map(drop)
    }

    /// Returns the quarantined blobs.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn damaged(&self) -> io::Result<Vec<Digest>> {
        let files = if_exists(fs::read_dir(self.root.join(QUARANTINE)))?;
        let names = files.into_iter().flatten().flatten().filter_map(|file| file.file_name().into_string().ok());
        Ok(names.filter_map(|name| forge_event::digest::unhex::<32>(&name).map(Digest)).collect())
    }

    fn lost(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks a blob as unavailable on every reachable node. Returns `false` if it was already marked.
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

    /// Verifies a blob against its digest. Returns `None` if it is not stored locally.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn is_intact(&self, digest: &Digest) -> io::Result<Option<bool>> {
        let Some(file) = if_exists(File::open(self.path(digest)))? else { return Ok(None) };
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(file)?;
        Ok(Some(hasher.finalize().as_bytes() == &digest.0))
    }

    /// Deletes a blob and any quarantined copy.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn remove(&self, digest: &Digest) -> io::Result<()> {
        self.lost().remove(digest);
        if_exists(fs::remove_file(self.block_hashes_path(digest)))?;
        if_exists(fs::remove_file(self.path(digest)))?;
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
            if !busy.contains(&file.path().display().to_string()) && age(&file.metadata()?, now) > PART_AGE_MAX {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }
}

/// Maps `NotFound` to `None`.
pub(super) fn if_exists<T>(done: io::Result<T>) -> io::Result<Option<T>> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        done => done.map(Some),
    }
}

/// Returns zero if the modification time is in the future.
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

/// Exclusive write access to an upload, released on drop.
#[derive(Debug)]
struct UploadLock<'f> {
    dir: &'f BlobDir,
    name: String,
}

impl Drop for UploadLock<'_> {
    fn drop(&mut self) {
        self.dir.open.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.name);
    }
}

/// An upload in progress. If dropped, it can be resumed later.
#[derive(Debug)]
pub struct Upload<'f> {
    digest: Digest,
    path: PathBuf,
    file: GrowingFile,
    hasher: blake3::Hasher,
    bytes: u64,
    lock: UploadLock<'f>,
}

impl Upload<'_> {
    /// # Errors
    /// Fails on I/O errors.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.file.write_all(bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Verifies the digest and publishes the blob. On a mismatch, the upload is deleted.
    ///
    /// # Errors
    /// [`UploadError::Mismatch`] or an I/O error.
    pub fn finish(self) -> Result<u64, UploadError> {
        let found = Digest(*self.hasher.finalize().as_bytes());
        if found != self.digest {
            fs::remove_file(&self.path)?;
            return Err(UploadError::Mismatch { found });
        }
        self.finish_unnamed().map(|(_, bytes)| bytes)
    }

    /// Publishes the blob under its computed digest and returns that digest and its size.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn finish_unnamed(self) -> Result<(Digest, u64), UploadError> {
        let digest = Digest(*self.hasher.finalize().as_bytes());
        self.file.sync_all()?;
        self.lock.dir.publish(&self.path, &digest)?;
        Ok((digest, self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(name: &str) -> BlobDir {
        let root = std::env::temp_dir().join(format!("forge-blobs-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&root);
        BlobDir::open(root).expect("create temp dir")
    }

    #[test]
    fn interrupted_upload_can_be_resumed() {
        let dir = dir("resume");
        let bytes: Vec<u8> = (0..3_000_000u32).map(|n| (n * 7) as u8).collect();
        let digest = Digest::of(&bytes);
        let mut first = dir.upload("p3", digest, 0).expect("start upload");
        first.append(&bytes[..1_000_001]).expect("append");
        assert!(matches!(dir.upload("p3", digest, 0), Err(UploadError::Busy)), "one writer at a time");
        dir.discard_upload("p3", &digest).expect("disk I/O");
        drop(first);
        let other = Digest::of(b"given up");
        dir.upload("p3", other, 0).and_then(|mut part| Ok(part.append(b"given")?)).expect("append");
        dir.discard_upload("p3", &other).expect("disk I/O");
        assert_eq!(dir.uploaded("p3", &other), 0);
        assert_eq!((dir.uploaded("p3", &digest), dir.uploaded("p4", &digest)), (1_000_001, 0));
        assert!(matches!(dir.upload("p3", digest, 5), Err(UploadError::Offset { at: 1_000_001 })));
        let mut rest = dir.upload("p3", digest, 1_000_001).expect("resume upload");
        rest.append(&bytes[1_000_001..]).expect("append");
        assert_eq!(rest.finish().expect("blob is intact"), 3_000_000);
        let read = dir.read(&digest, 2_999_990, 10).expect("read blob");
        assert_eq!((read.as_slice(), dir.is_intact(&digest).expect("disk I/O")), (&bytes[2_999_990..], Some(true)));
        let _ = fs::remove_dir_all(&dir.root);
    }

    #[test]
    fn deleted_directory_is_recreated() {
        let dir = dir("anew");
        for uploads in [true, false] {
            fs::remove_dir_all(&dir.root).expect("disk I/O");
            let digest = Digest::of(b"bytes");
            if uploads {
                let mut upload = dir.upload("p3", digest, 0).expect("start upload");
                upload.append(b"bytes").expect("append");
                upload.finish().expect("blob is intact");
            } else {
                dir.store(&mut [Ok::<_, io::Error>(b"bytes".to_vec())].into_iter()).expect("store blob");
            }
            assert_eq!(dir.bytes(&digest).expect("disk I/O"), Some(5));
        }
        fs::remove_dir_all(&dir.root).expect("disk I/O");
        dir.remove_old_uploads(Timestamp(0)).expect("recreate directory");
        assert!(dir.list(Timestamp(0)).expect("disk I/O").is_empty());
        let _ = fs::remove_dir_all(&dir.root);
    }

    #[test]
    fn upload_with_checksum_mismatch_is_discarded() {
        let dir = dir("wrong");
        let digest = Digest::of(b"right");
        let mut upload = dir.upload("p3", digest, 0).expect("start upload");
        upload.append(b"wrong").expect("append");
        assert!(matches!(upload.finish(), Err(UploadError::Mismatch { .. })));
        assert_eq!((dir.uploaded("p3", &digest), dir.bytes(&digest).expect("disk I/O")), (0, None));
        let _ = fs::remove_dir_all(&dir.root);
    }

    #[test]
    fn corruption_is_detected_and_repaired() {
        let dir = dir("flip");
        let mut parts = [Ok::<_, io::Error>(b"some ".to_vec()), Ok(b"bytes".to_vec())].into_iter();
        let (digest, bytes) = dir.store(&mut parts).expect("store blob");
        assert_eq!((digest, bytes), (Digest::of(b"some bytes"), 10));
        fs::write(dir.path(&digest), b"some bites").expect("disk I/O");
        assert_eq!(dir.is_intact(&digest).expect("disk I/O"), Some(false));
        assert_eq!(dir.list(Timestamp(0)).expect("disk I/O"), [(digest, Duration::ZERO)]);
        dir.quarantine(&digest).expect("disk I/O");
        assert_eq!(dir.is_intact(&digest).expect("disk I/O"), None);
        assert_eq!(dir.damaged().expect("disk I/O"), [digest]);
        assert_eq!(fs::read(dir.quarantine_path(&digest)).expect("read quarantined file"), b"some bites");
        assert!(dir.mark_lost(digest) && dir.is_lost(&digest));
        dir.store(&mut [Ok::<_, io::Error>(b"some bytes".to_vec())].into_iter()).expect("store blob");
        assert_eq!((dir.is_intact(&digest).expect("disk I/O"), dir.is_lost(&digest)), (Some(true), false));
        assert!(dir.damaged().expect("disk I/O").is_empty(), "the intact copy replaces the quarantined one");
        dir.remove(&digest).expect("disk I/O");
        assert_eq!(dir.is_intact(&digest).expect("disk I/O"), None);
        let _ = fs::remove_dir_all(&dir.root);
    }
}

//! Blobs as local files: `ab/<hex digest>`. A file is written elsewhere, synced, and then renamed.
//!
//! All calls block.

use crate::clock::changed_at;
use forge_event::{Digest, Timestamp};
use forge_log::files::{GrowingFile, private_folder, sync_folder};
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Unfinished uploads are deleted after this time.
const PART_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Free space that blobs leave to the log, which refuses writes below 64 MiB. Units: bytes.
const DISK_FREE_BYTES_MIN: u64 = 80 << 20;
/// Folder for damaged files, named by the digest that they should have.
const QUARANTINE: &str = "quarantine";

/// A node's folder of blobs.
#[derive(Debug)]
pub struct Folder {
    root: PathBuf,
    /// Uploads in progress, each with one writer.
    open: Mutex<BTreeSet<String>>,
    /// Recorded blobs of which no reachable node has an intact copy.
    lost: Mutex<BTreeSet<Digest>>,
}

#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error("the bytes are not those of the digest: they hash to {found}")]
    Mismatch { found: Digest },
    #[error("another upload of it is under way")]
    Busy,
    #[error("the upload stands at byte {at}")]
    Offset { at: u64 },
    #[error("the upload broke off")]
    Cut,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Folder {
    /// Opens the folder; creates it if there is none.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn open(root: PathBuf) -> io::Result<Folder> {
        private_folder(&root)?;
        let folder = Folder { root, open: Mutex::default(), lost: Mutex::default() };
        folder.upload_folder()?;
        Ok(folder)
    }

    /// The folder for unfinished uploads. It is created again if somebody deleted it.
    fn upload_folder(&self) -> io::Result<PathBuf> {
        let incoming = self.root.join("incoming");
        if !incoming.is_dir() {
            private_folder(&self.root)?;
            fs::create_dir_all(&incoming)?;
        }
        Ok(incoming)
    }

    /// The path of a blob, whether it exists or not.
    pub fn path(&self, digest: &Digest) -> PathBuf {
        let hex = digest.hex();
        self.root.join(&hex[..2]).join(hex)
    }

    fn upload_path(&self, owner: &str, digest: &Digest) -> PathBuf {
        self.root.join("incoming").join(format!("{owner}-{}.part", digest.hex()))
    }

    /// Length of a blob; `None` if it is not here. Units: bytes.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn bytes(&self, digest: &Digest) -> io::Result<Option<u64>> {
        Ok(if_exists(fs::metadata(self.path(digest)))?.map(|meta| meta.len()))
    }

    /// Reads from byte `first` until `buffer` is full.
    ///
    /// # Errors
    /// `NotFound` if it is not here, `UnexpectedEof` if it ends before.
    pub fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut file = File::open(self.path(digest))?;
        file.seek(SeekFrom::Start(first))?;
        file.read_exact(buffer)
    }

    /// Number of an owner's uploads in progress.
    pub fn uploads(&self, owner: &str) -> usize {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let of_owner = self.root.join("incoming").join(format!("{owner}-")).display().to_string();
        open.iter().filter(|name| name.starts_with(&of_owner)).count()
    }

    /// Whether an owner is uploading this blob now.
    pub fn is_busy(&self, owner: &str, digest: &Digest) -> bool {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.contains(&self.upload_path(owner, digest).display().to_string())
    }

    /// Bytes of an upload that have arrived. Units: bytes.
    pub fn uploaded(&self, owner: &str, digest: &Digest) -> u64 {
        fs::metadata(self.upload_path(owner, digest)).map_or(0, |meta| meta.len())
    }

    /// Deletes an unfinished upload that is not in progress.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn discard_upload(&self, owner: &str, digest: &Digest) -> io::Result<()> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let part = self.upload_path(owner, digest);
        if open.contains(&part.display().to_string()) {
            return Ok(());
        }
        if_exists(fs::remove_file(part)).map(drop)
    }

    /// Starts or continues an upload. `owner` separates the uploads of different projects.
    ///
    /// # Errors
    /// [`UploadError::Busy`]; [`UploadError::Offset`] if `from` is not where it stopped; or the disk fails.
    pub fn upload(&self, owner: &str, digest: Digest, from: u64) -> Result<Upload<'_>, UploadError> {
        let path = self.upload_path(owner, &digest);
        let name = path.display().to_string();
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if !open.insert(name.clone()) {
            return Err(UploadError::Busy);
        }
        drop(open);
        let lock = UploadLock { folder: self, name };
        self.upload_folder()?;
        let mut file = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&path)?;
        let at = file.metadata()?.len();
        if from == 0 && at > 0 {
            // An upload from byte 0 starts again.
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

    /// Stores bytes as a blob; gives its digest and length.
    ///
    /// # Errors
    /// The first one of `parts`, or of the disk.
    pub fn store(&self, parts: &mut dyn Iterator<Item = io::Result<Vec<u8>>>) -> io::Result<(Digest, u64)> {
        static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let number = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let path = self.upload_folder()?.join(format!("own-{}-{number}.tmp", std::process::id()));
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
        let parent = to.parent().expect("a blob lies in a folder");
        fs::create_dir_all(parent)?;
        fs::rename(from, &to)?;
        sync_folder(parent)?;
        sync_folder(&self.root)?;
        self.lost().remove(digest);
        // A damaged copy is no longer needed.
        if_exists(fs::remove_file(self.quarantine_path(digest))).map(drop)
    }

    fn quarantine_path(&self, digest: &Digest) -> PathBuf {
        self.root.join(QUARANTINE).join(digest.hex())
    }

    /// Moves a damaged blob to the quarantine folder. It stays there until an intact copy arrives or no event names the
    /// blob.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn quarantine(&self, digest: &Digest) -> io::Result<()> {
        fs::create_dir_all(self.root.join(QUARANTINE))?;
        if_exists(fs::rename(self.path(digest), self.quarantine_path(digest))).map(drop)
    }

    /// Blobs of which only a damaged copy is here.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn damaged(&self) -> io::Result<Vec<Digest>> {
        let files = if_exists(fs::read_dir(self.root.join(QUARANTINE)))?;
        let names = files.into_iter().flatten().flatten().filter_map(|file| file.file_name().into_string().ok());
        Ok(names.filter_map(|name| forge_event::digest::unhex::<32>(&name).map(Digest)).collect())
    }

    fn lost(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks a blob that no reachable node has; false if it was marked already.
    pub fn mark_lost(&self, digest: Digest) -> bool {
        self.lost().insert(digest)
    }

    /// Whether a recorded blob must be uploaded again.
    pub fn is_lost(&self, digest: &Digest) -> bool {
        self.lost().contains(digest)
    }

    /// Number of such blobs.
    pub fn lost_count(&self) -> usize {
        self.lost().len()
    }

    /// Reads a whole blob and checks its digest; `None` if it is not here.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn is_whole(&self, digest: &Digest) -> io::Result<Option<bool>> {
        let Some(file) = if_exists(File::open(self.path(digest)))? else { return Ok(None) };
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(file)?;
        Ok(Some(hasher.finalize().as_bytes() == &digest.0))
    }

    /// Deletes a blob and its damaged copy.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove(&self, digest: &Digest) -> io::Result<()> {
        self.lost().remove(digest);
        if_exists(fs::remove_file(self.path(digest)))?;
        if_exists(fs::remove_file(self.quarantine_path(digest))).map(drop)
    }

    /// All blobs, with the ages of their files at time `now`.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn list(&self, now: Timestamp) -> io::Result<Vec<(Digest, Duration)>> {
        let mut found = Vec::new();
        for subfolder in fs::read_dir(&self.root)? {
            let subfolder = subfolder?;
            if subfolder.file_name().len() != 2 {
                continue;
            }
            for file in fs::read_dir(subfolder.path())? {
                let file = file?;
                let name = file.file_name();
                let digest = name.to_str().and_then(forge_event::digest::unhex::<32>).map(Digest);
                let Some(digest) = digest else { continue };
                found.push((digest, age(&file.metadata()?, now)));
            }
        }
        Ok(found)
    }

    /// Deletes old unfinished uploads.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove_old_uploads(&self, now: Timestamp) -> io::Result<()> {
        for file in fs::read_dir(self.upload_folder()?)? {
            let file = file?;
            let busy = self.open.lock().unwrap_or_else(PoisonError::into_inner);
            if !busy.contains(&file.path().display().to_string()) && age(&file.metadata()?, now) > PART_AGE_MAX {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }
}

/// `None` if there is no such file.
pub(super) fn if_exists<T>(done: io::Result<T>) -> io::Result<Option<T>> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        done => done.map(Some),
    }
}

/// Zero if the file's time is after `now`.
fn age(meta: &fs::Metadata, now: Timestamp) -> Duration {
    Duration::from_millis(now.since(changed_at(meta)).0)
}

/// Deletes a temporary file when dropped.
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        // After the file was renamed this fails, which is fine.
        let _ = fs::remove_file(&self.0);
    }
}

/// The right to write an upload; released when dropped.
#[derive(Debug)]
struct UploadLock<'f> {
    folder: &'f Folder,
    name: String,
}

impl Drop for UploadLock<'_> {
    fn drop(&mut self) {
        self.folder.open.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.name);
    }
}

/// An upload in progress. If it is dropped, it can be continued later.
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
    /// If the disk fails.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.file.write_all(bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Checks the digest and makes the upload a blob. If the digest is wrong, the upload is deleted.
    ///
    /// # Errors
    /// [`UploadError::Mismatch`], or the disk fails.
    pub fn finish(self) -> Result<u64, UploadError> {
        let found = Digest(*self.hasher.finalize().as_bytes());
        if found != self.digest {
            fs::remove_file(&self.path)?;
            return Err(UploadError::Mismatch { found });
        }
        self.finish_unnamed().map(|(_, bytes)| bytes)
    }

    /// Makes the upload a blob, whatever its digest is; gives it with the blob's length.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn finish_unnamed(self) -> Result<(Digest, u64), UploadError> {
        let digest = Digest(*self.hasher.finalize().as_bytes());
        self.file.sync_all()?;
        self.lock.folder.publish(&self.path, &digest)?;
        Ok((digest, self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(name: &str) -> Folder {
        let root = std::env::temp_dir().join(format!("forge-blobs-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&root);
        Folder::open(root).expect("a temporary folder")
    }

    #[test]
    fn an_interrupted_upload_can_be_continued() {
        let folder = folder("resume");
        let bytes: Vec<u8> = (0..3_000_000u32).map(|n| (n * 7) as u8).collect();
        let digest = Digest::of(&bytes);
        let mut first = folder.upload("p3", digest, 0).expect("it begins");
        first.append(&bytes[..1_000_001]).expect("it is written");
        assert!(matches!(folder.upload("p3", digest, 0), Err(UploadError::Busy)), "one writer at a time");
        folder.discard_upload("p3", &digest).expect("a disk");
        drop(first);
        let other = Digest::of(b"given up");
        folder.upload("p3", other, 0).and_then(|mut part| Ok(part.append(b"given")?)).expect("it is written");
        folder.discard_upload("p3", &other).expect("a disk");
        assert_eq!(folder.uploaded("p3", &other), 0);
        assert_eq!((folder.uploaded("p3", &digest), folder.uploaded("p4", &digest)), (1_000_001, 0));
        assert!(matches!(folder.upload("p3", digest, 5), Err(UploadError::Offset { at: 1_000_001 })));
        let mut rest = folder.upload("p3", digest, 1_000_001).expect("it goes on");
        rest.append(&bytes[1_000_001..]).expect("it is written");
        assert_eq!(rest.finish().expect("it is whole"), 3_000_000);
        let mut read = vec![0; 10];
        folder.read(&digest, 2_999_990, &mut read).expect("it is here");
        assert_eq!((read.as_slice(), folder.is_whole(&digest).expect("a disk")), (&bytes[2_999_990..], Some(true)));
        let _ = fs::remove_dir_all(&folder.root);
    }

    #[test]
    fn a_deleted_folder_is_created_again() {
        let folder = folder("anew");
        for uploads in [true, false] {
            fs::remove_dir_all(&folder.root).expect("a disk");
            let digest = Digest::of(b"bytes");
            if uploads {
                let mut upload = folder.upload("p3", digest, 0).expect("it begins");
                upload.append(b"bytes").expect("it is written");
                upload.finish().expect("it is whole");
            } else {
                folder.store(&mut [Ok::<_, io::Error>(b"bytes".to_vec())].into_iter()).expect("it is kept");
            }
            assert_eq!(folder.bytes(&digest).expect("a disk"), Some(5));
        }
        fs::remove_dir_all(&folder.root).expect("a disk");
        folder.remove_old_uploads(Timestamp(0)).expect("it is made anew");
        assert!(folder.list(Timestamp(0)).expect("a disk").is_empty());
        let _ = fs::remove_dir_all(&folder.root);
    }

    #[test]
    fn wrong_bytes_are_not_stored() {
        let folder = folder("wrong");
        let digest = Digest::of(b"right");
        let mut upload = folder.upload("p3", digest, 0).expect("it begins");
        upload.append(b"wrong").expect("it is written");
        assert!(matches!(upload.finish(), Err(UploadError::Mismatch { .. })));
        assert_eq!((folder.uploaded("p3", &digest), folder.bytes(&digest).expect("a disk")), (0, None));
        let _ = fs::remove_dir_all(&folder.root);
    }

    #[test]
    fn a_changed_byte_is_detected() {
        let folder = folder("flip");
        let mut parts = [Ok::<_, io::Error>(b"some ".to_vec()), Ok(b"bytes".to_vec())].into_iter();
        let (digest, bytes) = folder.store(&mut parts).expect("it is kept");
        assert_eq!((digest, bytes), (Digest::of(b"some bytes"), 10));
        fs::write(folder.path(&digest), b"some bites").expect("a disk");
        assert_eq!(folder.is_whole(&digest).expect("a disk"), Some(false));
        assert_eq!(folder.list(Timestamp(0)).expect("a disk"), [(digest, Duration::ZERO)]);
        folder.quarantine(&digest).expect("a disk");
        assert_eq!(folder.is_whole(&digest).expect("a disk"), None);
        assert_eq!(folder.damaged().expect("a disk"), [digest]);
        assert_eq!(fs::read(folder.quarantine_path(&digest)).expect("its bytes stay"), b"some bites");
        assert!(folder.mark_lost(digest) && folder.is_lost(&digest));
        folder.store(&mut [Ok::<_, io::Error>(b"some bytes".to_vec())].into_iter()).expect("it is kept");
        assert_eq!((folder.is_whole(&digest).expect("a disk"), folder.is_lost(&digest)), (Some(true), false));
        assert!(folder.damaged().expect("a disk").is_empty(), "a whole copy took its place");
        folder.remove(&digest).expect("a disk");
        assert_eq!(folder.is_whole(&digest).expect("a disk"), None);
        let _ = fs::remove_dir_all(&folder.root);
    }
}

//! Durable file storage for snapshots, segments and marker files.

use crate::shortage::retry_on_shortage;
use rustix::io::Errno;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

/// Suffix of a file that is still being written.
const UNFINISHED: &str = ".tmp";
pub(crate) const RESERVE_FILE: &str = "reserve";
/// Damaged files are moved to this directory.
const QUARANTINE: &str = "quarantine";
/// How many bytes a [`GrowingFile`] writes between checks of the free disk space.
const STEP_BYTES: usize = 512 << 10;
const BLOB_UNSYNCED_BYTES_MAX: usize = 8 * STEP_BYTES;

/// A directory of immutable files, named by relative path. Methods may block.
pub trait Files: Send + Sync + 'static {
    /// Starts a new file, which becomes visible in [`FileWriter::finish`].
    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>>;

    /// Reads `length` bytes at `offset`, or fewer at the end of the file.
    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Vec<u8>>;

    /// Returns a file's size in bytes, or `NotFound`.
    fn length(&self, name: &str) -> io::Result<u64>;

    /// Returns the sorted file names in a directory, or an empty list if it does not exist.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;

    /// Removes a file if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Moves a damaged file aside, if it exists, and keeps it for analysis.
    fn quarantine(&self, name: &str) -> io::Result<()>;

    /// Removes a file's quarantined copies once it has been repaired.
    fn remove_quarantined(&self, name: &str) -> io::Result<()>;

    /// Returns the free disk space in bytes.
    ///
    /// # Errors
    /// `Unsupported` if the file system does not report it.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Grows or shrinks the reserve file to `bytes`. That file holds disk space which can be released when the disk is
    /// full.
    ///
    /// # Errors
    /// [`is_disk_full`] if the reserve does not fit. Any other error means that preallocation is unsupported.
    fn reserve(&self, bytes: u64) -> io::Result<()>;
}

/// A file being written.
pub trait FileWriter: Send {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Commits the file atomically: fsync, rename, then fsync the directory.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// Adapts a [`FileWriter`] to [`Write`], without buffering.
pub(crate) struct AsWrite<'a>(pub &'a mut dyn FileWriter);

impl Write for AsWrite<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads one of the [`Files`] from start to end, without buffering.
pub struct FileReader {
    files: Arc<dyn Files>,
    name: String,
    offset: u64,
}

impl FileReader {
    pub fn new(files: Arc<dyn Files>, name: String) -> FileReader {
        FileReader { files, name, offset: 0 }
    }
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let part = self.files.read_at(&self.name, self.offset, buffer.len())?;
        buffer[..part.len()].copy_from_slice(&part);
        self.offset += part.len() as u64;
        Ok(part.len())
    }
}

/// [`Files`] on the local file system.
pub struct RealFiles {
    root: PathBuf,
}

impl RealFiles {
    /// Returns the storage for the files under `root`. The directory is created on first use.
    pub fn new(root: PathBuf) -> Self {
        RealFiles { root }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }
}

impl Files for RealFiles {
    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>> {
        let path = self.path(name);
        let temporary = self.path(&format!("{name}{UNFINISHED}"));
        make_folder(parent(&path))?;
        let file = GrowingFile::new(retry_on_shortage(|| File::create(&temporary))?);
        Ok(Box::new(RealWriter { file, temporary, path, finished: false }))
    }

    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut file = open(&self.path(name))?;
        file.seek(SeekFrom::Start(offset))?;
        // `length` may far exceed the file's size, so at most 1 MiB is allocated up front.
        let mut bytes = Vec::with_capacity(length.min(1 << 20));
        file.take(length as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn length(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.path(name))?.len())
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let entries = match retry_on_shortage(|| fs::read_dir(self.path(folder))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string()
                && entry.file_type()?.is_file()
                && !name.ends_with(UNFINISHED)
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
            Ok(()) => sync_folder(parent(&path)),
        }
    }

    fn quarantine(&self, name: &str) -> io::Result<()> {
        let folder = self.path(QUARANTINE);
        make_folder(&folder)?;
        // Never overwrite an earlier copy.
        let target = (0..).map(|n| folder.join(format!("{}.{n}", quarantine_name(name)))).find(|path| !path.exists());
        let target = target.ok_or(io::ErrorKind::AlreadyExists)?;
        match fs::rename(self.path(name), target) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
            Ok(()) => sync_folder(&folder).and_then(|()| sync_folder(parent(&self.path(name)))),
        }
    }

    fn remove_quarantined(&self, name: &str) -> io::Result<()> {
        let start = format!("{}.", quarantine_name(name));
        for found in self.list(QUARANTINE)?.iter().filter(|found| found.starts_with(&start)) {
            self.remove(&format!("{QUARANTINE}/{found}"))?;
        }
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        make_folder(&self.root)?;
        let disk = rustix::fs::statvfs(&self.root)?;
        // Some FUSE and network file systems report zero for every field.
        if disk.f_blocks == 0 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        if bytes == 0 {
            return self.remove(RESERVE_FILE);
        }
        make_folder(&self.root)?;
        let reserve = || File::options().create(true).truncate(false).write(true).open(self.path(RESERVE_FILE));
        let file = retry_on_shortage(reserve)?;
        if file.metadata()?.len() > bytes {
            file.set_len(bytes)?;
        } else {
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
        }
        file.sync_all()
    }
}

/// A file's name in the quarantine directory, without the numeric suffix.
fn quarantine_name(name: &str) -> String {
    name.replace('/', "-")
}

fn open(path: &Path) -> io::Result<File> {
    retry_on_shortage(|| File::open(path))
}

fn parent(path: &Path) -> &Path {
    path.parent().expect("file paths have a parent")
}

/// Durably creates a directory and its parents.
fn make_folder(folder: &Path) -> io::Result<()> {
    if folder.as_os_str().is_empty() || folder.is_dir() {
        return Ok(());
    }
    if let Some(above) = folder.parent() {
        make_folder(above)?;
    }
    match fs::create_dir(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    folder.parent().map_or(Ok(()), sync_folder)
}

/// Whether the disk is full or the user's quota is exceeded.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Makes a directory's entries durable. On network and FUSE file systems that do not support this, logs a warning once.
///
/// # Errors
/// On I/O errors.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    static WARNED: Once = Once::new();
    // The parent of a relative path may be empty.
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    let Err(error) = open(folder)?.sync_all() else { return Ok(()) };
    let unsupported = [Errno::INVAL, Errno::OPNOTSUPP, Errno::NOSYS, Errno::BADF];
    if !Errno::from_io_error(&error).is_some_and(|errno| unsupported.contains(&errno)) {
        return Err(error);
    }
    WARNED.call_once(|| {
        tracing::warn!(directory = %folder.display(), %error, "file system does not support directory fsync; new files may be lost on power failure");
    });
    Ok(())
}

/// Replaces a file with a fresh copy of itself. After a failed fsync the kernel may mark pages clean that never
/// reached the disk, so retrying the fsync is not enough.
///
/// # Errors
/// On I/O errors.
pub fn rewrite(path: &Path) -> io::Result<()> {
    let temporary = path.with_extension("copy");
    let mut copy = GrowingFile::new(File::create(&temporary)?);
    io::copy(&mut File::open(path)?, &mut copy)?;
    copy.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_folder(parent(path))
}

/// Creates a directory with mode 0700, or restricts an existing one to its owner.
///
/// # Errors
/// If the directory cannot be created, or belongs to another user. A failure to change permissions is only logged.
pub fn private_folder(folder: &Path) -> io::Result<()> {
    check_owner(folder)?;
    let Ok(metadata) = fs::metadata(folder) else {
        if let Some(above) = folder.parent() {
            fs::create_dir_all(above)?;
        }
        return match DirBuilder::new().mode(0o700).create(folder) {
            // Someone else has just created it, so check its owner and mode after all.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => private_folder(folder),
            made => made,
        };
    };
    let mode = metadata.permissions().mode();
    // Directories with the sticky bit, such as /tmp, are shared on purpose.
    let is_sticky = mode & 0o1000 != 0;
    let is_private = mode & 0o077 == 0;
    if is_private || is_sticky {
        return Ok(());
    }
    match fs::set_permissions(folder, Permissions::from_mode(mode & 0o700)) {
        Ok(()) => {
            tracing::info!(directory = %folder.display(), "restricted the directory to its owner")
        }
        Err(error) => {
            tracing::warn!(directory = %folder.display(), %error, "failed to restrict permissions; other users may be able to read the directory")
        }
    }
    Ok(())
}

/// A file that is synced after every 512 KiB written, or after every 4 MiB if it is a blob.
///
/// Syncing a large file only at the end would stall every fsync of the Raft log behind it. Incremental syncs halve the
/// tail latency of appends.
#[derive(Debug)]
pub struct GrowingFile {
    file: File,
    unsynced: usize,
    /// How many bytes may be written between syncs. A multiple of [`STEP_BYTES`].
    unsynced_max: usize,
    left_bytes_min: u64,
}

impl GrowingFile {
    pub fn new(file: File) -> GrowingFile {
        GrowingFile { file, unsynced: 0, unsynced_max: STEP_BYTES, left_bytes_min: 0 }
    }

    /// Wraps the file of a blob so that writes fail once the disk has less than `left_bytes_min` free.
    ///
    /// # Errors
    /// `StorageFull` if that is already the case.
    pub fn for_blob(file: File, left_bytes_min: u64) -> io::Result<GrowingFile> {
        let file = GrowingFile { file, unsynced: 0, unsynced_max: BLOB_UNSYNCED_BYTES_MAX, left_bytes_min };
        file.check_free_space().map(|()| file)
    }

    /// Fails with `StorageFull` if the disk reports less than `left_bytes_min` of free space.
    fn check_free_space(&self) -> io::Result<()> {
        if self.left_bytes_min == 0 {
            return Ok(());
        }
        // Some file systems report no size (zero blocks). If the free space is unknown, the check passes.
        match rustix::fs::fstatvfs(&self.file) {
            Ok(disk) if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < self.left_bytes_min => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    /// Makes all writes durable.
    ///
    /// # Errors
    /// On I/O errors.
    pub fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for GrowingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Stop at the next multiple of `STEP_BYTES`, so that the checks below cannot be skipped.
        let bytes_left_in_step = STEP_BYTES - self.unsynced % STEP_BYTES;
        let piece = &bytes[..bytes.len().min(bytes_left_in_step)];
        let written = self.file.write(piece)?;
        self.unsynced += written;
        if self.unsynced == self.unsynced_max {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        if self.unsynced.is_multiple_of(STEP_BYTES) {
            self.check_free_space()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct RealWriter {
    file: GrowingFile,
    temporary: PathBuf,
    path: PathBuf,
    finished: bool,
}

impl FileWriter for RealWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.path)?;
        self.finished = true;
        sync_folder(parent(&self.path))
    }
}

impl Drop for RealWriter {
    fn drop(&mut self) {
        if !self.finished {
            // Safe to ignore: temporary files are never listed, and the next attempt overwrites them.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

/// Checks that a path, if it exists, belongs to this user or to root. Whoever owns the path could otherwise choose
/// which keys and hubs this process trusts.
///
/// # Errors
/// [`io::ErrorKind::PermissionDenied`] if it, or the link to it, belongs to another user.
pub fn check_owner(path: &Path) -> io::Result<()> {
    const ROOT: u32 = 0;
    for metadata in [fs::symlink_metadata(path), fs::metadata(path)] {
        let Ok(metadata) = metadata else { continue };
        let owner = std::os::unix::fs::MetadataExt::uid(&metadata);
        if owner != ROOT && owner != rustix::process::geteuid().as_raw() {
            let detail =
                format!("it belongs to another user (UID {owner}); run as that user, or use a directory of your own");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, detail));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_becomes_visible_only_when_finished() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let files = RealFiles::new(folder.path().join("deep/er"));
        let mut writer = files.create("a/one").expect("create");
        writer.write(b"bytes").expect("write");
        assert!(files.list("a").expect("list").is_empty());
        assert!(files.length("a/one").is_err());
        writer.finish().expect("finish");
        assert_eq!(files.list("a").expect("list"), ["one"]);
        assert_eq!(files.read_at("a/one", 2, 99).expect("read"), b"tes");
        files.remove("a/one").expect("remove");
        files.remove("a/one").expect("removing is idempotent");
        assert!(files.list("a").expect("list").is_empty());
        assert!(files.free_bytes().expect("query free space") > 0);
    }

    #[test]
    fn growing_file_keeps_every_byte() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let path = folder.path().join("large");
        let bytes: Vec<u8> = (0..3 * STEP_BYTES + 7).map(|n| (n % 251) as u8).collect();
        let mut file = GrowingFile::new(File::create(&path).expect("create"));
        for part in bytes.chunks(STEP_BYTES / 3 + 1) {
            file.write_all(part).expect("write");
        }
        file.sync_all().expect("sync");
        assert!(fs::read(&path).expect("read") == bytes);
        rewrite(&path).expect("rewrite");
        assert!(fs::read(&path).expect("read") == bytes);
        assert_eq!(fs::read_dir(folder.path()).expect("list").count(), 1);
    }
}

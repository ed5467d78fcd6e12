//! A directory of backups. All methods block.
//!
//! ```text
//! 2026-12-26T15-21-34.120Z/   one backup: its manifest, keys, snapshot, projection and recent log entries
//! objects/ab/ab…              the blobs and archive segments of all backups
//! .incomplete/                a backup that is being taken
//! ```

use super::{MANIFEST_FILE, Manifest, OBJECTS_FILE, Object, Receiver, is_backup_file};
use forge_event::Digest;
use forge_event::digest::unhex;
use forge_log::files::{private_folder, sync_folder};
use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

const OBJECTS_DIR: &str = "objects";
const INCOMPLETE_DIR: &str = ".incomplete";
const LOCK_FILE: &str = ".lock";
/// The file that holds a backup's sequence number, which orders the backups in a directory. Their names cannot order
/// them, because a clock can be wrong. Nor can event indices, because those of a restored cluster run ahead of the
/// original's.
const SEQUENCE_FILE: &str = "sequence";

/// Why a backup could not be received, read or deleted.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot access {path}")]
    File { path: PathBuf, source: io::Error },
    #[error("{0} contains no backup; create one with `forge backup create`")]
    NoBackup(PathBuf),
    #[error("another `forge backup create` is writing to {0}")]
    Busy(PathBuf),
    #[error("{dir} contains backups of another cluster ({cluster:.12}); choose another directory")]
    OtherCluster { dir: PathBuf, cluster: String },
    #[error("{path} is corrupt: {reason}")]
    Corrupt { path: PathBuf, reason: String },
    #[error("the node could not complete the backup: {0}")]
    Node(String),
    #[error("the node's response is incomplete or is not a backup")]
    Malformed,
}

/// Converts an I/O error on `path`.
pub(super) fn cannot_access(path: &Path) -> impl Fn(io::Error) -> BackupError + '_ {
    move |source| BackupError::File { path: path.into(), source }
}

/// Returns the sorted paths in a directory.
fn list(dir: &Path) -> Result<Vec<PathBuf>, BackupError> {
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = paths.map_err(cannot_access(dir))?;
    paths.sort_unstable();
    Ok(paths)
}

/// Returns the sequence number of the backup in `dir`, or 0 if it has none.
fn read_sequence(dir: &Path) -> Result<u64, BackupError> {
    let path = dir.join(SEQUENCE_FILE);
    if !path.exists() {
        return Ok(0);
    }
    let contents = fs::read(&path).map_err(cannot_access(&path))?;
    let sequence = String::from_utf8_lossy(&contents).trim().parse::<u64>();
    let reason = "the file does not contain a number; delete the file to make this backup count as the oldest";
    sequence.map_err(|_| BackupError::Corrupt { path, reason: reason.into() })
}

fn write_sequence(dir: &Path, sequence: u64) -> io::Result<()> {
    let mut file = File::create(dir.join(SEQUENCE_FILE))?;
    writeln!(file, "{sequence}")?;
    file.sync_all()
}

/// Returns the directories of the backups in `root`, oldest first.
fn backups(root: &Path) -> Result<Vec<PathBuf>, BackupError> {
    let mut dirs = list(root)?;
    dirs.retain(|dir| !dir.ends_with(INCOMPLETE_DIR) && dir.join(MANIFEST_FILE).exists());
    let mut numbered = BTreeSet::new();
    for dir in dirs {
        let sequence = read_sequence(&dir)?;
        numbered.insert((sequence, dir));
    }
    Ok(numbered.into_iter().map(|(_, dir)| dir).collect())
}

fn digest_of(path: &Path) -> io::Result<Digest> {
    Ok(Digest(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize().into()))
}

/// Returns the digest that the file of a blob or an archive segment is named after, or `None` for any other name.
fn digest_in_name(path: &Path) -> Option<Digest> {
    path.file_name().and_then(|name| unhex(name.to_str()?)).map(Digest)
}

/// One backup.
#[derive(Debug)]
pub struct Backup {
    pub dir: PathBuf,
    pub manifest: Manifest,
}

impl Backup {
    /// Opens the backup at `path`, or the newest one if `path` is a directory of backups, and checks its own files.
    ///
    /// # Errors
    /// If there is no backup, or one of its files is unreadable or corrupt.
    pub fn open(path: &Path) -> Result<Backup, BackupError> {
        let path = path.canonicalize().map_err(cannot_access(path))?;
        let newest = if path.join(MANIFEST_FILE).exists() { Some(path.clone()) } else { backups(&path)?.pop() };
        let backup = Backup::describe(newest.ok_or(BackupError::NoBackup(path))?)?;
        backup.manifest.files.keys().try_for_each(|name| backup.check_file(name))?;
        Ok(backup)
    }

    /// Reads the manifest of the backup in `dir`, without checking its files.
    fn describe(dir: PathBuf) -> Result<Backup, BackupError> {
        let path = dir.join(MANIFEST_FILE);
        let manifest = serde_json::from_slice(&fs::read(&path).map_err(cannot_access(&path))?);
        Ok(Backup { manifest: manifest.map_err(|e| BackupError::Corrupt { path, reason: e.to_string() })?, dir })
    }

    /// Checks one of the backup's own files against its digest in the manifest.
    fn check_file(&self, name: &str) -> Result<(), BackupError> {
        if !is_backup_file(name) {
            let reason = format!("the manifest lists {name:?}, which is not a file of a backup");
            return Err(BackupError::Corrupt { path: self.dir.join(MANIFEST_FILE), reason });
        }
        let path = self.dir.join(name);
        let found = digest_of(&path).map_err(cannot_access(&path))?.to_string();
        if self.manifest.files.get(name) != Some(&found) {
            return Err(BackupError::Corrupt { path, reason: "checksum mismatch".into() });
        }
        Ok(())
    }

    /// Lists the blobs and archive segments that the backup refers to.
    ///
    /// # Errors
    /// If the list cannot be read.
    pub fn objects(&self) -> Result<impl Iterator<Item = Result<Object, BackupError>> + use<>, BackupError> {
        let path = self.dir.join(OBJECTS_FILE);
        let lines = BufReader::new(File::open(&path).map_err(cannot_access(&path))?).lines();
        Ok(lines.map(move |line| {
            let object = Object::parse(&line.map_err(cannot_access(&path))?);
            object.ok_or_else(|| BackupError::Corrupt {
                path: path.clone(),
                reason: "invalid line in the list of blobs and archive segments".into(),
            })
        }))
    }

    /// Returns the path at which the directory of backups keeps a blob or an archive segment, whether or not the file
    /// exists.
    pub fn object_path(&self, digest: &Digest) -> PathBuf {
        let hex = digest.hex();
        self.dir.with_file_name(OBJECTS_DIR).join(&hex[..2]).join(hex)
    }

    /// Returns whether the file of a blob or an archive segment exists and has the right size.
    pub fn has(&self, object: &Object) -> bool {
        fs::metadata(self.object_path(&object.digest)).is_ok_and(|file| file.len() == object.bytes)
    }

    /// Returns whether the file of a blob or an archive segment can be read and matches its digest.
    pub fn is_intact(&self, object: &Object) -> bool {
        digest_of(&self.object_path(&object.digest)).is_ok_and(|found| found == object.digest)
    }
}

/// A directory of backups, locked for writing.
#[derive(Debug)]
pub struct BackupFolder {
    root: PathBuf,
    _lock: File,
}

impl BackupFolder {
    /// Opens or creates the directory, and restricts it to its owner.
    ///
    /// # Errors
    /// [`BackupError::Busy`], or an I/O error.
    pub fn lock(root: &Path) -> Result<BackupFolder, BackupError> {
        private_folder(root).and_then(|()| private_folder(&root.join(OBJECTS_DIR))).map_err(cannot_access(root))?;
        let path = root.join(LOCK_FILE);
        let lock = File::create(&path).map_err(cannot_access(&path))?;
        match lock.try_lock() {
            Ok(()) => Ok(BackupFolder { root: root.canonicalize().map_err(cannot_access(root))?, _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(BackupError::Busy(root.into())),
            Err(TryLockError::Error(source)) => Err(BackupError::File { path, source }),
        }
    }

    /// Reads all blobs and archive segments in the directory, and returns those that are unreadable or do not match
    /// their digest.
    ///
    /// # Errors
    /// If the objects cannot be listed.
    pub fn corrupt_objects(&self) -> Result<BTreeSet<Digest>, BackupError> {
        let mut corrupt = BTreeSet::new();
        for dir in list(&self.root.join(OBJECTS_DIR))?.into_iter().filter(|dir| dir.is_dir()) {
            for path in list(&dir)? {
                let Some(digest) = digest_in_name(&path) else { continue };
                if digest_of(&path).ok() != Some(digest) {
                    corrupt.insert(digest);
                }
            }
        }
        Ok(corrupt)
    }

    /// Starts to receive a new backup, after deleting any incomplete one.
    ///
    /// # Errors
    /// On I/O errors.
    pub fn receive(&self) -> Result<Receiver, BackupError> {
        self.discard()?;
        let dir = self.root.join(INCOMPLETE_DIR);
        private_folder(&dir).map_err(cannot_access(&dir))?;
        Ok(Receiver::new(dir))
    }

    /// Deletes the incomplete backup, if there is one. The blobs and archive segments that it has downloaded stay for
    /// the next attempt.
    ///
    /// # Errors
    /// On I/O errors.
    pub fn discard(&self) -> Result<(), BackupError> {
        let dir = self.root.join(INCOMPLETE_DIR);
        if dir.exists() { fs::remove_dir_all(&dir).map_err(cannot_access(&dir)) } else { Ok(()) }
    }

    /// Checks a received backup. Next, download the blobs and archive segments that it refers to, and then
    /// [publish](BackupFolder::publish) it.
    ///
    /// # Errors
    /// If it is truncated or corrupt, or the directory belongs to another cluster.
    pub fn check(&self, receiver: Receiver) -> Result<Backup, BackupError> {
        if !receiver.is_complete {
            return Err(BackupError::Malformed);
        }
        let backup = Backup::open(&receiver.dir)?;
        let mut earlier = backups(&self.root)?.into_iter().rev().filter_map(|dir| Backup::describe(dir).ok());
        match earlier.next().map(|earlier| earlier.manifest.cluster) {
            Some(cluster) if cluster != backup.manifest.cluster => {
                Err(BackupError::OtherCluster { dir: self.root.clone(), cluster })
            }
            _ => Ok(backup),
        }
    }

    /// Makes a backup durable, and gives it its final name.
    ///
    /// # Errors
    /// On I/O errors.
    pub fn publish(&self, backup: Backup) -> Result<Backup, BackupError> {
        let previous = match backups(&self.root)?.last() {
            Some(dir) => read_sequence(dir)?,
            None => 0,
        };
        write_sequence(&backup.dir, previous.saturating_add(1)).map_err(cannot_access(&backup.dir))?;
        let objects = self.root.join(OBJECTS_DIR);
        for dir in list(&objects)?.iter().chain([&objects, &backup.dir]) {
            sync_folder(dir).map_err(cannot_access(dir))?;
        }
        let dir = self.root.join(backup.manifest.time.replace([':', '/'], "-"));
        fs::rename(&backup.dir, &dir).map_err(cannot_access(&dir))?;
        sync_folder(&self.root).map_err(cannot_access(&dir))?;
        Ok(Backup { dir, ..backup })
    }

    /// Deletes all backups except `newest` and the `count - 1` latest others, and then the blobs and archive segments
    /// that none of the remaining backups needs. Returns the number of backups deleted.
    ///
    /// # Errors
    /// On I/O errors, or if a backup that is to be kept is corrupt. Nothing has been deleted in the latter case.
    pub fn keep(&self, newest: &Backup, count: usize) -> Result<usize, BackupError> {
        let mut expired = backups(&self.root)?;
        expired.retain(|dir| *dir != newest.dir);
        // The list is oldest first, so the backups to keep are split off its end.
        let kept = expired.split_off(expired.len().saturating_sub(count.saturating_sub(1)));
        let mut needed = BTreeSet::new();
        for dir in kept.into_iter().chain([newest.dir.clone()]) {
            let backup = Backup::describe(dir)?;
            backup.check_file(OBJECTS_FILE)?;
            for object in backup.objects()? {
                needed.insert(object?.digest);
            }
        }

        for dir in &expired {
            // Rename the backup before deleting it, so that an interruption does not leave half a backup.
            fs::rename(dir, self.root.join(INCOMPLETE_DIR)).map_err(cannot_access(dir))?;
            self.discard()?;
        }

        for dir in list(&self.root.join(OBJECTS_DIR))?.into_iter().filter(|dir| dir.is_dir()) {
            for path in list(&dir)? {
                let digest = digest_in_name(&path);
                let is_partial = path.extension().is_some_and(|extension| extension == "part");
                if is_partial || digest.is_some_and(|digest| !needed.contains(&digest)) {
                    fs::remove_file(&path).map_err(cannot_access(&path))?;
                }
            }
        }
        Ok(expired.len())
    }
}

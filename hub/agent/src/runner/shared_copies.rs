//! Keeps one copy of each read-only input on the agent's disk, which is mounted or linked into the working directory of
//! every task that needs it.
//!
//! Inputs are shared in units of one top-level file or folder, of the folder in which tasks run or of a folder above
//! it. Two jobs with different scripts can therefore still share a folder of data.

use super::input_space::{InputSpace, Reservation};
use super::scratch::{remove_tree, unwritable};
use super::staging::Permission;
use super::{SharedInputs, parents, staging};
use crate::blobs::{BlobHost, ShardBlobs};
use forge_event::Digest;
use forge_kernels::host::Stop;
use forge_spec::encoding::encode;
use forge_tasks::command::{EntryKind, InputFile};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, TryLockError, Weak};
use std::time::Duration;
use tempfile::TempDir;

/// How often a task checks whether another task has finished writing the shared copy of an input that both need.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The shared copies of read-only inputs that the tasks on this agent are currently using.
#[derive(Debug, Default)]
pub(super) struct CopyIndex {
    /// The private folder that has all copies.
    folder: Weak<TempDir>,
    by_key: BTreeMap<Digest, Weak<SharedCopy>>,
}

/// The copy of one read-only input file or folder, which is shared by all tasks that need it. It is deleted when the
/// last task's workspace drops it.
#[derive(Debug)]
struct SharedCopy {
    /// The absolute path of the file or folder.
    root: PathBuf,
    /// The relative path that the file or folder has among a task's inputs.
    unit: String,
    is_complete: AtomicBool,
    /// Held by the task that is writing the copy.
    writer: Mutex<()>,
    _reservation: Reservation,
    _folder: Arc<TempDir>,
}

/// The shared copies of read-only inputs that one task's workspace uses, keyed by their paths in its working directory.
#[derive(Debug, Default)]
pub(super) struct SharedCopies(BTreeMap<String, Arc<SharedCopy>>);

impl SharedCopies {
    /// Returns the shared copies of the read-only `inputs`. Any that no other task is using yet are downloaded and
    /// written below `folder`.
    ///
    /// # Errors
    /// Fails if an input does not fit into `space`, or cannot be downloaded or written.
    pub fn of(
        inputs: SharedInputs<'_>,
        folder: &Path,
        has_write_bit: bool,
        space: &InputSpace,
        host: &mut dyn BlobHost,
    ) -> Result<SharedCopies, Stop> {
        let mut groups = BTreeMap::<&str, Vec<&InputFile>>::new();
        let leads_to_tasks = |folder: &&str| parents(inputs.prefix).any(|parent| parent == *folder);
        for input in inputs.files {
            let unit = parents(input.path()).find(|folder| !leads_to_tasks(folder)).unwrap_or(input.path());
            groups.entry(unit).or_default().push(input);
        }
        // The key includes the project, because a task can lock a shared file and so disturb other projects' tasks. It
        // also includes where the contents are stored, because a client can state a digest without having the file.
        let project = host.shard_blobs().map(ShardBlobs::project);
        let mut copies = BTreeMap::new();
        let mut missing = Vec::new();
        let mut index = space.copies.lock().unwrap_or_else(PoisonError::into_inner);
        index.by_key.retain(|_, copy| copy.strong_count() > 0);
        for (name, files) in groups {
            let key = Digest::of(&encode(&(project, name, &files)));
            let copy = index.find_or_add(key, name, &files, folder, space)?;
            if !copy.is_complete() {
                missing.push((copy.clone(), files));
            }
            copies.insert(name.to_owned(), copy);
        }
        drop(index);

        staging::fetch(missing.iter().flat_map(|(_, files)| files).map(|file| &file.entry), host)?;
        for (copy, files) in missing {
            copy.complete(&files, has_write_bit, host)?;
        }
        Ok(SharedCopies(copies))
    }

    /// Returns where the copy of the input at `path` is, if it is shared.
    pub fn locate(&self, path: &str) -> Option<PathBuf> {
        Some(parents(path).chain([path]).find_map(|unit| self.0.get(unit))?.locate(path))
    }
}

impl CopyIndex {
    /// Returns the shared copy of an input with this key, or registers a new one. A new copy has its disk space
    /// reserved, but its files are not written yet.
    fn find_or_add(
        &mut self,
        key: Digest,
        unit: &str,
        files: &[&InputFile],
        parent: &Path,
        space: &InputSpace,
    ) -> Result<Arc<SharedCopy>, Stop> {
        let folder = self.folder(parent)?;
        if let Some(copy) = self.by_key.get(&key).and_then(Weak::upgrade) {
            return Ok(copy);
        }
        let copy = Arc::new(SharedCopy {
            // The name is random, because the removal of an earlier copy with this key may not have finished.
            root: folder.path().join(rand::random::<u128>().to_string()),
            unit: unit.into(),
            is_complete: AtomicBool::new(false),
            writer: Mutex::default(),
            _reservation: space.reserve(files.iter().copied())?,
            _folder: folder,
        });
        self.by_key.insert(key, Arc::downgrade(&copy));
        Ok(copy)
    }

    /// Returns the folder that holds all shared copies. If no copy is in use, or the folder has been deleted, this
    /// creates a new folder in `parent` and clears the index.
    fn folder(&mut self, parent: &Path) -> Result<Arc<TempDir>, Stop> {
        if let Some(folder) = self.folder.upgrade()
            && folder.path().exists()
        {
            return Ok(folder);
        }
        let mut builder = tempfile::Builder::new();
        builder.prefix("inputs-").permissions(Permissions::from_mode(0o700));
        let folder = Arc::new(builder.tempdir_in(parent).map_err(unwritable)?);
        *self = CopyIndex { folder: Arc::downgrade(&folder), by_key: BTreeMap::new() };
        Ok(folder)
    }
}

impl SharedCopy {
    fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

    fn locate(&self, path: &str) -> PathBuf {
        match path[self.unit.len()..].strip_prefix('/') {
            Some(inner) => self.root.join(inner),
            None => self.root.clone(),
        }
    }

    /// Makes sure that the files of this shared copy have been written. If another task is writing them, this waits,
    /// and writes them itself if that task fails.
    fn complete(&self, files: &[&InputFile], has_write_bit: bool, host: &mut dyn BlobHost) -> Result<(), Stop> {
        let _writer = loop {
            match self.writer.try_lock() {
                Err(TryLockError::WouldBlock) => host.progress(0, 1)?,
                locked => break locked,
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        if !self.is_complete() {
            remove_tree(&self.root);
            self.write(files, has_write_bit, host)?;
            self.is_complete.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn write(&self, files: &[&InputFile], has_write_bit: bool, host: &mut dyn BlobHost) -> Result<(), Stop> {
        // All folders come first, so that no path can lead through one of the job's links.
        let empty_folders = files.iter().filter(|file| file.entry.kind == EntryKind::Folder).map(|file| file.path());
        let folders = files.iter().flat_map(|file| parents(file.path())).chain(empty_folders);
        for folder in BTreeSet::from_iter(folders.filter(|folder| folder.len() >= self.unit.len())) {
            let folder = self.locate(folder);
            fs::create_dir(&folder).map_err(unwritable)?;
            fs::set_permissions(&folder, Permissions::from_mode(0o755)).map_err(unwritable)?;
        }
        for file in files {
            // This only checks for cancellation.
            host.progress(0, 1)?;
            let path = self.locate(file.path());
            match &file.entry.kind {
                EntryKind::Folder => {}
                EntryKind::Link { target } => symlink(target, path).map_err(unwritable)?,
                EntryKind::File { .. } => drop(staging::copy(&file.entry, &path, has_write_bit, host)?),
                EntryKind::Placeholder { bytes } => {
                    staging::create_placeholder(&file.entry, *bytes, &path, Permission::ReadOnly)
                        .map_err(unwritable)?;
                }
            }
        }
        Ok(())
    }
}

impl Drop for SharedCopy {
    fn drop(&mut self) {
        remove_tree(&self.root);
    }
}

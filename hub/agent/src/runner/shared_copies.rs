//! The agent's only copy of each read-only input, which workspaces mount or link.
//!
//! The unit is an entry of the folder in which tasks run, or of one above it, so that jobs with different scripts can
//! share a data set.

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

/// How often a task looks whether another has finished a copy.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The copies that an agent's workspaces are using.
#[derive(Debug, Default)]
pub(super) struct CopyIndex {
    /// The private folder that has all copies.
    folder: Weak<TempDir>,
    by_key: BTreeMap<Digest, Weak<SharedCopy>>,
}

/// One file or folder. It is removed when the last workspace drops it.
#[derive(Debug)]
struct SharedCopy {
    /// The absolute path of the file or folder.
    root: PathBuf,
    /// The path of the file or folder among the inputs.
    unit: String,
    is_complete: AtomicBool,
    /// Held by the task that is writing the copy.
    writer: Mutex<()>,
    _reservation: Reservation,
    _folder: Arc<TempDir>,
}

/// The copies that one workspace holds, by their paths in its working directory.
#[derive(Debug, Default)]
pub(super) struct SharedCopies(BTreeMap<String, Arc<SharedCopy>>);

impl SharedCopies {
    /// Returns the copies of `inputs`, and creates those below `folder` that no other workspace has.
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
        // A task can lock a shared file, so projects share none. The key also says where the contents are stored,
        // because a client can claim a digest without having the file.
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
    /// Returns the copy with this key. A new one has its disk space, but no files yet.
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

    /// Returns the folder of the copies, and starts afresh if none is in use or the agent's owner has deleted them.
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

    /// Writes the copy, or waits for the task that is doing so. If that one fails, this one takes over.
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

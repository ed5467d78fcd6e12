//! The read-only inputs of a workspace. They are mounts of the agent's [`SharedCopies`] or, without namespaces, hard
//! links to those copies. A workspace gets its own copies only if the sandbox cannot stop a task from changing them.

use super::{SharedInputs, Workspace, is_root, parents, protects_inputs};
use crate::blobs::BlobHost;
use crate::runner::request::Isolation;
use crate::runner::scratch::unwritable;
use crate::runner::shared_copies::SharedCopies;
use crate::runner::staging;
use crate::runner::tree::{self, Identity};
use forge_kernels::host::Stop;
use forge_tasks::command::{EntryKind, InputFile};
use rustix::fs::{CWD, FileType, Mode, fchmod, fstat};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

impl Workspace {
    /// Downloads the inputs that all tasks share, and creates them or their mount points.
    pub(super) fn stage_read_only(&mut self, inputs: SharedInputs<'_>, host: &mut dyn BlobHost) -> Result<(), Stop> {
        let isolation = self.profile.isolation;
        if protects_inputs(isolation) {
            let folder = self.path.parent().expect("a scratch directory is inside a folder");
            let has_write_bit = is_root() || isolation.has_namespaces();
            self.shared_copies = SharedCopies::of(inputs, folder, has_write_bit, &self.space, host)?;
        } else {
            staging::fetch(inputs.files.iter().map(|file| &file.entry), host)?;
        }
        let is_writable = |folder: &str| inputs.writable_folders.contains(folder);
        let mut mounted_folders = BTreeSet::new();
        for file in inputs.files {
            if isolation.has_namespaces()
                && let Some(folder) = parents(file.path()).find(|folder| !is_writable(folder))
            {
                mounted_folders.insert(folder);
            } else {
                self.stage(file, Some(inputs.writable_folders), host)?;
            }
        }
        for folder in mounted_folders {
            self.create_folders(parents(folder).chain([folder]), is_writable).map_err(unwritable)?;
        }
        Ok(())
    }

    /// Makes the staged folders read-only. Returns the files and folders that the runner has to mount, with their copies.
    pub(super) fn seal(&mut self, inputs: SharedInputs<'_>) -> io::Result<Vec<(String, OsString)>> {
        let isolation = self.profile.isolation;
        let is_sealed = |path: &&str| !inputs.writable_folders.contains(*path);
        let paths = || inputs.files.iter().map(InputFile::path);
        if !isolation.has_namespaces() {
            self.set_modes(inputs, self.sealed_mode())?;
        }

        let outermost = BTreeSet::from_iter(paths().filter_map(|path| parents(path).chain([path]).find(is_sealed)));
        let mut mounts = Vec::new();
        for path in outermost {
            let (kind, identity) = tree::inspect(&self.work, path)?;
            self.sealed_inputs.insert(path.into(), identity);
            // A symbolic link gets no read-only mount, because mounting would follow it and expose its target.
            // Nor does a placeholder, so that a program can write its log over one.
            let position = inputs.files.binary_search_by_key(&path, InputFile::path);
            if kind == FileType::Symlink || position.is_ok_and(|at| inputs.files[at].entry.is_placeholder()) {
                continue;
            }
            self.profile.input_inodes.insert(identity.inode);
            if isolation.has_namespaces() {
                let mut copy =
                    self.shared_copies.locate(path).expect("with namespaces, every read-only input is shared");
                if kind == FileType::Directory {
                    copy = self.own_view(&copy, mounts.len()).unwrap_or(copy);
                }
                self.mounted_inputs.insert(identity.inode, copy.clone());
                mounts.push((path.to_owned(), copy.into_os_string()));
            }
        }
        Ok(mounts)
    }

    /// Opens the folder that a task sees at a path in its working directory. No link is followed.
    ///
    /// # Errors
    /// Fails if there is no such folder.
    pub fn open_folder(&self, path: &str) -> io::Result<OwnedFd> {
        let mut folder = self.work.try_clone()?;
        for name in path.split_terminator('/') {
            folder = self.behind_mount(tree::open_folder(&folder, name)?)?;
        }
        Ok(folder)
    }

    /// Returns what tasks see in place of a folder. Outside the sandbox, a mounted input is only an empty mount point.
    pub(super) fn behind_mount(&self, folder: OwnedFd) -> io::Result<OwnedFd> {
        match self.mounted_inputs.get(&fstat(&folder)?.st_ino) {
            Some(copy) => tree::open_folder(CWD, copy),
            None => Ok(folder),
        }
    }

    /// Returns the permission bits for read-only input folders.
    ///
    /// The write bit is removed only if nothing else, such as a read-only mount or a different owner, protects the
    /// inputs. Otherwise it is kept, because any copy or archive that a task makes of an input would inherit the
    /// missing bit.
    pub(super) fn sealed_mode(&self) -> Mode {
        let isolation = self.profile.isolation;
        let keeps_write_bit = is_root() || isolation.has_namespaces() || isolation == Isolation::Container;
        Mode::from_raw_mode(if keeps_write_bit { 0o755 } else { 0o555 })
    }

    /// Sets the mode of the read-only folders among these inputs, as far as they exist.
    pub(super) fn set_modes(&self, inputs: SharedInputs<'_>, mode: Mode) -> io::Result<()> {
        let empty = inputs.files.iter().filter(|file| file.entry.kind == EntryKind::Folder).map(InputFile::path);
        let folders = inputs.files.iter().flat_map(|file| parents(file.path())).chain(empty);
        for folder in BTreeSet::from_iter(folders.filter(|folder| !inputs.writable_folders.contains(*folder))) {
            match self.open_folder(folder) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                opened => fchmod(opened?, mode)?,
            }
        }
        Ok(())
    }

    /// Like [`Workspace::open_folder`], for a regular file.
    ///
    /// # Errors
    /// Fails if there is no such file.
    pub fn open_file(&self, path: &str) -> io::Result<File> {
        let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
        let file = tree::open_file(self.open_folder(folders)?.as_fd(), name)?;
        let inode = file.metadata()?.ino();
        match self.mounted_inputs.get(&inode) {
            Some(copy) => File::open(copy),
            None => Ok(file),
        }
    }

    /// Whether the entry at `path` is a read-only input that the task has not replaced.
    pub fn is_input(&self, path: &str, identity: Identity) -> bool {
        let Some(staged) = self.sealed_inputs.get(path).or(self.own_inputs.get(path)) else { return false };
        if *staged == identity {
            return true;
        }
        // A hard link is still the input after another task has changed its modification time.
        let copy = self.shared_copies.locate(path).and_then(|copy| copy.symlink_metadata().ok());
        copy.is_some_and(|copy| copy.ino() == identity.inode)
    }
}

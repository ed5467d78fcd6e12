//! Operations on a directory tree that a task has built.
//!
//! Nothing here follows a symbolic link at any component, even if the tree changes meanwhile, and nothing recurses as
//! deep as a task can nest directories.

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, chmodat, fchmod, fstat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The mode of the folders in which tasks start.
pub(super) const FOLDER_MODE: Mode = Mode::from_raw_mode(0o755);
const READ: OFlags = OFlags::RDONLY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Opens the directory `name` in `parent`.
pub fn open_folder(parent: impl AsFd, name: impl AsRef<Path>) -> io::Result<OwnedFd> {
    Ok(openat(parent, name.as_ref(), READ | OFlags::DIRECTORY, Mode::empty())?)
}

/// Like [`open_folder`], but also undoes any change that a task made to the directory's permissions.
fn reclaim_folder(parent: BorrowedFd<'_>, name: &Path) -> io::Result<OwnedFd> {
    let folder = match open_folder(parent, name) {
        // `chmodat` follows links, which is safe: root never gets here, and any other agent has the same user as its
        // tasks.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            chmodat(parent, name, FOLDER_MODE, AtFlags::empty())?;
            open_folder(parent, name)?
        }
        opened => opened?,
    };
    if Mode::from_raw_mode(fstat(&folder)?.st_mode) != FOLDER_MODE {
        fchmod(&folder, FOLDER_MODE)?;
    }
    Ok(folder)
}

/// Opens the directory at `path` below `root`, without following symbolic links. The components of `path` are separated
/// by `/` and must not be `..`. An empty path opens `root` itself.
pub fn open_folders(root: BorrowedFd<'_>, path: &str) -> io::Result<OwnedFd> {
    path.split_terminator('/').try_fold(root.try_clone_to_owned()?, open_folder)
}

/// Opens the regular file at a relative path; see [`open_folders`].
pub fn open_file(root: BorrowedFd<'_>, path: &str) -> io::Result<File> {
    let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
    let folder = open_folders(root, folders)?;
    // Without `NONBLOCK`, opening a FIFO would block forever.
    let file = File::from(openat(folder, name, READ | OFlags::NONBLOCK, Mode::empty())?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("not a regular file")) }
}

/// Lists the names in a directory.
pub fn names(folder: impl AsFd) -> io::Result<impl Iterator<Item = io::Result<OsString>>> {
    let names = Dir::read_from(folder)?.map(|entry| Ok(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned()));
    Ok(names.filter(|name: &io::Result<OsString>| !name.as_ref().is_ok_and(|name| name == "." || name == "..")))
}

/// Identifies one version of a directory entry, to detect a write or a replacement even if the inode number is reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    pub inode: u64,
    /// The modification time and the size of anything but a directory.
    version: Option<(i64, u64, i64)>,
}

/// Returns the type and the identity of an entry.
pub fn inspect(folder: impl AsFd, name: impl AsRef<Path>) -> io::Result<(FileType, Identity)> {
    let stat = statat(folder, name.as_ref(), AtFlags::SYMLINK_NOFOLLOW)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    let version = match kind {
        FileType::Directory => None,
        _ => Some((stat.st_mtime, stat.st_mtime_nsec as _, stat.st_size)),
    };
    Ok((kind, Identity { inode: stat.st_ino, version }))
}

/// Removes an entry with everything beneath it, if it exists.
pub fn remove(parent: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
    let unlink = |folder: BorrowedFd<'_>, name: &Path| {
        matches!(unlinkat(folder, name, AtFlags::empty()), Ok(()) | Err(Errno::NOENT))
    };
    if unlink(parent, name) {
        return Ok(());
    }
    let top = reclaim_folder(parent, name)?;
    // A task can nest directories deeply enough to overflow the stack, so do not recurse. Each round removes the
    // entries of `top`, after moving their subdirectories up into `top` for the next round.
    let mut has_moved = true;
    while has_moved {
        has_moved = false;
        for name in names(&top)? {
            let name = name?;
            if unlink(top.as_fd(), name.as_ref()) {
                continue;
            }
            let folder = reclaim_folder(top.as_fd(), name.as_ref())?;
            for inner in names(&folder)? {
                let inner = inner?;
                if !unlink(folder.as_fd(), inner.as_ref()) {
                    reclaim_folder(folder.as_fd(), inner.as_ref())?;
                    renameat(&folder, &inner, &top, rand::random::<u128>().to_string())?;
                    has_moved = true;
                }
            }
            unlinkat(&top, &name, AtFlags::REMOVEDIR)?;
        }
    }
    Ok(unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

/// Like [`remove`], for a relative path; see [`open_folders`].
pub fn remove_path(root: BorrowedFd<'_>, path: &str) -> io::Result<()> {
    let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
    match open_folders(root, folders) {
        Ok(folder) => remove(folder.as_fd(), name.as_ref()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The state of a file or directory before any task ran.
#[derive(Debug)]
pub struct Snapshot {
    identity: Identity,
    /// `None` for files, and for directories that tasks cannot change.
    entries: Option<BTreeMap<OsString, Snapshot>>,
}

impl Snapshot {
    /// Records an entry and everything beneath it, except the contents of the `read_only` inodes.
    pub fn take(parent: BorrowedFd<'_>, name: &Path, read_only: &BTreeSet<u64>) -> io::Result<Snapshot> {
        let (kind, identity) = inspect(parent, name)?;
        if kind != FileType::Directory || read_only.contains(&identity.inode) {
            return Ok(Snapshot { identity, entries: None });
        }
        let folder = open_folder(parent, name)?;
        let mut entries = BTreeMap::new();
        for name in names(&folder)? {
            let name = name?;
            let entry = Snapshot::take(folder.as_fd(), name.as_ref(), read_only)?;
            entries.insert(name, entry);
        }
        Ok(Snapshot { identity, entries: Some(entries) })
    }

    /// Returns whether the snapshot has anything but a folder at a relative path.
    pub fn has_file(&self, path: &str) -> bool {
        let found = path.split('/').try_fold(self, |folder, name| folder.entries.as_ref()?.get(OsStr::new(name)));
        found.is_some_and(|entry| entry.entries.is_none())
    }

    /// Removes everything that was added since the snapshot. Fails if anything was removed or replaced.
    pub fn restore(&self, parent: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
        let (_, identity) = inspect(parent, name)?;
        if identity != self.identity {
            return Err(io::Error::other(format!("`{}` was replaced", name.display())));
        }
        let Some(entries) = &self.entries else { return Ok(()) };
        // This runs after every task, so it avoids `names`, which would open each directory a second time.
        let mut folder = Dir::new(reclaim_folder(parent, name)?)?;
        while let Some(entry) = folder.read().transpose()? {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." && !entries.contains_key(name) {
                remove(folder.fd()?, name.as_ref())?;
            }
        }
        entries.iter().try_for_each(|(name, entry)| entry.restore(folder.fd()?, name.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, mkdirat};

    #[test]
    fn a_tree_deeper_than_any_path_is_removed() {
        let base = tempfile::tempdir().expect("create a directory");
        let mut folder = open_folder(CWD, base.path()).expect("open the directory");
        let name = "deep".repeat(25);
        for _ in 0..100 {
            mkdirat(&folder, &name, FOLDER_MODE).expect("create a directory");
            let parent = folder;
            folder = open_folder(&parent, &name).expect("open the directory");
        }
        fchmod(&folder, Mode::empty()).expect("lock the directory");
        remove(CWD, &base.path().join(name)).expect("remove the tree");
        assert_eq!(std::fs::read_dir(base.path()).expect("list the directory").count(), 0);
    }
}

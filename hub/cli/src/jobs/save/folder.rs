//! A local folder that files with untrusted names can be written to.
//!
//! Every step below the folder is relative to an open directory and refuses symbolic links, so neither a name nor a
//! link, even one that appears meanwhile, leads outside.

use forge_api::saving::{BACKUP_FOLDER, parents};
use forge_api::tree::FileEntry;
use forge_tasks::command::check_path;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// The mode of new folders and executable files, before the umask is applied.
const MODE_ALL: Mode = Mode::from_raw_mode(0o777);
const MODE_PLAIN: Mode = Mode::from_raw_mode(0o666);
const NEW_FILE: OFlags = OFlags::RDWR.union(OFlags::CREATE).union(OFlags::EXCL).union(OFlags::CLOEXEC);
/// The files that keep the backup folder out of uploads and out of Git. The tag lacks the standard signature, so that
/// backup programs do not skip the folder.
const BACKUP_MARKERS: [(&str, &str); 2] = [("CACHEDIR.TAG", ""), (".gitignore", "*\n")];

/// What to do if something else already has the name of what is being saved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnConflict {
    Replace,
    Fail,
}

impl OnConflict {
    pub fn replace_if(may_replace: bool) -> OnConflict {
        if may_replace { OnConflict::Replace } else { OnConflict::Fail }
    }
}

pub struct Folder(OwnedFd);

/// A file that has a temporary name until it is committed, and is removed otherwise.
pub struct Staged {
    pub file: File,
    /// Whether only the owner may have access, even if the file that this one replaces was shared.
    pub is_private: bool,
    directory: OwnedFd,
    temporary: String,
    name: String,
}

impl Folder {
    /// Opens a folder that the user has chosen, creating it if necessary. This path may contain symbolic links.
    pub fn create(path: &Path) -> io::Result<Folder> {
        std::fs::create_dir_all(path)?;
        Ok(Folder(rustix::fs::open(path, DIRECTORY, Mode::empty())?))
    }

    /// Creates the parent folders of `path` without following links. Returns the open parent, and the last component of
    /// `path`.
    fn enter(&self, path: &str) -> io::Result<(OwnedFd, String)> {
        check_path(path).map_err(|why| io::Error::other(format!("the path {why}")))?;
        let mut names = path.split('/');
        let last_name = names.next_back().unwrap_or_default().to_owned();
        let mut directory = self.0.try_clone()?;
        for name in names {
            match rustix::fs::mkdirat(&directory, name, MODE_ALL) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
            let opened = rustix::fs::openat(&directory, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
            directory = opened.map_err(|error| match error {
                Errno::LOOP | Errno::NOTDIR => io::Error::other(format!("`{name}` is a symbolic link or a file")),
                error => error.into(),
            })?;
        }
        Ok((directory, last_name))
    }

    /// Creates a folder and its parents.
    pub fn add_folder(&self, path: &str) -> io::Result<()> {
        // `enter` creates all but the last name, so add a dummy one.
        self.enter(&format!("{path}/-")).map(drop)
    }

    /// Creates a symbolic link. With [`OnConflict::Replace`], it takes the place of a file or another link.
    pub fn add_link(&self, path: &str, target: &str, on_conflict: OnConflict) -> io::Result<()> {
        let (directory, name) = self.enter(path)?;
        if rustix::fs::readlinkat(&directory, &name, Vec::new()).is_ok_and(|old| old.as_bytes() == target.as_bytes()) {
            return Ok(());
        }
        if on_conflict == OnConflict::Replace {
            // The error is ignored: if the old entry could not be removed, creating the link fails and reports that.
            let _ = rustix::fs::unlinkat(&directory, &name, AtFlags::empty());
        }
        Ok(rustix::fs::symlinkat(target, &directory, &name)?)
    }

    /// Removes a folder if it is empty.
    pub fn remove_empty_folder(&self, path: &str) -> io::Result<()> {
        let (directory, name) = self.enter(path)?;
        Ok(rustix::fs::unlinkat(&directory, &name, AtFlags::REMOVEDIR)?)
    }

    /// Moves a file or a link into the backup folder, as in `.forge-backup/results/a.csv.~1~`, and returns that path.
    /// The number is the first that is free, so no backup replaces another.
    pub fn move_aside(&self, path: &str) -> io::Result<String> {
        let (directory, name) = self.enter(path)?;
        for (marker, contents) in BACKUP_MARKERS {
            let (backups, marker) = self.enter(&format!("{BACKUP_FOLDER}/{marker}"))?;
            match rustix::fs::openat(&backups, &marker, NEW_FILE, MODE_PLAIN) {
                Err(Errno::EXIST) => {}
                created => File::from(created?).write_all(contents.as_bytes())?,
            }
        }
        // Each folder gets the mode of the original, because that may be all that keeps its files private.
        for folder in parents(path) {
            let mode = Mode::from_raw_mode(rustix::fs::statat(&self.0, folder, AtFlags::empty())?.st_mode);
            let (parent, folder_name) = self.enter(&format!("{BACKUP_FOLDER}/{folder}"))?;
            match rustix::fs::mkdirat(&parent, &folder_name, mode | Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let (backups, _) = self.enter(&format!("{BACKUP_FOLDER}/{path}"))?;
        let mut number = 1u64;
        // Creating the backup claims its name, even if another process is saving to the same folder.
        let (backup_name, mut backup) = loop {
            let candidate = format!("{name}.~{number}~");
            match rustix::fs::openat(&backups, &candidate, NEW_FILE, Mode::RUSR | Mode::WUSR) {
                Err(Errno::EXIST) => number += 1,
                created => break (candidate, File::from(created?)),
            }
        };
        match rustix::fs::renameat(&directory, &name, &backups, &backup_name) {
            // The file is on another file system that is mounted inside this folder.
            Err(Errno::XDEV) => {
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let mut original = File::from(rustix::fs::openat(&directory, &name, flags, Mode::empty())?);
                io::copy(&mut original, &mut backup)?;
                backup.sync_all()?;
                rustix::fs::unlinkat(&directory, &name, AtFlags::empty())?;
            }
            renamed => renamed?,
        }
        Ok(format!("{BACKUP_FOLDER}/{path}.~{number}~"))
    }

    /// Returns whether anything has this path.
    pub fn has(&self, path: &str) -> bool {
        rustix::fs::statat(&self.0, path, AtFlags::SYMLINK_NOFOLLOW).is_ok()
    }

    /// Makes everything on the folder's file system durable.
    pub fn sync(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::fs::syncfs(&self.0)?;
        #[cfg(not(target_os = "linux"))]
        rustix::fs::sync();
        Ok(())
    }

    /// Creates the parent folders of `path`, and an empty temporary file that is renamed to `path` when it is
    /// committed.
    pub fn stage(&self, path: &str) -> io::Result<Staged> {
        self.stage_with_mode(path, MODE_PLAIN)
    }

    /// Like [`Folder::stage`], but the file is executable if `entry` is.
    pub fn stage_entry(&self, path: &str, entry: &FileEntry) -> io::Result<Staged> {
        self.stage_with_mode(path, if entry.executable { MODE_ALL } else { MODE_PLAIN })
    }

    /// Like [`Folder::stage_entry`], but only the owner ever has access to the file.
    pub fn stage_private(&self, path: &str, entry: &FileEntry) -> io::Result<Staged> {
        let mode = if entry.executable { Mode::RWXU } else { Mode::RUSR | Mode::WUSR };
        let mut staged = self.stage_with_mode(path, mode)?;
        staged.is_private = true;
        Ok(staged)
    }

    fn stage_with_mode(&self, path: &str, mode: Mode) -> io::Result<Staged> {
        let (directory, name) = self.enter(path)?;
        let temporary = format!(".forge-{:016x}.part", rand::random::<u64>());
        let file = rustix::fs::openat(&directory, &temporary, NEW_FILE, mode)?;
        Ok(Staged { file: file.into(), is_private: false, directory, temporary, name })
    }
}

impl Staged {
    /// Opens the file that committing would replace. Fails if something other than a regular file is in the way.
    pub fn existing(&self) -> io::Result<Option<File>> {
        // Without `NONBLOCK`, opening a FIFO would block.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        match rustix::fs::openat(&self.directory, &self.name, flags, Mode::empty()).map(File::from) {
            Ok(file) if file.metadata()?.is_file() => Ok(Some(file)),
            Ok(_) => Err(io::Error::other("a folder or a special file has that name")),
            Err(Errno::NOENT) => Ok(None),
            Err(Errno::LOOP) => Err(io::Error::other("a symbolic link has that name")),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the symbolic link that has the file's name, if there is one.
    pub fn remove_link(&self) -> io::Result<()> {
        if rustix::fs::readlinkat(&self.directory, &self.name, Vec::new()).is_ok() {
            rustix::fs::unlinkat(&self.directory, &self.name, AtFlags::empty())?;
        }
        Ok(())
    }

    /// Gives the file its name. This replaces an existing file instead of writing to it, so its hard links are safe.
    pub fn commit(mut self) -> io::Result<()> {
        rustix::fs::renameat(&self.directory, &self.temporary, &self.directory, &self.name)?;
        // This leaves nothing for `drop` to remove.
        self.temporary.clear();
        Ok(())
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if !self.temporary.is_empty() {
            let _ = rustix::fs::unlinkat(&self.directory, &self.temporary, AtFlags::empty());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn nothing_is_written_outside() {
        let directory = tempfile::tempdir().expect("a directory");
        let inside = directory.path().join("inside");
        let outside = directory.path().join("outside");
        let folder = Folder::create(&inside).expect("a folder");
        fs::create_dir(&outside).expect("a folder");
        fs::write(outside.join("secret"), "kept").expect("a file");
        symlink(&outside, inside.join("folder")).expect("a link");
        symlink(outside.join("secret"), inside.join("file")).expect("a link");
        symlink(outside.join("new"), inside.join("dangling")).expect("a link");
        fs::hard_link(outside.join("secret"), inside.join("hard")).expect("a link");
        let write = |path: &str| {
            let mut staged = folder.stage(path)?;
            staged.file.write_all(b"evil")?;
            staged.existing()?;
            staged.commit()
        };
        let absolute = outside.join("new").display().to_string();
        for path in
            ["../outside/new", "a/../../outside/new", &absolute, "folder/new", "folder/a/new", "file", "dangling", ""]
        {
            assert!(write(path).is_err(), "{path}");
        }
        write("hard").and_then(|()| write("a/b/c")).expect("paths inside");

        let count = |folder: &Path| fs::read_dir(folder).expect("a folder").count();
        assert_eq!((count(&outside), count(&inside)), (1, 5), "no temporary file is left either");
        let read = |path| fs::read_to_string(path).expect("a file");
        assert_eq!([outside.join("secret"), inside.join("a/b/c")].map(read), ["kept", "evil"]);
    }
}

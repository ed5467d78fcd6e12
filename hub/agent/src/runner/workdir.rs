//! Finds what tasks change in their writable copy of a job's files, with one `stat` for each entry.
//!
//! A task can forge a file's modification time but not its change time, so no contents have to be read.

use super::listing::if_reachable;
use super::tree;
use forge_api::private::GENERATED_MARKERS;
use forge_tasks::command::undeclared::Discarded;
use forge_tasks::command::{PathSet, TREE_ENTRIES_MAX, check_path};
use rustix::fs::{AtFlags, FileType, Mode, fchmod, statat};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

/// Python writes this folder next to any module that it imports.
pub const BYTECODE_FOLDER: &str = "__pycache__";
/// The resolution of the coarsest timestamps that a file system has.
const TICK_MAX: Duration = Duration::from_secs(2);
const TICK_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The state of a directory entry.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Version {
    /// `Unknown` for an entry whose name is unsafe, and for a folder that cannot be listed.
    kind: FileType,
    mode: Mode,
    inode: u64,
    /// The change time and the size of anything but a folder.
    contents: Option<(i64, u64, i64)>,
}

impl Version {
    fn read(folder: impl AsFd, name: impl AsRef<Path>) -> io::Result<Version> {
        let stat = statat(folder, name.as_ref(), AtFlags::SYMLINK_NOFOLLOW)?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        let contents = match kind {
            FileType::Directory => None,
            _ => Some((stat.st_ctime, stat.st_ctime_nsec as _, stat.st_size)),
        };
        Ok(Version { kind, mode: Mode::from_raw_mode(stat.st_mode), inode: stat.st_ino, contents })
    }

    fn is_folder(&self) -> bool {
        self.kind == FileType::Directory
    }
}

/// Every entry of a workspace's folder, by path.
type Listing = BTreeMap<String, Version>;

/// Tracks what tasks change in their writable copy of a job's files, so that the changes can be returned as outputs and
/// then undone for the next task. The paths that it returns are relative to the folder in which tasks run.
#[derive(Debug, Default)]
pub struct Workdir {
    prefix: String,
    /// The files that all tasks share, as they were staged.
    original: Listing,
    /// The paths of the current task's own inputs.
    own: BTreeSet<String>,
    /// The entries that the last task started with.
    previous: Listing,
    /// The entries that the last scan found, and the inputs that have been staged since.
    current: Listing,
    /// Whether the last scan stopped because there were too many entries.
    is_truncated: bool,
    /// Whether a file may have changed within the current tick of the file system's clock. A second write in the same
    /// tick would leave the file's change time as it is, and so go unnoticed.
    is_racy: bool,
}

impl Workdir {
    pub(super) fn new(prefix: &str) -> Workdir {
        Workdir { prefix: prefix.into(), ..Workdir::default() }
    }

    pub(super) fn contains(&self, path: &str) -> bool {
        self.current.contains_key(path)
    }

    /// Records that the agent itself has created `path` and its parent folders, so that they are not mistaken for
    /// changes made by a task.
    pub(super) fn record(&mut self, work: BorrowedFd<'_>, path: &str) -> io::Result<()> {
        for path in super::parents(path).chain([path]) {
            if !self.contains(path) {
                self.current.insert(path.into(), Version::read(work, path)?);
                self.own.insert(path.into());
            }
        }
        self.is_racy = true;
        Ok(())
    }

    /// Makes the recorded entries the state to which [`Workdir::remove_changes`] returns.
    pub(super) fn set_original(&mut self) {
        self.original.clone_from(&self.current);
        self.own.clear();
    }

    /// Waits for the file system's clock to advance, so that any later write gives a file a new change time and is
    /// detected. The clock is read by touching the folder `probe`.
    pub(super) fn await_tick(&mut self, probe: BorrowedFd<'_>) -> io::Result<()> {
        if !std::mem::take(&mut self.is_racy) {
            return Ok(());
        }
        let probe = File::from(probe.try_clone_to_owned()?);
        let read_clock = || -> io::Result<(i64, i64)> {
            probe.set_modified(SystemTime::now())?;
            let metadata = probe.metadata()?;
            Ok((metadata.ctime(), metadata.ctime_nsec()))
        };
        let deadline = Instant::now() + TICK_MAX;
        let first = read_clock()?;
        while read_clock()? == first && Instant::now() < deadline {
            std::thread::sleep(TICK_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Lists the whole working directory after a task has run, so that it can be compared with the listing from before
    /// the task. Fails only for a reason that the task cannot have caused.
    pub(super) fn scan(&mut self, work: BorrowedFd<'_>) -> io::Result<()> {
        fchmod(work, tree::FOLDER_MODE)?;
        let entries_max = self.current.len().min(2 * TREE_ENTRIES_MAX) + TREE_ENTRIES_MAX;
        let mut entries = list(work, "", entries_max)?;
        let mut visited = 0;
        while let Some((path, version)) = entries.get(visited) {
            if version.is_folder() {
                let prefix = format!("{path}/");
                match if_reachable(list(work, &prefix, entries_max - entries.len()))? {
                    Some(inner) => entries.extend(inner),
                    None => entries[visited].1.kind = FileType::Unknown,
                }
            }
            visited += 1;
        }
        self.is_truncated = entries.len() == entries_max;
        self.previous = std::mem::replace(&mut self.current, Listing::from_iter(entries));
        self.is_racy |= self.current != self.previous;
        Ok(())
    }

    /// Returns whether the last scan stopped early because the task had created too many files and folders. The task's
    /// changes are then not fully known.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// Returns whether the files are still as the agent staged them, apart from Python's `__pycache__` folders.
    pub fn is_pristine(&self) -> bool {
        let mut changes = differences(&self.current, &self.original).chain(differences(&self.original, &self.current));
        changes.all(|(path, _)| is_bytecode(path))
    }

    /// Returns the files that the last task has created or changed, and its new folders, sorted by path.
    pub fn changes(&self) -> Vec<(&str, FileType)> {
        let mut changes = Vec::new();
        for (path, version) in differences(&self.current, &self.previous) {
            let is_old_folder = version.is_folder() && self.previous.get(path).is_some_and(Version::is_folder);
            if !is_old_folder && let Some(path) = self.output_path(path) {
                changes.push((path, version.kind));
            }
        }
        changes
    }

    /// Returns the full paths of the files that the last task has written outside the folder in which it ran.
    pub(super) fn outside_changes(&self) -> impl Iterator<Item = &str> {
        let is_outside = |path: &str| !path.starts_with(&self.prefix) && !is_bytecode(path);
        let outside = self.current.iter().filter(move |(path, version)| is_outside(path) && !version.is_folder());
        outside.filter(|&(path, version)| self.previous.get(path) != Some(version)).map(|(path, _)| path.as_str())
    }

    /// Returns the entries that the last task has deleted, or turned from a file into a folder or the reverse.
    pub fn removals(&self) -> Vec<(&str, FileType)> {
        let mut removals = Vec::new();
        if self.is_truncated {
            return removals;
        }
        for (path, version) in differences(&self.previous, &self.current) {
            let is_gone = self.current.get(path).is_none_or(|now| now.is_folder() != version.is_folder());
            if is_gone && let Some(path) = self.output_path(path) {
                removals.push((path, version.kind));
            }
        }
        removals
    }

    /// Returns the files among the [removals](Workdir::removals), for the task's result.
    pub fn deleted_files(&self) -> Discarded {
        let mut deleted = Discarded::default();
        for (path, kind) in self.removals() {
            if kind != FileType::Directory {
                deleted.add(path);
            }
        }
        deleted
    }

    /// Returns all of the [removals](Workdir::removals), for the task's result. The set is empty if
    /// [`Workdir::deleted_files`] names them all, or if they are too scattered to fit into a result.
    pub fn removed_paths(&self) -> PathSet {
        let removed = BTreeSet::from_iter(self.removals().into_iter().map(|(path, _)| path));
        if removed.len() == self.deleted_files().names.len() {
            return PathSet::default();
        }
        let mut paths = Vec::new();
        for (full_path, version) in &self.previous {
            let Some(path) = full_path.strip_prefix(&self.prefix) else { continue };
            // The hub knows which files the task has written, so those need not interrupt a range.
            let is_untouched = version.is_folder() || self.current.get(full_path) == Some(version);
            if is_untouched || removed.contains(path) {
                paths.push((path, removed.contains(path)));
            }
        }
        PathSet::exactly(&paths).unwrap_or_default()
    }

    /// Returns the file type of `path` if it is an input: either one that only the current task has, or one that all
    /// tasks share and that is unchanged. Returns `None` for any other path.
    pub fn input(&self, path: &str) -> Option<FileType> {
        let path = format!("{}{path}", self.prefix);
        let version = self.current.get(&path)?;
        if self.own.contains(&path) || self.original.get(&path) == Some(version) { Some(version.kind) } else { None }
    }

    fn output_path<'p>(&self, path: &'p str) -> Option<&'p str> {
        let is_generated = super::parents(path).chain([path]).any(|folder| self.is_new_cache(folder));
        if is_generated || is_bytecode(path) { None } else { path.strip_prefix(&self.prefix) }
    }

    /// Returns whether `folder` is a software environment or a cache, such as a virtualenv, that a task has created.
    /// Such a folder is not returned as an output: the user may have their own at the same path, which was not
    /// uploaded, and the two must not be mixed.
    fn is_new_cache(&self, folder: &str) -> bool {
        let has_marker = |marker: &&str| self.contains(&format!("{folder}/{marker}"));
        !self.original.contains_key(folder) && GENERATED_MARKERS.iter().any(has_marker)
    }

    /// Removes every entry that differs from the original. The caller has to stage the missing inputs again.
    pub(super) fn remove_changes(&mut self, work: BorrowedFd<'_>) -> io::Result<()> {
        if self.is_truncated || self.current.values().any(|version| version.kind == FileType::Unknown) {
            return Err(io::Error::other(
                "cannot undo the task's changes: its working directory could not be listed completely",
            ));
        }
        let changed = Vec::from_iter(differences(&self.current, &self.original).map(|(path, _)| path.clone()));
        for path in changed {
            if self.current.remove(&path).is_none() {
                // The entry has been removed with its folder.
                continue;
            }
            tree::remove_path(work, &path)?;
            // In sorted order, the character `0` follows the slash.
            let contents = format!("{path}/")..format!("{path}0");
            self.current.extract_if(contents, |_, _| true).for_each(drop);
        }
        Ok(())
    }
}

/// Returns the first entries of the folder `prefix`, which is empty or ends with a slash.
fn list(work: BorrowedFd<'_>, prefix: &str, entries_max: usize) -> io::Result<Vec<(String, Version)>> {
    let folder = tree::open_folders(work, prefix)?;
    let mut entries = Vec::new();
    for name in tree::names(&folder)?.take(entries_max) {
        let name = name?;
        let mut version = match Version::read(&folder, &name) {
            // A Python worker is still running, and may remove a file at any time.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            version => version?,
        };
        let path = format!("{prefix}{}", name.to_string_lossy());
        if name.to_str().is_none() || check_path(&path).is_err() {
            version.kind = FileType::Unknown;
        }
        entries.push((path, version));
    }
    Ok(entries)
}

/// Returns the entries of `listing` that `other` lacks or has in another version, in one pass over both.
fn differences<'l>(listing: &'l Listing, other: &'l Listing) -> impl Iterator<Item = (&'l String, &'l Version)> {
    let mut others = other.iter().peekable();
    listing.iter().filter(move |&(path, version)| {
        while others.next_if(|&(other_path, _)| other_path < path).is_some() {}
        others.peek() != Some(&(path, version))
    })
}

fn is_bytecode(path: &str) -> bool {
    path.split('/').any(|name| name == BYTECODE_FOLDER)
}

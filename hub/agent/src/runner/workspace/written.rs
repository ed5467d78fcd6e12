//! Finds the files that tasks have written, so that the user can be told about files that are not outputs and are
//! therefore discarded.

use super::{Workspace, parents};
use crate::runner::message::HOME;
use crate::runner::tree::{self, Identity};
use crate::runner::workdir::BYTECODE_FOLDER;
use forge_tasks::command::check_path;
use forge_tasks::command::undeclared::{IN_HOME, OUTSIDE};
use rustix::fs::FileType;
use std::collections::{BTreeMap, VecDeque};
use std::os::fd::{AsFd, BorrowedFd};

/// A search ends once it has found this many files and folders.
const ENTRIES_MAX: usize = 10_000;

/// The files that tasks have written, by path, each with the version that was found, if known. A folder that was not
/// searched is listed with a final slash and `None`.
pub type Written = BTreeMap<String, Option<Identity>>;

impl Workspace {
    /// Returns the regular files that tasks have created or changed, but that are not returned to the user.
    ///
    /// It leaves out temporary files, the outputs for which `is_declared` is true, and changes in a writable working
    /// directory, which are returned anyway. I/O errors are ignored, so that this search never fails a task.
    pub fn written_files(&self, is_declared: impl Fn(&str) -> bool) -> Written {
        let mut written = Written::new();
        if let Some(workdir) = &self.workdir {
            written.extend(workdir.outside_changes().map(|path| (self.name_of(path), None)));
        } else {
            let is_skipped = |path: &str, identity: Identity| {
                self.is_input(path, identity)
                    || self.writable_inputs.get(path) == Some(&identity)
                    || path.strip_prefix(&self.prefix).is_some_and(&is_declared)
            };
            written.extend(search(self.work(), is_skipped).into_iter().map(|(path, file)| (self.name_of(&path), file)));
        }
        if let Ok(home) = tree::open_folder(&self.base, HOME) {
            // The snapshot has the files on which the agent's software is mounted.
            let is_mount_point =
                |path: &str| self.snapshots.iter().any(|(name, first)| *name == HOME && first.has_file(path));
            let found = search(home.as_fd(), |path, _| path.starts_with('.') || is_mount_point(path));
            written.extend(found.into_iter().map(|(path, file)| (format!("{IN_HOME}{path}"), file)));
        }
        written
    }

    /// Returns the name by which the user knows a path of the working directory.
    fn name_of(&self, path: &str) -> String {
        if let Some(inside) = path.strip_prefix(&self.prefix) {
            return inside.to_owned();
        }
        let shared_count = parents(path).zip(parents(&self.prefix)).take_while(|(a, b)| a == b).count();
        format!("{OUTSIDE}{}", path.splitn(shared_count + 1, '/').last().unwrap_or(path))
    }
}

fn search(root: BorrowedFd<'_>, is_skipped: impl Fn(&str, Identity) -> bool) -> Written {
    let mut found = Written::new();
    let mut pending = VecDeque::from([String::new()]);
    let mut entries_left = ENTRIES_MAX;
    while let Some(prefix) = pending.pop_front() {
        let folder = match tree::open_folders(root, &prefix) {
            Ok(folder) if entries_left > 0 => folder,
            _ => {
                found.insert(prefix, None);
                continue;
            }
        };
        for name in tree::names(&folder).into_iter().flatten().map_while(Result::ok) {
            let path = format!("{prefix}{}", name.to_string_lossy());
            match tree::inspect(&folder, &name) {
                Ok((_, identity)) if name == BYTECODE_FOLDER || is_skipped(&path, identity) => continue,
                Ok((FileType::RegularFile, identity)) => _ = found.insert(path, Some(identity)),
                Ok((FileType::Directory, _)) if check_path(&path).is_ok() => pending.push_back(path + "/"),
                Ok((FileType::Directory, _)) => _ = found.insert(path + "/", None),
                _ => continue,
            }
            entries_left -= 1;
            if entries_left == 0 {
                break;
            }
        }
    }
    found
}

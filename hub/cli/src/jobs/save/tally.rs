//! The record of what a save has written and skipped, which keeps one output from replacing another.

use super::folder::{OnConflict, Staged};
use super::names::Protected;
use super::{SYNCED_MAX, hash};
use crate::terminal::output;
use forge_api::task::TaskOutput;
use std::collections::{BTreeSet, HashSet};
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// Maximum number of files that are named as not saved.
const REPORTED_MAX: u64 = 10;

/// What saving an entry has done to its path.
#[derive(Clone, Copy, PartialEq)]
pub enum Effect {
    Unchanged,
    Created,
    Replaced,
}

#[derive(Default)]
pub struct Tally {
    /// The device and inode of each saved file. Unlike names, they also reveal a collision where case is ignored.
    pub saved: HashSet<(u64, u64)>,
    /// The paths of the saved links.
    pub links: HashSet<String>,
    pub bytes: u64,
    /// The paths of the code files that have been created or changed. `replaced` has the other files that have been
    /// overwritten with different contents.
    code: BTreeSet<String>,
    replaced: BTreeSet<String>,
    /// Where the user's files are kept that outputs have replaced. `deleted` has those that tasks have deleted.
    pub backups: BTreeSet<String>,
    pub deleted: BTreeSet<String>,
    pub skipped: u64,
    pub has_lost_files: bool,
    /// Whether files that a task has deleted may still be in place, because the hub could not list them.
    pub has_unlisted_deletions: bool,
    /// The protected paths, such as `.git`, that the user has already been warned about.
    pub protected: HashSet<String>,
}

impl Tally {
    /// Counts a file that was not saved, and warns about the first few. A file that was left out for safety (see
    /// `Protected`) gets a warning, but is not counted as a failure.
    pub fn skip(&mut self, name: &str, folder: &Path, error: &io::Error) {
        if let Some(Protected::Hidden(path) | Protected::Hooks(path) | Protected::Unnamed(path, _)) =
            error.get_ref().and_then(|inner| inner.downcast_ref::<Protected>())
        {
            if self.protected.len() < REPORTED_MAX as usize && self.protected.insert(path.clone()) {
                output::warn(&error.to_string());
            }
            return;
        }
        self.skipped += 1;
        if self.skipped <= REPORTED_MAX {
            output::warn(&format!("{name:?} was not saved to {}: {error}", folder.display()));
        }
    }

    /// Moves a downloaded file into place and counts it. An identical file is no conflict.
    pub fn commit(&mut self, staged: Staged, on_conflict: OnConflict) -> io::Result<Effect> {
        self.commit_with_backup(staged, on_conflict, || Ok(None))
    }

    /// Like [`Tally::commit`], but calls `back_up` just before a file is replaced. That returns where it has put the
    /// file, if anywhere.
    pub fn commit_with_backup(
        &mut self,
        staged: Staged,
        on_conflict: OnConflict,
        back_up: impl FnOnce() -> io::Result<Option<String>>,
    ) -> io::Result<Effect> {
        let identity = |file: &File| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
        let mut saved_identity = identity(&staged.file)?;
        let bytes = staged.file.metadata()?.len();
        // Saved files must be durable, because the user may delete the job next. The first ones are synced
        // individually, and any further ones together at the end.
        if self.saved.len() < SYNCED_MAX {
            staged.file.sync_all()?;
        }
        let effect = match staged.existing()? {
            None => staged.commit().map(|()| Effect::Created)?,
            Some(existing) if self.saved.contains(&identity(&existing)?) && hash(&existing)? != hash(&staged.file)? => {
                return Err(io::Error::other("another output has the same name"));
            }
            // Even an identical file is replaced, because `make` looks at its modification time.
            Some(existing) if on_conflict == OnConflict::Replace && !self.saved.contains(&identity(&existing)?) => {
                // Keep the old read and write permissions, so that a private file stays private. Shifting by two turns
                // each read bit into its execute bit, so only those who may read the file may run it.
                let mut old_mode = existing.metadata()?.mode();
                if staged.is_private {
                    old_mode &= 0o700;
                }
                // The permissions of a group must not pass to another group.
                let group = existing.metadata()?.gid();
                if staged.file.metadata()?.gid() != group && fchown(&staged.file, None, Some(group)).is_err() {
                    old_mode &= !0o070;
                }
                let new_mode = staged.file.metadata()?.mode();
                let executable_where_readable = new_mode & (old_mode >> 2) & 0o111;
                staged.file.set_permissions(Permissions::from_mode((old_mode & 0o666) | executable_where_readable))?;
                let differs = existing.metadata()?.len() != bytes || hash(&existing)? != hash(&staged.file)?;
                self.backups.extend(back_up()?);
                staged.commit()?;
                let becomes_executable = new_mode & !old_mode & 0o100 != 0;
                if differs || becomes_executable { Effect::Replaced } else { Effect::Unchanged }
            }
            Some(existing) if hash(&existing)? == hash(&staged.file)? => {
                saved_identity = identity(&existing)?;
                Effect::Unchanged
            }
            Some(_) => return Err(io::Error::other("it already exists with different contents")),
        };
        self.count(saved_identity, bytes);
        Ok(effect)
    }

    /// Notes an output that has been saved, for the [report](Tally::report).
    pub fn record(&mut self, output: &TaskOutput, effect: Effect) {
        if output.code && effect != Effect::Unchanged {
            self.code.insert(output.saved_path.clone());
        } else if effect == Effect::Replaced {
            self.replaced.insert(output.saved_path.clone());
        }
    }

    /// Tells the user which files have been replaced, and which code files are new or changed. The list of code is
    /// never abbreviated, so that a malicious agent cannot hide one file among many.
    pub fn report(&mut self) {
        if !self.replaced.is_empty() {
            output::tell(&format!("replaced {}", output::list_paths(&self.replaced, 0)));
        }
        if !self.backups.is_empty() {
            let backups = output::list_paths(&self.backups, 0);
            output::warn(&format!(
                "the job has replaced files that it was not sent; your versions are kept as {backups}"
            ));
        }
        if !self.deleted.is_empty() {
            output::tell(&format!("deleted by the job, and moved to {}", output::list_paths(&self.deleted, 0)));
        }
        if !self.code.is_empty() {
            output::tell(&format!("new or changed code: {}", output::quote_paths(&self.code)));
        }
        self.replaced.clear();
        self.backups.clear();
        self.deleted.clear();
        self.code.clear();
    }

    pub fn count(&mut self, identity: (u64, u64), bytes: u64) {
        if self.saved.insert(identity) {
            self.bytes += bytes;
        }
    }
}

impl Drop for Tally {
    /// Reports the replaced files and the changed code even if saving has failed midway, because a malicious agent
    /// could cause such a failure to avoid the report.
    fn drop(&mut self) {
        self.report();
    }
}

//! Stages and restores the inputs of a workspace whose tasks run in a writable copy of the job's files, which a
//! [`Workdir`] tracks. In any other workspace, these methods do nothing.

use super::{Workspace, staged_bytes};
use crate::blobs::BlobHost;
use crate::runner::scratch::unwritable;
use crate::runner::workdir::Workdir;
use crate::runner::{staging, tree};
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_tasks::command::{EntryKind, InputFile, Invocation};
use std::os::fd::AsFd;

impl Workspace {
    /// Returns what tasks have changed, if their inputs are a writable copy.
    pub fn workdir(&self) -> Option<&Workdir> {
        self.workdir.as_ref()
    }

    /// Creates the shared `files` that are missing from the tasks' writable copy. The first call creates all of them,
    /// and later calls restore the files that a task has changed or deleted.
    ///
    /// # Errors
    /// Fails if an input cannot be downloaded or written.
    pub fn fill_workdir(&mut self, files: &[InputFile], host: &mut dyn BlobHost) -> Result<(), Stop> {
        let Some(workdir) = &self.workdir else { return Ok(()) };
        let missing = Vec::from_iter(files.iter().filter(|file| !workdir.contains(file.path())));
        staging::fetch(missing.iter().map(|file| &file.entry), host)?;
        for file in missing {
            self.stage(file, None, host)?;
            self.record(file.path())?;
        }
        if let Some(workdir) = &mut self.workdir {
            workdir.set_original();
        }
        Ok(())
    }

    /// Records that the agent has created `path`, so that it does not count as a task's change. See
    /// [`Workdir::record`].
    pub(super) fn record(&mut self, path: &str) -> Result<(), Stop> {
        let Some(workdir) = &mut self.workdir else { return Ok(()) };
        workdir.record(self.work.as_fd(), path).map_err(unwritable)
    }

    /// Starts tracking changes to the writable copy of the job's files: whatever is written after this call counts as
    /// the next task's changes.
    ///
    /// # Errors
    /// Fails if the scratch directory cannot be written.
    pub fn track_changes(&mut self) -> Result<(), Stop> {
        let Some(workdir) = &mut self.workdir else { return Ok(()) };
        workdir.await_tick(self.base.as_fd()).map_err(unwritable)
    }

    /// Prepares the writable copy of the job's files for a command. Removes any existing file at the path to which its
    /// stdout goes and, if it resumes from a checkpoint, repeats the deletions and restores the files of that
    /// checkpoint.
    ///
    /// # Errors
    /// Fails if a file cannot be downloaded or written.
    pub fn apply_changes(&mut self, invocation: &Invocation, host: &mut dyn BlobHost) -> Result<(), Stop> {
        if self.workdir.is_none() {
            return Ok(());
        }
        for path in invocation.resumed_deletions.lines().chain(invocation.stdout.as_deref()) {
            tree::remove_path(self.work(), path).map_err(unwritable)?;
        }
        staging::fetch(invocation.resumed_files.iter().map(|file| &file.entry), host)?;
        for file in &invocation.resumed_files {
            if file.entry.kind != EntryKind::Folder {
                tree::remove_path(self.work(), file.path()).map_err(unwritable)?;
            }
            self.stage(file, None, host)?;
            self.own_input_bytes += staged_bytes(file);
        }
        Ok(())
    }

    /// Finds what has changed since [`Workspace::track_changes`].
    ///
    /// # Errors
    /// `scratch_unreadable`.
    pub fn find_changes(&mut self) -> Result<(), Stop> {
        let Some(workdir) = &mut self.workdir else { return Ok(()) };
        workdir.scan(self.work.as_fd()).map_err(|error| {
            Stop::failed(FailureCode::ScratchUnreadable, format!("cannot read the working directory: {error}"))
        })
    }

    /// Returns whether changed files of this total size exceed the task's disk space.
    pub fn changes_exceed_disk(&self, bytes: u64) -> bool {
        let Some(limit) = self.profile.limits.disk_bytes else { return false };
        self.workdir.is_some() && bytes > limit.saturating_add(self.own_input_bytes)
    }
}

//! Notices damage to the database of finished jobs, and swaps in a replacement while the node runs.

use super::tables::dump;
use super::{RetiredJobs, guarded, lock};
use std::io::{self, ErrorKind, Write};
use std::sync::{Arc, Mutex};

/// The health of the database in which a node keeps finished (retired) jobs and the results of tasks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Condition {
    #[default]
    Intact,
    /// The database is damaged, and this is the first error. Changes stay queued, to be applied to the replacement.
    Damaged(String),
    /// The database is damaged, and could be rebuilt neither from the log nor from a peer. Backups leave out the
    /// damaged records.
    Unrepaired(String),
}

/// The database's condition, shared with the readers so that they can report damage.
#[derive(Clone, Debug, Default)]
pub(super) struct Alarm(Arc<Mutex<Condition>>);

impl Alarm {
    /// Marks an intact database as damaged if `error` indicates corruption.
    pub fn note(&self, error: &io::Error) {
        let is_damage = matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof);
        let mut condition = lock(&self.0);
        if is_damage && matches!(*condition, Condition::Intact) {
            *condition = Condition::Damaged(error.to_string());
        }
    }

    /// Returns a callback that marks the database as damaged if a read has failed because of corruption.
    pub fn watcher<T>(&self) -> impl Fn(&io::Result<T>) + use<T> {
        let alarm = self.clone();
        move |read| {
            if let Err(error) = read {
                alarm.note(error);
            }
        }
    }
}

impl RetiredJobs {
    /// Returns the health of the database.
    pub fn condition(&self) -> Condition {
        lock(&self.0.alarm.0).clone()
    }

    pub(crate) fn set_condition(&self, condition: Condition) {
        *lock(&self.0.alarm.0) = condition;
    }

    /// Returns whether the database has known damage, whether or not a repair has been tried.
    pub fn is_damaged(&self) -> bool {
        self.condition() != Condition::Intact
    }

    /// Runs work on the database, and marks the database as damaged if the work fails because of corruption.
    pub(super) fn watched<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        guarded(work).inspect_err(|error| self.0.alarm.note(error))
    }

    /// Writes a dump of all records to `out`, including the queued changes. Fails at the first damaged record.
    pub(crate) fn export_intact(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.queued_count() > 0 {
            self.write_durably()?;
        }
        self.export_stored(out)
    }

    /// Like [`RetiredJobs::export_intact`], but leaves out the queued changes, and so works on a full disk.
    pub(crate) fn export_stored(&self, out: &mut dyn Write) -> io::Result<()> {
        self.watched(|| dump::export(&self.stored()?.transaction, out, &mut Err))
    }

    /// Creates an empty database in a file next to this one. Fill it, and then pass it to [`RetiredJobs::replace`].
    pub(crate) fn create_replacement(&self) -> io::Result<RetiredJobs> {
        let path = self.0.path.as_ref().ok_or(ErrorKind::Unsupported)?.with_extension("new");
        // The file may be left over from an earlier attempt.
        let _ = std::fs::remove_file(&path);
        RetiredJobs::open_file(path)
    }

    /// Replaces this database with `new`, by renaming the new file over the old one.
    ///
    /// # Errors
    /// If the replacement lacks changes that are no longer queued, or on I/O errors.
    pub(crate) fn replace(&self, new: &RetiredJobs) -> io::Result<()> {
        let (Some(from), Some(to)) = (&new.0.path, &self.0.path) else { return Err(ErrorKind::Unsupported.into()) };
        new.write_durably()?;
        let _writing = lock(&self.0.writing);
        let new_position = lock(&new.0.queue).position;
        if new_position.head.events < lock(&self.0.queue).dropped_upto {
            return Err(io::Error::other("the replacement for the damaged database of finished jobs is out of date"));
        }
        std::fs::rename(from, to)?;
        *lock(&self.0.database) = lock(&new.0.database).take();
        lock(&self.0.queue).advance(new_position);
        self.set_condition(Condition::Intact);
        to.parent().map_or(Ok(()), forge_log::files::sync_folder)
    }
}

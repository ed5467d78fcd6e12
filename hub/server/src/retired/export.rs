//! Dumps the database of finished jobs, for another node or for a backup.

use super::tables::{self, dump};
use super::{Condition, Reader, RetiredJobs, lock};
use forge_event::Head;
use forge_log::FrozenState;
use std::io::{self, Write};

impl RetiredJobs {
    /// Writes a dump of the finished jobs that covers at least the events up to `head`, for a snapshot. It fails at any
    /// damaged record, because the receiver replaces its own records with the dump, and assumes that it is complete.
    pub(crate) fn export(&self, head: Head, out: &mut dyn Write) -> io::Result<()> {
        self.sync(head)?;
        self.export_stored(out)
    }

    /// Returns a function that dumps the finished jobs exactly as of `head`, however many events follow meanwhile.
    /// Returns `None` if the events up to `head` have not been applied yet, or if the database on disk is already
    /// beyond `head`.
    pub(crate) fn freeze_at(&self, head: Head) -> io::Result<Option<FrozenState>> {
        let _writing = lock(&self.0.writing);
        let mut queue = lock(&self.0.queue).clone();
        let stored = self.watched(|| tables::position(&*self.database()?))?;
        if !(stored.head.events..=queue.position.head.events).contains(&head.events) {
            return Ok(None);
        }
        // Write only the queued changes up to `head`, and take a reader, which does not see later writes.
        queue.position.head = head;
        queue.changes.retain(|(events, _)| *events <= head.events);
        self.change(|database| tables::write(database, queue.position, &queue.changes))?;
        let reader = self.watched(|| self.stored())?;
        let jobs = self.clone();
        Ok(Some(Box::new(move |out| jobs.write_backup(&reader, out))))
    }

    /// Writes a dump of the finished jobs for a backup. Damaged records are left out if a repair has already failed,
    /// and are an error otherwise. The backup's manifest reports the damage.
    fn write_backup(&self, reader: &Reader, out: &mut dyn Write) -> io::Result<()> {
        let mut on_damage =
            |error| if matches!(self.condition(), Condition::Unrepaired(_)) { Ok(()) } else { Err(error) };
        self.watched(|| dump::export(&reader.transaction, out, &mut on_damage))
    }
}

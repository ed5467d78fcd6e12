//! Snapshot files: a serialized state and its position in the log.

mod stream;
#[cfg(test)]
mod tests;

pub(crate) use stream::SnapshotHead;
pub use stream::{SnapshotReader, SnapshotWriter, is_snapshot};

use crate::files::{AsWrite, FileReader, Files};
use crate::handover::Handover;
use crate::machine::StateMachine;
use crate::types::{LogId, term_of};
use forge_event::EventIndex;
use std::io::{self, Write};
use std::sync::Arc;

/// The folder that holds the snapshot files.
pub const FOLDER: &str = "snapshots";
/// Maximum size of an incoming snapshot.
pub const SNAPSHOT_BYTES_MAX: u64 = 1 << 40;
/// Limits on the number and total size of the snapshots retained for historical queries.
const HISTORY_MAX: usize = 16;
const HISTORY_BYTES_MAX: u64 = 1 << 30;
/// Historical snapshots are deleted when free disk space falls below this.
const HISTORY_FREE_BYTES_MIN: u64 = 4 << 30;

/// A snapshot on disk.
#[derive(Clone)]
pub struct SnapshotFile {
    pub files: Arc<dyn Files>,
    pub name: String,
}

impl SnapshotFile {
    /// Durably writes a snapshot of `state` to the snapshot directory.
    pub(crate) fn write(
        files: Arc<dyn Files>,
        head: &SnapshotHead,
        state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<SnapshotFile> {
        let name = name_at(head.log_id);
        let mut file = files.create(&name)?;
        SnapshotWriter::with_head(AsWrite(&mut *file), head)?.section(state)?;
        file.finish()?;
        Ok(SnapshotFile { files, name })
    }

    /// Whether the file is in the snapshot directory, as opposed to having been received from a peer.
    pub fn is_kept(&self) -> bool {
        self.name.starts_with(FOLDER)
    }

    /// Returns a reader of the file's raw bytes.
    pub fn bytes(&self) -> FileReader {
        FileReader::new(self.files.clone(), self.name.clone())
    }

    /// Reads the header, whatever its cluster format.
    ///
    /// # Errors
    /// `InvalidData` if it is corrupt, or `Unsupported` if the file has a different format version.
    pub fn open(&self) -> io::Result<SnapshotReader<FileReader>> {
        SnapshotReader::open(self.bytes()).map_err(|error| self.named(error))
    }

    /// Verifies a snapshot that has only the state's section, as those on a node's own disk do, and returns its header.
    pub(crate) fn verify(&self) -> io::Result<SnapshotHead> {
        let mut reader = self.open()?;
        let head = reader.header.clone();
        // Skipping a section verifies its checksum.
        reader.section(|_| ()).and_then(|()| reader.finish()).map_err(|error| self.named(error))?;
        Ok(head)
    }

    /// Writes this snapshot to `out`, followed by a dump of the state machine's on-disk data, as a peer needs both.
    ///
    /// # Errors
    /// If the snapshot or the projection cannot be read, or `out` cannot be written.
    pub fn export(&self, machine: &dyn StateMachine, out: &mut dyn Write) -> io::Result<()> {
        let mut reader = self.open()?;
        let mut writer = SnapshotWriter::with_head(out, &reader.header)?;
        writer.copy_section(&mut reader).map_err(|error| self.named(error))?;
        writer.section(|out| machine.export_projection(out))
    }

    /// Writes the serialized state to `out`.
    pub(crate) fn copy_state(&self, out: &mut dyn Write) -> io::Result<()> {
        self.open()?.section(|state| io::copy(state, out))?.map(drop)
    }

    /// Adds the file name to an error.
    pub fn named(&self, error: io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.name))
    }
}

/// Returns the name of the snapshot that ends with the entry `last`.
pub(crate) fn name_at(last: Option<LogId>) -> String {
    let (term, index) = last.map_or((0, 0), |id| (term_of(&id), id.index));
    format!("{FOLDER}/{index:020}-{term:020}.snapshot")
}

/// The snapshots on disk, oldest first.
fn list(files: &Arc<dyn Files>) -> io::Result<Vec<SnapshotFile>> {
    let names = files.list(FOLDER)?.into_iter().filter(|name| name.ends_with(".snapshot"));
    Ok(names.map(|name| SnapshotFile { files: files.clone(), name: format!("{FOLDER}/{name}") }).collect())
}

/// The newest snapshot on disk.
///
/// # Errors
/// If the snapshots cannot be listed.
pub fn newest(files: &Arc<dyn Files>) -> io::Result<Option<SnapshotFile>> {
    Ok(list(files)?.pop())
}

/// Returns the newest header that is not corrupt.
pub(crate) fn newest_header(files: &Arc<dyn Files>) -> io::Result<Option<SnapshotHead>> {
    for file in list(files)?.iter().rev() {
        match file.open() {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
            opened => return opened.map(|reader| Some(reader.header)),
        }
    }
    Ok(None)
}

/// Marks the newest snapshot as one from which the next cluster format may take over. This node must be the cluster's
/// only member. Fails unless the snapshot covers all entries before `end`.
pub(crate) fn mark_if_complete(files: &Arc<dyn Files>, end: u64) -> io::Result<()> {
    let complete = newest_header(files)?.filter(|header| header.log_id.is_some_and(|id| id.index + 1 >= end));
    let header = complete.ok_or_else(|| io::Error::other("the log has entries after its newest snapshot"))?;
    Handover { head: header.head, version: header.version }.mark(&**files)
}

/// Quarantines corrupt snapshots until the newest one is intact. `purged` is the last entry purged from the Raft log.
///
/// # Errors
/// `InvalidData` if no intact snapshot covers `purged`, in which case this node cannot restore its state.
pub fn check(files: &Arc<dyn Files>, purged: Option<u64>) -> io::Result<()> {
    let mut last_fault = format!("{FOLDER}/ contains no usable snapshot");
    while let Some(file) = newest(files)? {
        match file.verify() {
            Ok(head) if head.log_id.map(|id| id.index) >= purged => return Ok(()),
            // This snapshot is intact but too old, and the remaining ones are older still.
            Ok(_) => break,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(%error, "quarantining a corrupt snapshot and falling back to the previous one");
                files.quarantine(&file.name)?;
                last_fault = error.to_string();
            }
            Err(error) => return Err(error),
        }
    }
    // If nothing was purged, the log alone can restore the state.
    let Some(purged) = purged else { return Ok(()) };
    let text =
        format!("{last_fault}: the log was purged up to entry {purged}, and no local snapshot covers that entry");
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

/// Lists the snapshots before `keep`, except the most recent one, which may still be in transfer to a peer.
fn older(files: &Arc<dyn Files>, keep: &SnapshotFile) -> io::Result<Vec<String>> {
    let mut names: Vec<String> = files.list(FOLDER)?.into_iter().map(|name| format!("{FOLDER}/{name}")).collect();
    names.retain(|name| name < &keep.name);
    names.pop();
    Ok(names)
}

/// Deletes snapshots older than `keep` until the rest fit the limits on their number and total size. The remaining ones
/// are spread across the log, so that any past state can be replayed from a nearby snapshot.
///
/// # Errors
/// If the snapshots cannot be listed, or one cannot be removed.
pub fn remove_older(files: &Arc<dyn Files>, keep: &SnapshotFile) -> io::Result<()> {
    let mut names = older(files, keep)?;
    // Pruning may remove a snapshot at any time, so a file whose size cannot be read counts as empty.
    let mut lengths: Vec<u64> = names.iter().map(|name| files.length(name).unwrap_or(0)).collect();
    while names.len() > HISTORY_MAX || lengths.iter().sum::<u64>() > HISTORY_BYTES_MAX {
        let position = most_redundant(&names);
        files.remove(&names.remove(position))?;
        lengths.remove(position);
    }
    Ok(())
}

/// Returns the position in `names` of the snapshot whose removal leaves the smallest gap.
fn most_redundant(names: &[String]) -> usize {
    let raft_index_of =
        |name: &String| name[FOLDER.len() + 1..].split('-').next().and_then(|digits| digits.parse::<u64>().ok());
    // Removing a snapshot leaves a gap between its two neighbours. The first one's predecessor is the start of the log.
    let mut indices = vec![0];
    indices.extend(names.iter().map(|name| raft_index_of(name).unwrap_or(0)));
    let gaps = indices.windows(3).map(|window| window[2] - window[0]).enumerate();
    gaps.min_by_key(|(_, gap)| *gap).map_or(0, |(position, _)| position)
}

/// Deletes the historical snapshots if disk space would be low after writing another `bytes`.
///
/// # Errors
/// If the snapshots cannot be listed, or one cannot be removed.
pub fn make_room(files: &Arc<dyn Files>, bytes: u64) -> io::Result<()> {
    let free = files.free_bytes().unwrap_or(u64::MAX);
    match newest(files)? {
        Some(keep) if free < HISTORY_FREE_BYTES_MIN.saturating_add(bytes) => {
            older(files, &keep)?.iter().try_for_each(|name| files.remove(name))
        }
        _ => Ok(()),
    }
}

/// Deletes the snapshots that precede event `pruned`, except the newest snapshot.
///
/// # Errors
/// If the snapshots cannot be listed, or one cannot be removed.
pub fn remove_before(files: &Arc<dyn Files>, pruned: EventIndex) -> io::Result<()> {
    for file in list(files)?.iter().rev().skip(1) {
        // A snapshot whose header cannot be read is useless, so it is deleted too.
        if !file.open().is_ok_and(|reader| reader.head().events >= pruned.0) {
            files.remove(&file.name)?;
        }
    }
    Ok(())
}

/// Returns the newest snapshot whose last event is after `after` and at most `upto`.
///
/// # Errors
/// If the snapshots cannot be listed, or one cannot be opened.
pub fn between(files: &Arc<dyn Files>, after: EventIndex, upto: EventIndex) -> io::Result<Option<SnapshotFile>> {
    for file in list(files)?.into_iter().rev() {
        let events = file.open()?.head().events;
        if events <= upto.0 {
            return Ok(if events > after.0 { Some(file) } else { None });
        }
    }
    Ok(None)
}

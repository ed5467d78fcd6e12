//! Copies a running node's log, and creates a log from such a copy.
//!
//! The copy is three files, plus the archive's segments, which are immutable and can be fetched afterwards. The three
//! files are the snapshot, the projection (the state machine's on-disk data) and the Raft entries, and all end at the
//! same batch. A restore therefore replays nothing, so a build with the next cluster format can perform it too.

use crate::apply::{AppliedPosition, AppliedProgress};
use crate::archive::{Archive, SegmentFile};
use crate::encoding::{decode_entry, entry_pieces, from_bytes, to_bytes};
use crate::files::AsWrite;
use crate::log::SealedSegment;
use crate::machine::{FrozenState, StateMachine};
use crate::options::Options;
use crate::snapshot::{self, SnapshotHead, SnapshotWriter};
use crate::store::LogStore;
use crate::types::{LogId, StoredMembership};
use forge_event::{Digest, EventIndex, Head, Version};
use futures::FutureExt;
use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;

/// The file of a backup that holds the snapshot of the state after the last entry.
const SNAPSHOT_FILE: &str = "snapshot";
const PROJECTION_FILE: &str = "projection";
/// The file of a backup that holds a [`Header`], and then Raft entries. Each is preceded by its length as a
/// little-endian `u64`.
const ENTRIES_FILE: &str = "entries";
/// The names of the files that a backup of the log can have.
pub const BACKUP_FILES: [&str; 3] = [SNAPSHOT_FILE, PROJECTION_FILE, ENTRIES_FILE];
/// How many bytes of entries a restore appends to the Raft log at a time.
const APPEND_BYTES: usize = 1 << 20;
/// Maximum number of attempts to capture the state between two batches for a backup, and the pause after each.
const CAPTURES_MAX: u32 = 10_000;
const CAPTURE_PAUSE: Duration = Duration::from_millis(1);

/// Receives the files of a backup, one after the other.
pub trait BackupWriter: Write {
    /// Starts the next file. `name` is a plain file name, without any directory.
    ///
    /// # Errors
    /// On I/O errors.
    fn start_file(&mut self, name: &str) -> io::Result<()>;
}

/// Copies of both parts of a [`StateMachine`], taken after the same batch: the in-memory state and the on-disk
/// projection.
pub struct Captured {
    pub state: FrozenState,
    /// Writes a dump for [`StateMachine::import_projection`].
    pub projection: FrozenState,
}

/// A callback that copies the state machine for a backup. Returns `None` if its in-memory state or its on-disk data is
/// not at the given position in the log.
pub type Capture<'a> = &'a mut dyn FnMut(Head) -> io::Result<Option<Captured>>;

/// The files of the log's archive that belong to a backup, but have to be fetched separately.
#[derive(Clone, Debug)]
pub struct BackupSegments {
    /// The files to fetch: the segments, the snapshot that replaces any pruned events, and the snapshots from upgrades.
    pub intact: Vec<SealedSegment>,
    /// Inclusive ranges of events that the node cannot read.
    pub damaged: Vec<(EventIndex, EventIndex)>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    /// The name of the snapshot in the log's directory.
    snapshot: String,
    segments: Vec<(String, SealedSegment)>,
    /// The entry before the first one in the file.
    before: Option<LogId>,
}

fn unavailable() -> io::Error {
    io::Error::other("this node is still fetching the log from its peers; try again, or use another node")
}

/// Writes a backup of the log to `out`; see [`Log::backup`](crate::Log::backup). The caller must keep the Raft log from
/// being purged meanwhile.
pub(crate) fn write(
    (store, archive): (&LogStore, &Archive),
    (machine, progress): (&dyn StateMachine, &AppliedProgress),
    out: &mut dyn BackupWriter,
    capture: Capture<'_>,
) -> io::Result<BackupSegments> {
    if archive.is_incomplete() {
        return Err(unavailable());
    }
    if progress.is_imported(machine.head()) {
        return Err(io::Error::other("the cluster is being upgraded; try again"));
    }
    let segments = archive.files_held();
    let handovers: Vec<SegmentFile> =
        archive.handovers().iter().filter_map(|handover| archive.check_handover(handover)).collect();
    let damaged = archive.damaged();

    let mut snapshot_index = None;
    let mut members = StoredMembership::default();
    if let Some(file) = snapshot::newest(&archive.files)? {
        let head = file.open()?.header;
        snapshot_index = head.log_id.map(|id| id.index);
        members = head.members;
    }
    let (position, captured) = capture_between_batches(machine, progress, capture)?;
    let last = position.log_id.filter(|id| snapshot_index <= Some(id.index)).ok_or_else(unavailable)?;
    let end = last.index + 1;
    out.start_file(PROJECTION_FILE)?;
    (captured.projection)(out)?;
    drop(captured.projection);

    // Back up the Raft entries after the end of the archive or after the node's own snapshot, whichever is earlier. The
    // entries after the archive complete the history, and those after the snapshot are needed to work out the current
    // membership.
    let before = snapshot_index.min(segments.last().map(|last| last.sealed.raft_index));
    let header = Header {
        snapshot: snapshot::name_at(Some(last)),
        segments: segments.iter().chain(&handovers).map(|file| (file.name.clone(), file.sealed)).collect(),
        before: before.map(|index| id_at(store, index)).transpose()?,
    };
    out.start_file(ENTRIES_FILE)?;
    write_record(out, &to_bytes(&header), &[])?;
    let mut next_index = before.map_or(0, |index| index + 1);
    while next_index < end {
        let entries = store.slice(next_index, end)?;
        if entries.first().is_none_or(|first| first.log_id.index != next_index) {
            return Err(unavailable());
        }
        next_index += entries.len() as u64;
        for entry in &entries {
            if let EntryPayload::Membership(changed) = &entry.payload {
                members = StoredMembership::new(Some(entry.log_id), changed.clone());
            }
            let (head, payload) = entry_pieces(entry);
            write_record(out, &head, payload)?;
        }
    }

    out.start_file(SNAPSHOT_FILE)?;
    let head = SnapshotHead::new(Version::with_format(machine.format()), position.head, Some(last), members)
        .with_handovers(archive.all_handovers());
    SnapshotWriter::with_head(out, &head)?.section(captured.state)?;
    let is_intact = |sealed: &SealedSegment| !damaged.contains(&(sealed.first(), sealed.last()));
    let intact = segments.iter().chain(&handovers).map(|file| file.sealed).filter(is_intact).collect();
    Ok(BackupSegments { intact, damaged })
}

/// Calls `capture` until no batch is applied meanwhile, and returns the position at which it succeeded.
fn capture_between_batches(
    machine: &dyn StateMachine,
    progress: &AppliedProgress,
    capture: Capture<'_>,
) -> io::Result<(AppliedPosition, Captured)> {
    for _ in 0..CAPTURES_MAX {
        let position = progress.readable(machine);
        if let Some(captured) = capture(position.head)? {
            return Ok((position, captured));
        }
        std::thread::sleep(CAPTURE_PAUSE);
    }
    Err(unavailable())
}

/// Returns the ID of an entry that is in the store or was the last to be purged.
fn id_at(store: &LogStore, index: u64) -> io::Result<LogId> {
    let held = store.slice(index, index + 1)?.first().map(|entry| entry.log_id);
    let purged = || store.clone().get_log_state().now_or_never()?.ok()?.last_purged_log_id;
    held.or_else(purged).filter(|id| id.index == index).ok_or_else(unavailable)
}

/// Writes `head` and `rest` as one record, preceded by their total length.
fn write_record(out: &mut dyn Write, head: &[u8], rest: &[u8]) -> io::Result<()> {
    let length = (head.len() + rest.len()) as u64;
    [&length.to_le_bytes()[..], head, rest].into_iter().try_for_each(|piece| out.write_all(piece))
}

/// Reads one record that [`write_record`] wrote.
fn read_record(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 8];
    let mut record = Vec::new();
    input.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);
    let read = input.take(length).read_to_end(&mut record)?;
    if read as u64 == length { Ok(record) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Fills an empty log, and the on-disk data of its state machine, from the files that
/// [`Log::backup`](crate::Log::backup) wrote to `backup`. Blocks.
///
/// Returns the path, relative to the log's directory, and the digest of each segment that the caller must put there.
/// The log has no vote yet, so call [`make_sole_voter`](crate::make_sole_voter) before opening it.
///
/// # Errors
/// On I/O errors, or if a file is malformed.
pub async fn restore(options: Options, machine: &dyn StateMachine, backup: &Path) -> io::Result<Vec<(String, Digest)>> {
    let open = |name| File::open(backup.join(name)).map(BufReader::new);
    let mut entries = open(ENTRIES_FILE)?;
    let header: Header = from_bytes(&read_record(&mut entries)?, "a backup's header").map_err(io::Error::other)?;
    let mut names = header.segments.iter().map(|(name, _)| name).chain(std::iter::once(&header.snapshot));
    if let Some(name) = names.find(|name| !is_restorable(name)) {
        return Err(io::Error::other(format!("the backup has an invalid segment or snapshot name: {name}")));
    }
    machine.import_projection(&mut open(PROJECTION_FILE)?)?;
    let mut file = options.files.create(&header.snapshot)?;
    io::copy(&mut open(SNAPSHOT_FILE)?, &mut AsWrite(&mut *file))?;
    file.finish()?;
    // Mark the snapshot as a point from which the next cluster format may take over. The snapshot covers every entry of
    // the backup, so pass 0 to skip the check for that.
    snapshot::mark_if_complete(&options.files, 0)?;
    for (name, sealed) in &header.segments {
        SegmentFile { name: name.clone(), sealed: *sealed }.write_sidecar(&options.files)?;
    }
    let mut store = LogStore::open(&options, watch::Sender::new(None))?;
    let appended = append(&mut store, header.before, &mut entries).await;
    store.close().await;
    appended.map(|()| header.segments.into_iter().map(|(name, sealed)| (name, sealed.digest)).collect())
}

/// Returns whether a file name from a backup is safe to restore. It must stay within the log's directory, and name a
/// segment or a snapshot rather than a file that the log opens for writing.
fn is_restorable(name: &str) -> bool {
    let is_immutable = [".segment", ".stub", ".base", ".snapshot"].into_iter().any(|suffix| name.ends_with(suffix));
    is_immutable && !name.starts_with('/') && !name.contains("..")
}

/// Fills an empty store with the entries in `input`. `before` is the entry that precedes the first of them.
async fn append(store: &mut LogStore, before: Option<LogId>, input: &mut BufReader<File>) -> io::Result<()> {
    if let Some(before) = before {
        // Purging an empty store removes nothing, but makes its log start after `before`.
        store.purge(before).await?;
    }
    while !input.fill_buf()?.is_empty() {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < APPEND_BYTES && !input.fill_buf()?.is_empty() {
            let record = read_record(input)?;
            bytes += record.len();
            entries.push(decode_entry(&record.into()).map_err(io::Error::other)?);
        }
        store.blocking_append(entries).await.map_err(io::Error::other)?;
    }
    Ok(())
}

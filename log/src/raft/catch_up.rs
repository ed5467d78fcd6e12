//! Takes over a log that a build of an earlier cluster format has left without a handover point, as after a crash.
//!
//! The newest snapshot of such a log is followed by batches of the earlier format. This build applies those itself, and
//! so *rebuilds* the state that the earlier build would have handed over. Only one node may do that, since the rebuilt
//! state depends on which snapshot it started from. That node has to be the cluster's only voter, whose entries are all
//! as good as committed.
//!
//! An auditor can repeat this. The snapshot that it started from is kept like a handover's, so the earlier release can
//! confirm that snapshot, and this one the rebuilt state.

use crate::apply::keep_copy;
use crate::files::{AsWrite, Files};
use crate::handover::Handover;
use crate::machine::{CommittedBatch, StateMachine};
use crate::options::Options;
use crate::snapshot::{self, SnapshotFile, SnapshotHead, SnapshotWriter};
use crate::store::LogStore;
use crate::types::{Entry, Payload, StoredMembership, term_of};
use forge_event::codec::decode_as;
use forge_event::{Head, Version};
use openraft::EntryPayload;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tokio::sync::watch;

/// A state machine that can continue the state of an earlier cluster format.
pub trait CatchUp: StateMachine {
    /// Starts from a serialized state of that format, without converting it, or else from the empty state.
    ///
    /// # Errors
    /// If the state cannot be decoded.
    fn begin(&self, state: Option<&mut dyn io::Read>) -> io::Result<()>;

    /// Marks the state as rebuilt, after the last batch.
    fn mark_rebuilt(&self);

    /// Converts the state to this build's format.
    ///
    /// # Errors
    /// If this build cannot continue it.
    fn convert(&self) -> io::Result<()>;
}

/// Rebuilds and converts the state of a log that the build `found` has left without a handover point, so that the log
/// can be opened. `machine` is called only once it is clear that the work will be done. Blocks. It is safe to repeat.
///
/// Returns `false`, having changed nothing, if the cluster has other voters and `is_recovery` is not set.
///
/// # Errors
/// On I/O errors, or if a batch cannot be applied. The earlier build can then still open the log.
pub async fn catch_up<M: CatchUp>(
    options: Options,
    found: Version,
    is_recovery: bool,
    machine: impl FnOnce() -> io::Result<M>,
) -> io::Result<bool> {
    let store = LogStore::open(&options, watch::Sender::new(None))?;
    let work = || {
        snapshot::check(&options.files, store.purged())?;
        let start = snapshot::newest(&options.files)?;
        let mut header = match &start {
            Some(file) => file.open()?.header,
            None => SnapshotHead::new(found, Head::default(), None, StoredMembership::default()),
        };
        let first = header.log_id.map_or(0, |id| id.index + 1);
        for_each_entry(&store, first, |entry| {
            header.log_id = Some(entry.log_id);
            if let EntryPayload::Membership(members) = entry.payload {
                header.members = StoredMembership::new(Some(entry.log_id), members);
            }
            Ok(())
        })?;
        if !is_recovery && header.members.voter_ids().any(|id| id != options.node.0) {
            return Ok(false);
        }
        let machine = machine()?;
        let rebuilt = rebuild(&machine, start.as_ref(), &store, first, found)
            .and_then(|()| save(&machine, start.as_ref(), header, found, &options.files));
        machine.close();
        rebuilt.map(|()| true)
    };
    let done = work();
    store.close().await;
    done
}

fn for_each_entry(store: &LogStore, first: u64, mut each: impl FnMut(Entry) -> io::Result<()>) -> io::Result<()> {
    let mut next = first;
    while next < store.end() {
        let entries = store.slice(next, store.end())?;
        if entries.first().is_none_or(|entry| entry.log_id.index != next) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("the Raft log lacks entry {next}")));
        }
        next += entries.len() as u64;
        entries.into_iter().try_for_each(&mut each)?;
    }
    Ok(())
}

/// Loads the snapshot `start`, and applies the batches from the entry `first` on.
fn rebuild(
    machine: &impl CatchUp,
    start: Option<&SnapshotFile>,
    store: &LogStore,
    first: u64,
    found: Version,
) -> io::Result<()> {
    match start {
        Some(file) => file.open()?.section(|state| machine.begin(Some(state)))??,
        None => machine.begin(None)?,
    }
    for_each_entry(store, first, |entry| {
        let EntryPayload::Normal(Payload(frame)) = entry.payload else { return Ok(()) };
        let (batch, spans, _) = decode_as(found.format, &frame).map_err(io::Error::other)?;
        // The Raft log also contains batches that did not extend the head, and were never applied.
        if batch.expected != machine.head() {
            return Ok(());
        }
        let event = batch.first();
        let head = batch.expected.after(&frame, batch.len());
        let raft_index = entry.log_id.index;
        let term = term_of(&entry.log_id);
        let batches = [Arc::new(CommittedBatch { batch, frame, spans, head, raft_index, term })];
        let folded = catch_unwind(AssertUnwindSafe(|| machine.fold(&batches)));
        let folded = folded.unwrap_or_else(|_| Err("this release's rules do not allow it".into()));
        folded.map_err(|reason| io::Error::other(format!("cannot apply the batch at event {event}: {reason}")))
    })
}

/// Stores the rebuilt state as a handover, and then the converted state as the newest snapshot. That last file is what
/// makes the change take effect.
fn save(
    machine: &impl CatchUp,
    start: Option<&SnapshotFile>,
    mut header: SnapshotHead,
    found: Version,
    files: &Arc<dyn Files>,
) -> io::Result<()> {
    let own = Version::with_format(machine.format());
    if let Some(start) = start {
        let handover = Handover { head: header.head, version: header.version };
        keep_copy(start, &handover, files)?;
        header.handovers.push(handover);
    }
    // The snapshot may be complete, and lack only the mark.
    if start.is_none() || machine.head() != header.head {
        machine.mark_rebuilt();
        let handover = Handover { head: machine.head(), version: Version { format: found.format, ..own } };
        let mut file = files.create(&handover.file(files).name)?;
        SnapshotWriter::new(AsWrite(&mut *file), handover.version, handover.head)?.section(machine.freeze())?;
        file.finish()?;
        header.handovers.push(handover);
    }
    machine.convert()?;
    let header = SnapshotHead::new(own, machine.head(), header.log_id, header.members).with_handovers(header.handovers);
    SnapshotFile::write(files.clone(), &header, machine.freeze()).map(drop)
}

//! Applies committed batches to the state machine, and builds and installs snapshots.

use crate::files::Files;
use crate::log::Fault;
use crate::machine::{CommittedBatch, FrozenState, Machine};
use crate::options::Executor;
use crate::snapshot::{self, SnapshotFile, SnapshotHead, SnapshotReader};
use crate::store::LogStore;
use crate::types::{ApplyOutcome, LogId, Payload, SnapshotMeta, StoredMembership, Types, term_of};
use bytes::Bytes;
use forge_event::codec::decode_with_spans;
use forge_event::{Head, RulesVersion};
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;

/// Batches are applied in slices of at most this many bytes (a few milliseconds of work), yielding in between.
const SLICE_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of entries per slice.
const SLICE_ENTRIES_MAX: usize = 512;

/// The last applied entry and the chain head at that point.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppliedPosition {
    pub log_id: Option<LogId>,
    pub head: Head,
}

/// Publishes how far the log has been applied.
#[derive(Clone)]
pub struct AppliedProgress {
    pub applied: watch::Sender<AppliedPosition>,
    /// The position that the state machine will reach once it has applied the current slice.
    next: watch::Sender<AppliedPosition>,
    /// The applied Raft index on its own.
    pub index: watch::Sender<u64>,
    /// Wakes the archive task when a segment is complete or a snapshot has been installed.
    pub due: watch::Sender<u64>,
    /// The target number of events in an archive segment.
    pub segment_events: u64,
}

impl AppliedProgress {
    /// Starts with nothing applied. `segment_events` is the target number of events in an archive segment.
    pub fn new(segment_events: u64) -> Self {
        let applied = watch::Sender::new(AppliedPosition::default());
        let index = watch::Sender::new(0);
        let next = watch::Sender::new(AppliedPosition::default());
        AppliedProgress { applied, next, index, due: watch::Sender::new(0), segment_events }
    }

    /// Returns the end of the log as readers should see it, covering every batch visible in the state.
    ///
    /// The state machine exposes its new state before `applied` is published, and a reader that has seen that state
    /// must find its batches in the log. The read order matters: `next`, then the state, then `applied`.
    pub fn readable(&self, machine: &dyn Machine) -> AppliedPosition {
        let next = *self.next.borrow();
        if machine.head() == next.head { next } else { *self.applied.borrow() }
    }

    fn publish(&self, applied: AppliedPosition) {
        let segment = applied.head.events / self.segment_events;
        let before = self.applied.send_replace(applied);
        self.index.send_replace(applied.log_id.map_or(0, |id| id.index));
        if before.head.events / self.segment_events != segment {
            self.due.send_replace(segment);
        }
    }
}

/// The openraft state machine: applies committed entries to a [`Machine`].
pub struct Applier {
    pub machine: Arc<dyn Machine>,
    pub store: LogStore,
    pub files: Arc<dyn Files>,
    pub executor: Executor,
    pub progress: AppliedProgress,
    pub fault: watch::Sender<Option<Fault>>,
    last: Option<LogId>,
    members: StoredMembership,
    head: Head,
}

/// Batches waiting to be applied, and the responses to send afterwards.
#[derive(Default)]
struct Slice {
    batches: Vec<Arc<CommittedBatch>>,
    responses: Vec<(ApplyResponder<Types>, ApplyOutcome)>,
    entries: usize,
    bytes: usize,
}

impl Applier {
    pub fn new(
        machine: Arc<dyn Machine>,
        store: LogStore,
        files: Arc<dyn Files>,
        executor: Executor,
        progress: AppliedProgress,
        fault: watch::Sender<Option<Fault>>,
    ) -> Self {
        let head = machine.head();
        let members = StoredMembership::default();
        Applier { machine, store, files, executor, progress, fault, last: None, members, head }
    }

    /// Accepts a batch if it extends the current head. Every node ignores any other batch.
    fn decide(&mut self, id: &LogId, frame: &Bytes, slice: &mut Slice) -> io::Result<ApplyOutcome> {
        let (batch, spans, length) = decode_with_spans(frame)
            .map_err(|error| self.halt(format!("cannot decode the batch in entry {}: {error}", id.index())))?;
        if length != frame.len() {
            return Err(self.halt(format!("entry {} has trailing bytes after its batch", id.index())));
        }
        if batch.expected != self.head {
            return Ok(ApplyOutcome::Ignored(self.head));
        }
        self.head = self.head.after(frame, batch.len());
        slice.bytes += frame.len();
        slice.batches.push(Arc::new(CommittedBatch {
            batch,
            frame: frame.clone(),
            spans,
            head: self.head,
            raft_index: id.index(),
            term: term_of(id),
        }));
        Ok(ApplyOutcome::Accepted(self.head))
    }

    /// Applies a slice, then responds to the pending appends.
    fn fold(&mut self, slice: &mut Slice) -> io::Result<()> {
        let batches = std::mem::take(&mut slice.batches);
        self.progress.next.send_replace(self.applied());
        if !batches.is_empty() {
            let machine = &self.machine;
            catch_unwind(AssertUnwindSafe(|| machine.fold(&batches)))
                .unwrap_or_else(|_| Err("the state machine panicked while applying a batch".into()))
                .map_err(|reason| self.halt(reason))?;
            if self.machine.head() != self.head {
                return Err(self.halt("the state machine's head does not match the log".into()));
            }
        }
        self.publish();
        for (responder, response) in slice.responses.drain(..) {
            responder.send(response);
        }
        slice.entries = 0;
        slice.bytes = 0;
        Ok(())
    }

    fn applied(&self) -> AppliedPosition {
        AppliedPosition { log_id: self.last, head: self.head }
    }

    fn publish(&self) {
        self.progress.publish(self.applied());
    }

    /// Halts the node without poisoning the store: the cause is a bug, and the data on disk is intact.
    fn halt(&self, what: String) -> io::Error {
        tracing::error!(what, "failed to apply a batch; halting the node");
        self.fault.send_if_modified(|fault| {
            let first = fault.is_none();
            fault.get_or_insert_with(|| Fault { what: what.clone() });
            first
        });
        io::Error::other(what)
    }

    /// Halts the node and poisons the store, because the disk returned corrupt data.
    fn fail_store(&self, error: io::Error) -> io::Error {
        self.store.fail(&error.to_string());
        error
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last, last_membership: self.members.clone() }
    }

    async fn install(&mut self, file: SnapshotFile) -> io::Result<()> {
        if let Ok(header) = file.open().map(|reader| reader.header) {
            self.progress.next.send_replace(AppliedPosition { log_id: header.log_id, head: header.head });
        }
        let files = self.files.clone();
        let machine = self.machine.clone();
        let name = file.name.clone();
        let work = move || Ok(load(&file, &files, &*machine));
        let head = match self.executor.offload("forge-snapshot-read", work).await {
            Ok(Ok(head)) => head,
            Ok(Err(LoadError::Disk(error))) => return Err(self.fail_store(error)),
            Ok(Err(LoadError::Machine(error))) | Err(error) => {
                return Err(self.halt(format!("cannot restore {name}: {error}")));
            }
        };
        if let Some(id) = head.log_id {
            self.store.installed(id.index);
        }
        self.last = head.log_id;
        self.members = head.members;
        self.head = head.head;
        self.publish();
        self.progress.due.send_modify(|_| {});
        Ok(())
    }
}

/// Why a snapshot could not be loaded.
enum LoadError {
    /// The disk failed or returned corrupt data.
    Disk(io::Error),
    /// The snapshot is intact, but this build cannot use it.
    Machine(io::Error),
}

/// Replaces the machine's state with a snapshot, and its projection too if the snapshot came from a peer. Blocks.
fn load(file: &SnapshotFile, files: &Arc<dyn Files>, machine: &dyn Machine) -> Result<SnapshotHead, LoadError> {
    let disk = |error| LoadError::Disk(file.named(error));
    let open = || match SnapshotReader::open(file.bytes(), machine.rules_version()) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(LoadError::Machine(error)),
        opened => opened.map_err(disk),
    };
    let mut reader = open()?;
    let head = reader.header.clone();
    if !file.is_kept() {
        reader.section(|_| ()).map_err(disk)?;
        reader.section(|dump| machine.import_projection(dump)).map_err(disk)?.map_err(LoadError::Machine)?;
    }
    if !file.is_kept() || !std::ptr::addr_eq(Arc::as_ptr(&file.files), Arc::as_ptr(files)) {
        // Copy the state to the snapshot directory only after importing the projection. A restart loads from that
        // directory, and must never find a state that Raft did not install, or that is ahead of the projection.
        let mut reader = open()?;
        let copy = |out: &mut dyn io::Write| reader.section(|state| io::copy(state, out))?.map(drop);
        let kept = SnapshotFile::write(files.clone(), &head, copy).map_err(LoadError::Disk)?;
        snapshot::remove_older(files, &kept).map_err(LoadError::Disk)?;
    }
    open()?.section(|state| machine.restore(state)).map_err(disk)?.map_err(LoadError::Machine)?;
    if machine.head() != head.head {
        return Err(LoadError::Machine(io::Error::other("the state does not match its header")));
    }
    Ok(head)
}

impl RaftStateMachine<Types> for Applier {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last, self.members.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + Send,
    {
        let mut slice = Slice::default();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let response = match &entry.payload {
                EntryPayload::Normal(Payload(frame)) => self.decide(&entry.log_id, frame, &mut slice)?,
                EntryPayload::Membership(members) => {
                    self.members = StoredMembership::new(Some(entry.log_id), members.clone());
                    ApplyOutcome::Nothing
                }
                EntryPayload::Blank => ApplyOutcome::Nothing,
            };
            self.last = Some(entry.log_id);
            slice.entries += 1;
            slice.responses.extend(responder.map(|r| (r, response)));
            if slice.bytes >= SLICE_BYTES_MAX || slice.entries >= SLICE_ENTRIES_MAX {
                self.fold(&mut slice)?;
                tokio::task::yield_now().await;
            }
        }
        self.fold(&mut slice)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            freeze: Mutex::new(Some(self.machine.freeze())),
            meta: self.meta(),
            head: self.head,
            rules_version: self.machine.rules_version(),
            store: self.store.clone(),
            files: self.files.clone(),
            executor: self.executor.clone(),
        }
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        self.install(snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<openraft::alias::SnapshotOf<Types, SnapshotFile>>> {
        let Some(file) = snapshot::newest(&self.files)? else { return Ok(None) };
        let head = file.open().map_err(|error| self.fail_store(error))?.header;
        Ok(Some(as_snapshot(file, head)))
    }
}

/// Converts a snapshot file to openraft's type.
pub(crate) fn as_snapshot(file: SnapshotFile, head: SnapshotHead) -> openraft::alias::SnapshotOf<Types, SnapshotFile> {
    let meta = SnapshotMeta { last_log_id: head.log_id, last_membership: head.members };
    Snapshot { meta, snapshot: file }
}

/// Writes a point-in-time snapshot while later batches continue to be applied.
pub struct Builder {
    /// The mutex exists only because openraft requires `Sync`.
    freeze: Mutex<Option<FrozenState>>,
    meta: SnapshotMeta,
    head: Head,
    rules_version: RulesVersion,
    store: LogStore,
    files: Arc<dyn Files>,
    executor: Executor,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<openraft::alias::SnapshotOf<Types, SnapshotFile>> {
        let freeze = self.freeze.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        let freeze = freeze.ok_or_else(|| io::Error::other("the snapshot has already been built"))?;
        // Entries can be applied before this node has written them. If it restarted with a snapshot that is ahead of
        // its log, openraft would purge the whole log, including what has not been archived.
        self.store.wait_durable().await?;
        let SnapshotMeta { last_log_id: log_id, last_membership: members } = self.meta.clone();
        let head = SnapshotHead::new(self.rules_version, self.head, log_id, members);
        let files = self.files.clone();
        let space = self.store.space();
        let work = move || {
            // The size is unknown until the snapshot has been written, so expect that of the previous one.
            let bytes = snapshot::newest(&files)?.map_or(Ok(0), |previous| files.length(&previous.name))?;
            snapshot::make_room(&files, bytes)?;
            let file = space.write(bytes, || SnapshotFile::write(files.clone(), &head, &freeze))?;
            snapshot::remove_older(&files, &file)?;
            Ok(file)
        };
        let file = self.executor.offload("forge-snapshot-write", work).await;
        let snapshot = file.inspect_err(|error| self.store.fail(&format!("cannot write a snapshot: {error}")))?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot })
    }
}

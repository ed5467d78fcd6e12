//! Applies committed batches to the state machine, and builds and installs snapshots.

use crate::files::{AsWrite, Files};
use crate::handover::{Handover, PENDING_FILE};
use crate::log::Fault;
use crate::machine::{CommittedBatch, FrozenState, StateMachine};
use crate::options::Executor;
use crate::snapshot::{self, SnapshotFile, SnapshotHead, SnapshotReader, SnapshotWriter};
use crate::store::LogStore;
use crate::types::{ApplyOutcome, LogId, Payload, SnapshotMeta, StoredMembership, Types, term_of};
use bytes::Bytes;
use forge_event::codec::{decode_as, decode_header};
use forge_event::{Head, Version};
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
/// Size of the reads with which a snapshot is copied.
const COPY_BYTES: usize = 256 * 1024;

/// The last applied Raft entry, and the head of the log's hash chain at that point.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppliedPosition {
    pub log_id: Option<LogId>,
    pub head: Head,
}

/// Publishes how far the log has been applied.
#[derive(Clone)]
pub struct AppliedProgress {
    pub applied: watch::Sender<AppliedPosition>,
    /// The position that the state machine will reach once it has applied the batches that it is working on.
    next: watch::Sender<AppliedPosition>,
    /// The Raft index of `applied`, for subscribers that need nothing else.
    pub index: watch::Sender<u64>,
    /// Wakes the archive task when a segment is complete or a snapshot has been installed.
    pub due: watch::Sender<u64>,
    /// The target number of events in an archive segment.
    pub segment_events: u64,
    /// The points in the log at which the cluster was upgraded from an earlier cluster format, oldest first.
    pub handovers: watch::Sender<Vec<Handover>>,
    /// Set if the rest of the log was written in a newer cluster format, to the version that wrote it. This node then
    /// applies nothing more.
    pub superseded_by: watch::Sender<Option<Version>>,
}

impl AppliedProgress {
    /// Starts with nothing applied. `segment_events` is the target number of events in an archive segment.
    pub fn new(segment_events: u64) -> Self {
        let applied = watch::Sender::new(AppliedPosition::default());
        let index = watch::Sender::new(0);
        let next = watch::Sender::new(AppliedPosition::default());
        AppliedProgress {
            applied,
            next,
            index,
            due: watch::Sender::new(0),
            segment_events,
            handovers: watch::Sender::new(Vec::new()),
            superseded_by: watch::Sender::new(None),
        }
    }

    /// Returns whether the rest of the log was written in a newer cluster format, which this build cannot apply.
    pub fn is_superseded(&self) -> bool {
        self.superseded_by.borrow().is_some()
    }

    /// Returns whether the state at `head` was converted from the previous cluster format in an upgrade, and no batch
    /// of this build's format has been applied since.
    pub fn is_imported(&self, head: Head) -> bool {
        self.handovers.borrow().last().is_some_and(|handover| handover.head == head)
    }

    /// Returns whether the next batch needs a build with a newer cluster format.
    pub fn has_format_ended(&self, machine: &dyn StateMachine) -> bool {
        self.is_superseded() || (!self.is_imported(machine.head()) && machine.is_at_barrier())
    }

    /// Returns the end of the log as readers should see it, covering every batch visible in the state.
    ///
    /// The state machine exposes its new state before `applied` is published, and a reader that has seen that state
    /// must find its batches in the log. The read order matters: `next`, then the state, then `applied`.
    pub fn readable(&self, machine: &dyn StateMachine) -> AppliedPosition {
        let next = *self.next.borrow();
        if machine.head() == next.head { next } else { *self.applied.borrow() }
    }

    /// Announces the applied position, and wakes the archive task if it has crossed a segment boundary.
    fn publish(&self, applied: AppliedPosition) {
        let segment = applied.head.events / self.segment_events;
        let previous = self.applied.send_replace(applied);
        self.index.send_replace(applied.log_id.map_or(0, |id| id.index));
        if previous.head.events / self.segment_events != segment {
            self.due.send_replace(segment);
        }
    }
}

/// The openraft state machine: applies committed entries to a [`StateMachine`].
pub struct Applier {
    pub machine: Arc<dyn StateMachine>,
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
        machine: Arc<dyn StateMachine>,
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

    /// Adds a batch to `slice`, to be applied later, if it extends the current head. Any other batch is ignored, as it
    /// is on every node.
    ///
    /// Returns `None` if the batch starts a newer cluster format. It is then left for the next build to apply.
    fn decide(&mut self, id: &LogId, frame: &Bytes, slice: &mut Slice) -> io::Result<Option<ApplyOutcome>> {
        let undecodable = |error| self.halt(format!("cannot decode the batch in entry {}: {error}", id.index()));
        let (header, length) = decode_header(frame).map_err(undecodable)?;
        if length != frame.len() {
            return Err(self.halt(format!("entry {} has trailing bytes after its batch", id.index())));
        }
        if header.expected != self.head {
            return Ok(Some(ApplyOutcome::Ignored(self.head)));
        }

        let own = Version::with_format(self.machine.format());
        if header.version.format > own.format {
            self.fold(slice)?;
            self.supersede(header.version);
            return Ok(None);
        }
        if header.version.format < own.format {
            let found = header.version;
            return Err(self.halt(format!(
                "the log continues with a batch of release {found}, which this build, {own}, cannot apply; run {} on \
                 this node until the cluster is upgraded",
                found.release
            )));
        }

        let (batch, spans, _) = decode_as(own.format, frame).map_err(undecodable)?;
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
        Ok(Some(ApplyOutcome::Accepted(self.head)))
    }

    /// Stops applying entries for good, because the cluster has been upgraded to the version `newer`. Raft keeps
    /// storing the entries, and the node keeps voting.
    fn supersede(&self, newer: Version) {
        let own = Version::with_format(self.machine.format());
        tracing::warn!("the cluster has been upgraded to {newer}, but this node runs {own}; install {}", newer.release);
        self.progress.superseded_by.send_replace(Some(newer));
    }

    /// Stores a snapshot that this build cannot read because it has a newer cluster format, and stops applying entries.
    /// The snapshot is installed once the node has been upgraded.
    async fn set_aside(&mut self, file: SnapshotFile, header: SnapshotHead) -> io::Result<()> {
        let files = self.files.clone();
        let copy = move || {
            let mut pending = files.create(PENDING_FILE)?;
            io::copy(&mut io::BufReader::with_capacity(COPY_BYTES, file.bytes()), &mut AsWrite(&mut *pending))?;
            pending.finish()
        };
        self.executor.offload("forge-snapshot-write", copy).await.map_err(|error| self.fail_store(error))?;
        if let Some(id) = header.log_id {
            self.store.installed(id.index);
        }
        self.supersede(header.version);
        Ok(())
    }

    /// Applies the batches collected in `slice`, responds to their appends, and empties the slice for reuse.
    fn fold(&mut self, slice: &mut Slice) -> io::Result<()> {
        let batches = std::mem::take(&mut slice.batches);
        self.progress.next.send_replace(self.applied());
        if !batches.is_empty() {
            let machine = &self.machine;
            catch_unwind(AssertUnwindSafe(|| machine.fold(&batches)))
                .unwrap_or_else(|_| Err("the state machine panicked while applying a batch".into()))
                .map_err(|reason| self.halt(reason))?;
            if self.machine.head() != self.head {
                return Err(self.halt("the state machine's position in the hash chain does not match the log".into()));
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

    /// Halts the node because a batch or a snapshot cannot be applied. It does not mark the log's store as failed,
    /// because the cause is a bug, and the data on disk is intact.
    fn halt(&self, what: String) -> io::Error {
        tracing::error!(what, "failed to apply a batch; halting the node");
        self.fault.send_if_modified(|fault| {
            let is_first = fault.is_none();
            fault.get_or_insert_with(|| Fault { what: what.clone() });
            is_first
        });
        io::Error::other(what)
    }

    /// Halts the node and marks the log's store as failed, because the disk returned corrupt data.
    fn fail_store(&self, error: io::Error) -> io::Error {
        self.store.fail(&error.to_string());
        error
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last, last_membership: self.members.clone() }
    }

    /// Replaces the state with a snapshot. A snapshot of a newer cluster format is only stored, to be installed once
    /// the node has been upgraded.
    async fn install(&mut self, file: SnapshotFile) -> io::Result<()> {
        // An unreadable header is not handled here, because `load` reports it below.
        if let Ok(header) = file.open().map(|reader| reader.header) {
            if header.version.format > self.machine.format() {
                return self.set_aside(file, header).await;
            }
            self.progress.next.send_replace(AppliedPosition { log_id: header.log_id, head: header.head });
        }

        let files = self.files.clone();
        let machine = self.machine.clone();
        let name = file.name.clone();
        let work = move || Ok(load(&file, &files, &*machine));
        let head = match self.executor.offload("forge-snapshot-read", work).await {
            Ok(Ok(head)) => head,
            Ok(Err(LoadError::Disk(error))) => return Err(self.fail_store(error)),
            Ok(Err(LoadError::StateMachine(error))) | Err(error) => {
                return Err(self.halt(format!("cannot restore {name}: {error}")));
            }
        };

        if let Some(id) = head.log_id {
            self.store.installed(id.index);
        }
        self.last = head.log_id;
        self.members = head.members;
        self.head = head.head;
        self.progress.handovers.send_replace(head.handovers);
        self.publish();
        // Wake the archive task, which fetches the batches that the snapshot has skipped.
        self.progress.due.send_modify(|_| {});
        Ok(())
    }
}

/// Why a snapshot could not be loaded.
enum LoadError {
    /// The disk failed or returned corrupt data.
    Disk(io::Error),
    /// The snapshot is intact, but this build cannot use it.
    StateMachine(io::Error),
}

/// Replaces the state machine's in-memory state with a snapshot. If the snapshot came from a peer, also replaces the
/// state machine's on-disk data (its *projection*). Blocks.
///
/// If the snapshot has the previous cluster format, the returned header also lists this point as a handover, where that
/// format ends.
fn load(file: &SnapshotFile, files: &Arc<dyn Files>, machine: &dyn StateMachine) -> Result<SnapshotHead, LoadError> {
    let disk_error = |error| LoadError::Disk(file.named(error));
    let open = || match SnapshotReader::open(file.bytes()) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(LoadError::StateMachine(error)),
        opened => opened.map_err(disk_error),
    };
    let mut reader = open()?;
    reader.check_readable(machine.format()).map_err(LoadError::StateMachine)?;
    let mut header = reader.header.clone();
    let is_older_format = header.version.format < machine.format();
    let new_handover =
        if is_older_format { Some(Handover { head: header.head, version: header.version }) } else { None };
    if let Some(handover) = &new_handover {
        // A failure must not mark the store as failed, because the previous build can still run on it.
        keep_handover(file, handover, files).map_err(LoadError::StateMachine)?;
    }

    // A snapshot from a peer has a second section with the projection. One that is kept on disk has only the state.
    if !file.is_kept() {
        // Skip the state to reach the projection.
        reader.section(|_| ()).map_err(disk_error)?;
        reader.section(|dump| machine.import_projection(dump)).map_err(disk_error)?.map_err(LoadError::StateMachine)?;
    }
    let is_in_own_directory = std::ptr::addr_eq(Arc::as_ptr(&file.files), Arc::as_ptr(files));
    if !file.is_kept() || !is_in_own_directory {
        // Copy the state to the snapshot directory only after importing the projection. A restart loads from that
        // directory, and must never find a state that Raft did not install, or that is ahead of the projection.
        let kept = SnapshotFile::write(files.clone(), &header, |out| file.copy_state(out)).map_err(LoadError::Disk)?;
        snapshot::remove_older(files, &kept).map_err(LoadError::Disk)?;
    }

    open()?.section(|state| machine.restore(state)).map_err(disk_error)?.map_err(LoadError::StateMachine)?;
    if machine.head() != header.head {
        return Err(LoadError::StateMachine(io::Error::other(
            "the restored state does not match the snapshot's header",
        )));
    }
    header.handovers.extend(new_handover);
    Ok(header)
}

/// Before a snapshot of the previous cluster format is converted, keeps a copy of it, and marks it so that the
/// conversion is repeated after a restart.
fn keep_handover(file: &SnapshotFile, handover: &Handover, files: &Arc<dyn Files>) -> io::Result<()> {
    keep_copy(file, handover, files)?;
    handover.mark(&**files)
}

/// Copies a snapshot's state to the file of `handover`, unless that is there already.
pub(crate) fn keep_copy(file: &SnapshotFile, handover: &Handover, files: &Arc<dyn Files>) -> io::Result<()> {
    let kept = handover.file(files);
    if !kept.verify().is_ok_and(|header| header.head == handover.head) {
        let mut copy = files.create(&kept.name)?;
        SnapshotWriter::new(AsWrite(&mut *copy), handover.version, handover.head)?
            .section(|out| file.copy_state(out))?;
        copy.finish()?;
    }
    Ok(())
}

/// Installs the snapshot that this node received before it was upgraded, and that its previous build could not read.
/// Blocks.
pub(crate) fn install_pending(file: &SnapshotFile, machine: &dyn StateMachine) -> io::Result<()> {
    load(file, &file.files, machine).map_err(|(LoadError::Disk(error) | LoadError::StateMachine(error))| error)?;
    file.files.remove(&file.name)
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
            // Once a batch of a newer cluster format has appeared, it and all later entries are left for the next
            // build.
            if self.progress.is_superseded() {
                continue;
            }
            let response = match &entry.payload {
                EntryPayload::Normal(Payload(frame)) => match self.decide(&entry.log_id, frame, &mut slice)? {
                    Some(outcome) => outcome,
                    None => continue,
                },
                EntryPayload::Membership(members) => {
                    self.members = StoredMembership::new(Some(entry.log_id), members.clone());
                    ApplyOutcome::Nothing
                }
                EntryPayload::Blank => ApplyOutcome::Nothing,
            };
            self.last = Some(entry.log_id);
            slice.entries += 1;
            if let Some(responder) = responder {
                slice.responses.push((responder, response));
            }
            if slice.bytes >= SLICE_BYTES_MAX || slice.entries >= SLICE_ENTRIES_MAX {
                self.fold(&mut slice)?;
                tokio::task::yield_now().await;
            }
        }
        self.fold(&mut slice)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let mut version = Version::with_format(self.machine.format());
        let mut handovers = self.progress.handovers.borrow().clone();
        // The previous build cannot resume from a state that this release has rebuilt.
        let is_resumable =
            |handover: &mut Handover| handover.head == self.head && handover.version.release != version.release;
        let freeze: FrozenState = match handovers.pop_if(is_resumable) {
            // No batch has been written since the upgrade. Write the snapshot in the previous format, by copying the
            // handover's state, so that the previous build can still resume from it.
            Some(handover) => {
                version = handover.version;
                let file = handover.file(&self.files);
                Box::new(move |out| file.copy_state(out))
            }
            None => self.machine.freeze(),
        };
        Builder {
            freeze: Mutex::new(Some(freeze)),
            meta: self.meta(),
            head: SnapshotHead::new(version, self.head, self.last, self.members.clone()).with_handovers(handovers),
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
    head: SnapshotHead,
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
        let head = self.head.clone();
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

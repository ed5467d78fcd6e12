//! Verifies an exported log by replaying it batch by batch, and stops at the first fault.
//!
//! Each batch is hashed together with the hash before it, and the latest hash is the log's *head*. This hash chain
//! detects damage, but not forgery, because whoever edits an event can recompute the hashes. It also cannot show that
//! the leader followed the rules. The [`Verifier`] therefore rebuilds the state with the hub's own code. For each
//! batch, it admits and applies the *facts* (the events that came from outside), derives the *decisions* that follow
//! from them, and requires the recorded decisions to be the same, in the same order. [`Options`] can add checks of
//! signatures, of results and of result documents. After a fault the state is meaningless, so the replay ends there.
//!
//! # Example
//!
//! A batch starts at event 200, which delivers three results. Event 201 accepts them and event 202 pays for them. A
//! forger changes the payment to six results, and repairs all checksums and hashes. The verifier admits event 200,
//! derives the same event 201, and then derives a payment for three. It reports [`FaultCode::DecisionDiffers`] at event
//! 202, with 199 as the last good event, because a batch passes or fails as a whole.
//!
//! A forger who drops the last batches, or who rewrites the log with valid facts and their correct decisions, produces
//! no such fault. To detect that, pass a head from a trusted source to [`Verifier::new`]. The log is then valid only if
//! it has that head after one of its batches. The head at which the first file starts does not count.
//!
//! # Batches of other releases
//!
//! A build has only one version of the rules and one cluster format, so the batch's header determines the [`Check`]:
//!
//! | The batch has | Check |
//! |---|---|
//! | this format and rules version | `Derived`: the full check described above |
//! | this format but other rules, or an earlier format from 4 on | `Folded`: the events are applied as recorded |
//! | another format | `Hashed`: only the hash chain is checked |
//!
//! The last two are not faults, and the [`Report`] lists which release has to verify those batches. If a batch names
//! this very release with other rules or another format, that is a fault, because no other build would reject it. The
//! format may only rise, and only at the start of a file that has a snapshot. If the new format is this build's, the
//! verifier imports the snapshot as the hub did. It is for an earlier format's release to confirm that format's
//! snapshots, except for one that was rebuilt after a crash. The verifier repeats that rebuilding.
//!
//! # Several files
//!
//! Files are given in order. The first file starts at the beginning of the log, or at a [`Snapshot`] of the state,
//! which is trusted until a `state.rooted` event confirms its digests. A later file starts at the verified head, and
//! its snapshot, if it has this build's format, must equal the replayed state. A file may also start within the
//! verified range. Its snapshot is then ignored, and its repeated batches are skipped but must lead to the verified
//! head.
//!
//! # Invariants
//!
//! * The report has at most one fault, and the report's head is that of the last batch that passed.
//! * Elapsed time never goes backwards in the replayed batches, and the ledger sums to zero at the end of each file.
//! * A forged batch can make the rules panic, as a `state.rooted` event with other digests does. A caller that replays
//!   untrusted files must catch the panic and call [`Verifier::record_panic`].

use super::coverage::{Check, CheckedRange, CheckedUpgrade, Restore};
use super::difference;
use super::recheck::{Rechecker, UnsignedResults};
use super::report::{Fault, FaultCode, Report};
use crate::adapter::Adapters;
use crate::export::{Chronicle, Exported, Exporter};
use crate::rules::{Agenda, Incompatible, RecordedBatch, check_compatible};
use crate::world::{RetiredChange, World};
use alloc::string::{String, ToString};
use forge_event::archive::{ArchiveError, Cursor, Header, OpaqueBatch};
use forge_event::codec::{DecodeError, EventSpans, decode_as, decode_up_to};
use forge_event::{Digest, Event, EventBatch, EventIndex, Head, Version};

/// Verifies an Ed25519 signature, given the public key, the message and the signature.
pub type SignatureCheck<'a> = &'a dyn Fn(&[u8; 32], &[u8], &[[u8; 32]; 2]) -> bool;

/// How far a replay goes, and which optional checks it runs.
#[derive(Clone, Copy, Default)]
pub struct Options<'a> {
    /// Stop after the batch that contains this event.
    pub until: Option<EventIndex>,
    /// Validate the results again, and recompute the result documents.
    pub recheck: bool,
    /// Verify all signatures with this function.
    pub signature_check: Option<SignatureCheck<'a>>,
}

/// The snapshot that precedes an archive file whose log was pruned or upgraded at that point.
pub struct Snapshot {
    /// The cluster format of the state.
    pub format: u8,
    pub head: Head,
    /// The state, or the reason why this build cannot decode it. An undecodable state counts as a fault in the log only
    /// if the replay needs that state.
    pub state: Result<World, String>,
}

impl Snapshot {
    /// Returns whether a later release has rebuilt the state, after a crash.
    fn is_rebuilt(&self) -> bool {
        self.state.as_ref().is_ok_and(|world| world.cluster.versions().is_rebuilt())
    }

    /// Returns the snapshot's state, if it could be decoded and matches the header.
    fn world(&self) -> Result<World, BatchFault> {
        let world = self.state.clone().map_err(|reason| snapshot_fault(&reason))?;
        if world.head != self.head || world.cluster.versions().format() != self.format {
            return Err(snapshot_fault("the snapshot's header does not describe its state"));
        }
        Ok(world)
    }
}

/// An archive file that is read from start to end.
pub trait Source {
    /// Returns the file's bytes from `offset` on. They must include the whole frame (one encoded batch) that starts
    /// there, unless the file ends first. Each frame is requested once, in order.
    fn bytes_from(&mut self, offset: usize) -> &[u8];
}

impl Source for &[u8] {
    fn bytes_from(&mut self, offset: usize) -> &[u8] {
        &self[offset..]
    }
}

/// Replays an in-memory archive that starts at the beginning of its log.
pub fn verify(mut bytes: &[u8], adapters: &dyn Adapters, options: Options<'_>) -> Report {
    let mut verifier = Verifier::new(adapters, options, None);
    verifier.keep_results();
    verifier.file(None, &mut bytes);
    verifier.finish()
}

/// Replays consecutive archive files, holding only the state and one batch in memory.
pub struct Verifier<'a> {
    adapters: &'a dyn Adapters,
    options: Options<'a>,
    expected_head: Option<Digest>,
    build: Version,
    /// The cluster format of the last batch or snapshot.
    format: Option<u8>,
    /// The position of the current batch in its archive file.
    offset: usize,
    /// While a file repeats batches that an earlier file already had, the position and digest that the repeated batches
    /// have reached. `None` once they have caught up with the verified part of the log.
    overlap: Option<Head>,
    unsigned: UnsignedResults,
    export: Option<Export<'a>>,
    report: Report,
}

/// The destination for the events of each batch that has passed verification, if the caller wants them exported.
struct Export<'a> {
    exporter: &'a mut Exporter,
    write: &'a mut dyn FnMut(Exported),
    /// A second copy of the state, from which events are rendered. A batch is applied to it only after the batch has
    /// passed verification.
    world: World,
    /// Renders the events of formats that cannot be applied.
    chronicle: Chronicle,
}

/// A fault found in a batch: its code, the faulty event (`None` for the batch's first event), and a message.
type BatchFault = (FaultCode, Option<EventIndex>, String);

/// Maximum number of ranges of batches in a report. A new range starts whenever the log was written by a different
/// release than before.
const RANGES_MAX: usize = 65_536;

/// Converts an error in reading an archive to a fault that names no event.
fn unreadable(error: ArchiveError) -> BatchFault {
    let code = match error {
        ArchiveError::Frame(DecodeError::Truncated) => FaultCode::Truncated,
        ArchiveError::Frame(DecodeError::Checksum | DecodeError::TooLong) | ArchiveError::Header => FaultCode::Checksum,
        ArchiveError::Format(_) | ArchiveError::Frame(DecodeError::Format(_)) => FaultCode::UnsupportedFormat,
        ArchiveError::Frame(_) => FaultCode::UnknownEvent,
        ArchiveError::Chain | ArchiveError::TrailingBytes => FaultCode::Chain,
    };
    (code, None, error.to_string())
}

fn snapshot_fault(detail: &str) -> BatchFault {
    (FaultCode::SnapshotDiffers, None, detail.into())
}

fn incompatible(error: &Incompatible) -> BatchFault {
    let code = if *error == Incompatible::AfterBarrier { FaultCode::Upgrade } else { FaultCode::UnsupportedFormat };
    (code, None, error.to_string())
}

impl<'a> Verifier<'a> {
    /// Creates a verifier. With `expected_head`, the log is valid only if the hash chain has that digest after one of
    /// its batches.
    pub fn new(adapters: &'a dyn Adapters, options: Options<'a>, expected_head: Option<Digest>) -> Self {
        Verifier {
            adapters,
            options,
            expected_head,
            build: Version::CURRENT,
            format: None,
            offset: 0,
            overlap: None,
            unsigned: UnsignedResults::new(),
            export: None,
            report: Report::default(),
        }
    }

    /// Verifies as a build of another cluster format would, so that tests can upgrade within one binary.
    #[must_use]
    pub fn with_format(self, format: u8) -> Self {
        Verifier { build: Version::with_format(format), ..self }
    }

    /// Returns the cluster format whose batches this verifier can replay.
    pub fn format(&self) -> u8 {
        self.build.format
    }

    /// Returns whether this verifier keeps a state for the batches of a format.
    fn applies(&self, format: u8) -> bool {
        format == self.build.format || forge_event::applies_format(self.build.format, format)
    }

    /// Makes the report keep the result digests of finished jobs that leave the state during the replay, for
    /// [`Report::replay_json`]. This takes memory for each such job.
    pub fn keep_results(&mut self) {
        self.report.retired_results.get_or_insert_default();
    }

    /// Passes each event that this build can decode to `write`, once its batch has been checked. That takes a second
    /// copy of the state.
    pub fn export_to(&mut self, exporter: &'a mut Exporter, write: &'a mut dyn FnMut(Exported)) {
        self.export = Some(Export { exporter, write, world: World::default(), chronicle: Chronicle::default() });
    }

    /// Replays the next file, and returns whether another could follow: there is no fault, and `until` is still ahead.
    ///
    /// `snapshot` is the state that the file claims to start from. The first file's snapshot is trusted until a
    /// `state.rooted` event confirms it. A later file's snapshot must equal the replayed state.
    ///
    /// A file may overlap the previous ones, as it does if an upgrade kept a node from pruning. The repeated batches must
    /// lead to the verified head, and a snapshot before them is ignored.
    pub fn file(&mut self, snapshot: Option<Snapshot>, source: &mut dyn Source) -> bool {
        self.offset = 0;
        if let Err(fault) = self.replay_archive(snapshot, source) {
            self.fail(fault);
        }
        self.report.is_ok() && !self.is_at_end()
    }

    /// Records that [`Verifier::file`] panicked with this message, as it may on a forged batch.
    pub fn record_panic(&mut self, message: &str) {
        self.fail((FaultCode::NotApplicable, None, alloc::format!("the batch cannot be applied: {message}")));
    }

    /// Ends the replay and returns the report. If the caller gave a digest that the log must contain, and no batch had
    /// it, the report has a fault.
    pub fn finish(mut self) -> Report {
        // An overlap that is still open means that the repeated batches never reached the verified head, so nothing has
        // proven them equal to the earlier file's.
        if self.report.is_ok()
            && let Some(end) = self.overlap
        {
            let detail = alloc::format!(
                "the last file ends at event {}, before an earlier file does; list the files in the order of the log",
                end.events
            );
            self.fail((FaultCode::Chain, None, detail));
        }
        if self.report.is_ok()
            && let Some(expected) = self.expected_head
            && self.report.expected_head_at.is_none()
        {
            let detail = alloc::format!(
                "no batch has the expected head {expected}: the log is incomplete, was rewritten or is another cluster's"
            );
            // This fault belongs to no particular place in a file.
            self.offset = 0;
            self.fail((FaultCode::HeadMissing, None, detail));
        }
        self.report.unsigned_results = self.unsigned.len() as u64;
        self.report
    }

    /// Records a fault in the batch that follows the last valid one.
    fn fail(&mut self, (code, index, detail): BatchFault) {
        let Head { events, batches, .. } = self.report.head;
        let offset = self.offset;
        let index = index.unwrap_or(EventIndex(events.saturating_add(1)));
        let batch = batches.saturating_add(1);
        self.report.fault = Some(Fault { code, index, batch, offset, last_good_index: EventIndex(events), detail });
    }

    fn is_at_end(&self) -> bool {
        self.options.until.is_some_and(|until| self.report.head.events >= until.0)
    }

    /// Starts the replay at the first file's snapshot.
    ///
    /// `cluster` is the cluster's ID according to the file's header. The snapshot's state is loaded only if this build
    /// can apply its format.
    fn start_from(&mut self, snapshot: &Snapshot, cluster: Digest) -> Result<(), BatchFault> {
        if snapshot.head.events == 0 || snapshot.head.batches == 0 {
            return Err(snapshot_fault(
                "the file has a snapshot that precedes the beginning of the log, where there is no state yet",
            ));
        }
        self.format = Some(snapshot.format);
        // `start` stays where the replay began, whereas `head` advances with each batch that passes.
        self.report.start = snapshot.head;
        self.report.head = snapshot.head;
        self.report.cluster = cluster;
        if self.applies(snapshot.format) {
            self.report.world = snapshot.world()?;
            self.report.last_at = self.report.world.at;
        } else if let (Some(export), Ok(world)) = (&mut self.export, &snapshot.state) {
            export.chronicle = Chronicle::after(world.clone());
        }
        Ok(())
    }

    /// Checks that a snapshot belongs at this point of the log and, if this release has written it, has the right state.
    /// Another release's snapshot is taken over as it is.
    fn compare_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), BatchFault> {
        if snapshot.head != self.report.head || Some(snapshot.format) != self.format {
            return Err(snapshot_fault(
                "the file's snapshot does not have the log position, digest and format of the batch before it",
            ));
        }
        if !self.applies(snapshot.format) {
            return Ok(());
        }
        let stated = snapshot.world()?;
        if snapshot.is_rebuilt() {
            self.report.world.mark_rebuilt();
        } else if snapshot.format != self.build.format {
            self.report.world = stated;
            return Ok(());
        }
        let identity = |world: &World| (world.state_digest(), world.at, world.genesis);
        if identity(&stated) != identity(&self.report.world) {
            return Err(snapshot_fault("the file's snapshot differs from the replayed state"));
        }
        Ok(())
    }

    /// Replays the batches of one archive file.
    fn replay_archive(&mut self, mut snapshot: Option<Snapshot>, source: &mut dyn Source) -> Result<(), BatchFault> {
        let (mut cursor, Header { before, cluster, .. }) = Cursor::open(source.bytes_from(0)).map_err(unreadable)?;
        let is_first_file = self.format.is_none();
        if is_first_file && let Some(snapshot) = &snapshot {
            self.start_from(snapshot, cluster)?;
        }
        // `before` is the head of the log where this file starts. The file may repeat batches that have already been
        // replayed. They are skipped, and `self.overlap` tracks the position among them.
        let overlaps_earlier_file = (self.report.start.events..self.report.head.events).contains(&before.events);
        if overlaps_earlier_file {
            self.overlap.get_or_insert(before);
            snapshot = None;
        }
        let expected = self.overlap.unwrap_or(self.report.head);
        if before != expected {
            let detail = match (before.events, expected.events) {
                (found, 0) => {
                    alloc::format!("the file starts after event {found} instead of at the beginning of the log")
                }
                (found, end) if found == end => "the file continues a different log".into(),
                (found, end) => alloc::format!("the file starts after event {found} instead of after event {end}"),
            };
            return Err((FaultCode::Chain, None, detail));
        }
        if !is_first_file && let Some(snapshot) = &snapshot {
            self.compare_snapshot(snapshot)?;
        }
        while !self.is_at_end() {
            self.offset = cursor.offset();
            match cursor.skip(source.bytes_from(self.offset)).map_err(unreadable)? {
                Some(step) if self.overlap.is_some() => self.skip_repeated_batch(step.head)?,
                // The snapshot directly precedes only the file's first batch.
                Some(step) => self.check_batch(&step, snapshot.take().as_ref())?,
                // The file has ended.
                None if self.is_cluster(cluster) => break,
                None => {
                    return Err((
                        FaultCode::Chain,
                        None,
                        "the file's header names a different cluster than the one that wrote the log".into(),
                    ));
                }
            }
        }
        if self.report.ledger_sum() != 0 {
            return Err((FaultCode::Ledger, None, "the ledger's accounts do not sum to zero".into()));
        }
        Ok(())
    }

    /// Skips a batch that an earlier file already contained. Once the repeated batches reach the end of the verified
    /// part, their hash must match it, which proves that both files have the same events.
    fn skip_repeated_batch(&mut self, head: Head) -> Result<(), BatchFault> {
        self.overlap = if head.events < self.report.head.events { Some(head) } else { None };
        if self.overlap.is_none() && head != self.report.head {
            return Err((FaultCode::Chain, None, "the file overlaps the previous one, but has other events".into()));
        }
        Ok(())
    }

    fn is_cluster(&self, cluster: Digest) -> bool {
        cluster == self.report.cluster && self.report.state().is_none_or(|world| world.genesis == cluster)
    }

    /// Checks a batch as thoroughly as this build can. `snapshot` is the one that directly precedes it, if any.
    fn check_batch(&mut self, step: &OpaqueBatch<'_>, snapshot: Option<&Snapshot>) -> Result<(), BatchFault> {
        let format = step.header.version.format;
        let check =
            Check::of(&step.header, self.build).map_err(|detail| (FaultCode::UnsupportedFormat, None, detail))?;
        // A batch in another format than the one before it marks an upgrade of the cluster.
        if let Some(previous) = self.format.replace(format)
            && previous != format
        {
            self.check_upgrade(previous, format, snapshot)?;
        }
        // The reader has already checked the batch's place in the hash chain.
        if check != Check::Hashed {
            self.replay(step, check)?;
        } else if format < self.build.format {
            self.read(step)?;
        }
        self.advance(step, check)
    }

    /// Checks a change of the log's format from `previous` to `format`. If the new format is this build's, the state is
    /// converted from `snapshot` as the hub did at the upgrade.
    ///
    /// `snapshot` is the last state in the `previous` format.
    fn check_upgrade(&mut self, previous: u8, format: u8, snapshot: Option<&Snapshot>) -> Result<(), BatchFault> {
        if !forge_event::imports_format(format, previous) {
            return Err((
                FaultCode::Upgrade,
                None,
                alloc::format!(
                    "cluster format {format} follows format {previous}, but no upgrade leads from one to the other"
                ),
            ));
        }
        let Some(snapshot) = snapshot else {
            let detail = alloc::format!(
                "cluster format {format} begins without a handover snapshot, the last state of the previous format"
            );
            return Err((FaultCode::Upgrade, None, detail));
        };
        let import_repeated = format == self.build.format;
        if self.applies(format) {
            // The batch that follows records the digests that this import has to arrive at.
            self.report.world = snapshot.world()?;
            self.report.world.import(format).map_err(|error| incompatible(&error))?;
        }
        // `replay_archive` has compared the snapshot with the replayed state if this build has replayed the old format.
        let is_ours = previous == self.build.format || self.applies(previous) && snapshot.is_rebuilt();
        let snapshot_compared = is_ours && !self.report.ranges.is_empty();
        let last_index = snapshot.head.events;
        self.report.upgrades.push(CheckedUpgrade { last_index, format, snapshot_compared, import_repeated });
        Ok(())
    }

    /// Adds a batch that has passed `check` to the report.
    fn advance(&mut self, step: &OpaqueBatch<'_>, check: Check) -> Result<(), BatchFault> {
        let report = &mut self.report;
        // Extend the last range if the same build wrote this batch. Otherwise start a new one.
        let range = report.ranges.pop_if(|range| range.has_writer_of(&step.header));
        let range = range.unwrap_or_else(|| CheckedRange::starting_at(&step.header, check));
        if report.ranges.len() == RANGES_MAX {
            return Err((
                FaultCode::Upgrade,
                None,
                alloc::format!(
                    "the release that wrote the log changes {RANGES_MAX} times, which is more than can be verified"
                ),
            ));
        }
        report.ranges.push(CheckedRange {
            last_index: step.head.events,
            head: step.head.digest,
            batches: range.batches + 1,
            ..range
        });
        // A cluster is identified by the digest of its first batch.
        if report.head.batches == 0 {
            report.cluster = Digest::of(step.frame);
        }
        report.head = step.head;
        report.first_at.get_or_insert(step.header.at);
        report.last_at = step.header.at;
        // Remember where the head that the auditor trusts was found, and the state there if this build has it.
        if self.expected_head == Some(step.head.digest) {
            report.expected_head_at = Some(EventIndex(step.head.events));
            if check != Check::Hashed {
                report.expected_state = Some(report.world.clone());
            }
        }
        Ok(())
    }

    /// Reads a batch of an earlier format that cannot be applied.
    fn read(&mut self, step: &OpaqueBatch<'_>) -> Result<(), BatchFault> {
        let (batch, ..) =
            decode_up_to(self.build.format, step.frame).map_err(ArchiveError::Frame).map_err(unreadable)?;
        self.report.restores.extend(Restore::of(&batch));
        if let Some(Export { exporter, write, chronicle, .. }) = &mut self.export {
            let mut events = alloc::vec::Vec::new();
            chronicle.read(&batch, |event| events.push(event));
            exporter.add(&batch, step.head.digest, events);
            exporter.take().into_iter().for_each(write);
        }
        Ok(())
    }

    /// Applies a batch to the state.
    fn replay(&mut self, step: &OpaqueBatch<'_>, check: Check) -> Result<(), BatchFault> {
        let decoded = decode_as(step.header.version.format, step.frame);
        let (batch, spans, _) = decoded.map_err(ArchiveError::Frame).map_err(unreadable)?;
        if batch.elapsed < self.report.world.elapsed() {
            return Err((
                FaultCode::Chain,
                None,
                "the elapsed time goes backwards from the previous batch to this one".into(),
            ));
        }
        // The verifier's state has skipped ahead if it was loaded from a snapshot, or converted.
        let position = |world: &World| (world.head, world.cluster.versions().format());
        if let Some(export) =
            self.export.as_mut().filter(|export| position(&export.world) != position(&self.report.world))
        {
            export.world = self.report.world.clone();
        }
        let recorded = RecordedBatch { batch: &batch, frame: step.frame, head: step.head, spans: Some(&spans) };
        if check == Check::Derived {
            self.derive(step, &batch, &spans)?;
        } else {
            self.report.world.fold(recorded, self.adapters).map_err(|error| incompatible(&error))?;
        }
        if let Some(Export { exporter, write, world, .. }) = &mut self.export {
            exporter.fold(world, recorded, self.adapters).map_err(|error| incompatible(&error))?;
            exporter.take().into_iter().for_each(write);
        }
        self.report.restores.extend(Restore::of(&batch));
        // A `state.rooted` event has the digests of the state, so the first one confirms the snapshot that the replay
        // started from.
        if self.report.first_rooted.is_none() && !self.report.world.has_earlier_format() {
            let rooted = batch.events().find(|(_, event)| matches!(event, Event::StateRooted(_)));
            self.report.first_rooted = rooted.map(|(index, _)| index);
        }
        // If the report collects results, save those of the jobs that this batch has retired from the state.
        let Some(results) = &mut self.report.retired_results else { return Ok(()) };
        for change in self.report.world.retired_changes() {
            if let RetiredChange::Add(record) = change
                && let Some(result) = &record.job.result
            {
                results.insert(record.id, result.digest);
            }
        }
        Ok(())
    }

    /// Admits and applies a batch's facts as its leader did, and checks that the same decisions follow.
    fn derive(&mut self, step: &OpaqueBatch<'_>, batch: &EventBatch, spans: &EventSpans) -> Result<(), BatchFault> {
        check_compatible(&self.report.world, batch, self.adapters).map_err(|error| incompatible(&error))?;
        self.report.world.begin_batch(batch.clocks(), batch.salt);
        let encoded_facts = batch.facts.iter().zip(spans.events(step.frame));
        for ((index, _), (fact, bytes)) in batch.events().zip(encoded_facts) {
            let admitted = self.report.world.admit(fact, batch.at, self.adapters);
            admitted.map_err(|rejection| (FaultCode::FactRejected, Some(index), rejection.to_string()))?;
            // Check what was computed outside the rules, such as signatures, against the state before the fact.
            let mut rechecker = Rechecker {
                adapters: self.adapters,
                options: self.options,
                report: &mut self.report,
                unsigned: &mut self.unsigned,
            };
            rechecker.recheck(&fact.event).map_err(|(code, detail)| (code, Some(index), detail))?;
            self.report.world.apply_encoded(fact.origin.as_ref(), &fact.event, Some(bytes), self.adapters);
        }
        let derived = self.report.world.decide(&mut Agenda::default(), self.adapters);
        // The reader accepts only canonical encodings, so equal values imply equal bytes.
        self.compare(batch, &derived)?;
        self.report.rederived += derived.len() as u64;
        self.report.world.end_batch(step.frame, step.head);
        Ok(())
    }

    /// Checks that a batch's recorded decisions equal the `derived` ones, and reports the first that does not.
    fn compare(&self, batch: &EventBatch, derived: &[Event]) -> Result<(), BatchFault> {
        if derived == batch.decisions {
            return Ok(());
        }
        let equal_count = derived.iter().zip(&batch.decisions).take_while(|(a, b)| a == b).count();
        let index = EventIndex(batch.first().0 + (batch.facts.len() + equal_count) as u64);
        let detail = difference::describe(derived.get(equal_count), batch.decisions.get(equal_count));
        Err((FaultCode::DecisionDiffers, Some(index), detail))
    }
}

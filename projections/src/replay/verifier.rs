//! Replays an archive batch by batch. It stops at the first fault, since the state after that is meaningless.

use super::report::{Fault, FaultCode, Report};
use crate::adapter::Adapters;
use crate::rules::check_compatible;
use crate::world::{RetiredChange, World};
use alloc::string::{String, ToString};
use forge_event::archive::{ArchiveError, ArchivedBatch, Cursor, Header};
use forge_event::codec::DecodeError;
use forge_event::limits::BATCH_BYTES_MAX;
use forge_event::{
    AgentId, AgentKeyReplaced, CheckpointReceived, Digest, Event, EventBatch, EventIndex, Head, JobReduced, LeaseId,
    ResultReceived, ResultsSigned, signing,
};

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

/// Minimum number of bytes that a `Source` returns before the end of its file. It exceeds the largest frame.
pub const SOURCE_BYTES_MIN: usize = 2 * BATCH_BYTES_MAX;

/// An archive file that is read from start to end.
pub trait Source {
    /// Returns the bytes from `offset`: at least [`SOURCE_BYTES_MIN`], or all that remain. `offset` never decreases,
    /// and never passes the end of what was returned before.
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
    report: Report,
}

/// A fault's code, its event unless that is the first of the batch, and a message.
type BatchFault = (FaultCode, Option<EventIndex>, String);

/// The outcome of rechecking a fact.
type Checked = Result<(), (FaultCode, String)>;

/// How much of two differing events is shown, and how much of that precedes the difference.
const SHOWN_CHARS: usize = 120;
const SHOWN_CHARS_BEFORE: usize = 40;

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

impl<'a> Verifier<'a> {
    /// Creates a verifier. With `expected_head`, the log is valid only if the hash chain has that digest after one of
    /// its batches.
    pub fn new(adapters: &'a dyn Adapters, options: Options<'a>, expected_head: Option<Digest>) -> Self {
        Verifier { adapters, options, expected_head, report: Report::default() }
    }

    /// Keeps the result digests of retired jobs for [`Report::replay_json`], which takes memory for each.
    pub fn keep_results(&mut self) {
        self.report.retired_results.get_or_insert_default();
    }

    /// Replays the next file, and returns whether another could follow: there is no fault, and `until` is still ahead.
    ///
    /// `snapshot` is the state that the file claims to start from. The first file's snapshot is trusted until a
    /// `state.rooted` event confirms it. A later file's snapshot must equal the replayed state.
    pub fn file(&mut self, snapshot: Option<World>, source: &mut dyn Source) -> bool {
        let mut offset = 0;
        let replayed = snapshot.map_or(Ok(()), |snapshot| self.start_from(snapshot));
        if let Err(fault) = replayed.and_then(|()| self.archive(source, &mut offset)) {
            self.fail(fault, offset);
        }
        self.report.is_ok() && !self.is_at_end()
    }

    /// Ends the replay, checks that any expected head was seen, and returns the report.
    pub fn finish(mut self) -> Report {
        let is_missing = self.report.is_ok() && self.report.expected_head_at.is_none();
        if let Some(expected) = self.expected_head.filter(|_| is_missing) {
            let detail = alloc::format!(
                "no batch has the expected head {expected}: the log is incomplete, was rewritten or is another cluster's"
            );
            self.fail((FaultCode::HeadMissing, None, detail), 0);
        }
        self.report
    }

    fn fail(&mut self, (code, index, detail): BatchFault, offset: usize) {
        let Head { events, batches, .. } = self.report.world.head;
        let index = index.unwrap_or(EventIndex(events.saturating_add(1)));
        let batch = batches.saturating_add(1);
        self.report.fault = Some(Fault { code, index, batch, offset, last_good_index: EventIndex(events), detail });
    }

    fn is_at_end(&self) -> bool {
        self.options.until.is_some_and(|until| self.report.world.head.events >= until.0)
    }

    fn start_from(&mut self, snapshot: World) -> Result<(), BatchFault> {
        let world = &self.report.world;
        if world.head == Head::default() {
            self.report.start = snapshot.head;
            self.report.world = snapshot;
        } else if snapshot.head == world.head && snapshot.state_digest() != world.state_digest() {
            let detail = "the file's snapshot differs from the replayed state";
            return Err((FaultCode::SnapshotDiffers, None, detail.into()));
        }
        Ok(())
    }

    /// Replays the batches of one archive file, keeping `offset` at the start of the current batch.
    fn archive(&mut self, source: &mut dyn Source, offset: &mut usize) -> Result<(), BatchFault> {
        let (mut cursor, Header { before, cluster, .. }) = Cursor::open(source.bytes_from(0)).map_err(unreadable)?;
        if before != self.report.world.head {
            let detail = match (before.events, self.report.world.head.events) {
                (found, 0) => {
                    alloc::format!("the file starts after event {found} instead of at the beginning of the log")
                }
                (found, end) if found == end => "the file continues a different log".into(),
                (found, end) => alloc::format!("the file starts after event {found} instead of after event {end}"),
            };
            return Err((FaultCode::Chain, None, detail));
        }
        while !self.is_at_end() {
            *offset = cursor.offset();
            match cursor.step(source.bytes_from(*offset)).map_err(unreadable)? {
                Some(step) => {
                    self.batch(&step)?;
                    self.report.first_at.get_or_insert(step.batch.at);
                    if self.expected_head == Some(step.head.digest) {
                        self.report.expected_head_at = Some(EventIndex(step.head.events));
                    }
                }
                None if cluster == self.report.world.genesis => break,
                None => return Err((FaultCode::Chain, None, "the header names a different cluster".into())),
            }
        }
        if self.report.ledger_sum() != 0 {
            return Err((FaultCode::Ledger, None, "the accounts do not sum to zero".into()));
        }
        Ok(())
    }

    fn batch(&mut self, step: &ArchivedBatch<'_>) -> Result<(), BatchFault> {
        let batch = &step.batch;
        if batch.elapsed < self.report.world.elapsed() {
            return Err((FaultCode::Chain, None, "the elapsed time goes backwards".into()));
        }
        check_compatible(&self.report.world, batch, self.adapters)
            .map_err(|error| (FaultCode::UnsupportedFormat, None, error.to_string()))?;
        self.report.world.begin_batch(batch.clocks(), batch.salt);
        let read = batch.facts.iter().zip(step.spans.events(step.frame));
        for ((index, _), (fact, bytes)) in batch.events().zip(read) {
            let admitted = self.report.world.admit(fact, batch.at, self.adapters);
            admitted.map_err(|rejection| (FaultCode::FactRejected, Some(index), rejection.to_string()))?;
            let checked = self.recheck(&fact.event);
            checked.map_err(|(code, detail)| (code, Some(index), detail))?;
            self.report.world.apply_encoded(fact.origin.as_ref(), &fact.event, Some(bytes), self.adapters);
        }
        let derived = self.report.world.decide(self.adapters);
        // The reader accepts only canonical encodings, so equal values imply equal bytes.
        self.compare(batch, &derived)?;
        self.report.rederived += derived.len() as u64;
        self.report.world.end_batch(step.frame, step.head);
        let Some(results) = &mut self.report.retired_results else { return Ok(()) };
        for change in self.report.world.retired_changes() {
            if let RetiredChange::Add(record) = change {
                results.extend(record.job.result.as_ref().map(|result| (record.id, result.digest)));
            }
        }
        Ok(())
    }

    fn compare(&self, batch: &EventBatch, derived: &[Event]) -> Result<(), BatchFault> {
        if derived == batch.decisions {
            return Ok(());
        }
        let same = derived.iter().zip(&batch.decisions).take_while(|(a, b)| a == b).count();
        let index = EventIndex(batch.first().0 + (batch.facts.len() + same) as u64);
        let (ours, theirs) = match (derived.get(same), batch.decisions.get(same)) {
            (Some(ours), Some(theirs)) if ours.name() == theirs.name() => difference(ours, theirs),
            (ours, theirs) => {
                let name = |event: Option<&Event>| event.map_or("nothing", Event::name).to_string();
                (name(ours), name(theirs))
            }
        };
        let detail = alloc::format!("the rules derive {ours}, but the log has {theirs}");
        Err((FaultCode::DecisionDiffers, Some(index), detail))
    }

    /// Rechecks what was computed outside the state machine, as far as the log allows.
    fn recheck(&mut self, event: &Event) -> Checked {
        match event {
            Event::ResultReceived(e) if self.options.recheck => self.recheck_results(e),
            Event::JobReduced(e) if self.options.recheck => self.recheck_document(e),
            Event::CheckpointReceived(e) => self.recheck_checkpoint(e),
            Event::ResultsSigned(e) => self.check_results_signature(e),
            Event::AgentKeyReplaced(e) => self.check_new_key(e),
            _ => Ok(()),
        }
    }

    fn recheck_results(&mut self, e: &ResultReceived) -> Checked {
        // There is nothing to check if the job has retired, because its late results are rejected whatever they
        // contain.
        let Some(job) = self.report.world.jobs.get(e.job) else { return Ok(()) };
        let submitted = &job.submitted;
        let adapter = self.adapters.adapter(&submitted.kind, submitted.adapter_version);
        let Some(adapter) = adapter else { return Ok(()) };
        let mut shards = e.shards.iter();
        for run in &e.results {
            for shard in shards.by_ref().take(run.count as usize) {
                let (Some(bytes), Some(stage)) = (&run.inline, job.stage_of(shard)) else { continue };
                let spec = stage.spec(submitted);
                let plan = &stage.plan_body;
                let local = stage.local(shard);
                // A later attempt may cover only the remaining cells of a shard. Once its lease has ended, the state no
                // longer says which, but the result does not count then either.
                let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                let is_later = e.attempt > 1
                    && adapter.reducer().is_some_and(|reducer| reducer.resumable_cells(spec, plan, local).is_some());
                if is_later && !self.report.world.scheduler.leases().holds(e.agent, lease) {
                    continue;
                }
                let rest = self.report.world.remaining_part(e.job, shard, self.adapters).filter(|_| is_later);
                let whole = || adapter.check_result(spec, plan, local, bytes);
                let bits = rest.map_or_else(whole, |part| part.check(bytes).bits);

                // For jobs with tasks or inputs, a recorded failure may come from a check that reads blobs, which an
                // export lacks.
                if bits == 0 && (job.has_tasks() || !submitted.inputs.is_empty()) && e.checks.bits != 0 {
                    continue;
                }
                if bits != e.checks.bits {
                    let detail = alloc::format!(
                        "validating {}.{shard} yields {bits:#x}, but the log has {:#x}",
                        e.job,
                        e.checks.bits
                    );
                    return Err((FaultCode::ResultDiffers, detail));
                }
                self.report.rechecked += 1;
            }
        }
        Ok(())
    }

    fn recheck_document(&mut self, e: &JobReduced) -> Checked {
        let job = &self.report.world.jobs[e.job];
        let submitted = &job.submitted;
        let adapter = self.adapters.adapter(&submitted.kind, submitted.adapter_version);
        let (Some(adapter), Some(stage)) = (adapter, job.stages.last()) else { return Ok(()) };
        let stored = self.report.world.aggregation.accumulators().of_stage(e.job, job.stages.len() as u16 - 1);
        let decode = |bytes: &[u8]| adapter.reducer()?.decode_accumulator(&submitted.spec, &stage.plan_body, bytes);
        let accumulator = stored.and_then(|stored| stored.merged(decode));
        // A document that depends on blobs, or on the rows of tasks, cannot be recomputed from the state.
        let Some(document) = accumulator.and_then(|accumulator| accumulator.finish()) else {
            self.report.not_recomputed += 1;
            return Ok(());
        };
        let digest = Digest::of(&document);
        if digest != e.digest {
            let detail = alloc::format!("the results of {} reduce to {digest}, but the log has {}", e.job, e.digest);
            return Err((FaultCode::ResultDiffers, detail));
        }
        self.report.recomputed += 1;
        Ok(())
    }

    fn recheck_checkpoint(&mut self, e: &CheckpointReceived) -> Checked {
        let lease = LeaseId { job: e.job, shard: e.shard, attempt: e.attempt };
        if self.options.recheck {
            let part = self.report.world.checkpoint_part(lease, e.cells, self.adapters);
            let checks = part.map(|part| part.check(&e.inline));
            if checks != Some(e.checks) {
                let detail = alloc::format!("validating the checkpoint of {lease} yields {checks:?}");
                return Err((FaultCode::ResultDiffers, detail));
            }
            self.report.rechecked += 1;
        }
        let message = signing::checkpoint_message(e.agent, lease, e.cells, &e.digest);
        self.check_signature(e.agent, &message, &e.signature, || alloc::format!("the checkpoint of {lease}"))
    }

    fn check_results_signature(&mut self, e: &ResultsSigned) -> Checked {
        let message = signing::message(e.agent, e.upto, &e.head);
        self.check_signature(e.agent, &message, &e.signature, || alloc::format!("its results up to {}", e.upto))
    }

    fn check_new_key(&mut self, e: &AgentKeyReplaced) -> Checked {
        let message = signing::key_message(e.agent, &e.public_key);
        self.check_signature(e.agent, &message, &e.signature, || "its new key".into())
    }

    fn check_signature(
        &mut self,
        agent: AgentId,
        message: &[u8],
        signature: &[[u8; 32]; 2],
        what: impl FnOnce() -> String,
    ) -> Checked {
        let Some(check) = self.options.signature_check else { return Ok(()) };
        let key = self.report.world.agents[agent].public_key;
        if !check(&key, message, signature) {
            let detail = alloc::format!("the signature of {agent} on {} is invalid", what());
            return Err((FaultCode::BadSignature, detail));
        }
        self.report.signatures += 1;
        Ok(())
    }
}

/// Returns excerpts of two events of the same type, around their first difference.
fn difference(ours: &Event, theirs: &Event) -> (String, String) {
    let [a, b] = [ours, theirs].map(|event| alloc::format!("{event:?}"));
    let same = a.chars().zip(b.chars()).take_while(|(a, b)| a == b).count();
    let shown = |text: &str| -> String {
        let around = text.chars().skip(same.saturating_sub(SHOWN_CHARS_BEFORE)).take(SHOWN_CHARS);
        alloc::format!("{} (… {} …)", ours.name(), around.collect::<String>())
    };
    (shown(&a), shown(&b))
}

//! Replays an archive turn by turn, and stops at the first fault: the state after a wrong turn means nothing.

use super::report::{Fault, FaultCode, Report};
use crate::adapter::Adapters;
use crate::decide::RULES_VERSION;
use alloc::string::{String, ToString};
use forge_event::archive::{ArchiveError, ArchivedBatch, Header, Reader};
use forge_event::codec::DecodeError;
use forge_event::*;

/// Checks an Ed25519 signature: public key, message, signature.
pub type SealCheck<'a> = &'a dyn Fn(&[u8; 32], &[u8], &[[u8; 32]; 2]) -> bool;

#[derive(Clone, Copy, Default)]
pub struct Options<'a> {
    /// Stop after the turn that holds this event.
    pub until: Option<EventIndex>,
    /// Run the families' checks on the results again, and compute the result documents again.
    pub recheck: bool,
    /// Check all signatures.
    pub seal_check: Option<SealCheck<'a>>,
}

/// Replays an archive that is held in memory and starts with the first turn of its log.
pub fn verify(bytes: &[u8], adapters: &dyn Adapters, options: Options<'_>) -> Report {
    let (mut verifier, mut offset) = (Verifier { adapters, options, report: Report::default() }, 0);
    let stop = verifier.archive(bytes, &mut offset).err();
    let mut report = verifier.report;
    let Head { events, batches, .. } = report.world.head;
    report.fault = stop.map(|(code, index, detail)| Fault {
        code,
        index: index.unwrap_or(EventIndex(events + 1)),
        batch: batches + 1,
        offset,
        last_good_index: EventIndex(events),
        detail,
    });
    report
}

struct Verifier<'a> {
    adapters: &'a dyn Adapters,
    options: Options<'a>,
    report: Report,
}

/// Code and detail. The event is known if it is not the first one of the turn.
type BatchFault = (FaultCode, Option<EventIndex>, String);

/// What is wrong with a fact: code and detail.
type Checked = Result<(), (FaultCode, String)>;

/// Text shown of two events that differ, and how much of it before the difference.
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

impl Verifier<'_> {
    /// `offset` is kept at the start of the current turn.
    fn archive(&mut self, bytes: &[u8], offset: &mut usize) -> Result<(), BatchFault> {
        let mut reader = Reader::new(bytes).map_err(unreadable)?;
        let Header { before, cluster, .. } = reader.header;
        if before != Head::default() {
            return Err((FaultCode::Chain, None, alloc::format!("the file starts behind event {}", before.events)));
        }
        let until = self.options.until.unwrap_or(EventIndex(u64::MAX));
        while self.report.world.head.events < until.0 {
            *offset = reader.offset();
            match reader.next() {
                Some(step) => self.batch(&step.map_err(unreadable)?)?,
                None if cluster == self.report.world.genesis => break,
                None => return Err((FaultCode::Chain, None, "the header names another cluster".into())),
            }
        }
        if self.report.ledger_sum() != 0 {
            return Err((FaultCode::Ledger, None, "the accounts do not sum to zero".into()));
        }
        Ok(())
    }

    fn batch(&mut self, step: &ArchivedBatch<'_>) -> Result<(), BatchFault> {
        let batch = &step.batch;
        if batch.at < self.report.world.at {
            return Err((FaultCode::Chain, None, "log time goes back".into()));
        }
        if batch.rules_version > RULES_VERSION {
            let detail = alloc::format!("this program does not know policy {}", batch.rules_version.0);
            return Err((FaultCode::UnknownEvent, None, detail));
        }
        self.report.world.begin_batch(batch.at, batch.salt, batch.rules_version);
        let read = batch.facts.iter().zip(step.spans.events(step.frame));
        for (index, (fact, bytes)) in (batch.first().0..).map(EventIndex).zip(read) {
            let admitted = self.report.world.admit(fact, batch.at, self.adapters);
            admitted.map_err(|rejection| (FaultCode::FactRefused, Some(index), rejection.to_string()))?;
            let checked = self.recheck(batch.rules_version, &fact.event);
            checked.map_err(|(code, detail)| (code, Some(index), detail))?;
            self.report.world.apply_encoded(fact.origin.as_ref(), &fact.event, Some(bytes), self.adapters);
        }
        let derived = self.report.world.decide(self.adapters);
        // The reader takes only canonical bytes, so equal values have equal bytes.
        self.compare(batch, &derived)?;
        self.report.rederived += derived.len() as u64;
        self.report.world.end_batch(step.frame, step.head);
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
        let detail = alloc::format!("policy {} derives {ours} here, the log has {theirs}", batch.rules_version.0);
        Err((FaultCode::DecisionDiffers, Some(index), detail))
    }

    /// Checks what was computed outside the state machine and can be computed again from the log.
    fn recheck(&mut self, rules_version: RulesVersion, event: &Event) -> Checked {
        match event {
            Event::ResultReceived(e) if self.options.recheck => self.recheck_results(rules_version, e),
            Event::JobReduced(e) if self.options.recheck => self.recheck_document(e),
            Event::CheckpointReceived(e) => self.recheck_checkpoint(e),
            Event::ResultsSigned(e) => self.check_seal(e),
            Event::AgentKeyReplaced(e) => self.check_new_key(e),
            _ => Ok(()),
        }
    }

    fn recheck_results(&mut self, rules_version: RulesVersion, e: &ResultReceived) -> Checked {
        let job = self.report.world.job(e.job);
        let submitted = &job.submitted;
        let adapter = self.adapters.adapter(&submitted.kind, submitted.adapter_version);
        let Some(adapter) = adapter else { return Ok(()) };
        let mut shards = e.shards.iter();
        for run in &e.results {
            for shard in shards.by_ref().take(run.count as usize) {
                let (Some(bytes), Some(stage)) = (&run.inline, job.stage_of(shard)) else { continue };
                let (spec, plan, local) = (&submitted.spec, &stage.plan_body, stage.local(shard));
                // A later attempt may have done only the remaining cells of a shard. After its lease has ended, the state no
                // longer says which cells, and the result does not count.
                let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                let is_later = e.attempt > 1 && adapter.resumable_cells(spec, plan, local).is_some();
                if is_later && !self.report.world.scheduler.leases.holds(e.agent, lease) {
                    continue;
                }
                let rest = self.report.world.remaining_part(e.job, shard, self.adapters).filter(|_| is_later);
                let whole = || adapter.check_result(spec, plan, local, bytes);
                let bits = rest.map_or_else(whole, |part| part.check(bytes).bits);
                let bits = bits & !adapter.checks_newer_than(rules_version);
                // If these checks pass, the recorded bits come from checks that read blobs. An export has no blobs.
                if bits == 0 && !submitted.inputs.is_empty() && e.checks.bits != 0 {
                    continue;
                }
                if bits != e.checks.bits {
                    let detail = alloc::format!(
                        "the checks of {}.{shard} give {bits:#x}, recorded is {:#x}",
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
        let job = self.report.world.job(e.job);
        let submitted = &job.submitted;
        let adapter = self.adapters.adapter(&submitted.kind, submitted.adapter_version);
        let (Some(adapter), Some(stage)) = (adapter, job.stages.last()) else { return Ok(()) };
        let stored = self.report.world.stage_accumulators(e.job, job.stages.len() as u16 - 1);
        let decode = |bytes: &[u8]| adapter.decode_accumulator(&submitted.spec, &stage.plan_body, bytes);
        let accumulator = stored.and_then(|stored| stored.merged(decode));
        // `None` if parts of the document are in blobs: it does not follow from the log alone.
        let Some(document) = accumulator.and_then(|accumulator| accumulator.finish()) else { return Ok(()) };
        let digest = Digest::of(&document);
        if digest != e.digest {
            let detail = alloc::format!("the results of {} finish as {digest}, recorded is {}", e.job, e.digest);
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
                let detail = alloc::format!("the checks of the checkpoint of {lease} give {checks:?} here");
                return Err((FaultCode::ResultDiffers, detail));
            }
            self.report.rechecked += 1;
        }
        let message =
            signing::checkpoint_message(e.agent, self.report.world.swap_attempt_number(lease), e.cells, &e.digest);
        self.check_signature(e.agent, &message, &e.signature, || alloc::format!("the checkpoint of {lease}"))
    }

    fn check_seal(&mut self, e: &ResultsSigned) -> Checked {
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
        let Some(check) = self.options.seal_check else { return Ok(()) };
        let key = self.report.world.agent(agent).public_key;
        if !check(&key, message, signature) {
            let detail = alloc::format!("the signature of {agent} under {} does not fit its key", what());
            return Err((FaultCode::BadSeal, detail));
        }
        self.report.seals += 1;
        Ok(())
    }
}

/// Text of two events of one type, around the first difference.
fn difference(ours: &Event, theirs: &Event) -> (String, String) {
    let [a, b] = [ours, theirs].map(|event| alloc::format!("{event:?}"));
    let same = a.chars().zip(b.chars()).take_while(|(a, b)| a == b).count();
    let shown = |text: &str| -> String {
        let around = text.chars().skip(same.saturating_sub(SHOWN_CHARS_BEFORE)).take(SHOWN_CHARS);
        alloc::format!("{} (… {} …)", ours.name(), around.collect::<String>())
    };
    (shown(&a), shown(&b))
}

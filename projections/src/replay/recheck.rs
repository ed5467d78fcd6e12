//! Checks the parts of a fact that were computed outside the state machine: results, documents and signatures.
//!
//! A *question* is the digest of the work that an agent was given for a lease. An agent numbers the results that it
//! delivers by *position*, and one signature covers all of them up to a position. A signature is *untied* if it covers
//! an answer that is not known to name its question.

use super::report::{FaultCode, Report};
use super::verifier::Options;
use crate::adapter::Adapters;
use alloc::collections::BTreeMap;
use alloc::string::String;
use forge_event::{
    AgentId, AgentKeyReplaced, CheckpointReceived, Digest, Event, JobReduced, LeaseId, ResultReceived, ResultsSigned,
    signing,
};

/// The outcome of rechecking a fact.
type Checked = Result<(), (FaultCode, String)>;

/// The replayed results that no signature covers yet, by agent and by position in that agent's sequence of results. The
/// value says whether the result includes the digest of its assignment, which proves what work the agent was given.
pub(super) type UnsignedResults = BTreeMap<(AgentId, u64), bool>;

/// Repeats the checks on the parts of facts that were computed outside the state machine, such as signatures and result
/// documents. It reads the state from `report`, and counts its checks there.
pub(super) struct Rechecker<'a> {
    pub adapters: &'a dyn Adapters,
    pub options: Options<'a>,
    pub report: &'a mut Report,
    pub unsigned: &'a mut UnsignedResults,
}

impl Rechecker<'_> {
    /// Rechecks what was computed outside the state machine, as far as the log allows.
    pub fn recheck(&mut self, event: &Event) -> Checked {
        match event {
            Event::ResultReceived(e) => {
                self.check_questions(e)?;
                if self.options.recheck { self.recheck_results(e) } else { Ok(()) }
            }
            Event::JobReduced(e) if self.options.recheck => self.recheck_document(e),
            Event::CheckpointReceived(e) => self.recheck_checkpoint(e),
            Event::ResultsSigned(e) => self.check_results_signature(e),
            Event::AgentKeyReplaced(e) => self.check_new_key(e),
            _ => Ok(()),
        }
    }

    /// Checks that delivered results answer the work that the log has assigned, and notes that they await a signature.
    fn check_questions(&mut self, e: &ResultReceived) -> Checked {
        let questions = e.results.iter().flat_map(|run| core::iter::repeat_n(run.question, run.count as usize));
        for ((shard, question), position) in e.shards.iter().zip(questions).zip(e.position..) {
            self.check_question(e.agent, LeaseId { job: e.job, shard, attempt: e.attempt }, question)?;
            self.unsigned.insert((e.agent, position), question.is_some());
        }
        Ok(())
    }

    /// Checks that the agent was given the work that the log has assigned for `lease`. `answered` is the digest of the
    /// assignment according to the agent. Nothing is checked if that is `None`, or if the lease has ended.
    fn check_question(&self, agent: AgentId, lease: LeaseId, answered: Option<Digest>) -> Checked {
        let world = &self.report.world;
        // The assignment of an ended lease may have left the state. Skipping the check is safe, because a result
        // without a lease is rejected.
        if answered.is_none() || !world.scheduler.leases().holds(agent, lease) {
            return Ok(());
        }
        if world.question(lease, self.adapters).is_some_and(|asked| answered != Some(asked)) {
            let detail = alloc::format!(
                "{agent} was given other work for {lease} than the log says: the agent's digest of the assignment does \
                 not match"
            );
            return Err((FaultCode::QuestionDiffers, detail));
        }
        Ok(())
    }

    /// Validates delivered results again, and compares the outcome with the recorded checks.
    fn recheck_results(&mut self, e: &ResultReceived) -> Checked {
        // There is nothing to check if the job has retired, because its late results are rejected whatever they
        // contain.
        let Some(job) = self.report.world.jobs.get(e.job) else { return Ok(()) };
        let submitted = &job.submitted;
        let adapter = self.adapters.adapter(&submitted.kind, submitted.adapter_version);
        let Some(adapter) = adapter else { return Ok(()) };
        // Each entry of `e.results` stands for the next `count` shards. Only a result that is inline can be validated.
        let mut shards = e.shards.iter();
        for run in &e.results {
            for shard in shards.by_ref().take(run.count as usize) {
                let (Some(bytes), Some(stage)) = (&run.inline, job.stage_of(shard)) else { continue };
                let spec = stage.spec(submitted);
                let plan = &stage.plan_body;
                let shard_in_stage = stage.local(shard);
                // A later attempt may cover only the remaining cells of a shard. Once its lease has ended, the state no
                // longer says which cells, so skip the check. That is safe, because a result without a lease is
                // rejected.
                let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                let may_be_resumed = e.attempt > 1
                    && adapter
                        .reducer()
                        .is_some_and(|reducer| reducer.resumable_cells(spec, plan, shard_in_stage).is_some());
                if may_be_resumed && !self.report.world.scheduler.leases().holds(e.agent, lease) {
                    continue;
                }
                // This has one bit for each check that the result fails.
                let failed_checks = match self.report.world.remaining_part(e.job, shard, self.adapters) {
                    Some(rest) if may_be_resumed => rest.check(bytes).bits,
                    _ => adapter.check_result(spec, plan, shard_in_stage, bytes),
                };

                // A recorded failure may come from a check that reads blobs, which an export lacks.
                if failed_checks == 0 && e.checks.bits != 0 && job.uses_blobs(stage, adapter) {
                    continue;
                }
                if failed_checks != e.checks.bits {
                    let detail = alloc::format!(
                        "validating the result of shard {}.{shard} yields {failed_checks:#x} as the bit mask of failed \
                         checks, but the log has {:#x}",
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

    /// Recomputes a job's result document from its aggregated results, and compares the document's digest with the one
    /// in the log.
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
            let detail = alloc::format!(
                "the results of {} reduce to a result document with digest {digest}, but the log has {}",
                e.job,
                e.digest
            );
            return Err((FaultCode::ResultDiffers, detail));
        }
        self.report.recomputed += 1;
        Ok(())
    }

    /// Verifies a checkpoint's signature and, if results are rechecked, validates it again.
    fn recheck_checkpoint(&mut self, e: &CheckpointReceived) -> Checked {
        let lease = LeaseId { job: e.job, shard: e.shard, attempt: e.attempt };
        self.check_question(e.agent, lease, e.question)?;
        if self.options.recheck {
            let part = self.report.world.checkpoint_part(lease, e.cells, self.adapters);
            let checks = part.map(|part| part.check(&e.inline));
            if checks != Some(e.checks) {
                let detail =
                    alloc::format!("validating the checkpoint of {lease} gives another outcome than the log has");
                return Err((FaultCode::ResultDiffers, detail));
            }
            self.report.rechecked += 1;
        }
        let message = signing::checkpoint_message(e.agent, lease, e.cells, &e.digest, e.question);
        // A checkpoint without the digest of its assignment (`question`) does not prove which work the agent was given,
        // so the report counts its signature separately.
        self.report.untied_signatures += u64::from(e.question.is_none());
        self.check_signature(e.agent, &message, &e.signature, || alloc::format!("the checkpoint of {lease}"))
    }

    /// Verifies an agent's signature of its results up to position `e.upto`, and stops counting those as unsigned.
    fn check_results_signature(&mut self, e: &ResultsSigned) -> Checked {
        let mut is_tied = true;
        for position in self.report.world.aggregation.chains()[e.agent].signed + 1..=e.upto {
            // A result is missing from `unsigned` if it was delivered before the batches that this build has verified
            // in full.
            is_tied &= self.unsigned.remove(&(e.agent, position)) == Some(true);
        }
        self.report.untied_signatures += u64::from(!is_tied);
        let message = signing::message(e.agent, e.upto, &e.head);
        self.check_signature(e.agent, &message, &e.signature, || alloc::format!("its results up to {}", e.upto))
    }

    fn check_new_key(&mut self, e: &AgentKeyReplaced) -> Checked {
        let message = signing::key_message(e.agent, &e.public_key);
        self.check_signature(e.agent, &message, &e.signature, || "its new key".into())
    }

    /// Verifies an agent's signature, if the options ask for that. `what` names the signed thing in the error.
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

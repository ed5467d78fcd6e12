//! Results: received, accepted or refused, signed by their agent, and folded into the job's accumulator.
//!
//! An agent signs its results as a hash chain. Only signed results count: an accepted result that is not signed in time is
//! voided, and its shard is done again.

use crate::adapter::Adapters;
use crate::agents::{SEAL_WAIT, TimingProfileKey};
use crate::aggregator::{Outcome, UnsealedResult};
use crate::state::{EndedLease, Sample, UnpaidResults, VoidedResult, World};
use crate::verification::SignedResult;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::*;

/// Moves an estimated median towards a new sample. Unlike a mean, it stays the same when a few slow agents answer together.
fn near_median(median: u64, sample: u64, count: u64) -> u64 {
    let step = median / if count < 128 { 16 } else { 64 } + 1;
    if sample > median { median + step } else { median.saturating_sub(step).max(1) }
}

impl World {
    pub(super) fn result_received(&mut self, e: &ResultReceived) {
        self.touch(e.job);
        let mut position = e.position;
        let mut chain = self.agent(e.agent).chain;
        let wait_base = self.cluster.base_of(self.at.after(SEAL_WAIT));
        let mut shards = e.shards.iter();
        let queue = self.aggregator.unsealed.get_or_create(e.agent, position);
        for run in &e.results {
            let inline: Option<Arc<[u8]>> = run.inline.as_deref().map(Into::into);
            for shard in shards.by_ref().take(run.count as usize) {
                let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                chain = signing::extend(&chain, self.added.verification.swap_attempt_number(lease), &run.digest);
                queue.push(UnsealedResult {
                    lease,
                    digest: run.digest,
                    bytes: run.bytes,
                    inline: inline.clone(),
                    checks: e.checks,
                    received: self.batch.index,
                    received_at: self.at,
                    wait_base,
                    chain,
                    outcome: Outcome::Undecided,
                    accrual: None,
                });
                self.batch.undecided.push_back((e.agent, position));
                position += 1;
            }
        }
        let agent = self.agent_mut(e.agent);
        agent.chain = chain;
        agent.position = position - 1;
    }

    /// Sets the outcome of undecided results; gives the event that received them, and the stored deadline for signing the first.
    fn set_outcome(
        &mut self,
        agent: AgentId,
        job: JobId,
        attempt: AttemptNumber,
        shards: &Runs,
        outcome: Outcome,
    ) -> (EventIndex, Timestamp) {
        let (mut received, mut wait_base) = (EventIndex(0), None);
        let is_named = |lease: &LeaseId| lease.job == job && lease.attempt == attempt && shards.contains(lease.shard);
        let queue = self.aggregator.unsealed.of_mut(agent).expect("undecided results are in the queue");
        // Decisions take results in order of arrival.
        for _ in 0..shards.count() {
            let (from, position) = self.batch.undecided.pop_front().expect("only results of this turn are decided");
            let result = queue.get_mut(position).expect("undecided results are in the queue");
            assert!(from == agent && is_named(&result.lease), "results are decided in order of arrival");
            result.outcome = outcome;
            if outcome != Outcome::Accepted && self.batch.rules_version >= RulesVersion(5) {
                result.inline = None;
            }
            received = received.max(result.received);
            wait_base.get_or_insert(result.wait_base);
        }
        (received, wait_base.unwrap_or_default())
    }

    pub(super) fn result_accepted(&mut self, e: &ResultAccepted) {
        if e.class == Class::Recomputed {
            return self.spot_check_accepted(e);
        }
        let (received, wait_base) = self.set_outcome(e.agent, e.job, e.attempt, &e.shards, Outcome::Accepted);
        let mut finished_grant = None;
        let work = self.scheduler.work.get_mut(&e.job).expect("only an open job's results are accepted");
        for shard in e.shards.iter() {
            assert!(work.accepted.insert(shard), "a shard is accepted once");
            if let Some(retry) = work.retries.remove(&shard) {
                assert!(!retry.pending, "a pending shard is not leased");
            }
            if !work.partial_shards.is_empty() {
                drop(work.partial_shards.remove_checkpoint(shard));
            }
        }
        let (count, mut ended, mut assigned_at) = (e.shards.count(), 0, Timestamp(0));
        self.scheduler.leases.end(e.agent, (e.job, e.attempt), &e.shards, |grant, count| {
            ended += count;
            assigned_at = assigned_at.max(grant.assigned_at);
            if grant.shards.is_empty() {
                finished_grant = Some((grant.assigned_at, grant.held));
                self.added.backups.forget(grant.job, grant.assigned);
            }
        });
        self.end_race(e);
        self.added.failures.in_row.remove(&e.agent);
        assert!(ended == count, "a result counts only while its agent holds the lease");
        if let Some(grant) = finished_grant {
            self.learn_timing(e, grant);
        }
        let turnaround_ms = self.at.since(assigned_at).0;
        self.free_accepted(e.agent, count, received, turnaround_ms);
        self.await_seal(e.agent, wait_base);
        self.add_evidence(e.job);
        let has_median = self.batch.rules_version >= RulesVersion(3);
        let job = self.touch(e.job);
        job.in_flight_count -= count;
        job.accepted_count += count;
        job.started_count -= count;
        job.turnaround_16ms = match job.turnaround_16ms {
            0 => turnaround_ms * 16 + 1,
            old if has_median => near_median(old, turnaround_ms * 16, job.accepted_count),
            old => old - old / 8 + turnaround_ms * 2,
        };
        let project = job.project();
        self.update_project(project, |project| {
            project.started_count -= count;
            project.remaining_count -= count;
        });
        let accepted = self.batch.index;
        for (rate, shards) in self.by_charge(e.job, &e.shards) {
            for (purpose, shards) in self.by_purpose(e.job, shards) {
                let (job, agent, attempt) = (e.job, e.agent, e.attempt);
                self.batch.unpaid.push_back(UnpaidResults { accepted, job, agent, attempt, shards, purpose, rate });
            }
        }
        self.batch.because(received);
    }

    /// Frees the leases of accepted results, and notes how long they took from assignment to acceptance.
    fn free_accepted(&mut self, agent: AgentId, count: u64, received: EventIndex, turnaround_ms: u64) {
        let accepted_in_batch = self.batch.count_accepted(agent, count);
        let knows_hub_queue = self.batch.rules_version >= RulesVersion(3);
        self.free_leases(agent, count, received, |agent, was_full| {
            let waits_for_hub = knows_hub_queue && accepted_in_batch * 2 > u64::from(agent.window);
            agent.learn_success(turnaround_ms, count, was_full, waits_for_hub);
        });
    }

    /// Notes when an agent must sign, unless it must sign an older result before.
    fn await_seal(&mut self, id: AgentId, wait_base: Timestamp) {
        let agent = self.agent_mut(id);
        if agent.unsealed_base.is_none() {
            agent.unsealed_base = Some(wait_base);
            self.scheduler.seal_waits.insert((wait_base, id), ());
        }
    }

    /// Results of audits are paid and signed like others, but add nothing to the job.
    fn spot_check_accepted(&mut self, e: &ResultAccepted) {
        let (received, wait_base) = self.set_outcome(e.agent, e.job, e.attempt, &e.shards, Outcome::AcceptedSpotCheck);
        let (mut count, mut assigned_at) = (0, Timestamp(0));
        self.scheduler.leases.end(e.agent, (e.job, e.attempt), &e.shards, |grant, ended| {
            count += ended;
            assigned_at = assigned_at.max(grant.assigned_at);
        });
        let turnaround_ms = self.at.since(assigned_at).0;
        self.free_accepted(e.agent, count, received, turnaround_ms);
        self.await_seal(e.agent, wait_base);
        self.touch(e.job).in_flight_count -= count;
        let accepted = self.batch.index;
        for (rate, shards) in self.by_charge(e.job, &e.shards) {
            let (job, agent, attempt) = (e.job, e.agent, e.attempt);
            let purpose = self.payer_of_checks(job, rate, shards.count());
            self.batch.unpaid.push_back(UnpaidResults { accepted, job, agent, attempt, shards, purpose, rate });
        }
        self.spot_checks_delivered((e.job, e.attempt), &e.shards);
        self.batch.because(received);
    }

    /// Learns from a grant whose last result was accepted how fast the agent and its class are.
    fn learn_timing(&mut self, e: &ResultAccepted, grant: (Timestamp, u32)) {
        let last = e.shards.0.last().map_or(0, |run| run.last);
        // A later attempt may have started behind a checkpoint, and then took less time than the cost model says.
        let sample = self.timing_sample(e.agent, (e.job, last), grant);
        let sample = sample.filter(|_| e.attempt == 1 && self.may_set_pace(e.job, e.agent));
        let Some(sample) = sample else { return };
        let key = TimingProfileKey::new(&self.job(e.job).submitted, self.agent(e.agent));
        if let Some(profile) =
            self.agents.timing_profiles.get(&key).filter(|_| self.batch.rules_version >= RulesVersion(3))
        {
            let percent = sample.percent_of(profile);
            self.change_reputation(e.agent, |reputation| reputation.learn_pace(percent));
        }
        sample.add_to(&mut self.agents.timing_profiles, key, self.batch.index);
    }

    /// Whether others are measured by how fast the agent does the job. A liar is fast, so its results must be checked.
    fn may_set_pace(&self, job: JobId, agent: AgentId) -> bool {
        let is_checked = self.agent(agent).anchor || self.job(job).submitted.verify != Some(Verify::None);
        self.batch.rules_version < RulesVersion(3)
            || (is_checked && self.reputation_of(agent).trust_level == TrustLevel::Trusted)
    }

    /// Learns that an agent took even longer than until now.
    pub(super) fn learn_slowness(&mut self, agent: AgentId, shard: (JobId, ShardIndex), grant: (Timestamp, u32)) {
        let Some(sample) = self.timing_sample(agent, shard, grant) else { return };
        let key = TimingProfileKey::new(&self.job(shard.0).submitted, self.agent(agent));
        let percent = self.agents.timing_profiles.get(&key).map_or(0, |profile| sample.percent_of(profile));
        if percent > self.reputation_of(agent).slowdown_percent.max(100) {
            self.change_reputation(agent, |reputation| reputation.learn_pace(percent));
        }
    }

    /// How long an agent took for a grant until now. `None` if that says little about the agent.
    fn timing_sample(
        &self,
        agent: AgentId,
        (job, shard): (JobId, ShardIndex),
        (assigned_at, held): (Timestamp, u32),
    ) -> Option<Sample> {
        let sample = Sample {
            turnaround_ms: self.at.since(assigned_at).0,
            held,
            slots: self.agent(agent).session?.slots,
            shard_cost_ns: self.job(job).stage_of(shard).map_or(0, |stage| stage.shard_cost_ns),
        };
        Some(sample).filter(Sample::is_useful)
    }

    pub(super) fn result_rejected(&mut self, e: &ResultRejected) {
        self.touch(e.job);
        let (received, _) = self.set_outcome(e.agent, e.job, e.attempt, &e.shards, Outcome::Refused(e.code));
        // With any other code the agent did not hold the lease.
        if e.code == ResultRejection::BadResult {
            let ended = EndedLease {
                job: e.job,
                agent: e.agent,
                attempt: e.attempt,
                shards: e.shards.clone(),
                reason: RequeueReason::Rejected,
                reported: None,
                ended: self.batch.index,
            };
            self.end_leases(ended, received, |agent, count| agent.learn_failure(count));
        }
        self.batch.because(received);
    }

    /// Adds the running event to the job's evidence.
    pub(super) fn add_evidence(&mut self, job: JobId) {
        let job = self.jobs.jobs.get_mut(&job).expect("facts and decisions name only jobs that exist");
        job.evidence = self.batch.digest_after(&job.evidence);
    }

    /// Voids accepted results that were not signed in time; gives their agent and the events that received them.
    pub(super) fn void_accepted(&mut self, e: &ShardRequeued) -> (AgentId, Vec<EventIndex>) {
        let (agent, results) = self.find_overdue(e).expect("only results that were not signed in time are voided");
        let mut received = Vec::new();
        for (position, lease) in results {
            received.push(self.void_result(agent, position));
            self.batch.voided.push_back(VoidedResult { cause: self.batch.index, agent, lease });
            let work = self.scheduler.work.get_mut(&lease.job).expect("only an open job's shards are requeued");
            work.accepted.remove(lease.shard);
        }
        received.dedup();
        let (count, job) = (e.shards.count(), self.job_mut(e.job));
        job.accepted_count -= count;
        job.started_count += count;
        let project = job.project();
        self.update_project(project, |project| {
            project.started_count += count;
            project.remaining_count += count;
        });
        (agent, received)
    }

    /// Accepted, unsigned results of the requeued shards, and their agent. The event does not name the agent, but no other one had these
    /// attempts. It is mostly the first: agents are in the order in which their oldest result is overdue.
    fn find_overdue(&self, e: &ShardRequeued) -> Option<(AgentId, Vec<(u64, LeaseId)>)> {
        let agents = self.scheduler.seal_waits.iter();
        agents.map(|((_, agent), ())| *agent).find_map(|agent| {
            let is_named = |l: &LeaseId| (l.job, l.attempt) == (e.job, e.attempt) && e.shards.contains(l.shard);
            let is_work = |r: &UnsealedResult| r.outcome == Outcome::Accepted;
            let results = self.accepted_unsealed(agent).filter(|(_, r)| is_work(r) && is_named(&r.lease));
            let results: Vec<(u64, LeaseId)> = results.map(|(position, r)| (position, r.lease)).collect();
            (results.len() as u64 == e.shards.count()).then_some((agent, results))
        })
    }

    /// An agent's accepted results that it has not signed, also those of audits, with their positions, oldest first.
    pub(crate) fn accepted_unsealed(&self, agent: AgentId) -> impl Iterator<Item = (u64, &UnsealedResult)> {
        self.aggregator.unsealed.of(agent).filter(|(_, result)| result.outcome.is_accepted())
    }

    /// Marks a result as void; gives the event that received it.
    pub(super) fn void_result(&mut self, agent: AgentId, position: u64) -> EventIndex {
        let queue = self.aggregator.unsealed.of_mut(agent);
        let result = queue.and_then(|queue| queue.get_mut(position)).expect("found just now");
        result.outcome = Outcome::Voided;
        if self.batch.rules_version >= RulesVersion(5) {
            result.inline = None;
        }
        // The void takes the result out of its accrual. If the agent signs it later, that must not happen again.
        result.accrual = None;
        result.received
    }

    /// Removes signed results from the queue and folds the accepted ones.
    pub(super) fn results_signed(&mut self, e: &ResultsSigned, adapters: &dyn Adapters) {
        let agent = self.agent_mut(e.agent);
        let count = e.upto - core::mem::replace(&mut agent.sealed, e.upto);
        let mut accepted: Vec<(LeaseId, Option<Arc<[u8]>>)> = Vec::new();
        let (mut signed, mut answers) = (Vec::new(), Vec::new());
        let is_verified = self.batch.rules_version >= RulesVersion(3);
        // Results of each accrual. Those of one turn follow one another.
        let mut paid: Vec<(TransferId, u64)> = Vec::new();
        let sealed = self.aggregator.unsealed.remove_upto(e.agent, e.upto, |result| {
            match (result.accrual, paid.last_mut()) {
                (Some(accrual), Some((last, count))) if accrual == *last => *count += 1,
                (Some(accrual), _) => paid.push((accrual, 1)),
                (None, _) => {}
            }
            let (agent, lease, digest, received) = (e.agent, result.lease, result.digest, result.received);
            match result.outcome {
                Outcome::Accepted => {
                    accepted.push((lease, result.inline));
                    if is_verified {
                        signed.push(SignedResult { agent, lease, digest, received });
                    }
                }
                Outcome::AcceptedSpotCheck => answers.push(SignedResult { agent, lease, digest, received }),
                _ => {}
            }
        });
        assert!(sealed == count, "a seal covers all results since the last one");
        paid.into_iter().for_each(|(accrual, count)| self.settle(e.agent, accrual, count));
        if self.agent(e.agent).anchor {
            signed.iter().for_each(|result| self.prove_doable(result.lease.job, result.lease.shard));
        }
        self.draw(&signed, adapters);
        if self.batch.rules_version >= RulesVersion(4) {
            let bytes = accepted.iter().map(|(_, bytes)| bytes.clone());
            self.draw_implausible(&signed.into_iter().zip(bytes).collect::<Vec<_>>(), adapters);
        }
        self.spot_checks_answered(answers);
        self.fold_sealed(e.agent, &accepted, adapters);
        self.update_seal_wait(e.agent);
    }

    /// Updates when the agent must sign its oldest accepted result.
    pub(super) fn update_seal_wait(&mut self, id: AgentId) {
        let base = self.accepted_unsealed(id).next().map(|(_, result)| result.wait_base);
        if let Some(old) = core::mem::replace(&mut self.agent_mut(id).unsealed_base, base) {
            self.scheduler.seal_waits.remove(&(old, id));
        }
        if let Some(base) = base {
            self.scheduler.seal_waits.insert((base, id), ());
        }
    }

    /// Folds an agent's signed results. Consecutive equal results of a job are folded in one step.
    fn fold_sealed(&mut self, agent: AgentId, accepted: &[(LeaseId, Option<Arc<[u8]>>)], adapters: &dyn Adapters) {
        for group in accepted.chunk_by(|a, b| a.0.job == b.0.job && a.1.as_deref() == b.1.as_deref()) {
            let (LeaseId { job: id, .. }, inline) = &group[0];
            if self.job(*id).ended.is_some() {
                continue;
            }
            let shards = self.without_partly_recalled(*id, group.iter().map(|(lease, _)| lease.shard).collect());
            if !shards.is_empty() {
                self.fold_results(*id, agent, &shards, inline.as_deref().unwrap_or_default(), adapters);
            }
            self.remove_partial_shards(*id, group.iter().map(|(lease, _)| lease.shard));
            self.job_mut(*id).folded_count += shards.len() as u64;
            self.finish_stage(*id);
        }
    }

    /// Folds equal results of an agent into its accumulators of a job.
    pub(super) fn fold_results(
        &mut self,
        id: JobId,
        agent: AgentId,
        shards: &[ShardIndex],
        result: &[u8],
        adapters: &dyn Adapters,
    ) {
        let job = self.jobs.jobs.get(&id).expect("only an open job's results are folded");
        let submitted = &job.submitted;
        let adapter = adapters.adapter(&submitted.kind, submitted.adapter_version).expect("admitted with this family");
        let partial =
            self.scheduler.work.get(&id).map(|work| &work.partial_shards).filter(|partial| !partial.is_empty());
        let is_resumed = |shard| partial.is_some_and(|partial| partial.has_folded_cells(shard));
        // Parts of a shard can come from several agents, and shards that are done again from earlier stages. Most jobs have neither,
        // and their results are folded in one step.
        let are_alike = |a, b| !is_resumed(a) && !is_resumed(b) && job.stage_number_of(a) == job.stage_number_of(b);
        for group in shards.chunk_by(|a, b| are_alike(*a, *b)) {
            let place = (id, job.stage_number_of(group[0]));
            let stage = &job.stages[usize::from(place.1)];
            let decode = |bytes: &[u8]| adapter.decode_accumulator(&submitted.spec, &stage.plan_body, bytes);
            let new = || adapter.new_accumulator(&submitted.spec, &stage.plan_body);
            let resumed = Some(group[0]).filter(|shard| is_resumed(*shard));
            let vacant = &mut self.added.vacant_partitions;
            let accumulator = match self.added.partitions.of_agent(place, agent, resumed, vacant, new) {
                Some(partition) => {
                    partition.shards.extend(group);
                    &mut partition.accumulator
                }
                None => self.aggregator.accumulators.get_mut(&place).expect("an open job has it for each stage"),
            };
            accumulator.decoded_mut(decode).fold_many(&mut group.iter().map(|shard| stage.local(*shard)), result);
        }
    }
}

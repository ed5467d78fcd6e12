//! Results that are computed again: how they are chosen, and what comes of it.

use crate::adapter::Adapters;
use crate::agents::SEAL_WAIT;
use crate::cow_list::CowList;
use crate::jobs::JobState;
use crate::random::Random;
use crate::state::World;
use crate::verification::{DueSpotCheck, SignedResult, SpotCheck, Verification};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::*;

/// Sum of percentages at which a result is chosen.
const DRAWN_AT: u32 = 100;
/// A result is implausible if its mean differs from that of others by more than so many standard errors.
const SUSPICIOUS_ERRORS: f64 = 6.0;
/// Results that one agent confirmed in one job and that are computed again if its work is taken back. Older ones are forgotten.
const VOUCHED_MAX: usize = 1024;
/// Such results that one turn has room for. The others count as missed checks, which the job's result shows.
const RECHECKS_MAX: usize = 2048;
/// Time between two groups of checks, see [`World::spot_check_time`]. Units: ms.
const AUDIT_INTERVAL_MS: u64 = 50;

/// Whether all honest agents get equal results for a job, whatever they have installed.
pub(crate) fn are_comparable(job: &JobSubmitted, adapters: &dyn Adapters) -> bool {
    adapters.adapter(&job.kind, job.adapter_version).is_some_and(|adapter| adapter.has_equal_results())
}

/// The first check of a result, whose attempt was the last one at the shard.
fn first_spot_check(result: SignedResult) -> DueSpotCheck {
    DueSpotCheck { last_attempt: result.lease.attempt, result }
}

impl World {
    /// Random numbers for the running event, from what the leader added to the turn. Agents cannot know it when they sign.
    fn random(&self) -> Random {
        let seed = blake3::keyed_hash(&self.batch.salt, &self.batch.index.0.to_le_bytes());
        Random(u64::from_le_bytes(*seed.as_bytes().first_chunk().expect("a hash has 32 bytes")))
    }

    /// Whether results of an agent in a job are drawn. Since version 7 of the rules all are, so that a check that nobody can do
    /// counts as missed.
    fn is_drawn(&self, job: &JobSubmitted, agent: AgentId, adapters: &dyn Adapters) -> bool {
        match self.batch.rules_version.0 {
            ..4 => are_comparable(job, adapters),
            4..7 => are_comparable(job, adapters) || self.builds_for(agent, &job.requirements).next().is_some(),
            7.. => true,
        }
    }

    /// Chooses a result of each job that is implausible beside those of another agent. That proves nothing: a rare honest result is
    /// implausible too.
    ///
    /// `signed`: results of one agent, and their bytes.
    pub(super) fn draw_implausible(&mut self, signed: &[(SignedResult, Option<Arc<[u8]>>)], adapters: &dyn Adapters) {
        for group in signed.chunk_by(|(a, _), (b, _)| a.lease.job == b.lease.job) {
            let found = self.find_implausible(group, adapters);
            let is_due =
                |found: &SignedResult| self.batch.spot_checks_due.iter().any(|due| due.result.lease == found.lease);
            if let Some(found) = found.filter(|found| !is_due(found)) {
                self.batch.spot_checks_due.push_back(first_spot_check(found.clone()));
                // A later draw must not choose it once more.
                if self.batch.rules_version >= RulesVersion(7)
                    && let Some(draw) = self.added.verification.draws.get_mut(&(found.lease.job, found.agent))
                {
                    draw.candidate.take_if(|candidate| candidate == found);
                }
            }
        }
    }

    fn find_implausible<'r>(
        &self,
        group: &'r [(SignedResult, Option<Arc<[u8]>>)],
        adapters: &dyn Adapters,
    ) -> Option<&'r SignedResult> {
        let SignedResult { agent, lease: LeaseId { job: id, .. }, .. } = group[0].0;
        let (job, work) = (self.job(id), self.scheduler.work.get(&id)?);
        let (stage, submitted) = (job.stages.last()?, &job.submitted);
        let adapter = adapters.adapter(&submitted.kind, submitted.adapter_version)?;
        let others = self.added.partitions.of_others((id, job.stages.len() as u16 - 1), agent)?;
        let decode = |bytes: &[u8]| adapter.decode_accumulator(&submitted.spec, &stage.plan_body, bytes);
        let expected = others.accumulator.estimate(decode)?;
        let is_far = |result: &SignedResult, bytes: &[u8]| {
            let mut alone = adapter.new_accumulator(&submitted.spec, &stage.plan_body);
            alone.fold(stage.local(result.lease.shard), bytes);
            let Some(own) = alone.estimate() else {
                // A single sample says nothing, but an infinite one would spoil the estimate.
                let mut all = others.accumulator.decoded(decode);
                all.iter_mut().for_each(|all| all.merge(&alone.encode()));
                return all.is_some_and(|all| all.estimate().is_none());
            };
            let (difference, variance) =
                (own.value - expected.value, own.error * own.error + expected.error * expected.error);
            difference * difference > SUSPICIOUS_ERRORS * SUSPICIOUS_ERRORS * variance
        };
        let mut before = None;
        let found = group.iter().find(|(result, bytes)| {
            // Shards of a random job differ.
            let is_repeated = before.replace(result.digest) == Some(result.digest);
            let is_whole = !work.partial_shards.has_folded_cells(result.lease.shard);
            let is_of_stage = result.lease.shard >= stage.shards.first;
            is_of_stage && is_whole && (is_repeated || is_far(result, bytes.as_deref().unwrap_or_default()))
        });
        found.map(|(result, _)| result)
    }

    /// Counts off signed results of one agent, and chooses those that are computed again.
    pub(super) fn draw(&mut self, signed: &[SignedResult], adapters: &dyn Adapters) {
        let mut random = self.random();
        for group in signed.chunk_by(|a, b| a.lease.job == b.lease.job) {
            let (job, agent) = (group[0].lease.job, group[0].agent);
            let known = self.job(job);
            if known.ended.is_some() || !self.is_drawn(&known.submitted, agent, adapters) {
                continue;
            }
            let percent = self.spot_check_percent(known, agent);
            let reputation = self.reputation_of(agent);
            // One result of a new agent is always being computed again, so that it is soon known, and costs little.
            let mut has_check = reputation.trust_level != TrustLevel::Probation || reputation.open_spot_checks > 0;
            let tests = &self.added.failures.tests;
            if percent == 0 && has_check && tests.of(job).next().is_none() {
                continue;
            }
            let mut savings = (percent > 0 && self.batch.rules_version >= RulesVersion(8))
                .then(|| self.savings(job, agent))
                .flatten();
            let saved_before = savings.map(|savings| savings.amount);
            let draws = &mut self.added.verification.draws;
            let mut draw = draws.get(&(job, agent)).cloned().unwrap_or_default();
            let partial = self.scheduler.work.get(&job).map(|work| &work.partial_shards).filter(|p| !p.is_empty());
            for result in group {
                // What continues a checkpoint is only a part of the shard: nobody could compare it.
                if partial.is_some_and(|partial| partial.has_folded_cells(result.lease.shard)) {
                    continue;
                }
                if tests.contains(&(job, result.lease.shard)) {
                    self.batch.spot_checks_due.push_back(first_spot_check(result.clone()));
                    continue;
                }
                let percent = if core::mem::replace(&mut has_check, true) { percent } else { DRAWN_AT };
                let percent = savings.as_mut().map_or(percent, |savings| savings.count_result(percent));
                draw.percent += percent;
                if draw.candidate.is_none() || random.below(draw.percent) < percent {
                    draw.candidate = Some(result.clone());
                }
                if draw.percent >= DRAWN_AT {
                    draw.percent -= DRAWN_AT;
                    self.batch.spot_checks_due.extend(draw.candidate.take().map(first_spot_check));
                }
            }
            draws.insert((job, agent), draw);
            if let Some(savings) = savings.filter(|savings| Some(savings.amount) != saved_before) {
                self.added.alert.savings.insert(savings.key, savings.amount);
            }
        }
    }

    /// Chooses among the results of a finished stage that were not enough for a draw: with the probability that they add up to.
    fn draw_rest(&mut self, job: JobId) {
        let mut random = self.random();
        for (_, draw) in self.added.verification.draws.take_of(job) {
            if random.below(DRAWN_AT) < draw.percent {
                self.batch.spot_checks_due.extend(draw.candidate.map(first_spot_check));
            }
        }
    }

    /// Ends a stage whose results are all added up, once none of them has to be computed again.
    pub(super) fn finish_stage(&mut self, id: JobId) {
        if !self.job(id).is_complete() || self.job(id).ended.is_some() {
            return;
        }
        if self.batch.rules_version >= RulesVersion(3) {
            self.draw_rest(id);
            if self.waits_for_spot_checks(id) || self.added.earlier_stages.planned_on.of(id).next().is_some() {
                self.job_mut(id).state = JobState::Verifying;
                return;
            }
        }
        let job = self.job_mut(id);
        job.state = if job.has_next_stage() { JobState::Running } else { JobState::Reducing };
        let project = job.project();
        self.jobs.add_effect(project, id);
    }

    pub(super) fn spot_check_chosen(&mut self, e: &SpotCheckChosen) {
        self.touch(e.job);
        let (ready_at, mut random) = (self.spot_check_time(e.job, e.agent), self.random());
        for shard in e.shards.iter() {
            let DueSpotCheck { result, last_attempt } =
                self.batch.spot_checks_due.pop_front().expect("only chosen results are computed again");
            let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
            assert!(result.lease == lease && result.agent == e.agent, "audits follow the order of the choice");
            self.batch.because(result.received);
            let spot_check = SpotCheck {
                result,
                answers: Vec::new(),
                attempt: self.added.backups.last_attempt(e.job, shard, last_attempt),
                asked: Vec::new(),
                ready_at: None,
                origin: self.batch.index,
                by_anchor: random.below(100) < self.setting(VerificationSetting::AnchorPercent)
                    || self.added.failures.tests.contains(&(e.job, shard)),
                seed: random.below(u32::MAX),
            };
            self.count_open_spot_checks(e.agent, 1);
            self.added.verification.spot_checks.insert((e.job, shard), Arc::new(spot_check));
            self.reopen_spot_check((e.job, shard), ready_at);
        }
    }

    /// When others begin to check results of an agent. While a job still has shards to assign, nobody waits for that, so it is done for many
    /// results at once.
    fn spot_check_time(&self, job: JobId, agent: AgentId) -> Timestamp {
        let has_work = self.scheduler.work.get(&job).is_some_and(|work| !work.unassigned.is_empty());
        let is_trusted = self.reputation_of(agent).trust_level == TrustLevel::Trusted;
        match has_work && is_trusted && self.batch.rules_version >= RulesVersion(6) {
            true => self.at.after(DurationMs(AUDIT_INTERVAL_MS - self.at.0 % AUDIT_INTERVAL_MS)),
            false => self.at,
        }
    }

    /// Lets another agent take an audit from `ready_at` on.
    fn reopen_spot_check(&mut self, id: (JobId, ShardIndex), ready_at: Timestamp) {
        let Verification { spot_checks, waiting, .. } = &mut self.added.verification;
        let Some(spot_check) = spot_checks.get_mut(&id).map(Arc::make_mut) else { return };
        if let Some(old) = spot_check.ready_at.replace(ready_at) {
            waiting.remove(&(old, id.0, id.1));
        }
        spot_check.origin = self.batch.index;
        waiting.insert((ready_at, id.0, id.1), ());
    }

    fn count_open_spot_checks(&mut self, agent: AgentId, change: i32) {
        let mut reputation = self.reputation_of(agent);
        reputation.open_spot_checks = reputation.open_spot_checks.saturating_add_signed(change);
        self.added.verification.reputations.insert(agent, reputation);
    }

    fn remove_spot_check(&mut self, id: (JobId, ShardIndex)) -> Option<Arc<SpotCheck>> {
        let Verification { spot_checks, waiting, .. } = &mut self.added.verification;
        let spot_check = spot_checks.remove(&id)?;
        if let Some(ready_at) = spot_check.ready_at {
            waiting.remove(&(ready_at, id.0, id.1));
        }
        self.count_open_spot_checks(spot_check.result.agent, -1);
        Some(spot_check)
    }

    /// An agent takes audits.
    pub(super) fn take_spot_checks(&mut self, e: &ShardAssigned, freed_by: EventIndex) {
        for shard in e.shards.iter() {
            let Verification { spot_checks, waiting, .. } = &mut self.added.verification;
            let spot_check =
                spot_checks.get_mut(&(e.job, shard)).map(Arc::make_mut).expect("only open audits are assigned");
            let ready_at = spot_check.ready_at.take().expect("only waiting audits are assigned");
            spot_check.attempt = e.attempt;
            spot_check.asked.push(e.agent);
            waiting.remove(&(ready_at, e.job, shard));
            let cause = spot_check.origin.max(freed_by);
            self.batch.because(cause);
        }
    }

    /// Audits whose leases ended without a result can be taken again at once.
    pub(super) fn end_spot_check_leases(&mut self, (job, attempt): (JobId, AttemptNumber), shards: &Runs) {
        for shard in shards.iter() {
            let spot_check = self.added.verification.spot_checks.get(&(job, shard));
            if spot_check.is_some_and(|spot_check| spot_check.attempt == attempt && spot_check.ready_at.is_none()) {
                self.reopen_spot_check((job, shard), self.at);
            }
        }
    }

    /// An agent sent results of audits. They count once they are signed; until then nobody else does them.
    pub(super) fn spot_checks_delivered(&mut self, (job, attempt): (JobId, AttemptNumber), shards: &Runs) {
        for shard in shards.iter() {
            let spot_check = self.added.verification.spot_checks.get(&(job, shard));
            if spot_check.is_some_and(|spot_check| spot_check.attempt == attempt) {
                self.reopen_spot_check((job, shard), self.at.after(SEAL_WAIT));
            }
        }
    }

    /// The results of audits are signed.
    pub(super) fn spot_checks_answered(&mut self, answers: Vec<SignedResult>) {
        for answer in answers {
            self.batch.trust_cause = Some(self.batch.index);
            let id = (answer.lease.job, answer.lease.shard);
            let spot_check = self.added.verification.spot_checks.get_mut(&id).map(Arc::make_mut);
            if let Some(spot_check) = spot_check.filter(|spot_check| spot_check.attempt == answer.lease.attempt) {
                spot_check.answers.push(answer);
                self.reopen_spot_check(id, self.at);
                self.batch.answered.push_back(id);
            }
        }
    }

    pub(super) fn spot_check_abandoned(&mut self, e: &SpotCheckAbandoned, adapters: &dyn Adapters) {
        self.touch(e.job);
        self.batch.trust_cause = Some(self.batch.index);
        for shard in e.shards.iter() {
            let spot_check = self.remove_spot_check((e.job, shard)).expect("only open audits are abandoned");
            self.batch.because(spot_check.origin);
            let agent = spot_check.result.agent;
            let job = &self.job(e.job).submitted;
            // An agent could invent a build, so that nobody has the same.
            let may_have_evaded = match self.batch.rules_version.0 {
                ..4 => false,
                4..7 => self.builds_for(agent, &job.requirements).next().is_some(),
                7.. => !are_comparable(job, adapters),
            };
            if e.reason == AbandonReason::NoAgent && !may_have_evaded {
                // Where nobody can check the agent, fewer leases would protect nobody.
                self.change_reputation(spot_check.result.agent, |reputation| {
                    reputation.doublings = reputation.doublings.saturating_add(1)
                });
            }
        }
        let mut spot_checks = self.added.verification.jobs.get(&e.job).cloned().unwrap_or_default();
        spot_checks.missed_count += e.shards.count();
        self.added.verification.jobs.insert(e.job, spot_checks);
        self.finish_stage(e.job);
    }

    pub(super) fn shard_verified(&mut self, e: &ShardVerified) {
        self.touch(e.job);
        e.evidence.iter().for_each(|received| self.batch.because(*received));
        self.batch.trust_cause = Some(self.batch.index);
        for shard in e.shards.iter() {
            let spot_check = self.remove_spot_check((e.job, shard)).expect("only open audits end");
            self.count_check(&spot_check.result, false);
            let is_vouched =
                spot_check.confirmations().any(|answer| self.can_vouch(answer.agent, spot_check.result.agent));
            if is_vouched {
                self.batch.vouched.insert(spot_check.result.agent);
                self.prove_doable(e.job, shard);
            }
            self.change_reputation(spot_check.result.agent, |reputation| {
                reputation.vouched_count += u64::from(is_vouched);
                reputation.confirmed_in_row += 1;
                reputation.confirmed_count += 1;
                reputation.doublings = reputation.doublings.saturating_add(1);
            });
            // If the work of the only witness is taken back later, the result is computed again.
            let mut witnesses = spot_check.confirmations();
            if let (Some(witness), None) = (witnesses.next(), witnesses.next()) {
                let by_sole_witness = &mut self.added.verification.by_sole_witness;
                let id = (e.job, witness.agent);
                if !by_sole_witness.contains(&id) {
                    by_sole_witness.insert(id, Arc::default());
                }
                let results = Arc::make_mut(by_sole_witness.get_mut(&id).expect("inserted above"));
                if results.len() >= VOUCHED_MAX {
                    results.remove_first();
                }
                results.push(DueSpotCheck { result: spot_check.result.clone(), last_attempt: spot_check.attempt });
            }
        }
        let mut work = self.added.verification.jobs.get(&e.job).cloned().unwrap_or_default();
        work.confirmed_count += e.shards.count();
        self.added.verification.jobs.insert(e.job, work);
        self.finish_stage(e.job);
    }

    /// Notes what the check of a result found, for the error bound that jobs report.
    pub(super) fn count_check(&mut self, result: &SignedResult, is_wrong: bool) {
        if self.batch.rules_version < RulesVersion(8) || self.is_fair_sample(result) {
            self.added.verification.recent.add(1, is_wrong.into());
        }
    }

    /// Whether a checked result belongs to a uniform sample of the results that could have gone unchecked.
    fn is_fair_sample(&self, result: &SignedResult) -> bool {
        let SignedResult { agent, lease: LeaseId { job, shard, .. }, received, .. } = *result;
        // In the quarantine all results are checked.
        if self.reputation_of(agent).was_suspect_at(received) {
            return false;
        }
        // During an alert only a random part of the checks counts, as many as there would be without it. Else cheats that pause during
        // alerts would lower the bound.
        let usual = self.checks_percent(self.job(job).submitted.verify);
        let raised = self.savings(job, agent).map_or(usual, |savings| savings.percent_with_alert(usual));
        raised == usual || Random(self.random().0 ^ u64::from(shard)).below(raised) < usual
    }

    /// Whether an agent's word makes another one's earnings safe: an anchor's, or where there is none, that of another provider. Else two
    /// agents of one provider could pay each other.
    fn can_vouch(&self, witness: AgentId, agent: AgentId) -> bool {
        let (witness, agent) = (self.agent(witness), self.agent(agent));
        witness.anchor || self.added.verification.anchors.is_empty() && witness.provider != agent.provider
    }

    /// Notes the number of an attempt, so that none is given twice.
    pub(super) fn note_attempt(&mut self, job: JobId, attempt: AttemptNumber) {
        if attempt > 1 && self.batch.rules_version >= RulesVersion(3) {
            let mut spot_checks = self.added.verification.jobs.get(&job).cloned().unwrap_or_default();
            spot_checks.last_attempt = spot_checks.last_attempt.max(attempt);
            self.added.verification.jobs.insert(job, spot_checks);
        }
    }

    /// Has all results computed again that only this agent had confirmed.
    pub(super) fn recheck_results_of_witness(&mut self, witness: AgentId) {
        let by_sole_witness = self.added.verification.by_sole_witness.iter().filter(|((_, by), _)| *by == witness);
        let jobs: Vec<JobId> = by_sole_witness.map(|((job, _), _)| *job).collect();
        for job in jobs {
            let results = self.added.verification.by_sole_witness.remove(&(job, witness)).unwrap_or_default();
            if self.batch.rules_version >= RulesVersion(7) {
                self.recheck(job, &results);
            } else if self.job(job).state != JobState::Reducing {
                self.batch.spot_checks_due.extend(results.iter().cloned());
            }
        }
    }

    /// Withdraws the confirmations of some results, and lets their job wait for new ones.
    fn recheck(&mut self, job: JobId, results: &CowList<DueSpotCheck>) {
        if self.job(job).result.is_some() {
            return;
        }
        let room = RECHECKS_MAX.saturating_sub(self.batch.spot_checks_due.len());
        self.batch.spot_checks_due.extend(results.iter().take(room).cloned());
        if let Some(spot_checks) = self.added.verification.jobs.get_mut(&job) {
            spot_checks.confirmed_count = spot_checks.confirmed_count.saturating_sub(results.len() as u64);
            spot_checks.missed_count += results.len().saturating_sub(room) as u64;
        }
        if self.job(job).is_complete() && self.waits_for_spot_checks(job) {
            self.cancel_effect(job).state = JobState::Verifying;
        }
    }

    /// Forgets draws and audits of results that are taken back.
    pub(super) fn forget_spot_checks_of(&mut self, job: JobId, shards: &Runs) {
        let open: Vec<ShardIndex> = self.added.verification.spot_checks_of(job).map(|(shard, _)| shard).collect();
        for shard in open.into_iter().filter(|shard| shards.contains(*shard)) {
            self.remove_spot_check((job, shard));
        }
        let is_back = |result: &SignedResult| result.lease.job == job && shards.contains(result.lease.shard);
        let Verification { draws, by_sole_witness, .. } = &mut self.added.verification;
        let stale = draws.of(job).filter(|(_, draw)| draw.candidate.as_ref().is_some_and(is_back));
        for agent in stale.map(|(agent, _)| *agent).collect::<Vec<_>>() {
            draws.remove(&(job, agent));
        }
        for witness in by_sole_witness.of(job).map(|(witness, _)| *witness).collect::<Vec<_>>() {
            if let Some(results) = by_sole_witness.get_mut(&(job, witness)) {
                Arc::make_mut(results).retain(|due| !is_back(&due.result));
            }
        }
        self.batch.spot_checks_due.retain(|due| !is_back(&due.result));
    }

    /// Forgets the draws and audits of a job that ended.
    pub(super) fn remove_spot_checks(&mut self, job: JobId) {
        let open: Vec<ShardIndex> = self.added.verification.spot_checks_of(job).map(|(shard, _)| shard).collect();
        open.into_iter().for_each(|shard| drop(self.remove_spot_check((job, shard))));
        let verification = &mut self.added.verification;
        verification.jobs.remove(&job);
        verification.draws.take_of(job);
        verification.by_sole_witness.take_of(job);
        self.batch.spot_checks_due.retain(|due| due.result.lease.job != job);
    }
}

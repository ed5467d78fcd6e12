//! Decisions about results, shards that must be tried again, and payments.

use super::Decider;
use crate::accounting::Account;
use crate::aggregator::UnsealedResult;
use crate::jobs::Failure;
use crate::scheduler::AVOID_COUNT_MAX;
use crate::state::{EndedLease, ReportedFailure, UnpaidResults};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::*;

/// Attempts at a shard, unless the job says otherwise.
const ATTEMPTS_MAX: u16 = 5;
/// A job fails when a shard reaches this attempt, for whatever reason. The higher numbers are left for checks.
const LAST_ATTEMPT: AttemptNumber = AttemptNumber::MAX / 2;
/// Attempts that must report a permanent error before it ends the job: a single agent cannot end a job.
const PERMANENT_ATTEMPTS: u16 = 2;
/// Sessions that are searched for an agent of another provider.
const SESSIONS_SEEN_MAX: usize = 256;
/// Requeued shards that a job may have at once.
const RETRIES_MAX: u64 = 65_536;
/// Runs of shards that one event queues again after their results were taken back.
const RECALLED_RUNS_MAX: usize = 1024;
/// Text of an attempt's log that a job's `error.detail` quotes. Units: bytes.
const QUOTED_BYTES_MAX: usize = 1024;

/// The log of a failed attempt on one line, as the end of a job's `error.detail`. Empty if there is no log.
fn quoted_log(ReportedFailure { code, log }: &ReportedFailure) -> String {
    let mut quoted = log.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ");
    if quoted.len() > QUOTED_BYTES_MAX {
        quoted.truncate(quoted.floor_char_boundary(QUOTED_BYTES_MAX));
        quoted.push('…');
    }
    if quoted.is_empty() { String::new() } else { alloc::format!(". The agent said {code}: {quoted}") }
}

impl Decider<'_> {
    /// Accepts or refuses every result of this turn, in order of arrival.
    pub(super) fn results(&mut self) {
        while let Some((agent, first)) = self.world.batch.undecided.front().copied() {
            let result = self.undecided(agent, first);
            let (lease, received) = (result.lease, result.received);
            let LeaseId { job, shard, attempt } = lease;
            let (refusal, class) = (self.refusal(agent, result), self.class(agent, lease));
            let mut shards = Runs::one(shard);
            // One event names all following results that differ in nothing but their shard.
            for n in 1.. {
                let next = self.world.batch.undecided.get(n).copied();
                let Some((_, position)) = next.filter(|(a, _)| *a == agent) else { break };
                let next = self.undecided(agent, position);
                let follows = (next.lease.job, next.lease.attempt) == (job, attempt)
                    && next.lease.shard > shards.0.last().map_or(0, |r| r.last)
                    && next.received == received;
                if !follows || (self.refusal(agent, next), self.class(agent, next.lease)) != (refusal, class) {
                    break;
                }
                shards.push(next.lease.shard);
            }
            match refusal {
                None => self.push(ResultAccepted { job, agent, attempt, shards, class }),
                Some(code) => {
                    self.push(ResultRejected { job, agent, attempt, shards, code });
                    self.requeue_ended_leases();
                }
            }
        }
    }

    fn undecided(&self, agent: AgentId, position: u64) -> &UnsealedResult {
        self.world.aggregator.unsealed.get(agent, position).expect("undecided results are in the queue")
    }

    /// The class of an accepted result: whether its shard was leased for the job, or to check another agent.
    fn class(&self, agent: AgentId, lease: LeaseId) -> Class {
        match self.world.scheduler.leases.find(agent, lease) {
            Some(grant) if !grant.role.is_work() => Class::Recomputed,
            _ => Class::Structural,
        }
    }

    /// Why a result does not count; `None` if it does. A result counts only while its agent holds the lease.
    fn refusal(&self, agent: AgentId, result: &UnsealedResult) -> Option<ResultRejection> {
        let lease = result.lease;
        if self.world.job(lease.job).ended.is_some() {
            return Some(ResultRejection::Closed);
        }
        let is_done = || self.world.scheduler.work.get(&lease.job).is_some_and(|w| w.accepted.contains(lease.shard));
        match self.world.scheduler.leases.find(agent, lease) {
            None => return Some(if is_done() { ResultRejection::Duplicate } else { ResultRejection::NoLease }),
            // Another agent was faster, in the same turn.
            Some(grant) if !self.world.added.backups.attempts.is_empty() && grant.role.is_work() && is_done() => {
                return Some(ResultRejection::Duplicate);
            }
            _ => {}
        }
        (result.checks.bits != 0).then_some(ResultRejection::BadResult)
    }

    /// Requeues the shards of all leases that ended without a result, unless their job is over.
    pub(super) fn requeue_ended_leases(&mut self) {
        while let Some(ended) = self.world.batch.ended_leases.front().cloned() {
            if self.world.job(ended.job).ended.is_some() {
                self.world.batch.ended_leases.pop_front();
                continue;
            }
            let EndedLease { job, shards, reason, attempt, reported, .. } = ended;
            self.requeue(ShardRequeued { job, shards, reason, attempt }, reported);
        }
    }

    /// Requeues shards. Fails their job if they failed too often.
    pub(super) fn requeue(&mut self, requeued: ShardRequeued, reported: Option<ReportedFailure>) {
        let ShardRequeued { job, ref shards, reason, attempt } = requeued;
        let attempts_max = self.world.job(job).submitted.limits.max_attempts.unwrap_or(ATTEMPTS_MAX);
        let first = shards.0.first().map_or(0, |r| r.first);
        let resumed = match reason.leaves_checkpoints() {
            true => self.resumed_after(job, attempt, shards),
            false => Vec::new(),
        };
        let recalled = self.world.recall_of(job, first).map_or(0, |recall| recall.attempt);
        let backups = self.world.added.backups.attempts.get(&(job, first)).map_or(0, |attempts| attempts.backup_count);
        let attempts = attempt.saturating_sub(recalled + self.excused_count(job, shards) + backups);
        let shards = shards.clone();
        self.push(requeued);
        for resumed in resumed {
            self.push(resumed);
        }
        let retries = self.world.scheduler.work.get(&job).map_or(0, |w| w.retries.len());
        let last_attempt = match self.world.batch.rules_version < RulesVersion(3) {
            true => AttemptNumber::MAX - 1,
            false => LAST_ATTEMPT,
        };
        // An agent that was lost, did not sign, or has a full disk says nothing about the shard.
        let is_failure = !matches!(reason, RequeueReason::Revoked | RequeueReason::Voided | RequeueReason::DiskFull);
        let quoted = reported.as_ref().map(quoted_log).unwrap_or_default();
        let permanent = reported.filter(|_| attempts >= PERMANENT_ATTEMPTS && self.is_heard_twice(job, first));
        let permanent = permanent.and_then(|last| self.advice(job, &last.code).map(|advice| (last.code, advice)));
        let is_exhausted = is_failure && attempts >= attempts_max && self.is_widely_tried(job, first);
        if (permanent.is_some() || is_exhausted) && self.world.doubted_stage_before(job, first).is_some() {
            self.push(ShardSkipped { job, shards });
        } else if let Some((code, advice)) = permanent {
            let detail = alloc::format!("shard {job}.{first} ended with {code} {attempts} times: {advice}{quoted}");
            self.fail(job, Failure { code, detail });
        } else if is_exhausted || attempt >= last_attempt {
            let reason = reason.name();
            let detail = alloc::format!(
                "shard {job}.{first} ended without a result {attempts} times, the last one {reason}{quoted}"
            );
            self.fail(job, Failure { code: Failure::ATTEMPTS.into(), detail });
        } else if retries > RETRIES_MAX {
            let detail = alloc::format!("{retries} shards had to be requeued; the limit is {RETRIES_MAX}");
            self.fail(job, Failure { code: Failure::EXCEPTIONS.into(), detail });
        }
    }

    /// Queues shards whose results were taken back. A job gets the next portion when few of its shards are unassigned.
    pub(super) fn recalls(&mut self) {
        let waiting = self.world.added.recalls.iter().filter(|(_, recall)| !recall.unqueued.is_empty());
        for job in waiting.map(|(job, _)| *job).collect::<Vec<JobId>>() {
            while !self.is_spent() {
                let unassigned = self.world.scheduler.work.get(&job).map_or(0, |work| work.unassigned.len());
                let Some(recall) = self.world.added.recalls.get(&job).filter(|_| unassigned < RECALLED_RUNS_MAX) else {
                    break;
                };
                let shards = Runs(recall.unqueued.iter().take(RECALLED_RUNS_MAX).collect());
                if shards.is_empty() {
                    break;
                }
                let (reason, attempt) = (RequeueReason::Recalled, recall.attempt);
                self.push(ShardRequeued { job, shards, reason, attempt });
                if attempt >= LAST_ATTEMPT && self.world.batch.rules_version >= RulesVersion(7) {
                    let detail = "its shards were computed again too often, because agents gave wrong results".into();
                    self.fail(job, Failure { code: Failure::ATTEMPTS.into(), detail });
                }
            }
        }
    }

    /// Compares earlier stages that were computed again with what they were before. Comes last, because any step may end a job's last audit.
    pub(super) fn comparisons(&mut self) {
        let jobs = self.world.added.earlier_stages.planned_on.iter().map(|((job, _), _)| *job);
        for job in jobs.collect::<BTreeSet<JobId>>() {
            if self.world.is_ready_to_compare(job) && !self.is_spent() {
                let changed = self.world.first_changed_stage(job, self.adapters);
                self.push(StagesCompared { job, changed });
                changed.into_iter().for_each(|stage| self.refund_after(job, stage));
            }
        }
    }

    /// Gives a project back what a job paid and reserved for discarded stages, so that it can pay for the new ones.
    fn refund_after(&mut self, job: JobId, stage: u16) {
        let amount = self.world.charged_after(job, stage);
        if amount.0 > 0 {
            self.push(CreditRefunded { job, amount });
        }
        if self.world.accounting.balance(Account::JobEscrow(job)) > 0 {
            self.release(job);
        }
    }

    /// Whether agents of two providers failed at a shard, or nobody of another provider is there. One provider's agents could agree on
    /// an error to end the jobs of others.
    fn is_heard_twice(&self, job: JobId, shard: ShardIndex) -> bool {
        let world = &*self.world;
        let work = world.scheduler.work.get(&job);
        let Some((work, retry)) = work.and_then(|work| Some((work, work.retries.get(&shard)?))) else { return true };
        let provider = |agent: &AgentId| world.agent(*agent).provider;
        let Some(first) = retry.avoid.first().map(provider) else { return true };
        let required = &world.scheduler.shapes[work.shape as usize];
        if world.batch.rules_version < RulesVersion(3) || retry.avoid.iter().map(provider).any(|other| other != first) {
            return true;
        }
        if world.batch.rules_version < RulesVersion(5) {
            return world.agents_for(required).take(SESSIONS_SEEN_MAX).all(|agent| agent.provider == first);
        }
        self.takers(required).take(SESSIONS_SEEN_MAX).all(|agent| provider(&agent) == first)
    }

    /// Connected agents that can be given such shards, now or later.
    fn takers(&self, required: &Requirements) -> impl Iterator<Item = AgentId> {
        let world = &*self.world;
        let sessions = world.agents.sessions.iter().map(|((_, id), ())| *id);
        sessions.filter(move |id| {
            let agent = world.agent(*id);
            let is_staying = agent.session.is_some_and(|session| !session.draining);
            is_staying && world.agent_meets(agent, required) && world.reputation_of(*id).lease_limit() > 0
        })
    }

    /// Whether enough agents failed at a shard to blame the shard: as many as the hub remembers, or all that are there. A single broken
    /// machine gets the same shard again and again while the others are busy, and must not end the jobs of all.
    ///
    /// A client that limits the attempts itself wants to know of any failure.
    fn is_widely_tried(&self, job: JobId, shard: ShardIndex) -> bool {
        let world = &*self.world;
        let work = world.scheduler.work.get(&job);
        let Some((work, retry)) = work.and_then(|work| Some((work, work.retries.get(&shard)?))) else { return true };
        if world.batch.rules_version < RulesVersion(5) || world.job(job).submitted.limits.max_attempts.is_some() {
            return true;
        }
        let mut others = self.takers(&world.scheduler.shapes[work.shape as usize]);
        self.is_heard_twice(job, shard)
            && (retry.avoid.len() >= AVOID_COUNT_MAX || others.all(|other| retry.avoid.contains(&other)))
    }

    /// The decisions to resume those shards whose ended attempt left a checkpoint.
    fn resumed_after(&self, job: JobId, attempt: AttemptNumber, shards: &Runs) -> Vec<ShardResumed> {
        let work = self.world.scheduler.work.get(&job).filter(|work| !work.partial_shards.is_empty());
        let Some(work) = work else { return Vec::new() };
        let recall = self.world.added.recalls.get(&job);
        let resumed = |shard: ShardIndex| {
            if recall.is_some_and(|recall| recall.partly_recalled.contains(&shard)) {
                return None;
            }
            let partial = work.partial_shards.get(shard)?;
            let last = partial.checkpoint.as_ref().filter(|checkpoint| checkpoint.attempt == attempt)?;
            Some(ShardResumed { job, shard, agent: last.agent, attempt, from: partial.cells_done + last.cells })
        };
        shards.iter().filter_map(resumed).collect()
    }

    /// Earlier attempts that say nothing about the shard, such as those of lost agents; the lowest number among the shards.
    fn excused_count(&self, job: JobId, shards: &Runs) -> AttemptNumber {
        let counts = &self.world.added.excused_counts;
        if counts.is_empty() {
            return 0;
        }
        let counts = shards.iter().map(|shard| counts.get(&(job, shard)).copied().unwrap_or(0));
        counts.min().unwrap_or(0)
    }

    /// The family's advice on a permanent error; `None` if another agent may succeed.
    fn advice(&self, job: JobId, code: &str) -> Option<&'static str> {
        let submitted = &self.world.job(job).submitted;
        let adapter = self.adapters.adapter(&submitted.kind, submitted.adapter_version)?;
        adapter.is_permanent(code).then(|| adapter.advice(code))
    }

    /// Pays for the results that were accepted in this turn: of one job, or of all. One event for each job, provider and rate.
    pub(super) fn pay(&mut self, only: Option<JobId>) {
        let mut by_payee: BTreeMap<(JobId, ProviderId, Purpose, Rate), Vec<UnpaidResults>> = BTreeMap::new();
        for unpaid in self.world.batch.unpaid.iter().filter(|u| only.is_none_or(|job| u.job == job)) {
            let provider = self.world.agent(unpaid.agent).provider;
            by_payee.entry((unpaid.job, provider, unpaid.purpose, unpaid.rate)).or_default().push(unpaid.clone());
        }
        for ((job, provider, purpose, rate), unpaid) in by_payee {
            let hold = self.world.job(job).hold.expect("only an admitted job has results");
            let count = unpaid.iter().map(|u| u.shards.count()).sum();
            let results = unpaid
                .into_iter()
                .map(|u| PaidResults { agent: u.agent, attempt: u.attempt, shards: u.shards })
                .collect();
            let prices = hold.prices;
            self.push(CreditAccrued { job, provider, purpose, results, count, rate, prices });
        }
    }
}

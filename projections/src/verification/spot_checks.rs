//! Spot checks: results that are sampled at random and recomputed by other agents.
//!
//! The agent that recomputes a result is its *verifier*, and that agent's result is an *answer*. An *anchor* is an
//! agent that the operator trusts. A check is *open* until it is closed, and *waiting* while no agent is working on it.
//! `self.pending_work` holds what the current batch's decisions still have to handle.

use crate::cluster::Now;
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use crate::random::Random;
use alloc::collections::{BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, AttemptNumber, Digest, DurationMs, Elapsed, EventIndex, JobId, LeaseId, ShardIndex};
use serde::{Deserialize, Serialize};

/// Maximum number of results, per job and checking agent, that are remembered as confirmed by that agent alone. They
/// are checked again if that agent is discredited. Beyond this number, the oldest are forgotten.
const CONFIRMATIONS_MAX: u64 = 1024;
/// An agent that hands a spot check back unstarted is normally not counted as having been asked. After this many
/// attempts at the check, it counts as having failed to answer.
const EXCUSED_ATTEMPTS_MAX: AttemptNumber = 32;

/// A shard's result that its agent has signed, and so cannot withdraw.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct SignedResult {
    pub agent: AgentId,
    pub lease: LeaseId,
    pub digest: Digest,
    /// The `result.received` event.
    pub received: EventIndex,
}

/// A result that is to be checked.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Candidate {
    pub result: SignedResult,
    /// The shard's last attempt number. Numbers are never reused, so an old response cannot pass for a new one.
    pub last_attempt: AttemptNumber,
    /// See [`SpotCheck::is_required`].
    pub is_required: bool,
}

impl From<SignedResult> for Candidate {
    fn from(result: SignedResult) -> Candidate {
        Candidate { result, last_attempt: result.lease.attempt, is_required: false }
    }
}

/// Samples one agent's results in one job, by weighted reservoir sampling.
///
/// Each result adds its sampling percentage. When the sum reaches 100, the reservoir's result is chosen and the excess
/// carries over.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct Sampler {
    percent: u32,
    reservoir: Option<SignedResult>,
}

/// An open spot check.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct SpotCheck {
    /// The result that is being checked.
    pub result: SignedResult,
    /// The other agents' results, in the order in which they were signed.
    pub answers: Vec<SignedResult>,
    /// The shard's last attempt number.
    pub attempt: AttemptNumber,
    /// Whether the job has to wait until the result is confirmed, either by an agent of another provider or by an agent
    /// that the operator trusts (an anchor).
    pub is_required: bool,
    /// The agents that were assigned the check, once for each assignment. An agent that did not respond is asked a
    /// second time if the operator trusts it (an anchor), or if the check is required.
    pub asked: Vec<AgentId>,
    /// When the check can be assigned, or `None` while an agent is working on it.
    pub ready_at: Option<Elapsed>,
    /// The event that last made the check ready.
    pub origin: EventIndex,
    /// Whether the check should go to an agent that the operator trusts (an anchor), if one is available.
    pub by_anchor: bool,
    /// Seeds the choice of agents.
    pub seed: u32,
    /// Whether the checked agent can still be made to help pay for this check if the verification budget runs short. It
    /// pays towards one recomputation at most.
    pub may_share: bool,
}

impl SpotCheck {
    /// Returns all results for the shard, starting with the one that is being checked.
    pub fn results(&self) -> impl Iterator<Item = &SignedResult> {
        core::iter::once(&self.result).chain(&self.answers)
    }

    /// Returns the number of assignments that have not led to a signed result.
    pub fn unanswered(&self) -> usize {
        // An anchor that is asked twice counts only once, unless the check is required.
        let asked = if self.is_required { self.asked.len() } else { BTreeSet::from_iter(&self.asked).len() };
        asked - self.answers.len()
    }

    /// Returns the checked result with the details that are needed to open a new spot check of it.
    pub(crate) fn candidate(&self) -> Candidate {
        Candidate { result: self.result, last_attempt: self.attempt, is_required: self.is_required }
    }

    /// Returns the other agents' results that match the result that is being checked.
    pub fn confirmations(&self) -> impl Iterator<Item = &SignedResult> {
        self.answers.iter().filter(|answer| answer.digest == self.result.digest)
    }

    /// Returns whether any answer differs from the result that is being checked.
    pub fn is_disputed(&self) -> bool {
        self.answers.iter().any(|answer| answer.digest != self.result.digest)
    }
}

/// The open spot checks of all unfinished jobs, and the state of the random sampling that chooses the results to check.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct SpotChecks {
    samplers: CowMap<(JobId, AgentId), Sampler>,
    open: CowMap<(JobId, ShardIndex), Arc<SpotCheck>>,
    /// The number of each agent's results in `open`.
    open_counts: CowMap<AgentId, u32>,
    /// The open checks that no agent is working on, by the time at which they are ready.
    waiting: CowSet<(Elapsed, JobId, ShardIndex)>,
    /// The results that only one agent has confirmed, by job and by that agent, in the order of confirmation. They are
    /// checked again if that agent is discredited.
    #[serde(rename = "witnessed")]
    sole_confirmations: CowMap<(JobId, AgentId), CowMap<u64, Candidate>>,
    /// Results that later work reads, and that neither another provider nor an agent that the operator trusts has
    /// confirmed. They are checked if that later work fails. Each also takes up memory in its job's aggregate of
    /// results, so the project's quota on that memory bounds their number.
    unconfirmed: CowMap<(JobId, ShardIndex), Candidate>,
    /// The open checks whose results differ, under each agent that has a result in them.
    #[serde(default)]
    disputes: CowSet<(AgentId, (JobId, ShardIndex))>,
    #[serde(skip)]
    pending_work: PendingWork,
}

impl_root!(
    SpotChecks { samplers, open, open_counts, waiting, sole_confirmations, unconfirmed, disputes } except pending_work
);

/// What the current batch has to decide about spot checks.
#[derive(Clone, Debug, Default)]
struct PendingWork {
    chosen: VecDeque<Candidate>,
    answered: Vec<(JobId, ShardIndex)>,
    closed_disputes: Vec<Arc<SpotCheck>>,
    /// Whether the current event has added to `closed_disputes`.
    has_closed_dispute: bool,
}

impl SpotChecks {
    /// Returns a shard's open spot check, if it has one.
    pub fn get(&self, job: JobId, shard: ShardIndex) -> Option<&Arc<SpotCheck>> {
        self.open.get(&(job, shard))
    }

    /// Returns a job's open spot checks, ordered by shard.
    pub fn of_job(&self, job: JobId) -> impl Iterator<Item = (ShardIndex, &SpotCheck)> {
        self.open.of(job).map(|(shard, check)| (*shard, &**check))
    }

    /// Returns the shards of a job whose checks are open, or are about to be opened.
    pub(crate) fn under_way(&self, job: JobId) -> impl Iterator<Item = ShardIndex> {
        let chosen =
            self.pending_work.chosen.iter().map(|chosen| chosen.result.lease).filter(move |lease| lease.job == job);
        self.of_job(job).map(|(shard, _)| shard).chain(chosen.map(|lease| lease.shard))
    }

    /// Returns the jobs that have open checks, oldest first.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = JobId> {
        let first_from = move |id: u64| self.open.range_from(&(JobId(id), 0)).next().map(|((job, _), _)| *job);
        core::iter::successors(first_from(0), move |job| first_from(job.0 + 1))
    }

    /// Returns the number of open spot checks.
    pub fn count(&self) -> u64 {
        self.open.len()
    }

    /// Returns the number of an agent's results that are being checked.
    pub fn count_of(&self, agent: AgentId) -> u32 {
        self.open_counts.get(&agent).copied().unwrap_or(0)
    }

    /// Returns the most recent result in any open dispute that involves an agent.
    pub(crate) fn last_dispute(&self, agent: AgentId) -> Option<SignedResult> {
        let disputes = self.disputes.of(agent).filter_map(|shard| self.open.get(shard));
        disputes.flat_map(|check| check.results()).max_by_key(|result| result.received).copied()
    }

    /// Returns whether the results of any open check differ.
    pub(crate) fn has_disputes(&self) -> bool {
        !self.disputes.is_empty()
    }

    /// Returns the shards of the open checks whose results differ, and in which an agent has a result.
    pub(crate) fn disputes_of(&self, agent: AgentId) -> impl Iterator<Item = (JobId, ShardIndex)> {
        self.disputes.of(agent).copied()
    }

    /// Returns the checks with differing results that have been closed in this batch.
    pub(crate) fn closed_disputes(&self) -> &[Arc<SpotCheck>] {
        &self.pending_work.closed_disputes
    }

    /// Returns whether a check with differing results has been closed since the last call.
    pub(crate) fn take_has_closed_dispute(&mut self) -> bool {
        core::mem::take(&mut self.pending_work.has_closed_dispute)
    }

    /// Returns whether any check is waiting for an agent.
    pub fn any_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns a [sample](CowMap::sample) of the spot checks that are ready to be assigned. The boolean is true if the
    /// sample leaves any out.
    pub(crate) fn ready(&self, at: Elapsed, count: usize, random: Random) -> (Vec<(JobId, ShardIndex)>, bool) {
        let (sample, is_partial) = self.waiting.sample(&(at, JobId(u64::MAX), 0), count, random);
        (sample.into_iter().map(|(_, job, shard)| (job, shard)).collect(), is_partial)
    }

    /// Returns the next time after `at` at which a check becomes ready.
    pub(crate) fn next_ready(&self, at: Elapsed) -> Option<Elapsed> {
        self.waiting.range_from(&(at.after(DurationMs(1)), JobId(0), 0)).next().map(|(at, ..)| *at)
    }

    pub(crate) fn clear_pending_work(&mut self) {
        self.pending_work = PendingWork::default();
    }

    pub(crate) fn assert_settled(&self) {
        assert!(self.pending_work.chosen.is_empty(), "a chosen result must get its spot check in the same batch");
    }

    /// Notes that a result has to get a spot check in this batch.
    pub(crate) fn choose(&mut self, candidate: Candidate) {
        self.pending_work.chosen.push_back(candidate);
    }

    /// Returns the chosen results whose checks have yet to be opened, in order.
    pub(crate) fn chosen(&self) -> &VecDeque<Candidate> {
        &self.pending_work.chosen
    }

    pub(crate) fn pop_chosen(&mut self) -> Candidate {
        self.pending_work.chosen.pop_front().expect("only chosen results are checked")
    }

    /// Returns the checks whose answers have changed in this batch, in order and with repeats.
    pub(crate) fn answered(&self) -> &[(JobId, ShardIndex)] {
        &self.pending_work.answered
    }

    /// Enters a result into the random sampling of its agent's results in its job, with a weight of `percent`. This
    /// result or an earlier one may then be chosen for a spot check.
    pub(crate) fn sample(&mut self, result: SignedResult, percent: u32, random: &mut Random) {
        // This is reservoir sampling. The sampler keeps one candidate, which each new result replaces in proportion to
        // its weight. The candidate is chosen whenever the weights add up to 100.
        let sampler = self.samplers.get_or_default((result.lease.job, result.agent));
        sampler.percent += percent;
        if sampler.reservoir.is_none() || random.below(sampler.percent) < percent {
            sampler.reservoir = Some(result);
        }
        if sampler.percent >= 100 {
            sampler.percent -= 100;
            self.pending_work.chosen.extend(sampler.reservoir.take().map(Candidate::from));
        }
    }

    /// Chooses for a spot check a result that has already been entered into the random sampling, and makes sure that
    /// the sampling does not choose it a second time.
    pub(crate) fn choose_once(&mut self, result: &SignedResult) {
        if self.pending_work.chosen.iter().any(|chosen| chosen.result.lease == result.lease) {
            return;
        }
        self.choose(Candidate::from(*result));
        if let Some(sampler) = self.samplers.get_mut(&(result.lease.job, result.agent)) {
            sampler.reservoir.take_if(|held| held == result);
        }
    }

    /// Ends the random sampling of a job's results at the end of a stage. Each agent's current candidate is chosen for
    /// a spot check with the probability that has accumulated so far.
    pub(crate) fn flush_samplers(&mut self, job: JobId, mut random: Random) {
        for (_, sampler) in self.samplers.take_of(job) {
            if random.below(100) < sampler.percent
                && let Some(result) = sampler.reservoir
            {
                self.choose(result.into());
            }
        }
    }

    /// Adds a check. Its `ready_at` must be set.
    pub(crate) fn add(&mut self, check: SpotCheck) {
        let LeaseId { job, shard, .. } = check.result.lease;
        *self.open_counts.get_or_default(check.result.agent) += 1;
        self.waiting.insert((check.ready_at.expect("a new check is waiting"), job, shard));
        self.open.insert((job, shard), Arc::new(check));
    }

    /// Assigns a waiting check, and returns the event that made it ready.
    pub(crate) fn assign(&mut self, agent: AgentId, LeaseId { job, shard, attempt }: LeaseId) -> EventIndex {
        let check = Arc::make_mut(self.open.get_mut(&(job, shard)).expect("only open checks are assigned"));
        self.waiting.remove(&(check.ready_at.take().expect("only waiting checks are assigned"), job, shard));
        check.attempt = attempt;
        check.asked.push(agent);
        check.origin
    }

    /// Makes a spot check available to another agent after `delay`, because the given attempt at it has ended. Returns
    /// the check, or `None` if it has been closed or has had a later attempt.
    pub(crate) fn reopen(
        &mut self,
        LeaseId { job, shard, attempt }: LeaseId,
        delay: DurationMs,
        now: Now,
    ) -> Option<&SpotCheck> {
        let check = Arc::make_mut(self.open.get_mut(&(job, shard)).filter(|check| check.attempt == attempt)?);
        // The check may be waiting already, in which case its old entry has to leave the index.
        if let Some(old) = check.ready_at.replace(now.elapsed.after(delay)) {
            self.waiting.remove(&(old, job, shard));
        }
        self.waiting.insert((now.elapsed.after(delay), job, shard));
        // Explanations name this event as the cause of the check's next assignment.
        check.origin = now.index;
        Some(check)
    }

    /// Forgets that an agent was asked to carry out a spot check, because it has had no fair chance to answer. `lease`
    /// is that agent's attempt at the check.
    pub(crate) fn excuse(&mut self, lease: LeaseId) {
        if let Some(check) = self.open.get_mut(&(lease.job, lease.shard))
            && check.attempt == lease.attempt
            && check.attempt - check.result.lease.attempt <= EXCUSED_ATTEMPTS_MAX
        {
            // This is the check's latest attempt, so its agent is the last one that was asked.
            Arc::make_mut(check).asked.pop();
        }
    }

    /// Adds a signed answer to its check, and returns whether the check was still waiting for it.
    ///
    /// An answer to the check's latest attempt also makes the check ready again, in case it needs a further answer.
    pub(crate) fn answer(&mut self, answer: SignedResult, now: Now) -> bool {
        // The attempt may stem from an earlier check of the same result, which was closed without waiting for it.
        let is_current =
            self.reopen(answer.lease, DurationMs(0), now).is_some_and(|check| check.asked.contains(&answer.agent));
        if is_current && let Some(check) = self.open.get_mut(&(answer.lease.job, answer.lease.shard)) {
            Arc::make_mut(check).answers.push(answer);
            if check.is_disputed() {
                for result in check.results() {
                    self.disputes.insert((result.agent, (answer.lease.job, answer.lease.shard)));
                }
            }
            self.pending_work.answered.push((answer.lease.job, answer.lease.shard));
        }
        is_current
    }

    /// Returns the agent whose result is being checked, if it has to help pay for this recomputation when the
    /// verification budget runs short. It pays only once, so later calls return `None`.
    pub(crate) fn take_partner(&mut self, job: JobId, shard: ShardIndex) -> Option<AgentId> {
        let check = Arc::make_mut(self.open.get_mut(&(job, shard))?);
        if !check.may_share {
            return None;
        }
        check.may_share = false;
        Some(check.result.agent)
    }

    /// Removes and returns an open check. If its result is listed as unconfirmed, a later check continues from its
    /// attempt number.
    pub(crate) fn close(&mut self, job: JobId, shard: ShardIndex) -> Arc<SpotCheck> {
        let check = self.open.remove(&(job, shard)).expect("only open checks are closed");
        if let Some(ready_at) = check.ready_at {
            self.waiting.remove(&(ready_at, job, shard));
        }
        *self.open_counts.get_or_default(check.result.agent) -= 1;
        if check.is_disputed() {
            for result in check.results() {
                self.disputes.remove(&(result.agent, (job, shard)));
            }
            self.pending_work.closed_disputes.push(check.clone());
            self.pending_work.has_closed_dispute = true;
        }
        if let Some(unconfirmed) = self.unconfirmed.get_mut(&(job, shard)) {
            unconfirmed.last_attempt = check.attempt;
        }
        check
    }

    pub(crate) fn unconfirmed(&self, job: JobId) -> impl Iterator<Item = &SignedResult> {
        self.unconfirmed.of(job).map(|(_, candidate)| &candidate.result)
    }

    pub(crate) fn add_unconfirmed(&mut self, result: SignedResult) {
        self.unconfirmed.insert((result.lease.job, result.lease.shard), result.into());
    }

    pub(crate) fn take_unconfirmed(&mut self, job: JobId, shard: ShardIndex) -> Option<Candidate> {
        self.unconfirmed.remove(&(job, shard))
    }

    /// If exactly one agent has confirmed a spot check's result, remembers that, so that the result can be checked
    /// again if that agent is discredited later.
    pub(crate) fn record_verifier(&mut self, check: &SpotCheck) {
        let mut verifiers = check.confirmations();
        // The pattern matches only if there is exactly one confirmation.
        let (Some(verifier), None) = (verifiers.next(), verifiers.next()) else { return };
        let results = self.sole_confirmations.get_or_default((check.result.lease.job, verifier.agent));
        // The positions only keep the results in order, so that the oldest one can be dropped at the limit.
        let next_position = results.last().map_or(0, |(last, _)| last + 1);
        results.insert(next_position, check.candidate());
        if results.len() > CONFIRMATIONS_MAX {
            results.pop_first();
        }
    }

    /// Removes and returns, for each job, the results that only the agent `verifier` has confirmed.
    pub(crate) fn take_confirmed_by(&mut self, verifier: AgentId) -> Vec<(JobId, Vec<Candidate>)> {
        let jobs: Vec<JobId> =
            self.sole_confirmations.keys().filter(|(_, by)| *by == verifier).map(|(job, _)| *job).collect();
        let mut by_job = Vec::new();
        for job in jobs {
            let results = self.sole_confirmations.remove(&(job, verifier)).unwrap_or_default();
            by_job.push((job, results.iter().map(|(_, result)| *result).collect()));
        }
        by_job
    }

    /// Forgets everything about the results of some shards.
    ///
    /// That includes their chosen and open checks, their places in samplers, and their confirmations. `is_forgotten`
    /// selects the shards.
    pub(crate) fn forget(&mut self, job: JobId, is_forgotten: impl Fn(ShardIndex) -> bool) {
        self.pending_work
            .chosen
            .retain(|chosen| chosen.result.lease.job != job || !is_forgotten(chosen.result.lease.shard));
        let open = self.of_job(job).map(|(shard, _)| shard);
        for shard in open.filter(|shard| is_forgotten(*shard)).collect::<Vec<_>>() {
            self.close(job, shard);
        }
        let unconfirmed = self.unconfirmed(job).map(|result| result.lease.shard);
        for shard in unconfirmed.filter(|shard| is_forgotten(*shard)).collect::<Vec<_>>() {
            self.take_unconfirmed(job, shard);
        }
        // The samplers and the confirmations are all taken out, and whatever is not forgotten is put back.
        for (agent, sampler) in self.samplers.take_of(job) {
            if sampler.reservoir.is_none_or(|result| !is_forgotten(result.lease.shard)) {
                self.samplers.insert((job, agent), sampler);
            }
        }
        for (verifier, mut results) in self.sole_confirmations.take_of(job) {
            results.retain(|_, candidate| !is_forgotten(candidate.result.lease.shard));
            self.sole_confirmations.insert((job, verifier), results);
        }
    }

    pub(super) fn forget_agent(&mut self, agent: AgentId) {
        self.open_counts.remove(&agent);
    }

    /// Drops the checks that format 2 has opened for a job's tasks. They are in no agent's count.
    pub(crate) fn drop_checks_of_tasks(&mut self, job: JobId) {
        for (shard, check) in self.open.take_of(job) {
            if let Some(ready_at) = check.ready_at {
                self.waiting.remove(&(ready_at, job, shard));
            }
        }
        self.forget(job, |_| true);
    }

    pub(super) fn remove_job(&mut self, job: JobId) {
        self.samplers.take_of(job);
        self.sole_confirmations.take_of(job);
        self.forget(job, |_| true);
    }
}

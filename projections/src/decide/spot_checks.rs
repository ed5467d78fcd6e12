//! Audits: results that other agents compute again.
//!
//! Peers can only raise a doubt. A wrong result is proven by an anchor and a second agent, or, where no anchor is connected, by three
//! providers.

use super::Decider;
use crate::adapter::Adapters;
use crate::agents::Agent;
use crate::random::Random;
use crate::state::World;
use crate::transitions::are_comparable;
use crate::verification::{DueSpotCheck, SignedResult, SpotCheck};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::*;

/// Waiting audits that one turn considers: so many of the oldest, and so many others.
const SPOT_CHECKS_SEEN_MAX: usize = 256;
/// Agents that may take an audit and give no result.
const UNANSWERED_MAX: usize = 3;
/// Providers that prove a wrong result where no anchor is connected.
const PROVIDERS_TO_CONVICT: usize = 3;
/// Jobs in one turn for which all sessions are searched, if an audit finds no agent at once.
const SEARCHES_MAX: usize = 4;
/// Audits that an agent may hold beside as many leases as it may have. So they need not wait for a free agent.
const SPOT_CHECKS_AHEAD: u32 = 4;
/// An agent with many leases may hold an eighth more.
const SPOT_CHECKS_AHEAD_DIVISOR: u32 = 8;
/// Sessions that are searched for an agent of another provider.
const SESSIONS_SEEN_MAX: usize = 64;

/// The events that received some results, ascending, each once.
fn received_events<'a>(results: impl IntoIterator<Item = &'a SignedResult>) -> Vec<EventIndex> {
    results.into_iter().map(|result| result.received).collect::<BTreeSet<_>>().into_iter().collect()
}

/// What the results of a shard say.
#[derive(Debug)]
enum Verdict {
    /// Someone else must compute it too.
    Open,
    Confirmed,
    /// These agents got the right result. `is_proven`: the others are convicted, else only quarantined.
    Decided {
        right: Digest,
        is_proven: bool,
    },
}

/// Audits for which an agent was chosen, but no event was written yet. Those of one agent and job share an event.
#[derive(Default)]
struct Planned {
    shards: BTreeMap<(JobId, AgentId, AttemptNumber), BTreeSet<ShardIndex>>,
    counts: BTreeMap<AgentId, u32>,
}

impl Planned {
    fn add(&mut self, (job, shard): (JobId, ShardIndex), agent: AgentId, attempt: AttemptNumber) {
        if self.shards.entry((job, agent, attempt)).or_default().insert(shard) {
            *self.counts.entry(agent).or_default() += 1;
        }
    }

    fn count(&self, agent: AgentId) -> u32 {
        self.counts.get(&agent).copied().unwrap_or(0)
    }
}

/// The agent that takes an audit next, if one is free.
enum Auditor {
    Free(AgentId),
    Busy,
    /// No connected agent can ever take it.
    Nobody,
}

impl World {
    /// Whether an anchor computed the shard, or could.
    fn has_anchor(&self, job: JobId, spot_check: &SpotCheck, adapters: &dyn Adapters) -> bool {
        let required = self.spot_check_requirements(job, spot_check, adapters);
        let mut anchors = self.added.verification.anchors.iter().map(|(id, ())| *id);
        spot_check.results().any(|result| self.agent(result.agent).anchor)
            || required.is_some_and(|required| anchors.any(|id| self.may_spot_check(id, spot_check, &required)))
    }

    /// What an agent needs to compute a shard again: as the job, and if results depend on the builds of programs, the same builds as
    /// the first agent. `None` if that agent does not name them.
    fn spot_check_requirements(
        &self,
        job: JobId,
        spot_check: &SpotCheck,
        adapters: &dyn Adapters,
    ) -> Option<Requirements> {
        let work = self.scheduler.work.get(&job).expect("audits end with their job");
        let mut required = self.scheduler.shapes[work.shape as usize].clone();
        let builds: Vec<String> = self.builds_for(spot_check.result.agent, &required).cloned().collect();
        match self.batch.rules_version.0 {
            ..4 => {}
            // Else an agent could evade all checks with a build that nobody else has.
            7.. if are_comparable(&self.job(job).submitted, adapters) => {}
            7.. if builds.is_empty() => return None,
            _ => required.software.extend(builds),
        }
        Some(required)
    }

    fn verdict(&self, job: JobId, spot_check: &SpotCheck, adapters: &dyn Adapters) -> Verdict {
        let (copies, agree) = match self.job(job).submitted.verify {
            Some(Verify::Quorum { copies, agree }) => (copies.into(), agree.into()),
            _ => (2, 2),
        };
        if !spot_check.is_disputed() {
            // An agent may have been removed after it answered, in the same turn. Then its answer confirms nothing.
            // Nor does that of a suspended agent, which may still hold leases.
            let is_valid = |result: &&SignedResult| match self.batch.rules_version.0 {
                ..6 => true,
                6 => !self.is_removed(result.agent),
                _ => !self.is_removed(result.agent) && !self.reputation_of(result.agent).is_suspended,
            };
            return if spot_check.results().filter(is_valid).count() < copies {
                Verdict::Open
            } else {
                Verdict::Confirmed
            };
        }
        let mut votes: BTreeMap<Digest, Vec<&SignedResult>> = BTreeMap::new();
        spot_check.results().for_each(|result| votes.entry(result.digest).or_default().push(result));
        let by_anchor = |result: &&SignedResult| self.agent(result.agent).anchor;
        let proven = votes.iter().find(|(_, votes)| votes.len() >= agree && votes.iter().any(by_anchor));
        if let Some((right, _)) = proven {
            return Verdict::Decided { right: *right, is_proven: true };
        }
        if self.has_anchor(job, spot_check, adapters) {
            return Verdict::Open;
        }
        let mut counts: Vec<(usize, Digest)> = votes.iter().map(|(digest, votes)| (votes.len(), *digest)).collect();
        counts.sort_unstable();
        let [.., (second, _), (first, right)] = counts[..] else { return Verdict::Open };
        let providers = votes[&right].iter().map(|vote| self.agent(vote.agent).provider);
        // Where there are anchors, only they convict: a client could require what none of them has, and accomplices outvote a rival.
        let has_anchors = !self.added.verification.anchors.is_empty();
        let is_proven = !has_anchors && providers.collect::<BTreeSet<_>>().len() >= PROVIDERS_TO_CONVICT;
        if first >= agree.max(second + 2) { Verdict::Decided { right, is_proven } } else { Verdict::Open }
    }

    /// When an audit becomes ready next, if no fact comes before.
    pub(super) fn next_spot_check_time(&self) -> Option<Timestamp> {
        let after = (self.at.after(DurationMs(1)), JobId(0), 0);
        self.added.verification.waiting.range_from(&after).next().map(|((at, ..), ())| *at)
    }

    /// Whether an agent with a session could compute a shard again.
    fn may_spot_check(&self, id: AgentId, spot_check: &SpotCheck, required: &Requirements) -> bool {
        let is_there = self.agent(id).session.is_some_and(|session| !session.draining);
        is_there && self.could_spot_check(id, spot_check, required)
    }

    /// Whether an agent could compute a shard again if it had a session.
    fn could_spot_check(&self, id: AgentId, spot_check: &SpotCheck, required: &Requirements) -> bool {
        let agent = self.agent(id);
        let is_able = self.scheduler.classes[agent.class() as usize].meets_by(self.batch.rules_version, required)
            && agent.capabilities.mem_bytes >= required.mem_bytes_min;
        let is_witness = matches!(self.reputation_of(id).trust_level, TrustLevel::Probation | TrustLevel::Trusted);
        let may_be_asked = match spot_check.asked.iter().filter(|asked| **asked == id).count() {
            0 => true,
            // Only an anchor can settle a dispute, so it gets a second chance, with more time.
            1 if agent.anchor && self.batch.rules_version >= RulesVersion(8) => {
                spot_check.is_disputed() && spot_check.answers.iter().all(|answer| answer.agent != id)
            }
            _ => false,
        };
        is_able && is_witness && spot_check.result.agent != id && may_be_asked
    }

    /// Chooses at random, not the agent that is free first: else idle accomplices of a liar would get most of its audits.
    ///
    /// `search_all`: look at all sessions before it is clear that no agent can do it.
    fn auditor(
        &self,
        job: JobId,
        spot_check: &SpotCheck,
        search_all: bool,
        planned: &Planned,
        adapters: &dyn Adapters,
    ) -> Auditor {
        let Some(required) = self.spot_check_requirements(job, spot_check, adapters) else { return Auditor::Nobody };
        let verify = self.job(job).submitted.verify;
        let find =
            |must_be_foreign| self.find_auditor(job, spot_check, &required, must_be_foreign, search_all, planned);
        match verify {
            Some(Verify::Quorum { .. }) => find(true),
            // A critical job waits for another provider. If none is left, any check is better than none.
            _ if self.providers_needed(verify).is_some() && !spot_check.is_disputed() => match find(true) {
                Auditor::Nobody => find(false),
                found => found,
            },
            _ => find(false),
        }
    }

    /// `must_be_foreign`: only agents of providers that have not computed the shard yet. Else these are only preferred.
    fn find_auditor(
        &self,
        job: JobId,
        spot_check: &SpotCheck,
        required: &Requirements,
        must_be_foreign: bool,
        search_all: bool,
        planned: &Planned,
    ) -> Auditor {
        let providers: Vec<ProviderId> = spot_check.results().map(|result| self.agent(result.agent).provider).collect();
        let is_foreign = |id: &AgentId| !providers.contains(&self.agent(*id).provider);
        let may = |id: &AgentId| self.may_spot_check(*id, spot_check, required) && (!must_be_foreign || is_foreign(id));
        let has_gpus = |id: &AgentId| required.gpu.is_none() || self.room_for(*id, required) > 0;
        let has_room = |id: &AgentId| {
            let Agent { leases, window, .. } = *self.agent(*id);
            let ahead = if self.batch.rules_version < RulesVersion(6) { 0 } else { window / SPOT_CHECKS_AHEAD_DIVISOR };
            leases + planned.count(*id) < window + ahead.max(SPOT_CHECKS_AHEAD) && has_gpus(id)
        };
        if spot_check.by_anchor || spot_check.is_disputed() || spot_check.unanswered() > 0 {
            let anchors = || self.added.verification.anchors.iter().map(|(id, ())| *id).filter(may);
            if let Some(anchor) = anchors()
                .filter(has_room)
                .min_by_key(|id| (spot_check.asked.contains(id), self.agent(*id).leases + planned.count(*id)))
            {
                return Auditor::Free(anchor);
            }
            if spot_check.is_disputed() && anchors().next().is_some() {
                return Auditor::Busy;
            }
        }
        let sessions = || self.agents.sessions.iter().map(|((_, id), ())| *id);
        let near = || self.some_sessions(u64::from(spot_check.seed) << 8 | spot_check.asked.len() as u64);
        let able = || near().filter(|id| has_room(id) && may(id));
        if let Some(chosen) = able().find(is_foreign).or_else(|| able().next()) {
            return Auditor::Free(chosen);
        }
        // Agents that were lost return within seconds.
        let lost = || self.scheduler.graces.iter().map(|((_, id), ())| *id).take(SESSIONS_SEEN_MAX);
        match self.best_agent(job, |id| may(&id) && has_room(&id)) {
            Some(free) => Auditor::Free(free),
            None if !search_all || sessions().any(|id| may(&id)) => Auditor::Busy,
            None if lost().any(|id| self.could_spot_check(id, spot_check, required)) => Auditor::Busy,
            None => Auditor::Nobody,
        }
    }

    fn needs_gpu(&self, job: JobId) -> bool {
        let work = self.scheduler.work.get(&job).expect("audits end with their job");
        self.scheduler.shapes[work.shape as usize].gpu.is_some()
    }

    /// Agents with a session, from a random one on.
    fn some_sessions(&self, seed: u64) -> Box<dyn Iterator<Item = AgentId> + '_> {
        let (sessions, count) = (&self.agents.sessions, self.agents.sessions.len().max(1));
        let near = match self.batch.rules_version < RulesVersion(4) {
            true => {
                let place = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
                Box::new(sessions.iter().skip((place % count) as usize)) as Box<dyn Iterator<Item = _>>
            }
            false => Box::new(sessions.range_from_random(Random(seed))),
        };
        let all = near.chain(sessions.iter()).take(SESSIONS_SEEN_MAX.min(count as usize));
        Box::new(all.map(|((_, id), ())| *id))
    }

    /// Audits that wait for an agent: the oldest, and others from a random one on, so that a job whose agents are all busy does not
    /// hold up the rest.
    fn waiting_spot_checks(&self) -> Vec<(JobId, ShardIndex)> {
        let waiting = &self.added.verification.waiting;
        let Some(((first, ..), ())) = waiting.first() else { return Vec::new() };
        let random = u64::from_le_bytes(*self.batch.salt.first_chunk().expect("a salt has 32 bytes"));
        let ready = |((at, ..), ()): &(&(Timestamp, JobId, ShardIndex), &())| *at <= self.at;
        let oldest = waiting.iter().take_while(ready).take(SPOT_CHECKS_SEEN_MAX);
        let others = match self.batch.rules_version < RulesVersion(6) {
            true => {
                let span = self.at.0.saturating_sub(first.0) + 1;
                let some_time = (Timestamp(first.0 + random % span), JobId(0), 0);
                Box::new(waiting.range_from(&some_time)) as Box<dyn Iterator<Item = _>>
            }
            // Not from a random time: audits of a large job may all wait since the same moment.
            false => Box::new(waiting.range_from_random(Random(random))),
        };
        let others = others.take_while(ready).take(SPOT_CHECKS_SEEN_MAX);
        oldest.chain(others).map(|((_, job, shard), ())| (*job, *shard)).collect()
    }
}

impl Decider<'_> {
    /// Starts the audits of results that were chosen in this turn.
    pub(super) fn spot_checks(&mut self) {
        while let Some(first) = self.world.batch.spot_checks_due.front().map(|due| due.result.clone()) {
            let LeaseId { job, shard, attempt } = first.lease;
            let mut shards = Runs::one(shard);
            for DueSpotCheck { result: next, .. } in self.world.batch.spot_checks_due.iter().skip(1) {
                let is_alike = next.agent == first.agent && (next.lease.job, next.lease.attempt) == (job, attempt);
                if !is_alike || shards.0.last().is_some_and(|run| next.lease.shard <= run.last) {
                    break;
                }
                shards.push(next.lease.shard);
            }
            self.push(SpotCheckChosen { job, agent: first.agent, attempt, shards });
        }
    }

    /// Compares the new results of audits with those of the others.
    pub(super) fn verdicts(&mut self) {
        let mut confirmed = BTreeMap::new();
        while let Some((job, shard)) = self.world.batch.answered.pop_front() {
            let Some(spot_check) = self.world.added.verification.spot_checks.get(&(job, shard)).cloned() else {
                continue;
            };
            match self.world.verdict(job, &spot_check, self.adapters) {
                Verdict::Open => {}
                Verdict::Confirmed if self.world.batch.rules_version < RulesVersion(6) => {
                    self.confirm(job, shard, &spot_check)
                }
                Verdict::Confirmed => {
                    confirmed.insert((job, spot_check.result.lease.attempt, shard), spot_check);
                }
                Verdict::Decided { right, is_proven } => {
                    // A convicted agent confirms nothing any more.
                    self.confirm_all(core::mem::take(&mut confirmed));
                    self.decide_dispute((job, shard), &spot_check, right, is_proven);
                }
            }
        }
        self.confirm_all(confirmed);
    }

    /// Confirms results, one event for each job and number of attempts.
    fn confirm_all(&mut self, spot_checks: BTreeMap<(JobId, AttemptNumber, ShardIndex), Arc<SpotCheck>>) {
        let spot_checks: Vec<_> = spot_checks.into_iter().collect();
        for alike in spot_checks.chunk_by(|((job, attempt, _), _), (next, _)| (*job, *attempt) == (next.0, next.1)) {
            let (job, attempt, _) = alike[0].0;
            let evidence = received_events(alike.iter().flat_map(|(_, spot_check)| spot_check.confirmations()));
            let shards = Runs::ascending(alike.iter().map(|((.., shard), _)| *shard));
            self.push(ShardVerified { job, attempt, shards, evidence });
            let agents: BTreeSet<AgentId> = alike.iter().map(|(_, spot_check)| spot_check.result.agent).collect();
            agents.into_iter().for_each(|agent| self.promote(agent));
        }
    }

    fn confirm(&mut self, job: JobId, shard: ShardIndex, spot_check: &Arc<SpotCheck>) {
        self.confirm_all([((job, spot_check.result.lease.attempt, shard), spot_check.clone())].into());
    }

    fn decide_dispute(
        &mut self,
        (job, shard): (JobId, ShardIndex),
        spot_check: &Arc<SpotCheck>,
        right: Digest,
        is_proven: bool,
    ) {
        let (honest, wrong): (Vec<&SignedResult>, Vec<&SignedResult>) =
            spot_check.results().partition(|result| result.digest == right);
        let by_anchor = honest.iter().any(|result| self.world.agent(result.agent).anchor);
        let against = received_events(honest);
        // Builds of one name may still differ, in the libraries of a program.
        let must_be_equal = are_comparable(&self.world.job(job).submitted, self.adapters);
        let reason = match self.world.batch.rules_version.0 {
            ..7 => TrustReason::Contradicted,
            _ if by_anchor && must_be_equal => TrustReason::Refuted,
            _ => TrustReason::Outvoted,
        };
        for result in wrong {
            let (agent, result) = (result.agent, result.received);
            if self.world.is_removed(agent) {
                continue;
            }
            if is_proven && must_be_equal {
                let provider = self.world.agent(agent).provider;
                let strike = self.world.added.verification.strikes.get(&provider).copied().unwrap_or(0) + 1;
                let against = against.clone();
                self.convict(AgentProvenWrong { agent, job, shard, result, against, strike }, by_anchor);
            } else {
                self.push(AgentQuarantined { agent, reason });
            }
        }
        // Only now, because a stage may end with its last audit, and results that the wrong agents confirmed are checked again first.
        let is_open = self.world.added.verification.spot_checks.contains(&(job, shard));
        // An anchor's own result may be right without anyone who confirms it.
        let is_confirmed = spot_check.result.digest == right && spot_check.confirmations().next().is_some();
        if is_open && is_confirmed {
            self.confirm(job, shard, spot_check);
        } else if is_open {
            // Usually the shard was taken back with the wrong agent's other results. Not if that agent had been removed before.
            self.push(SpotCheckAbandoned { job, shards: Runs::one(shard), reason: AbandonReason::Unanswered });
        }
    }

    /// Ends an audit that nobody can do. If its results differ, an anchor is believed; without one, nobody is.
    fn abandon(&mut self, job: JobId, shard: ShardIndex, spot_check: &Arc<SpotCheck>, reason: AbandonReason) {
        let anchor = spot_check.results().find(|result| self.world.agent(result.agent).anchor);
        match anchor.filter(|_| spot_check.is_disputed()) {
            Some(anchor) => self.decide_dispute((job, shard), spot_check, anchor.digest, false),
            None => {
                self.push(SpotCheckAbandoned { job, shards: Runs::one(shard), reason });
                let suspects = spot_check.results().filter(|_| spot_check.is_disputed());
                for agent in suspects.map(|result| result.agent).collect::<Vec<_>>() {
                    if !self.world.is_removed(agent) {
                        self.push(AgentQuarantined { agent, reason: TrustReason::Contradicted });
                    }
                }
            }
        }
    }

    fn assign_planned(&mut self, planned: Planned) {
        for ((job, agent, attempt), shards) in planned.shards {
            let role = if self.world.agent(agent).anchor { Role::Anchor } else { Role::SpotCheck };
            self.assign(job, agent, Runs::ascending(shards), attempt, role);
        }
    }

    /// Gives waiting audits to agents, and gives up those that nobody can do.
    pub(super) fn assign_spot_checks(&mut self, left: &mut u64) {
        let waiting = self.world.waiting_spot_checks();
        let (mut busy, mut seen, mut planned) = (BTreeSet::new(), BTreeSet::new(), Planned::default());
        let mut done = 0;
        for (job, shard) in &waiting {
            if *left == 0 || self.is_spent() {
                self.assign_planned(planned);
                return;
            }
            if !seen.insert((*job, *shard)) && self.world.batch.rules_version >= RulesVersion(6) {
                continue;
            }
            let (job, shard) = (*job, *shard);
            // It may have been assigned just now, and a decision about another one may have ended it.
            let spot_check = self.world.added.verification.spot_checks.get(&(job, shard)).cloned();
            let Some(spot_check) = spot_check.filter(|spot_check| spot_check.ready_at.is_some()) else { continue };
            if busy.contains(&job) && !spot_check.is_disputed() {
                continue;
            }
            done += 1;
            let next = spot_check.attempt.checked_add(1).filter(|_| spot_check.unanswered() < UNANSWERED_MAX);
            let Some(attempt) = next else {
                self.assign_planned(core::mem::take(&mut planned));
                self.abandon(job, shard, &spot_check, AbandonReason::Unanswered);
                continue;
            };
            match self.world.auditor(job, &spot_check, busy.len() < SEARCHES_MAX, &planned, self.adapters) {
                Auditor::Free(agent) => {
                    *left -= 1;
                    planned.add((job, shard), agent, attempt);
                    // The next search for a free GPU must see this one as taken, and only the state counts GPUs.
                    if self.world.batch.rules_version < RulesVersion(6) || self.world.needs_gpu(job) {
                        self.assign_planned(core::mem::take(&mut planned));
                    }
                }
                Auditor::Busy => {
                    busy.insert(job);
                    done -= 1;
                }
                Auditor::Nobody => {
                    self.assign_planned(core::mem::take(&mut planned));
                    self.abandon(job, shard, &spot_check, AbandonReason::NoAgent);
                }
            }
        }
        self.assign_planned(planned);
        self.world.batch.leftover |= done > 0 && waiting.len() >= SPOT_CHECKS_SEEN_MAX;
    }
}

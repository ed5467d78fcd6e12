//! Speculative execution.
//!
//! Once all of a job's shards are assigned, the slowest agents determine when it finishes. Their shards are therefore
//! given to other agents as well, and the first result wins.

use super::Grant;
use crate::cluster::Deadline;
use crate::collections::CowMap;
use crate::digest::impl_root;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Maximum number of agents that get a shard before it is requeued, whether together or one after another.
const AGENTS_MAX: usize = 3;

/// The attempts at a shard that has had a speculative one.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Race {
    /// The attempts that still hold a lease, oldest first.
    pub running: Vec<(AgentId, AttemptNumber)>,
    /// The agents that have had the shard since it was last queued. None gets it twice.
    pub agents: Vec<AgentId>,
    last_attempt: AttemptNumber,
    /// All speculative attempts so far. They do not count against the shard's limit of attempts.
    speculative_count: AttemptNumber,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Speculation {
    races: CowMap<(JobId, ShardIndex), Race>,
    /// The grants of jobs that have no unassigned shards, by the time at which they become stragglers.
    stragglers: CowMap<(Deadline, EventIndex), AgentId>,
    /// The same grants by job.
    watched: CowMap<(JobId, EventIndex), Deadline>,
    /// The runs of those grants, for finding a shard's grant: first shard and grant, mapped to last shard and agent.
    /// Entries are kept until the job finishes, so they may be stale.
    runs: CowMap<(JobId, (ShardIndex, EventIndex)), (ShardIndex, AgentId)>,
}

impl_root!(Speculation { races, stragglers, watched, runs });

impl Speculation {
    /// Returns the race for a shard while any of its attempts is running.
    pub fn race(&self, job: JobId, shard: ShardIndex) -> Option<&Race> {
        self.races.get(&(job, shard)).filter(|race| !race.running.is_empty())
    }

    /// Returns the highest attempt number of a shard, given one number that it is known to have had.
    pub fn last_attempt(&self, job: JobId, shard: ShardIndex, known: AttemptNumber) -> AttemptNumber {
        self.races.get(&(job, shard)).map_or(known, |race| race.last_attempt.max(known))
    }

    pub fn speculative_count(&self, job: JobId, shard: ShardIndex) -> AttemptNumber {
        self.races.get(&(job, shard)).map_or(0, |race| race.speculative_count)
    }

    /// Returns whether an attempt later than `attempt` is running.
    pub fn has_newer(&self, job: JobId, shard: ShardIndex, attempt: AttemptNumber) -> bool {
        self.race(job, shard).is_some_and(|race| race.running.iter().any(|(_, number)| *number > attempt))
    }

    /// Returns whether a shard may have another speculative attempt.
    pub fn has_room(&self, job: JobId, shard: ShardIndex) -> bool {
        self.race(job, shard).is_none_or(|race| race.agents.len() < AGENTS_MAX)
    }

    /// Returns straggling grants with their agents: the `count` oldest, and as many from a random point, so that those
    /// that no agent can help do not block the rest.
    pub fn stragglers(&self, now: Deadline, count: usize, random: u64) -> Vec<(EventIndex, AgentId)> {
        let Some((first, _)) = self.stragglers.first_key() else { return Vec::new() };
        let from = |start: Deadline| {
            let due = self.stragglers.range_from(&(start, EventIndex(0))).take_while(|((since, _), _)| *since <= now);
            due.take(count).map(|((_, assigned), agent)| (*assigned, *agent))
        };
        let random_start = Deadline(first.0 + random % (now.0.saturating_sub(first.0) + 1));
        let mut stragglers: Vec<_> = from(*first).chain(from(random_start)).collect();
        stragglers.sort_unstable();
        stragglers.dedup();
        stragglers
    }

    /// Returns the next time after `now` at which a grant becomes a straggler.
    pub fn next_straggler(&self, now: Deadline) -> Option<Deadline> {
        self.stragglers.range_from(&(Deadline(now.0 + 1), EventIndex(0))).next().map(|((since, _), _)| *since)
    }

    /// Returns the grants that contained a shard when they were watched. They may have ended since.
    pub(super) fn grants_with(&self, job: JobId, shard: ShardIndex) -> impl Iterator<Item = (AgentId, EventIndex)> {
        let runs = self.runs.before(&(job, (shard, EventIndex(u64::MAX)))).take_while(move |((of, _), _)| *of == job);
        runs.filter(move |(_, (last, _))| shard <= *last).map(|((_, (_, assigned)), (_, agent))| (*agent, *assigned))
    }

    /// Sets the time at which a grant becomes a straggler.
    pub(super) fn watch(&mut self, agent: AgentId, grant: &Grant, since: Deadline) {
        self.unwatch(grant.job, grant.assigned);
        self.stragglers.insert((since, grant.assigned), agent);
        self.watched.insert((grant.job, grant.assigned), since);
        for run in &grant.shards.0 {
            self.runs.insert((grant.job, (run.first, grant.assigned)), (run.last, agent));
        }
    }

    pub(super) fn unwatch(&mut self, job: JobId, assigned: EventIndex) {
        if let Some(since) = self.watched.remove(&(job, assigned)) {
            self.stragglers.remove(&(since, assigned));
        }
    }

    pub(super) fn unwatch_job(&mut self, job: JobId) {
        for (assigned, since) in self.watched.take_of(job) {
            self.stragglers.remove(&(since, assigned));
        }
        self.runs.take_of(job);
    }

    /// Records a speculative attempt against `holder`'s grant, and stops watching that once all its shards have one.
    pub(super) fn start(&mut self, e: &ShardAssigned, holder: AgentId, grant: &Grant) {
        for shard in e.shards.iter() {
            let race = self.races.get_or_default((e.job, shard));
            if race.running.is_empty() {
                race.running.push((holder, grant.attempt));
                race.agents = alloc::vec![holder];
            }
            race.running.push((e.agent, e.attempt));
            race.agents.push(e.agent);
            race.last_attempt = e.attempt;
            race.speculative_count += 1;
        }
        if grant.shards.iter().all(|shard| self.has_newer(e.job, shard, grant.attempt)) {
            self.unwatch(e.job, grant.assigned);
        }
    }

    /// Removes an attempt that ended without a result, and returns the newest one that is still running.
    pub(super) fn drop_out(&mut self, agent: AgentId, lease: LeaseId) -> Option<(AgentId, AttemptNumber)> {
        let race = self.races.get_mut(&(lease.job, lease.shard))?;
        race.running.retain(|running| *running != (agent, lease.attempt));
        race.running.last().copied()
    }

    /// Ends the races for shards whose results were accepted, and returns the attempts that lost.
    pub(super) fn finish(&mut self, e: &ResultAccepted) -> Vec<(AgentId, LeaseId)> {
        let mut losers = Vec::new();
        for shard in e.shards.iter().take_while(|_| !self.races.is_empty()).collect::<Vec<_>>() {
            let running = self.races.get_mut(&(e.job, shard)).map(|race| core::mem::take(&mut race.running));
            let others = running.into_iter().flatten().filter(|running| *running != (e.agent, e.attempt));
            losers.extend(others.map(|(agent, attempt)| (agent, LeaseId { job: e.job, shard, attempt })));
        }
        losers
    }

    pub(super) fn forget_shard(&mut self, job: JobId, shard: ShardIndex) {
        self.races.remove(&(job, shard));
    }

    pub(super) fn forget_shards(&mut self, job: JobId, shards: &Runs) {
        self.races.retain(|(of, shard), _| *of != job || !shards.contains(*shard));
    }

    pub(super) fn forget_job(&mut self, job: JobId) {
        self.races.take_of(job);
        self.unwatch_job(job);
    }
}

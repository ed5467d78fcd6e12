//! Backups: second attempts at shards that take one agent too long.

use crate::scheduler::Grant;
use crate::state::{EndedLease, RacedAttempt, World};
use alloc::vec::Vec;
use forge_event::*;

/// An attempt is slow after so many times the job's usual time from assignment to acceptance.
const SLOW_TIMES: u64 = 2;
/// Shorter shards are not worth a backup. Units: ms.
const SLOW_MS_MIN: u64 = 1_000;
/// With fewer results, the job's usual time says little.
const RESULTS_MIN: u64 = 8;
/// The same two limits while there are fewer.
const FIRST_SLOW_TIMES: u64 = 4;
const FIRST_SLOW_MS_MIN: u64 = 5_000;
const SLOW_MS_MAX: u64 = 3_600_000;

impl World {
    /// Notes from when on the attempts at a job's last shards are slow: those of all agents, or of the newest grant of `only`.
    pub(super) fn watch_last_grants(&mut self, id: JobId, only: Option<AgentId>) {
        let is_last = self.scheduler.work.get(&id).is_some_and(|work| work.unassigned.is_empty());
        if !is_last || self.is_paused(id) {
            return;
        }
        let newest = only.and_then(|agent| Some((agent, self.scheduler.leases.of(agent).last()?)));
        let all = only.is_none().then(|| self.scheduler.leases.of_job(id));
        let can_have = |grant: &Grant| grant.shards.iter().any(|shard| self.added.backups.has_room(id, shard));
        let grants = newest.into_iter().chain(all.into_iter().flatten());
        let grants = grants.filter(|(_, grant)| grant.role.is_work() && can_have(grant));
        let slow_from = |(agent, grant): (AgentId, &Grant)| {
            let from = grant.assigned_at.after(DurationMs(self.slow_after_ms(id, agent, grant)));
            (agent, grant.clone(), self.cluster.base_of(from))
        };
        for (agent, grant, from) in grants.map(slow_from).collect::<Vec<_>>() {
            self.added.backups.watch(agent, &grant, from);
        }
    }

    /// How long an agent may take for a grant before others get the shards too. Units: ms.
    fn slow_after_ms(&self, id: JobId, agent: AgentId, grant: &Grant) -> u64 {
        let job = self.job(id);
        let usual_ms = job.turnaround_16ms / 16;
        if job.accepted_count >= RESULTS_MIN {
            // Why wait to see what is known already?
            return if self.reputation_of(agent).is_slow() {
                0
            } else {
                (usual_ms * SLOW_TIMES).clamp(SLOW_MS_MIN, SLOW_MS_MAX)
            };
        }
        let slots = self.agent(agent).session.map_or(1, |session| session.slots.max(1));
        let expected_ms = self.expected_shard_ns(job, agent) / 1_000_000 * u64::from(grant.held.div_ceil(slots));
        (usual_ms.max(expected_ms) * FIRST_SLOW_TIMES).clamp(FIRST_SLOW_MS_MIN, SLOW_MS_MAX)
    }

    /// The newest attempt at a shard whose grant is or was watched.
    fn newest_grant(&self, job: JobId, shard: ShardIndex) -> Option<(AgentId, &Grant)> {
        let leases = &self.scheduler.leases;
        let attempts = self.added.backups.attempts.get(&(job, shard));
        if let Some((agent, attempt)) = attempts.and_then(|attempts| attempts.running.last()) {
            return Some((*agent, leases.find(*agent, LeaseId { job, shard, attempt: *attempt })?));
        }
        let grants = self.added.backups.with_shard(job, shard);
        let mut held = grants.filter_map(|(agent, assigned)| Some((agent, leases.granted(agent, assigned)?)));
        held.find(|(_, grant)| grant.shards.contains(shard))
    }

    /// An agent takes shards that others already compute.
    pub(super) fn take_backups(&mut self, e: &ShardAssigned, freed_by: EventIndex) {
        let first = e.shards.0.first().map_or(0, |run| run.first);
        let (holder, grant) = self.newest_grant(e.job, first).expect("a backup is for a watched grant");
        let (assigned, attempt, all) = (grant.assigned, grant.attempt, grant.shards.clone());
        for shard in e.shards.iter() {
            let known = self.added.backups.attempts.get(&(e.job, shard)).cloned();
            let mut attempts = known.unwrap_or_default();
            if attempts.running.is_empty() {
                attempts.running.push((holder, attempt));
                attempts.agents = alloc::vec![holder];
            }
            attempts.running.push((e.agent, e.attempt));
            attempts.agents.push(e.agent);
            attempts.last = e.attempt;
            attempts.backup_count += 1;
            self.added.backups.attempts.insert((e.job, shard), attempts);
        }
        let has_backup = |shard| self.added.backups.has_newer(e.job, shard, attempt);
        if all.iter().all(has_backup) {
            self.added.backups.forget(e.job, assigned);
        }
        self.batch.because(assigned.max(freed_by));
    }

    /// Removes attempts that ended without a result from their shards; gives the shards that nobody else computes.
    pub(super) fn without_running_backups(&mut self, ended: &EndedLease) -> Runs {
        if self.added.backups.attempts.is_empty() {
            return ended.shards.clone();
        }
        let (mut alone, mut go_on) = (Vec::new(), Vec::new());
        for shard in ended.shards.iter() {
            let attempts = self.added.backups.attempts.get_mut(&(ended.job, shard));
            let last = attempts.and_then(|attempts| {
                attempts.running.retain(|running| *running != (ended.agent, ended.attempt));
                attempts.running.last().copied()
            });
            match last {
                Some((agent, attempt)) => go_on.push((agent, LeaseId { job: ended.job, shard, attempt })),
                None => alone.push(shard),
            }
        }
        if self.is_paused(ended.job) {
            go_on.clear();
        }
        for (agent, lease) in go_on {
            let grant = self.scheduler.leases.find(agent, lease).expect("a running attempt has a lease");
            let from = grant.assigned_at.after(DurationMs(self.slow_after_ms(lease.job, agent, grant)));
            let (grant, from) = (grant.clone(), self.cluster.base_of(from));
            self.added.backups.watch(agent, &grant, from);
        }
        Runs::ascending(alone)
    }

    /// Shards have a result: the other attempts at them are in vain.
    pub(super) fn end_race(&mut self, e: &ResultAccepted) {
        if self.added.backups.attempts.is_empty() {
            return;
        }
        for shard in e.shards.iter() {
            let Some(attempts) = self.added.backups.attempts.get_mut(&(e.job, shard)) else { continue };
            let others = core::mem::take(&mut attempts.running).into_iter();
            let others = others.filter(|running| *running != (e.agent, e.attempt));
            self.batch.raced.extend(others.map(|(agent, attempt)| RacedAttempt {
                agent,
                lease: LeaseId { job: e.job, shard, attempt },
                accepted: self.batch.index,
            }));
        }
    }

    /// Ends attempts at shards that another agent finished first. They say nothing against the agent but that it is slow, and are
    /// not paid.
    pub(super) fn end_raced(&mut self, e: &LeaseRevoked) {
        for shard in e.shards.iter() {
            let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
            let at = self.batch.raced.iter().position(|raced| (raced.agent, raced.lease) == (e.agent, lease));
            let raced =
                at.and_then(|at| self.batch.raced.remove(at)).expect("another attempt was accepted in this turn");
            self.batch.because(raced.accepted);
        }
        let (mut count, mut began) = (0, None);
        self.scheduler.leases.end(e.agent, (e.job, e.attempt), &e.shards, |grant, ended| {
            count += ended;
            began = Some((grant.assigned_at, grant.held));
            if grant.shards.is_empty() {
                self.added.backups.forget(grant.job, grant.assigned);
            }
        });
        self.touch(e.job).in_flight_count -= count;
        self.free_leases(e.agent, count, self.batch.index, |_, _| {});
        if let (Some(grant), Some(run)) = (began, e.shards.0.first()) {
            self.learn_slowness(e.agent, (e.job, run.first), grant);
        }
    }
}

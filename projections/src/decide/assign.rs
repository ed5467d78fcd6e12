//! Assignment of shards: requeued ones first, then those that an agent takes too long for, then those of the project and job with the
//! lowest virtual time. The best agent with free leases gets them.

use super::{ASSIGNED_SHARDS_MAX, Decider, RETRIES_SEEN_MAX};
use crate::jobs::Job;
use crate::projects::Project;
use crate::scheduler::Retry;
use crate::state::World;
use alloc::vec::Vec;
use forge_event::*;

/// Shortest lease before any result of the job was accepted.
const LEASE_MS: u64 = 120_000;
const LEASE_MS_MIN: u64 = 30_000;
const LEASE_MS_MAX: u64 = 3_600_000;
/// No lease is given for longer.
pub const LEASE_TIME_MAX: DurationMs = DurationMs(LEASE_MS_MAX);
/// A lease lasts this many times as long as the job's shards usually take.
const LEASE_TIMES: u64 = 16;
/// The job waits for its checks, and another agent can do them: their leases are shorter.
const CHECK_LEASE_TIMES: u64 = 8;
const CHECK_LEASE_MS_MIN: u64 = 5_000;
/// After an agent did not answer a check, the next one has this many times as long: the shard may take longer than expected.
const CHECK_LEASE_GROWTH: u64 = 4;
/// After its pause, a requeued shard avoids the agents that failed at it for this long. Then any agent may have it.
pub(crate) const AVOID_MS: u64 = 5_000;

impl World {
    /// Numbers of the agent classes that meet a shape.
    pub(super) fn classes_for(&self, shape: u32) -> impl Iterator<Item = u32> + '_ {
        let required = &self.scheduler.shapes[shape as usize];
        let classes = self.scheduler.classes.iter().enumerate();
        classes
            .filter(move |(_, class)| class.meets_by(self.batch.rules_version, required))
            .map(|(number, _)| number as u32)
    }

    /// Agents with free leases whose class meets a shape.
    pub(super) fn ready_count(&self, shape: u32) -> u64 {
        self.classes_for(shape).map(|c| u64::from(self.scheduler.ready_counts[c as usize])).sum()
    }

    /// When a requeued shard next becomes ready, or stops avoiding agents.
    pub(super) fn next_retry_time(&self) -> Option<Timestamp> {
        let after = |at: Timestamp| (at.after(DurationMs(1)), JobId(0), 0);
        let next = |from: Timestamp| self.scheduler.backoff.range_from(&after(from)).next().map(|((at, ..), ())| *at);
        let avoided = Timestamp(self.at.0.saturating_sub(AVOID_MS));
        let free = next(avoided).map(|at| at.after(DurationMs(AVOID_MS)));
        next(self.at).into_iter().chain(free).min()
    }
}

impl World {
    fn lease_duration(&self, id: JobId, agent: AgentId, role: Role, shards: &Runs) -> DurationMs {
        let (job, count) = (self.job(id), shards.count());
        let mut usual = job.turnaround_16ms / 16;
        let mut unanswered = 0;
        if self.batch.rules_version >= RulesVersion(7) {
            // The last results may be of a stage with much shorter shards, or of a liar that answers at once so that its checks expire.
            let stages = shards.0.iter().flat_map(|run| [run.first, run.last]).filter_map(|shard| job.stage_of(shard));
            let units = stages.map(|stage| stage.shard_cost_ns).max();
            usual = usual.max(self.assumed_ns(job, agent, units.unwrap_or(0)) / 1_000_000);
            if !role.is_work() {
                let spot_checks =
                    shards.iter().filter_map(|shard| self.added.verification.spot_checks.get(&(id, shard)));
                unanswered = spot_checks.map(|spot_check| spot_check.unanswered() as u32).max().unwrap_or(0);
            }
        }
        let lease = match job.accepted_count {
            _ if !role.is_work() => {
                let first = (usual * CHECK_LEASE_TIMES).max(CHECK_LEASE_MS_MIN);
                first.saturating_mul(CHECK_LEASE_GROWTH.pow(unanswered)).min(LEASE_MS_MAX)
            }
            0 if self.batch.rules_version < RulesVersion(3) => LEASE_MS,
            0 => {
                let expected = self.assumed_shard_ns(job, agent) / 1_000_000;
                (expected * LEASE_TIMES).clamp(LEASE_MS, LEASE_MS_MAX)
            }
            _ => (usual * LEASE_TIMES).clamp(LEASE_MS_MIN, LEASE_MS_MAX),
        };
        match self.batch.rules_version < RulesVersion(4) {
            true => DurationMs(lease),
            // A short shard may have to wait for long ones of other jobs, and a check for the others that the agent gets with it.
            false => {
                let checks = if role.is_work() || self.batch.rules_version < RulesVersion(6) { 0 } else { count - 1 };
                let queue_ms = self.queue_ms(agent, (id, checks));
                DurationMs(lease.max(queue_ms.saturating_mul(CHECK_LEASE_TIMES)).min(LEASE_MS_MAX))
            }
        }
    }

    /// The time that a lease assumes for so many units of a job's work: what the agent's class usually takes, and at least what the cost
    /// model says. A liar that answers at once lowers the former, which would make the checks of its results expire. Units: nanoseconds.
    fn assumed_ns(&self, job: &Job, agent: AgentId, units: u64) -> u64 {
        let expected = self.expected_ns(job, agent, units);
        if self.batch.rules_version >= RulesVersion(8) { expected.max(units) } else { expected }
    }

    /// [`World::assumed_ns`] for a shard of the job's last stage.
    fn assumed_shard_ns(&self, job: &Job, agent: AgentId) -> u64 {
        self.assumed_ns(job, agent, job.stages.last().map_or(0, |stage| stage.shard_cost_ns))
    }

    /// Expected time until an agent has done all shards that it holds, and so many more of a job.
    fn queue_ms(&self, id: AgentId, more: (JobId, u64)) -> u64 {
        let slots = self.agent(id).session.map_or(1, |session| u64::from(session.slots.max(1)));
        let held = self.scheduler.leases.of(id).iter().map(|grant| (grant.job, grant.shards.count()));
        let each =
            held.chain([more]).map(|(job, count)| self.assumed_shard_ns(self.job(job), id).saturating_mul(count));
        each.fold(0, u64::saturating_add) / slots / 1_000_000
    }

    /// The job of a project that is served next.
    fn next_job(&self, shape: u32, project: ProjectId) -> JobId {
        let queue = self.scheduler.queue.range_from(&(shape, project, 0, JobId(0))).next();
        let ((_, _, _, first), ()) = queue.expect("a project in the order has a job in the queue");
        // Jobs that waited before there were turns come first.
        match self.batch.rules_version >= RulesVersion(3) && self.added.job_rotation.knows(*first) {
            true => self.added.job_rotation.next(shape, project).next().unwrap_or(*first),
            false => *first,
        }
    }
}

impl Decider<'_> {
    pub(super) fn assignments(&mut self) {
        let mut left = ASSIGNED_SHARDS_MAX;
        self.assign_spot_checks(&mut left);
        // An audit that nobody can do may have taken results back.
        self.recalls();
        if self.world.scheduler.ready.is_empty() {
            return;
        }
        self.assign_retries(&mut left);
        self.assign_backups(&mut left);
        self.assign_new(&mut left);
        // The last new shard may have gone to an agent that is known to be slow.
        self.assign_backups(&mut left);
        self.world.batch.leftover |= left == 0;
    }

    fn assign_retries(&mut self, left: &mut u64) {
        let ready = self.world.scheduler.backoff.iter().take_while(|((at, ..), ())| *at <= self.world.at);
        let ready: Vec<(Timestamp, JobId, ShardIndex)> = ready.map(|(key, ())| *key).take(RETRIES_SEEN_MAX).collect();
        let mut placed = 0;
        let mut at = 0;
        while let Some((ready_at, job, shard)) = ready.get(at).copied() {
            at += 1;
            if *left == 0 || self.is_spent() {
                return;
            }
            let work = self.world.scheduler.work.get(&job).expect("a pending retry belongs to open work");
            let retry = work.retries.get(&shard).expect("a pending retry is on record");
            let (attempt, avoid) = (retry.attempt + 1, retry.avoid.clone());
            let any = self.world.at >= ready_at.after(DurationMs(AVOID_MS));
            let Some(agent) = self.world.best_agent(job, |id| any || !avoid.contains(&id)) else { continue };
            let free = u64::from(self.world.room_for_job(job, agent));
            let mut shards = Runs::one(shard);
            // Shards with the same history go to the same agent in one event.
            while let Some((next_at, next_job, next)) = ready.get(at).copied() {
                let work = self.world.scheduler.work.get(&job).expect("a pending retry belongs to open work");
                let is_alike = |r: &Retry| r.attempt + 1 == attempt && r.avoid == avoid;
                let same = (next_at, next_job) == (ready_at, job) && work.retries.get(&next).is_some_and(is_alike);
                if !same || shards.count() >= free.min(*left) || shards.0.last().is_some_and(|r| next <= r.last) {
                    break;
                }
                shards.push(next);
                at += 1;
            }
            *left -= shards.count();
            placed += 1;
            self.assign(job, agent, shards, attempt, Role::Work);
        }
        // If no shard could be placed, the next turn cannot place one either, unless a fact frees leases.
        self.world.batch.leftover |= placed > 0 && ready.len() == RETRIES_SEEN_MAX;
    }

    fn assign_new(&mut self, left: &mut u64) {
        let mut blocked: Vec<bool> = alloc::vec![false; self.world.scheduler.shapes.len()];
        while *left > 0 {
            let Some((shape, project)) = self.next_project(&blocked) else { return };
            if self.is_spent() {
                return;
            }
            let job = self.world.next_job(shape, project);
            let Some(agent) = self.world.best_agent(job, |_| true) else {
                blocked[shape as usize] = true;
                continue;
            };
            let work = self.world.scheduler.work.get(&job).expect("a queued job has work");
            let first = work.unassigned.first().expect("a queued job has unassigned shards");
            let pending: u64 = work.unassigned.iter().map(|run| Run { first: run.next, last: run.last }.count()).sum();
            let in_run = Run { first: first.next, last: first.last }.count();
            // Spread the job evenly over the agents with free leases.
            let even = pending.div_ceil(self.world.ready_count(shape).max(1));
            let free = u64::from(self.world.room_for_job(job, agent));
            let allowed = self.world.projects.projects.get(&project).map_or(0, Project::shards_left);
            let count = even.min(free).min(in_run).min(*left).min(allowed).max(1);
            let shards = Runs::span(first.next, first.next + (count - 1) as u32);
            *left -= count;
            let attempt = self.world.first_attempt(job, shards.0[0].first);
            self.assign(job, agent, shards, attempt, Role::Work);
        }
    }

    /// The project with the lowest virtual time, and the shape that it waits with. Skips shapes without free agents.
    fn next_project(&self, blocked: &[bool]) -> Option<(u32, ProjectId)> {
        let shapes = (0..blocked.len() as u32).filter(|shape| !blocked[*shape as usize]);
        let first = shapes.filter_map(|shape| {
            let (time, project) = self.world.scheduler.next_project(shape)?;
            // A project's jobs may wait with several shapes.
            Some((time, project, self.world.added.job_rotation.next_time(shape, project), shape))
        });
        first.min().map(|(_, project, _, shape)| (shape, project))
    }

    pub(super) fn assign(&mut self, job: JobId, agent: AgentId, shards: Runs, attempt: AttemptNumber, role: Role) {
        let epoch = self.world.agent(agent).epoch;
        let deadline = self.world.at.after(self.world.lease_duration(job, agent, role, &shards));
        self.push(ShardAssigned { job, agent, epoch, shards, attempt, role, deadline });
    }
}

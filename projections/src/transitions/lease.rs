//! Leases from assignment to their end, and shards that must be tried again.

use crate::agents::Agent;
use crate::jobs::JobState;
use crate::scheduler::{AVOID_COUNT_MAX, Grant, Retry};
use crate::state::{EndedLease, ReportedFailure, World};
use alloc::vec::Vec;
use forge_event::*;

/// Pause after the first failed attempt. Doubles with each further one.
const BACKOFF_MS: u64 = 250;
const BACKOFF_MS_MAX: u64 = 30_000;

impl World {
    pub(super) fn shard_assigned(&mut self, e: &ShardAssigned) {
        let count = e.shards.count();
        let first = e.shards.0.first().map_or(0, |run| run.first);
        let has_retry = || self.scheduler.work.get(&e.job).is_some_and(|work| work.retries.contains(&first));
        let is_new = e.role == Role::Work && (e.attempt == 1 || !has_retry());
        // A shard that is tried again was counted at its first attempt.
        let started = if is_new { count } else { 0 };
        let job = self.touch(e.job);
        job.in_flight_count += count;
        job.started_count += started;
        if job.state == JobState::Queued {
            job.state = JobState::Running;
        }
        let project = job.project();
        let Agent { freed_by, leases, .. } = *self.agent(e.agent);
        match e.role {
            Role::Work => e.shards.0.iter().for_each(|run| self.take_pending(e, *run, is_new, freed_by)),
            Role::Speculative => self.take_backups(e, freed_by),
            _ => self.take_spot_checks(e, freed_by),
        }
        self.note_attempt(e.job, e.attempt);
        let grant = Grant {
            assigned: self.batch.index,
            assigned_at: self.at,
            job: e.job,
            attempt: e.attempt,
            role: e.role,
            held: leases.saturating_add(count as u32),
            deadline_base: self.cluster.base_of(e.deadline),
            shards: e.shards.clone(),
        };
        self.scheduler.leases.add(e.agent, grant);
        if e.role.is_work() && self.batch.rules_version >= RulesVersion(3) {
            self.watch_last_grants(e.job, Some(e.agent).filter(|_| !is_new));
        }
        if started > 0 {
            self.update_project(project, |project| project.started_count += started);
        }
        self.update_agent(e.agent, |agent| agent.leases += count as u32);
        if self.batch.rules_version >= RulesVersion(4) {
            let region = self.region_of(self.agent(e.agent).class);
            self.added.placement.assigned(e.job, e.agent, region, count);
        }
        self.charge_fair_share(e.job, project, count);
    }

    /// Removes assigned shards from the pending ones. The cause of the assignment is the event that queued the shards, or the
    /// one that freed the agent's leases, whichever was later.
    fn take_pending(&mut self, e: &ShardAssigned, run: Run, is_new: bool, freed_by: EventIndex) {
        let work = self.scheduler.work.get_mut(&e.job).expect("only admitted work is assigned");
        if is_new {
            let first = work.unassigned.first_mut().expect("a first attempt takes unassigned shards");
            assert!(first.next == run.first && run.last <= first.last, "unassigned shards are taken in order");
            self.batch.because(first.origin.max(freed_by));
            if run.last < first.last {
                first.next = run.last + 1;
                return;
            }
            work.unassigned.remove(0);
            if work.unassigned.is_empty() {
                let (shape, project, priority) = (work.shape, work.project, work.priority);
                self.dequeue((shape, project, priority), e.job);
            }
            return;
        }
        for shard in run.first..=run.last {
            let retry = work.retries.get_mut(&shard).expect("a later attempt takes a requeued shard");
            assert!(retry.pending && retry.attempt + 1 == e.attempt, "attempts are numbered without gap");
            retry.pending = false;
            self.batch.because(retry.origin.max(freed_by));
            self.scheduler.backoff.remove(&(retry.ready_at, e.job, shard));
        }
    }

    /// Notes that an agent holds `count` leases less. `learn` also gets whether the agent's window was full.
    pub(super) fn free_leases(
        &mut self,
        agent: AgentId,
        count: u64,
        freed_by: EventIndex,
        learn: impl FnOnce(&mut Agent, bool),
    ) {
        let lost_and_idle = self.update_agent(agent, |agent| {
            let was_full = agent.free_leases() == 0;
            agent.leases -= count as u32;
            agent.freed_by = freed_by;
            learn(agent, was_full);
            agent.lost.filter(|_| agent.leases == 0)
        });
        if let Some(lost) = lost_and_idle {
            self.scheduler.graces.remove(&(lost.grace_base, agent));
            self.scheduler.left_agents.remove(&agent);
        }
    }

    /// Ends leases without a result; gives the events that had assigned them. Unless the job is over, its shards must be
    /// requeued in this turn, but for those that another agent computes too.
    ///
    /// All leases are for work, or all for audits. `freed_by`: the event that made the agent's leases free.
    pub(super) fn end_leases(
        &mut self,
        mut ended: EndedLease,
        freed_by: EventIndex,
        learn: impl FnOnce(&mut Agent, u64),
    ) -> Vec<EventIndex> {
        let mut assigned = Vec::new();
        let (mut count, mut role) = (0, Role::Work);
        self.scheduler.leases.end(ended.agent, (ended.job, ended.attempt), &ended.shards, |grant, ended| {
            count += ended;
            role = grant.role;
            assigned.push(grant.assigned);
            if grant.shards.is_empty() {
                self.added.backups.forget(grant.job, grant.assigned);
            }
        });
        let job = self.job_mut(ended.job);
        job.in_flight_count -= count;
        let is_over = job.ended.is_some();
        if !is_over {
            job.failed_attempt_count += count;
        } else if job.in_flight_count == 0 {
            self.scheduler.ended_jobs.remove(&ended.job);
        }
        self.free_leases(ended.agent, count, freed_by, |agent, _| learn(agent, count));
        if !role.is_work() {
            self.end_spot_check_leases((ended.job, ended.attempt), &ended.shards);
        } else if !is_over {
            ended.shards = self.without_running_backups(&ended);
            if !ended.shards.is_empty() {
                self.batch.ended_leases.push_back(ended);
            }
        }
        assigned
    }

    pub(super) fn lease_expired(&mut self, e: &LeaseExpired) {
        let (job, agent, attempt, shards) = (e.job, e.agent, e.attempt, e.shards.clone());
        let (reason, ended) = (RequeueReason::Expired, self.batch.index);
        self.touch(job);
        let ended_lease = EndedLease { job, agent, attempt, shards, reason, reported: None, ended };
        let assigned = self.end_leases(ended_lease, ended, Agent::learn_failure);
        assigned.into_iter().for_each(|cause| self.batch.because(cause));
    }

    pub(super) fn lease_revoked(&mut self, e: &LeaseRevoked) {
        if e.reason == RevokeReason::Raced {
            return self.end_raced(e);
        }
        let (job, agent, attempt, shards) = (e.job, e.agent, e.attempt, e.shards.clone());
        let (reason, ended) = (RequeueReason::Revoked, self.batch.index);
        self.touch(job);
        let cause = match e.reason {
            RevokeReason::Cancelled => self.job(job).ended,
            _ => self.agent(agent).lost.map(|l| l.index),
        };
        let ended_lease = EndedLease { job, agent, attempt, shards, reason, reported: None, ended };
        self.end_leases(ended_lease, ended, |agent, count| {
            if e.reason == RevokeReason::Lost {
                agent.learn_failure(count);
            }
        });
        self.batch.because(cause.expect("the job ended or the agent was lost"));
    }

    pub(super) fn attempt_logged(&mut self, e: &AttemptLogged) {
        self.batch.logged = Some((e.lease(), e.text.clone()));
        self.touch(e.job);
    }

    pub(super) fn shard_reported_failed(&mut self, e: &ShardReportedFailed) {
        let (job, agent, attempt, shards) = (e.job, e.agent, e.attempt, e.shards.clone());
        let no_room = e.code == ShardReportedFailed::DISK_FULL;
        let (reason, ended) = (if no_room { RequeueReason::DiskFull } else { RequeueReason::Failed }, self.batch.index);
        self.touch(job);
        let is_of_failure =
            |lease: &LeaseId| (lease.job, lease.attempt) == (job, attempt) && shards.contains(lease.shard);
        let logged = self.batch.logged.take().filter(|(lease, _)| is_of_failure(lease));
        let log = logged.map(|(_, text)| text).unwrap_or_default();
        let reported = Some(ReportedFailure { code: e.code.clone(), log });
        let ended_lease = EndedLease { job, agent, attempt, shards, reason, reported, ended };
        self.end_leases(ended_lease, ended, Agent::learn_failure);
    }

    pub(super) fn shard_requeued(&mut self, e: &ShardRequeued) {
        self.touch(e.job);
        if e.reason == RequeueReason::Recalled {
            return self.shards_recalled(e);
        }
        let agent = if e.reason == RequeueReason::Voided {
            self.add_evidence(e.job);
            let (agent, received) = self.void_accepted(e);
            received.into_iter().for_each(|cause| self.batch.because(cause));
            agent
        } else {
            let is_same = |l: &EndedLease| {
                l.job == e.job && l.attempt == e.attempt && l.reason == e.reason && l.shards == e.shards
            };
            let at = self.batch.ended_leases.iter().position(is_same);
            let ended =
                at.and_then(|at| self.batch.ended_leases.remove(at)).expect("requeued shards had lost their lease");
            self.batch.because(ended.ended);
            self.count_failure(&ended);
            ended.agent
        };
        self.batch.requeued = self.batch.metadata.cause.map(|ended| (e.job, ended));
        if !e.reason.leaves_checkpoints() {
            self.remove_checkpoints(e.job, &e.shards);
        }
        self.restart_partly_recalled(e.job, &e.shards);
        let wait = match e.reason {
            // Not the shard's fault: another agent may start at once.
            RequeueReason::Revoked | RequeueReason::Voided => 0,
            _ => (BACKOFF_MS << u64::from(e.attempt.saturating_sub(1)).min(16)).min(BACKOFF_MS_MAX),
        };
        let ready_at = self.at.after(DurationMs(wait));
        let is_paused = self.added.paused.contains(&e.job);
        // Whether the attempt says nothing about the shard.
        let is_excused = match e.reason {
            RequeueReason::DiskFull => true,
            RequeueReason::Revoked | RequeueReason::Voided => self.batch.rules_version >= RulesVersion(5),
            _ => false,
        };
        // A lost agent may have the shard when it is back.
        let may_return = is_excused && e.reason == RequeueReason::Revoked;
        let work = self.scheduler.work.get_mut(&e.job).expect("only an open job's shards are requeued");
        for shard in e.shards.iter() {
            if is_excused {
                let before = self.added.excused_counts.get(&(e.job, shard)).copied().unwrap_or(0);
                self.added.excused_counts.insert((e.job, shard), before + 1);
            }
            let mut avoid = work.retries.get(&shard).map(|r| r.avoid.clone()).unwrap_or_default();
            if !may_return {
                avoid.retain(|a| *a != agent);
                avoid.insert(0, agent);
                avoid.truncate(AVOID_COUNT_MAX);
            }
            let attempt = self.added.backups.last_attempt(e.job, shard, e.attempt);
            let retry = Retry { attempt, ready_at, avoid, origin: self.batch.index, pending: true };
            work.retries.insert(shard, retry);
            if !is_paused {
                self.scheduler.backoff.insert((ready_at, e.job, shard), ());
            }
        }
    }
}

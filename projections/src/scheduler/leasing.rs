//! The life cycle of a lease: its duration, its grant and its end.

use super::timing::Sample;
use super::workers::{Worker, gpus_needed};
use super::{Grant, Scheduler};
use crate::cluster::{Cluster, Now};
use crate::jobs::{Job, Jobs};
use alloc::vec::Vec;
use forge_event::*;

/// The longest lease.
pub const LEASE_TIME_MAX: DurationMs = DurationMs(3_600_000);
/// A lease lasts this multiple of a shard's expected turnaround.
const LEASE_FACTOR: u64 = 16;
const LEASE_MS_MIN: u64 = 30_000;
/// The shortest lease before any of the job's results has been accepted.
const FIRST_LEASE_MS_MIN: u64 = 120_000;
/// Leases for spot checks are shorter, because the job is waiting for them and another agent can take over.
const SPOT_CHECK_LEASE_FACTOR: u64 = 8;
const SPOT_CHECK_LEASE_MS_MIN: u64 = 5_000;
/// Each unanswered spot check multiplies the next one's lease by this, in case the shard takes longer than expected.
const SPOT_CHECK_LEASE_GROWTH: u64 = 4;

/// An attempt becomes a straggler after this multiple of the job's median turnaround, but no sooner than this many ms.
const STRAGGLER_AFTER: (u64, u64) = (2, 1_000);
/// The same until the job has [`MEDIAN_RESULTS_MIN`] results.
const EARLY_STRAGGLER_AFTER: (u64, u64) = (4, 5_000);
const MEDIAN_RESULTS_MIN: u64 = 8;

/// Leases of one agent, job and attempt that ended together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseEnd<'a> {
    pub agent: AgentId,
    pub job: JobId,
    pub attempt: AttemptNumber,
    pub shards: &'a Runs,
    /// The event that freed the agent's capacity.
    pub freed_by: EventIndex,
}

/// The circumstances in which results were accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acceptance {
    pub now: Now,
    /// The agent's results in the current batch so far, including these.
    pub accepted_in_batch: u64,
    /// Whether the agent's speed may serve as the reference for its class.
    pub is_reference: bool,
}

/// What [`Scheduler::release`] removed from the lease table.
#[derive(Default)]
struct Released {
    count: u64,
    gpus: u32,
    is_work: bool,
    /// When the last affected grant was made, and how many leases the agent held then.
    grant: (Timestamp, u32),
    /// The same for the last grant that has no leases left.
    finished_grant: Option<(Timestamp, u32)>,
}

impl Scheduler {
    /// Returns how long a new lease lasts. `unanswered` is the number of agents that did not answer these spot checks.
    pub(crate) fn lease_duration(
        &self,
        jobs: &Jobs,
        id: JobId,
        agent: AgentId,
        role: Role,
        shards: &Runs,
        unanswered: u32,
    ) -> DurationMs {
        // The cost model is a floor: a dishonest agent that responds instantly must not be able to shorten the leases of
        // its own spot checks until they expire.
        let assumed_ns = |job: &Job, cost_ns: u64| self.expected_ns(job, agent, cost_ns).max(cost_ns);
        let job = &jobs[id];
        let stages = shards.0.iter().flat_map(|run| [run.first, run.last]).filter_map(|shard| job.stage_of(shard));
        let cost_ns = stages.map(|stage| stage.shard_cost_ns).max().unwrap_or(0);
        let expected_ms = job.turnaround_ms().max(assumed_ns(job, cost_ns) / 1_000_000);
        let own_ms = if role.is_work() {
            (expected_ms * LEASE_FACTOR).max(if job.accepted_count == 0 { FIRST_LEASE_MS_MIN } else { LEASE_MS_MIN })
        } else {
            let first_ms = (expected_ms * SPOT_CHECK_LEASE_FACTOR).max(SPOT_CHECK_LEASE_MS_MIN);
            first_ms.saturating_mul(SPOT_CHECK_LEASE_GROWTH.pow(unanswered))
        };

        // A short shard may be queued behind long ones of other jobs, and a spot check behind the rest of its group.
        let held = self.leases.of(agent).iter().map(|grant| (&jobs[grant.job], grant.shards.count()));
        let queued = held.chain([(job, if role.is_work() { 0 } else { shards.count() - 1 })]);
        let queued_ns = queued.map(|(job, count)| assumed_ns(job, job.shard_cost_ns()).saturating_mul(count));
        let slots = u64::from(self.workers[agent].slots().unwrap_or(1));
        let queue_ms = queued_ns.fold(0, u64::saturating_add) / slots / 1_000_000;
        DurationMs(own_ms.max(queue_ms * SPOT_CHECK_LEASE_FACTOR).min(LEASE_TIME_MAX.0))
    }

    /// Grants leases, and returns whether they are the first attempts at their shards.
    ///
    /// For work, reports the events that made the shards available.
    pub(crate) fn assign(
        &mut self,
        e: &ShardAssigned,
        job: &Job,
        cluster: &Cluster,
        now: Now,
        mut because: impl FnMut(EventIndex),
    ) -> bool {
        let (count, first) = (e.shards.count(), e.shards.0[0].first);
        let work = self.work.get_mut(&e.job).expect("only shards of open jobs are assigned");
        let is_first = e.role == Role::Work && work.retry(first).is_none();
        work.last_attempt = work.last_attempt.max(e.attempt);
        if is_first {
            for run in &e.shards.0 {
                let queued = work.unassigned.first_mut().expect("a first attempt takes unassigned shards");
                assert!(queued.next == run.first && run.last <= queued.last, "shards must be assigned in order");
                because(queued.origin);
                match run.last < queued.last {
                    true => queued.next = run.last + 1,
                    false => drop(work.unassigned.remove(0)),
                }
            }
            if work.unassigned.is_empty() {
                self.fair_share.remove(work.queue(), e.job);
            }
        } else if e.role == Role::Work {
            for shard in e.shards.iter() {
                let retry = work.retries.get_mut(&shard).expect("a later attempt takes a requeued shard");
                assert!(retry.pending && retry.attempt + 1 == e.attempt, "attempt numbers must be consecutive");
                retry.pending = false;
                because(retry.origin);
                self.backoff.remove(&(retry.ready_at, e.job, shard));
            }
        } else if e.role == Role::Speculative {
            let (holder, grant) = self.newest_grant(e.job, first).expect("only watched grants are duplicated");
            let grant = grant.clone();
            self.speculation.start(e, holder, &grant);
            because(grant.assigned);
        }

        let gpus = gpus_needed(&job.submitted.requirements);
        self.workers.update(e.agent, |worker| worker.take_leases(count, gpus));
        let grant = Grant {
            assigned: now.index,
            assigned_at: now.at,
            job: e.job,
            attempt: e.attempt,
            role: e.role,
            held: self.workers[e.agent].leases,
            gpus,
            deadline: cluster.deadline(e.deadline),
            shards: e.shards.clone(),
        };
        self.leases.add(e.agent, grant);
        if e.role.is_work() {
            self.watch_stragglers(e.job, job, Some(e.agent).filter(|_| !is_first), cluster);
        }
        self.locality.record_assignment(e.job, e.agent, self.workers.region_of(e.agent), count);
        is_first
    }

    /// Returns the newest attempt at a shard whose grant has been watched.
    fn newest_grant(&self, job: JobId, shard: ShardIndex) -> Option<(AgentId, &Grant)> {
        if let Some(&(agent, attempt)) = self.speculation.race(job, shard).and_then(|race| race.running.last()) {
            return Some((agent, self.leases.find(agent, LeaseId { job, shard, attempt })?));
        }
        let grants = self.speculation.grants_with(job, shard);
        let mut live = grants.filter_map(|(agent, assigned)| Some((agent, self.leases.granted(agent, assigned)?)));
        live.find(|(_, grant)| grant.shards.contains(shard))
    }

    /// Watches the grants of a job that has no unassigned shards left: all of them, or just the newest one of `only`.
    pub(super) fn watch_stragglers(&mut self, id: JobId, job: &Job, only: Option<AgentId>, cluster: &Cluster) {
        if self.work(id).is_none_or(|work| work.is_paused || !work.unassigned.is_empty()) {
            return;
        }
        let newest = only.and_then(|agent| Some((agent, self.leases.of(agent).last()?)));
        let all = only.is_none().then(|| self.leases.of_job(id));
        for (agent, grant) in newest.into_iter().chain(all.into_iter().flatten()) {
            if grant.role.is_work() && grant.shards.iter().any(|shard| self.speculation.has_room(id, shard)) {
                let since = cluster.deadline(self.straggler_time(job, agent, grant));
                self.speculation.watch(agent, grant, since);
            }
        }
    }

    /// Returns the time from which other agents get a grant's shards as well.
    fn straggler_time(&self, job: &Job, agent: AgentId, grant: &Grant) -> Timestamp {
        let worker = &self.workers[agent];
        let (expected_ms, (factor, min_ms)) = if job.accepted_count < MEDIAN_RESULTS_MIN {
            let waves = u64::from(grant.held.div_ceil(worker.slots().unwrap_or(1)));
            let modelled_ms = self.expected_ns(job, agent, job.shard_cost_ns()) / 1_000_000 * waves;
            (job.turnaround_ms().max(modelled_ms), EARLY_STRAGGLER_AFTER)
        } else if worker.has_been_slow() {
            return grant.assigned_at;
        } else {
            (job.turnaround_ms(), STRAGGLER_AFTER)
        };
        grant.assigned_at.after(DurationMs((expected_ms * factor).clamp(min_ms, LEASE_TIME_MAX.0)))
    }

    /// Removes leases from the table, and reports the events that granted them.
    fn release(&mut self, end: LeaseEnd<'_>, mut granted_by: impl FnMut(EventIndex)) -> Released {
        let mut released = Released::default();
        self.leases.end(end.agent, (end.job, end.attempt), end.shards, |grant, count| {
            released.count += count;
            (released.gpus, released.is_work) = (grant.gpus, grant.role.is_work());
            released.grant = (grant.assigned_at, grant.held);
            granted_by(grant.assigned);
            if grant.shards.is_empty() {
                released.finished_grant = Some(released.grant);
                self.speculation.unwatch(grant.job, grant.assigned);
            }
        });
        assert!(released.count == end.shards.count(), "only live leases can end");
        if self.finished.contains(&end.job) && self.leases.of_job(end.job).next().is_none() {
            self.finished.remove(&end.job);
        }
        released
    }

    /// Frees the capacity of released leases, after `record` has updated the worker's statistics.
    fn free(&mut self, end: LeaseEnd<'_>, released: &Released, record: impl FnOnce(&mut Worker)) {
        self.workers.update(end.agent, |worker| {
            record(worker);
            worker.free(released.count, released.gpus, end.freed_by);
        });
    }

    /// Ends the leases of accepted results. Returns their turnaround in ms, and the attempts that lost a race to them.
    pub(crate) fn accept(
        &mut self,
        e: &ResultAccepted,
        received: EventIndex,
        job: &Job,
        acceptance: Acceptance,
    ) -> (u64, Vec<(AgentId, LeaseId)>) {
        let end = LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: received };
        let released = self.release(end, |_| ());
        let (mut slowdown, mut losers) = (None, Vec::new());
        if released.is_work {
            let work = self.work_mut(e.job);
            assert!(work.accepted.insert_all(&e.shards) == released.count, "a shard must be accepted only once");
            for shard in e.shards.iter() {
                assert!(work.retries.remove(&shard).is_none_or(|retry| !retry.pending), "a pending shard has no lease");
            }
            losers = self.speculation.finish(e);
            // A later attempt may have resumed from a checkpoint, and would then look faster than it is.
            let grant = released.finished_grant.filter(|_| e.attempt == 1 && acceptance.is_reference);
            if let Some(sample) = grant.and_then(|grant| self.sample(end, job, grant, acceptance.now)) {
                let key = self.profile_key(job, e.agent);
                slowdown = self.timing.get(&key).map(|profile| sample.percent_of(profile));
                sample.add_to(&mut self.timing, key, acceptance.now.index);
            }
        }
        let turnaround_ms = acceptance.now.at.since(released.grant.0).0;
        self.free(end, &released, |worker| {
            slowdown.into_iter().for_each(|percent| worker.record_slowdown(percent));
            worker.record_success(released.count, turnaround_ms, acceptance.accepted_in_batch);
        });
        (turnaround_ms, losers)
    }

    /// Ends attempts that lost a race. They say only that the agent is at least this slow.
    pub(crate) fn end_lost_race(&mut self, end: LeaseEnd<'_>, job: &Job, now: Now) {
        let released = self.release(end, |_| ());
        let sample = self.sample(end, job, released.grant, now);
        let percent =
            sample.and_then(|sample| Some(sample.percent_of(self.timing.get(&self.profile_key(job, end.agent))?)));
        self.free(end, &released, |worker| {
            if let Some(percent) = percent.filter(|percent| *percent > worker.slowdown_percent.max(100)) {
                worker.record_slowdown(percent);
            }
        });
    }

    /// Measures how long an agent has spent on a grant. Returns `None` if that says little about the agent.
    fn sample(&self, end: LeaseEnd<'_>, job: &Job, (assigned_at, held): (Timestamp, u32), now: Now) -> Option<Sample> {
        let shard_cost_ns = job.stage_of(end.shards.0.last()?.last)?.shard_cost_ns;
        let slots = self.workers[end.agent].slots()?;
        Some(Sample { turnaround_ms: now.at.since(assigned_at).0, held, slots, shard_cost_ns })
            .filter(Sample::is_useful)
    }

    /// Ends leases without a result, and reports the events that granted them.
    ///
    /// Returns `None` if they were spot checks. Otherwise returns the shards that have to be requeued, which excludes
    /// those of a finished job and those that another agent is still working on.
    pub(crate) fn fail(
        &mut self,
        end: LeaseEnd<'_>,
        blames_agent: bool,
        job: &Job,
        cluster: &Cluster,
        granted_by: impl FnMut(EventIndex),
    ) -> Option<Runs> {
        let released = self.release(end, granted_by);
        self.free(end, &released, |worker| {
            if blames_agent {
                worker.record_failure(released.count);
            }
        });
        if !released.is_work {
            return None;
        }
        let mut orphaned = Runs::default();
        for shard in end.shards.iter().filter(|_| job.ended.is_none()) {
            let lease = LeaseId { job: end.job, shard, attempt: end.attempt };
            match self.speculation.drop_out(end.agent, lease) {
                None => orphaned.push(shard),
                Some(_) if job.paused.is_some() => {}
                Some((agent, attempt)) => {
                    let grant =
                        self.leases.find(agent, LeaseId { attempt, ..lease }).expect("a running attempt has a lease");
                    let since = cluster.deadline(self.straggler_time(job, agent, grant));
                    self.speculation.watch(agent, grant, since);
                }
            }
        }
        Some(orphaned)
    }
}

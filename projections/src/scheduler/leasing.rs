//! The life cycle of a lease: its grant and its end.
//!
//! A *lease* is one agent's right to make one attempt at one shard, and a *grant* is the set of leases from one
//! assignment. A lease normally *reserves* its shard's resources on the agent, whose record is a `FleetAgent`. Further
//! terms in this file:
//!
//! * A *task* is a shard that runs the client's own program. Short tasks can share one lease, as a *batch*.
//! * A *prefetched* shard is short, reserves nothing, and waits in its agent's queue.
//! * A lease is *parked* if it has given up its reservation while its agent builds the job's software.
//! * An *untouched* shard has had no attempt. Once a job has none left, its grants are *watched*: each gets a time from
//!   which it counts as a *straggler*.
//! * A straggler's shards get *speculative* attempts on other agents. That starts a *race*, which the first result
//!   wins.
//! * A lease is *work* if its result counts towards the job. A *spot check* only verifies another agent's result.
//! * The *turnaround* is the time from an assignment to the acceptance of its result.
//! * A *timing profile* is the measured speed of one CPU class for one kind of job, and an agent's *slowdown* is its
//!   own run time as a percentage of that profile's.
//!
//! Deadlines are on the *lease clock*, which stops during the hub's outages. `Cluster::deadline` converts a date to a
//! reading of that clock. Callbacks such as `record_cause` collect the earlier events that caused the current one.

use super::FleetAgent;
use super::leases::Released;
use super::pending_work::{EndedLease, FailureReport, LostRace};
use super::terms::{Terms, halfway};
use super::timing::Sample;
use super::{Grant, Scheduler};
use crate::cluster::{Cluster, Now};
use crate::jobs::{Job, Jobs};
use alloc::collections::BTreeMap;
use forge_event::{
    AgentId, AttemptNumber, DurationMs, Elapsed, EventIndex, JobId, LeaseId, RequeueReason, Resources, ResultAccepted,
    Role, Run, Runs, ShardAssigned, ShardIndex, ShardRequeued,
};

/// When an attempt counts as unusually slow (a straggler), as `(factor, min_ms)`: once it has taken `factor` times its
/// job's median time from assignment to accepted result, and at least `min_ms`.
const STRAGGLER_AFTER: (u64, u64) = (2, 1_000);
/// When an attempt counts as a straggler while its job has too few results for a reliable median, as
/// `(factor, min_ms)`: once it has taken `factor` times its estimated time, and at least `min_ms`.
const EARLY_STRAGGLER_AFTER: (u64, u64) = (4, 5_000);
/// The number of results that a job needs before its median time from assignment to accepted result is used to detect
/// slow attempts.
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

impl LeaseEnd<'_> {
    /// Returns the ID of each lease.
    pub fn leases(self) -> impl Iterator<Item = LeaseId> {
        self.shards.iter().map(move |shard| LeaseId { job: self.job, shard, attempt: self.attempt })
    }
}

/// The circumstances in which results were accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acceptance {
    pub now: Now,
    /// Whether the agent's run times may be used to estimate the speed of all agents with the same CPU class.
    pub is_reference: bool,
}

/// The circumstances in which leases ended without a result.
pub(crate) struct LeaseFailure {
    pub reason: RequeueReason,
    pub reported: Option<FailureReport>,
    pub blames_agent: bool,
    /// The event that ended the leases.
    pub cause: EventIndex,
}

impl Scheduler {
    /// Grants leases, and returns whether they are the first attempts at their shards.
    ///
    /// `terms` says how long the attempt is expected to take, and how long it may take. Unless the leases are spot
    /// checks, the events that made the shards available are passed to `record_cause`.
    pub(crate) fn assign(
        &mut self,
        e: &ShardAssigned,
        job: &Job,
        terms: Terms,
        cluster: &Cluster,
        now: Now,
        record_cause: impl FnMut(EventIndex),
    ) -> bool {
        let count = e.shards.count();
        let first_shard = e.shards.0[0].first;
        let work = self.work.get_mut(&e.job).expect("only shards of unfinished jobs are assigned");
        // Only a shard that has been requeued has a `wait`.
        let is_first_attempt = e.role == Role::Work && work.wait(first_shard).is_none();
        let reserved = self.fleet[e.agent].reservation_for(&work.demand(job, first_shard));
        // If results are recalled later, their shards' new attempts are numbered after this job-wide maximum.
        work.last_attempt = work.last_attempt.max(e.attempt);
        // If this assignment gives a reconnected agent its interrupted attempt back, take the record of that attempt,
        // so that the new lease keeps the original start time.
        let first_lease = LeaseId { job: e.job, shard: first_shard, attempt: e.attempt };
        let restored = self.attempts.take_interrupted(first_lease);
        self.start_shards(e, job, is_first_attempt, record_cause);

        let are_tasks = job.has_tasks();
        assert!(reserved.gpu_permille == 0 || count == 1, "shards with GPUs are assigned one at a time");
        let agent = &self.fleet[e.agent];
        // A restored attempt keeps the GPUs on which it may still be running.
        let gpus =
            restored.as_ref().map_or_else(|| agent.gpu_load.choose(agent.capacity, reserved), |attempt| attempt.gpus);
        self.fleet.update(e.agent, |agent| {
            // An agent that had no tasks until now must not be able to bill for the time in which it was idle.
            if are_tasks && restored.is_none() {
                agent.drop_idle_time(now.clocks());
            }
            agent.take_leases(e.job, count, reserved, are_tasks);
            agent.gpu_load.add(gpus, reserved);
        });
        // A lease lasts for one term at a time, and becomes due for renewal in the middle of it.
        let mut renew_at = halfway(cluster, now.at, terms.first_term(cluster));
        if are_tasks && reserved == Resources::NONE {
            // These tasks were sent ahead without a reservation because they seemed short. Make the renewal due early:
            // if the agent still has them by then, the hub learns that they are long and occupy their CPUs.
            let prefetch_timeout = job.task_times().prefetch_timeout(self.fleet[e.agent].link);
            renew_at = renew_at.min(cluster.deadline(now.at.after(prefetch_timeout)));
        }
        let assigned_at = restored.map_or(now.clocks(), |attempt| attempt.assigned_at);
        let planned_time = self.run_time_max(e.job, job, first_shard).unwrap_or(terms.expected);
        let grant = Grant {
            assigned: now.index,
            assigned_at,
            job: e.job,
            attempt: e.attempt,
            number: self.attempt_number(first_lease, e.role),
            role: e.role,
            are_tasks,
            leased_count: self.fleet[e.agent].leases,
            reserved,
            gpus,
            expected: terms.expected,
            planned_end: assigned_at.elapsed.after(planned_time),
            deadline: cluster.deadline(e.deadline),
            renew_at,
            limit: cluster.deadline(now.at.after(terms.timeout)),
            withdrawn: None,
            shards: e.shards.clone(),
            parked: Runs::default(),
        };
        // These tasks count towards the limit on how many may be starting at once.
        if are_tasks {
            self.starts.add(&grant, job.project());
        }
        self.leases.add(e.agent, grant);
        if e.role.is_work() {
            // A first attempt may have taken the job's last untouched shard, after which all of its grants are watched.
            // Any other attempt adds only its own grant.
            let only_agent = if is_first_attempt { None } else { Some(e.agent) };
            self.watch_stragglers(e.job, job, only_agent, cluster);
        }
        // For a built-in kind, count the inputs as cached on the agent from the assignment on. Unlike a task, such a
        // shard neither reports the end of its download nor moves to another agent before it starts.
        if !are_tasks {
            self.locality.record_download(job, first_shard, e.agent);
            if e.role.is_work() {
                self.locality.record_keeper(job, e);
            }
        }
        // Placement uses these counts to spread the job over regions.
        self.locality.record_assignment(e.job, self.fleet.region_of(e.agent), count);
        is_first_attempt
    }

    /// Returns the attempt number that users see for a lease. For a spot check, that is the lease's own number, because
    /// the shard's history can be reset while the check runs.
    pub(crate) fn attempt_number(&self, lease: LeaseId, role: Role) -> AttemptNumber {
        if role.is_work() { self.history(lease.job, lease.shard).attempt_number(lease.attempt) } else { lease.attempt }
    }

    /// Marks assigned shards as running, and passes the events that made them available to `record_cause`.
    ///
    /// First attempts take untouched shards, other work takes requeued ones, and speculative attempts join a race. A
    /// spot check changes no shard's state.
    fn start_shards(
        &mut self,
        e: &ShardAssigned,
        job: &Job,
        is_first_attempt: bool,
        mut record_cause: impl FnMut(EventIndex),
    ) {
        if is_first_attempt {
            self.update(e.job, job, |work| {
                for run in &e.shards.0 {
                    // The event lists only the first shard of each batch, so extend the run to the batch's end.
                    let shards = Run { last: run.last + e.batch_size - 1, ..*run };
                    record_cause(work.start(job, shards, e.batch_size > 1));
                }
            });
        } else if e.role == Role::Work {
            self.update(e.job, job, |work| {
                for shard in e.shards.iter() {
                    record_cause(work.retry(job, shard, e.agent, e.attempt));
                }
            });
        } else if e.role == Role::Speculative {
            record_cause(self.start_races(e, job));
        }
    }

    /// Returns how long a task that was sent to its agent ahead of time may wait in that agent's queue. Returns `None`
    /// if the task has reserved resources instead, or if the agent does not hold the lease.
    pub fn prefetch_timeout(&self, job: &Job, agent: AgentId, lease: LeaseId) -> Option<DurationMs> {
        let is_prefetched = self.leases.find(agent, lease)?.reserved == Resources::NONE;
        if is_prefetched { Some(job.task_times().prefetch_timeout(self.fleet[agent].link)) } else { None }
    }

    /// Reserves resources for the tasks that were sent to an agent ahead of time, because some have turned out to be
    /// long. No further work is then queued behind them. The reservations can exceed the agent's capacity until the
    /// agent hands back the tasks that have not started.
    pub(crate) fn reserve_prefetched_tasks(&mut self, agent: AgentId, jobs: &Jobs) {
        // Reserve the resources on the agent first, and then record them in the grants, whose end frees them again.
        let mut reservations = BTreeMap::new();
        for grant in self.leases.of(agent).iter().filter(|grant| grant.are_tasks && grant.reserved == Resources::NONE) {
            // A finished job has no `work`, and its leases are about to be revoked.
            let Some(work) = self.work.get(&grant.job) else { continue };
            let per_lease = work.demand(&jobs[grant.job], grant.shards.0[0].first).resources();
            self.fleet.update(agent, |record| record.reserve(grant.active_count(), per_lease));
            reservations.insert(grant.assigned, per_lease);
        }
        if !reservations.is_empty() {
            self.leases
                .retime(agent, |grant| grant.reserved = *reservations.get(&grant.assigned).unwrap_or(&grant.reserved));
        }
    }

    /// Records the speculative attempts of `e` as competing with the running attempts at their shards. Returns the
    /// event that assigned the slow attempts.
    fn start_races(&mut self, e: &ShardAssigned, job: &Job) -> EventIndex {
        // `holder` is the agent that is straggling.
        let (holder, grant) =
            self.newest_grant(e.job, e.shards.0[0].first).expect("only watched grants are duplicated");
        let grant = grant.clone();
        let has_stragglers_left = self.update(e.job, job, |work| {
            for shard in e.shards.iter() {
                work.speculate(job, shard, (holder, grant.attempt), (e.agent, e.attempt));
            }
            grant.shards.iter().any(|shard| work.may_speculate(shard, grant.attempt))
        });
        // None of the grant's shards can get a further speculative attempt, so there is no need to watch it.
        if !has_stragglers_left {
            self.speculation.unwatch(e.job, grant.assigned);
        }
        grant.assigned
    }

    /// Returns the agent that has the newest attempt at a shard, and the grant (the leases from one assignment) with
    /// that attempt. If the shard has only one attempt, it is found only if its grant is being watched for slowness.
    fn newest_grant(&self, job: JobId, shard: ShardIndex) -> Option<(AgentId, &Grant)> {
        if let Some(&(agent, attempt)) = self.work(job)?.race(shard).and_then(|race| race.running.last()) {
            return Some((agent, self.leases.find(agent, LeaseId { job, shard, attempt })?));
        }
        let grants = self.speculation.grants_with(job, shard);
        let mut live = grants.filter_map(|(agent, assigned)| Some((agent, self.leases.granted(agent, assigned)?)));
        live.find(|(_, grant)| grant.shards.contains(shard))
    }

    /// Once all of a job's shards have been assigned, sets the time from which each of its running attempts counts as
    /// unusually slow, and may get a speculative attempt. With `only_agent`, it does so just for that agent's newest
    /// assignment.
    pub(crate) fn watch_stragglers(&mut self, id: JobId, job: &Job, only_agent: Option<AgentId>, cluster: &Cluster) {
        let Some(work) = self.work.get(&id) else { return };
        if !job.allows_speculation || work.is_paused || work.untouched().shard_count() > 0 {
            return;
        }
        let grants: &mut dyn Iterator<Item = (AgentId, &Grant)> = match only_agent {
            Some(agent) => &mut self.leases.of(agent).last().map(|newest| (agent, newest)).into_iter(),
            None => &mut self.leases.of_job(id),
        };
        for (agent, grant) in grants {
            if grant.role.is_work() && grant.shards.iter().any(|shard| work.may_speculate(shard, grant.attempt)) {
                // Convert the straggler time from elapsed time to the lease clock.
                let straggles_at =
                    cluster.deadline(cluster.timeline().now().date_of(self.straggler_time(job, agent, grant)));
                self.speculation.watch(agent, grant, straggles_at);
            }
        }
    }

    /// Returns the time from which the leases of one assignment (a grant) count as unusually slow, so that their shards
    /// are given to other agents as well.
    ///
    /// That is a multiple of the grant's expected duration, counted from its assignment.
    fn straggler_time(&self, job: &Job, agent: AgentId, grant: &Grant) -> Elapsed {
        // Only tasks have a time limit.
        if let Some(limit) = job.time_limit(grant.shards.0[0].first) {
            // A task is a straggler after a multiple of the job's usual task time. Until enough tasks have finished for
            // that to be known, half of the time limit is used.
            let (factor, min_ms) = STRAGGLER_AFTER;
            let usual_ms = job.task_times().typical().0.max(job.turnaround_ms());
            let threshold_ms = if job.task_times().are_known() { usual_ms * factor } else { limit.0 / 2 };
            return grant.assigned_at.elapsed.after(DurationMs(threshold_ms.max(min_ms)));
        }
        let record = &self.fleet[agent];
        let cost_ns = job.stage_of(grant.shards.0[0].first).map_or(0, |stage| stage.shard_cost_ns);
        // The cost model's time for one shard, corrected by the timing profile of the agent's CPU class.
        let modelled_ms = self.expected_ns(job, agent, cost_ns) / 1_000_000;
        let is_prefetched = grant.reserved == Resources::NONE;
        let (expected_ms, (factor, min_ms)) = if job.accepted_count < MEDIAN_RESULTS_MIN {
            // A prefetched shard waits for the agent's other leases, which run one per CPU at a time.
            let waves = if is_prefetched { grant.leased_count.div_ceil(record.cpus().unwrap_or(1)) } else { 1 };
            (modelled_ms.saturating_mul(waves.into()), EARLY_STRAGGLER_AFTER)
        } else if record.has_been_slow() {
            // The shards of an agent that is known to be slow are stragglers from the start.
            return grant.assigned_at.elapsed;
        } else {
            // For a long shard, expect at least the cost model's time. The job's median turnaround, which is used
            // below, may stem from an earlier stage with much shorter shards.
            (if is_prefetched { 0 } else { modelled_ms }, STRAGGLER_AFTER)
        };
        let threshold_ms = expected_ms.max(job.turnaround_ms()).saturating_mul(factor);
        grant.assigned_at.elapsed.after(DurationMs(threshold_ms.max(min_ms)))
    }

    /// Removes leases from the table, and passes the events that granted them to `granted_by`.
    ///
    /// Returns the totals of what the leases have held. The caller has to free that on the agent, with `free`.
    fn release(&mut self, end: LeaseEnd<'_>, mut granted_by: impl FnMut(EventIndex)) -> Released {
        let mut released = Released::default();
        self.leases.end(end.agent, (end.job, end.attempt), end.shards, |grant, count, parked| {
            // `count` leases of this grant have ended. `parked` of them had given up their reservations already.
            let active_count = count - parked;
            released.count += count;
            released.parked_count += parked;
            let is_prefetched = grant.reserved == Resources::NONE;
            if is_prefetched {
                released.prefetched_count += active_count;
            }
            released.reserved = released.reserved.plus(grant.reserved.times(active_count));
            if active_count > 0 && grant.reserved.gpu_permille > 0 {
                released.gpus.push((grant.gpus, grant.reserved));
            }
            released.is_work = grant.role.is_work();
            released.are_tasks = grant.are_tasks;
            // Only prefetched shards queue behind the agent's other leases. A shard with a reservation starts at once.
            released.grant = (grant.assigned_at.elapsed, if is_prefetched { grant.leased_count } else { 1 });
            granted_by(grant.assigned);
            // A task that ends before it has started must stop counting towards the limit on starting tasks.
            self.starts.remove(grant, end.shards);
            if grant.shards.is_empty() {
                released.finished_grant = Some(released.grant);
                self.speculation.unwatch(grant.job, grant.assigned);
            }
        });
        assert!(released.count == end.shards.count(), "only live leases can end");
        self.end_preemptions(end.leases());
        // If agents have reported on any of the job's attempts, drop the reports on these. An attempt that stood for a
        // build of the job's software has also reserved memory for that build.
        if self.attempts.meter(end.job).count > 0 {
            for lease in end.leases() {
                let build_memory_bytes = self.attempts.observed(lease).and_then(|seen| seen.build_memory_bytes);
                released.reserved.memory_bytes += build_memory_bytes.unwrap_or(0);
                self.attempts.end(lease);
            }
        }
        // `finished` lists a finished job only while it has leases to revoke.
        if self.finished.contains(&end.job) && self.leases.of_job(end.job).next().is_none() {
            self.finished.remove(&end.job);
        }
        released
    }

    /// Frees the capacity of released leases, after `record` has updated the agent's statistics.
    fn free(&mut self, end: LeaseEnd<'_>, released: &Released, record: impl FnOnce(&mut FleetAgent)) {
        self.fleet.update(end.agent, |agent| {
            record(agent);
            agent.release(released, end.freed_by);
        });
    }

    /// Marks shards with an accepted result as done, and records that any other running attempts at those shards have
    /// to be revoked.
    ///
    /// `accepted` is the index of the event `e`.
    fn complete_shards(&mut self, e: &ResultAccepted, job: &Job, are_tasks: bool, accepted: EventIndex) {
        // Change the shards' states directly instead of through `update`, because these changes do not affect the
        // queue.
        let work = self.work.get_mut(&e.job).expect("only results of unfinished jobs are accepted");
        for run in &e.shards.0 {
            // Only a shard with a stored record can be in a race. `end_race` returns the attempts that have lost.
            for shard in work.recorded(*run) {
                for (agent, attempt) in work.end_race(job, shard, e.attempt) {
                    let lease = LeaseId { job: e.job, shard, attempt };
                    self.pending_work.lost_races.push_back(LostRace { agent, lease, cause: accepted });
                }
            }
            // A task is not marked as done here, because its result may call for another run.
            if !are_tasks {
                work.accept(job, *run, e.attempt);
            }
        }
    }

    /// Ends the leases of accepted results, and records that competing attempts at their shards have to be revoked.
    /// Returns the time from assignment to acceptance, in ms.
    ///
    /// `received` is the event that delivered the results. This also updates the timing profile and the agent's
    /// statistics, which determine how many shards the agent may prefetch.
    pub(crate) fn accept(
        &mut self,
        e: &ResultAccepted,
        received: EventIndex,
        job: &Job,
        acceptance: Acceptance,
    ) -> u64 {
        let end = LeaseEnd { agent: e.agent, job: e.job, attempt: e.attempt, shards: &e.shards, freed_by: received };
        let released = self.release(end, |_| ());
        self.locality.record_download(job, e.shards.0[0].first, e.agent);
        let mut slowdown = None;
        if released.is_work {
            self.complete_shards(e, job, released.are_tasks, acceptance.now.index);
            // Measure the speed once the whole grant is finished, if this agent may serve as a reference for its class.
            // A later attempt may have resumed from a checkpoint, and would then look faster than it is.
            if e.attempt == 1
                && acceptance.is_reference
                && let Some(grant) = released.finished_grant
                && let Some(sample) = self.sample(end, job, grant, acceptance.now)
            {
                let key = self.profile_key(job, e.agent);
                slowdown = self.timing.get(&key).map(|profile| sample.percent_of(profile));
                sample.add_to(&mut self.timing, key, acceptance.now.index);
            }
        }
        let (assigned_at, _) = released.grant;
        let turnaround_ms = acceptance.now.elapsed.since(assigned_at).0;
        // An agent that delivers much of its window in one event batch is limited by the hub, and gets a larger window.
        let accepted_in_batch = self.pending_work.count_accepted(e.agent, released.count);
        self.free(end, &released, |agent| {
            if let Some(percent) = slowdown {
                agent.record_slowdown(percent);
            }
            let task_time = if job.task_times().are_short() { Some(job.task_times().typical()) } else { None };
            // The agent now has this job's software ready, which makes it a better target for a task that moves.
            agent.last_job = Some(e.job);
            agent.record_success(released.count, turnaround_ms, accepted_in_batch, task_time);
        });
        turnaround_ms
    }

    /// Ends attempts at shards for which another agent's result was accepted first, and passes the events that accepted
    /// those results to `record_cause`. The attempts' duration is only a lower bound on the time that this agent needs.
    pub(crate) fn end_lost_race(
        &mut self,
        end: LeaseEnd<'_>,
        job: &Job,
        now: Now,
        mut record_cause: impl FnMut(EventIndex),
    ) {
        for lease in end.leases() {
            let index =
                self.pending_work.lost_races.iter().position(|lost| (lost.agent, lost.lease) == (end.agent, lease));
            let lost = index.and_then(|index| self.pending_work.lost_races.remove(index));
            record_cause(lost.expect("another attempt was accepted in this batch").cause);
        }
        let released = self.release(end, |_| ());
        let sample = self.sample(end, job, released.grant, now);
        // The time that the attempts have taken so far, as a percentage of the usual time for the agent's class.
        let percent =
            sample.and_then(|sample| Some(sample.percent_of(self.timing.get(&self.profile_key(job, end.agent))?)));
        self.free(end, &released, |agent| {
            // A lower bound says something new only if it is slower than both the agent's own mean and its class
            // (100%).
            if let Some(percent) = percent
                && percent > agent.slowdown_percent.max(100)
            {
                agent.record_slowdown(percent);
            }
        });
    }

    /// Measures how long an agent has spent on a grant. Returns `None` if that says little about the agent.
    ///
    /// `leased_count` is the number of leases that were competing for the agent's CPUs at the time of the assignment.
    fn sample(
        &self,
        end: LeaseEnd<'_>,
        job: &Job,
        (assigned_at, leased_count): (Elapsed, u32),
        now: Now,
    ) -> Option<Sample> {
        let shard_cost_ns = job.stage_of(end.shards.0.last()?.last)?.shard_cost_ns;
        let cpus = self.fleet[end.agent].cpus()?;
        let sample = Sample { turnaround_ms: now.elapsed.since(assigned_at).0, leased_count, cpus, shard_cost_ns };
        if sample.is_useful() && !job.has_tasks() { Some(sample) } else { None }
    }

    /// Ends leases without a result, and passes the events that granted them to `granted_by`.
    ///
    /// Unless they were spot checks, it notes the shards that have to be requeued, and a later event of the same event
    /// batch requeues them. That excludes the shards of a finished job, and those that another agent is still working
    /// on.
    pub(crate) fn fail(
        &mut self,
        end: LeaseEnd<'_>,
        failure: LeaseFailure,
        job: &Job,
        cluster: &Cluster,
        granted_by: impl FnMut(EventIndex),
    ) {
        let LeaseFailure { reason, reported, blames_agent, cause } = failure;
        let released = self.release(end, granted_by);
        self.free(end, &released, |record| {
            if blames_agent {
                record.record_failure(released.count);
            }
        });
        if !released.is_work || job.ended.is_some() {
            return;
        }
        let mut to_requeue = Runs::default();
        for shard in end.shards.iter() {
            let lease = LeaseId { job: end.job, shard, attempt: end.attempt };
            let work = self.work.get_mut(&end.job).expect("the job is unfinished and admitted");
            // `drop_out` takes this attempt out of the shard's race, if any, and returns the newest that remains.
            match work.drop_out(job, shard, end.attempt) {
                None => to_requeue.push(shard),
                // A paused job gets no speculative attempts, so its grants are not watched.
                Some(_) if work.is_paused => {}
                // Another attempt carries on, and may in turn need a speculative one.
                Some((agent, attempt)) => {
                    let grant =
                        self.leases.find(agent, LeaseId { attempt, ..lease }).expect("a running attempt has a lease");
                    let straggles_at =
                        cluster.deadline(cluster.timeline().now().date_of(self.straggler_time(job, agent, grant)));
                    self.speculation.watch(agent, grant, straggles_at);
                }
            }
        }
        if !to_requeue.is_empty() {
            let requeue = ShardRequeued { job: end.job, shards: to_requeue, reason, attempt: end.attempt };
            self.pending_work.ended_leases.push_back(EndedLease { agent: end.agent, requeue, reported, cause });
        }
    }
}

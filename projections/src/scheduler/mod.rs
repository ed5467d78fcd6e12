//! The scheduler tracks which shards are waiting, which agent has which lease, and which job is served next.
//!
//! Agents differ in size and speed, and can vanish at any moment. Giving the oldest waiting shard to the first free
//! agent would let one large job delay every other project, and a shard that went to a dead agent would never finish.
//! Jobs are therefore served by fair share, and a shard is only *leased*: the agent may compute it until a deadline,
//! after which another agent can. [`Scheduler`] stores this state and answers questions about it. The decision rules
//! turn the answers into events such as `shard.assigned`, and applying those events updates the state.
//!
//! # Example
//!
//! Job j7 has five shards that each need one CPU for a minute. A and B are identical, trusted agents with two CPUs
//! each.
//!
//! 1. A is leased shards 0 and 1, and B is leased shards 2 and 3. Shard 4 waits, because no CPU is free.
//! 2. A reports that shard 1 has failed. Shard 1 leaves the queue for a *backoff* of 250 ms, so A's CPU goes to
//!    shard 4. The backoff doubles with each failure, up to 30 s. For 5 s after the backoff, A may not have shard 1
//!    again.
//! 3. B is the first agent to deliver a result. That ends one of B's leases, and B is leased shard 1 as attempt 2.
//!
//! # Assignment
//!
//! In every event batch, the rules repeat these steps while some agent has free capacity:
//!
//! 1. The [`queue`] names the next job. A job's retries go before its *untouched* shards, which have had no attempt.
//! 2. [`placement`] picks an agent among those that can run the shard ([`classes`]) and may run it ([`consent`]). Of
//!    the untouched shards, one assignment gives the agent at most an even share among the suitable agents.
//! 3. [`leasing`] records the leases, and [`terms`] says how long they last. A lease reserves the shard's resources in
//!    [`fleet`]. Shards of up to 2 s are normally *prefetched* instead: they reserve nothing, and wait on the agent.
//!
//! If a shard fits on no agent now, the agent on which it can start first is kept free for it. Otherwise a stream of
//! small shards would starve a large one. Work further back in the queue may use that agent only if it does not delay
//! the large shard ([`backfill`]).
//!
//! Spot checks and speculative attempts at slow shards ([`speculation`]) are not in the queue. They are assigned after
//! the retries at the head of the queue, and before the first untouched shard.
//!
//! A job leaves the queue, but keeps its leases, while it is paused, out of credits, waiting for blob quota or at its
//! concurrency limit ([`Stop`]). A job with 16,384 shards waiting for a retry starts no untouched shards.
//!
//! [`shards`] has the state of each shard, and [`history`] what follows from its ended attempts. For tasks, [`starts`]
//! limits how many start at once, and [`attempts`] has what agents report while they run. The scheduler also stores
//! the [`TrackRecords`] and the votes on tasks, but their logic is in the [`judge`](crate::judge).
//!
//! # Invariants
//!
//! * A shard has at most one accepted result at a time. If attempts compete, the first accepted result wins.
//! * The queue and the backoff timers agree with the states of the shards. A change that affects them has to go through
//!   [`Scheduler::update`], or refresh the job's queue entries itself.
//! * Only admitted, unfinished jobs have shards here. A finished job's leases remain until they are revoked.

mod attempts;
mod backfill;
mod builds;
mod claims;
mod classes;
mod conditions;
mod consent;
mod cpu_time;
mod fleet;
mod fleet_agent;
mod history;
mod leases;
mod leasing;
mod lifetimes;
mod pending_work;
mod placement;
mod preemptions;
mod queue;
mod shards;
mod shortages;
mod speculation;
mod starts;
mod terms;
mod timing;
mod untouched;

pub use attempts::{Attempts, Observed};
pub(crate) use attempts::{Interrupted, Meter};
pub(crate) use backfill::{Timetable, Withheld, WithheldAgents};
pub(crate) use claims::{Claims, Line, Person, ShardCounts, WaitingShards};
pub use classes::AgentClass;
pub(crate) use conditions::{Condition, Test};
pub use consent::{Outvoted, Refusal};
pub use fleet::Fleet;
pub use fleet_agent::FleetAgent;
pub(crate) use fleet_agent::LEASES_PER_CPU;
pub(crate) use history::{AVOID_COUNT_MAX, SavedState};
pub use history::{FailedAttempts, History};
pub use leases::{Grant, Leases};
pub(crate) use leasing::{Acceptance, LeaseEnd, LeaseFailure};
pub(crate) use pending_work::{EndedLease, FailureReport};
pub(crate) use placement::{Comparison, OUTRANKED};
pub use placement::{Cost, Dropped};
pub use preemptions::{PreemptionOrder, Preemptions};
pub(crate) use queue::{FreeCapacity, Passed, QueueEntry, QueuePosition, RequirementClass};
pub(crate) use shards::ShardPosition;
pub use shards::{JobWork, Race, Rerun, ShardState, Wait};
pub use shortages::Shortage;
pub use starts::STARTING_TIME_MAX;
pub use terms::GRACE_MIN;
pub(crate) use terms::Grace;
pub(crate) use terms::Terms;
pub use timing::{TimingProfile, TimingProfileKey};
pub use untouched::Untouched;

use crate::cluster::{Cluster, Now};
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use crate::jobs::{EndedAttempt, Job, Jobs};
use crate::judge::TrackRecords;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, Elapsed, EventIndex, JobId, ProjectId, Resources, Run, Runs, ShardIndex, ShardRequeued, UserId,
};
use pending_work::PendingWork;
use placement::Locality;
use queue::{Activity, Queue};
use serde::{Deserialize, Serialize};
use speculation::Speculation;
use timing::TimingProfiles;

/// Why a job starts no shards even if agents are free. `Starved` means that it is out of credits. The job keeps its
/// existing leases.
pub(crate) enum Stop {
    Paused,
    Starved,
    BlobQuota,
    ConcurrencyLimit,
}

impl Stop {
    pub fn of(job: &Job) -> Option<Stop> {
        if job.paused.is_some() {
            Some(Stop::Paused)
        } else if job.is_starved() {
            Some(Stop::Starved)
        } else if job.blob_quota.is_awaited {
            Some(Stop::BlobQuota)
        } else if job.concurrency_left() == Some(0) {
            Some(Stop::ConcurrencyLimit)
        } else {
            None
        }
    }
}

/// The queue, the leases and the agents' capacity.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Scheduler {
    work: CowMap<JobId, JobWork>,
    queue: Queue,
    /// The jobs that have shards in backoff, by the time at which the first backoff ends.
    backoffs: CowSet<(Elapsed, JobId)>,
    /// The jobs that have tasks in the state [`ShardState::Rerunning`].
    rerunning: CowSet<JobId>,
    /// The requests to cancel tasks that have not been carried out yet.
    cancellations: CowMap<(JobId, ShardIndex), EventIndex>,
    leases: Leases,
    /// Finished jobs that still have leases to revoke.
    finished: CowSet<JobId>,
    #[serde(rename = "workers")]
    fleet: Fleet,
    /// The agents whose leases are capped because they have run short of a resource, ordered by when that cap is
    /// lifted.
    #[serde(default)]
    shortages: CowSet<((Elapsed, JobId), AgentId)>,
    speculation: Speculation,
    locality: Locality,
    timing: TimingProfiles,
    #[serde(default, alias = "provisional")]
    track_records: TrackRecords,
    attempts: Attempts,
    #[serde(default)]
    starts: starts::Starts,
    #[serde(default)]
    preemptions: Preemptions,
    #[serde(default)]
    claims: Claims,
    /// See [`SearchesLimited`](forge_event::SearchesLimited).
    search_limit: Option<u16>,
    #[serde(skip)]
    pending_work: PendingWork,
}

impl_root!(Scheduler { work, queue, backoffs, rerunning, cancellations, leases, finished, fleet, shortages, speculation, locality, timing, track_records, attempts, starts, preemptions, claims; search_limit } except pending_work);

impl Scheduler {
    /// Returns the states of a job's shards, or `None` unless the job is admitted and unfinished.
    pub fn work(&self, id: JobId) -> Option<&JobWork> {
        self.work.get(&id)
    }

    /// Returns each admitted, unfinished job with the states of its shards, oldest job first.
    pub fn all_work(&self) -> impl Iterator<Item = (JobId, &JobWork)> {
        self.work.iter().map(|(id, work)| (*id, work))
    }

    /// Returns all live leases.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Returns the resources that an agent's leases are using. Each item is a grant (the leases from one assignment),
    /// the resources of each of its shards, and how many of those shards can be running.
    ///
    /// Short shards reserve nothing, so the oldest of them count as one CPU each, as far as the agent has unreserved
    /// CPUs.
    pub(crate) fn in_use(&self, agent: AgentId) -> impl Iterator<Item = (&Grant, Resources, u64)> {
        let record = &self.fleet[agent];
        let mut unreserved_cpus = u64::from(record.capacity.cpus.saturating_sub(record.reserved.cpus));
        let uses = self.leases.of(agent).iter().map(move |grant| {
            if grant.reserved != Resources::NONE {
                return (grant, grant.reserved, grant.active_count());
            }
            let count = grant.active_count().min(unreserved_cpus);
            unreserved_cpus -= count;
            (grant, Resources::one_cpu(0), count)
        });
        uses.filter(|(.., count)| *count > 0)
    }

    /// Returns what is known about running and interrupted task attempts.
    pub fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    pub(crate) fn attempts_mut(&mut self) -> &mut Attempts {
        &mut self.attempts
    }

    /// Returns the capacity and reservations of all agents.
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Returns the measured speed of each CPU class for each kind.
    pub fn timing_profiles(&self) -> impl Iterator<Item = (&TimingProfileKey, &TimingProfile)> {
        self.timing.iter()
    }

    /// Returns the size of the table of requirement classes, which are the distinct sets of requirements that waiting
    /// shards have. It is bounded by the largest number of such sets that have been waiting at one time.
    pub fn requirement_class_count(&self) -> u32 {
        self.queue.requirement_classes().len()
    }

    /// Returns the job at the head of the queue, whether or not any agent could run it.
    pub fn first_in_line(&self) -> Option<JobId> {
        let first_of = |class| self.queue.first(class, &FreeCapacity::UNLIMITED, &Passed::default());
        self.queue.requirement_classes().referenced().filter_map(first_of).min().map(|position| position.job)
    }

    pub(crate) fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Returns how each machine has fared in each unfinished job of tasks.
    pub fn track_records(&self) -> &TrackRecords {
        &self.track_records
    }

    pub(crate) fn track_records_mut(&mut self) -> &mut TrackRecords {
        &mut self.track_records
    }

    /// Returns the failed attempts at a job's tasks that are not final yet, because a rerun on another agent may still
    /// show that the machine was at fault.
    pub fn provisional_failures(&self, job: JobId) -> impl Iterator<Item = &Arc<EndedAttempt>> {
        let reports = self.track_records.watched_in(job).flat_map(move |agent| {
            let tasks = self.track_records.unsettled(job, agent).iter();
            tasks.filter_map(move |task| self.history(job, *task).reports.of(agent))
        });
        reports.filter(|report| report.is_vote() && report.is_failure()).map(|report| &report.ended)
    }

    pub(crate) fn cancellations(&self) -> &CowMap<(JobId, ShardIndex), EventIndex> {
        &self.cancellations
    }

    /// Returns the history of a shard, which is empty once its job has finished.
    pub fn history(&self, job: JobId, shard: ShardIndex) -> &History {
        self.work(job).map_or(&history::EMPTY, |work| work.history(shard))
    }

    /// Returns how many items a bounded search may look at, given its usual limit.
    pub fn search_limit(&self, usual: usize) -> usize {
        self.search_limit.map_or(usual, |limit| usize::from(limit).clamp(1, usual))
    }

    pub(crate) fn set_search_limit(&mut self, limit: u16) {
        self.search_limit = Some(limit);
    }

    pub(crate) fn speculation(&self) -> &Speculation {
        &self.speculation
    }

    /// Returns a job with tasks that have to be requeued because their accepted results call for another run.
    pub(crate) fn first_rerunning_job(&self) -> Option<JobId> {
        self.rerunning.first().copied()
    }

    /// Returns whether any admitted job is unfinished.
    pub fn has_jobs(&self) -> bool {
        !self.work.is_empty()
    }

    /// Returns when the next backoff ends.
    pub(crate) fn next_backoff_end(&self) -> Option<Elapsed> {
        self.backoffs.first().map(|(at, _)| *at)
    }

    /// Returns a finished job that still has leases.
    pub(crate) fn first_finished_job(&self) -> Option<JobId> {
        self.finished.first().copied()
    }

    /// Gives access to the agents' capacity, which changes independently of any job.
    pub(crate) fn fleet_mut(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    /// Returns an unfinished job that an agent may have worked on. If there is none, no unfinished job refers to the
    /// agent.
    pub(crate) fn unfinished_job_known_to(&self, agent: AgentId) -> Option<JobId> {
        let (oldest, newest) = self.fleet[agent].jobs?;
        self.work.floor(&newest).map(|(job, _)| *job).filter(|job| *job >= oldest)
    }

    /// Drops everything about an agent that is offline and holds no leases.
    pub(crate) fn forget_agent(&mut self, agent: AgentId) {
        self.set_shortage(agent, None);
        self.fleet.forget(agent);
        self.leases.forget_agent(agent);
        self.locality.forget_agent(agent);
        self.track_records.forget_agent(agent);
    }

    /// Starts tracking an admitted job.
    pub(crate) fn add_job(&mut self, id: JobId, job: &Job, owner: UserId) {
        let work = self.work.get_or_default(id);
        work.is_paused = Stop::of(job).is_some();
        work.last_attempt = 1;
        self.queue.add_job(id, job.project(), owner, job.submitted.priority);
        self.pending_work.changed_jobs.push(id);
    }

    /// Changes the states of a job's shards, and keeps the queue and the timers in step.
    ///
    /// Returns what `change` returns.
    pub(crate) fn update<T>(&mut self, id: JobId, job: &Job, change: impl FnOnce(&mut JobWork) -> T) -> T {
        let work = self.work.get_mut(&id).expect("the job is unfinished and admitted");

        let old_backoff_end = work.next_backoff_end();
        let outcome = change(work);
        let new_backoff_end = work.next_backoff_end();
        if old_backoff_end != new_backoff_end {
            if let Some(at) = old_backoff_end {
                self.backoffs.set_member((at, id), false);
            }
            if let Some(at) = new_backoff_end {
                self.backoffs.set_member((at, id), true);
            }
        }
        // List the job while it has tasks whose accepted result calls for another run.
        self.rerunning.set_member(id, work.reruns().next().is_some());

        self.refresh_queue(id, job);
        outcome
    }

    /// Brings a job's entries in the queue up to date. Call it when the job's demand has changed.
    pub(crate) fn refresh_queue(&mut self, id: JobId, job: &Job) {
        self.list_entries(id, job, Activity::Continuous);
    }

    /// Adds new work to a job through `change`, and updates the queue. The job gains no fair-share advantage from
    /// having been idle.
    fn arrive(&mut self, id: JobId, job: &Job, now: Elapsed, change: impl FnOnce(&mut JobWork)) {
        let work = self.work.get_mut(&id).expect("the job is unfinished and admitted");
        if work.untouched().shard_count() == 0 {
            work.queued_since = now;
        }
        change(work);
        self.list_entries(id, job, Activity::Arriving);
    }

    /// Replaces a job's entries in the queue with those that it has now. A paused job has none.
    fn list_entries(&mut self, id: JobId, job: &Job, activity: Activity) {
        let work = self.work.get(&id).expect("the job is unfinished and admitted");
        let describe = |(entry, first)| (entry, work.demand(job, first), work.smallest(entry));
        let entries = if work.is_paused { Vec::new() } else { work.entries().map(describe).collect() };
        self.queue.set_entries(id, &entries, activity);
        self.pending_work.changed_jobs.push(id);
    }

    /// Queues the shards of a new stage for their first attempt.
    pub(crate) fn queue_shards(&mut self, id: JobId, job: &Job, shards: &[Run], origin: EventIndex, now: Elapsed) {
        self.arrive(id, job, now, |work| shards.iter().for_each(|run| work.add(job, *run, origin)));
    }

    /// Queues `all` shards of a job's first stage, except the tasks that it has taken over from an earlier job.
    pub(crate) fn queue_first_stage(&mut self, id: JobId, job: &Job, all: Run, origin: EventIndex, now: Elapsed) {
        self.arrive(id, job, now, |work| {
            work.add(job, all, origin);
            for run in job.reused.tasks.0.iter() {
                work.finish(job, *run);
            }
        });
    }

    /// Queues shards again after an attempt by `agent`, which the event `cause` has ended.
    pub(crate) fn requeue(
        &mut self,
        job: &Job,
        e: &ShardRequeued,
        agent: AgentId,
        cause: Option<EventIndex>,
        now: Now,
    ) {
        self.update(e.job, job, |work| work.requeue(job, e, agent, now));
        // If this requeue makes the job fail later in the batch, `cause` is reported as the cause of that failure.
        self.pending_work.requeued = cause.map(|cause| (e.job, cause));
    }

    /// Queues shards whose results were recalled.
    ///
    /// A result is *recalled* when it is no longer trusted. Its shard becomes untouched again. `origin` is the event
    /// that queues the shards.
    pub(crate) fn recall(&mut self, id: JobId, job: &Job, shards: &Runs, origin: EventIndex) {
        self.update(id, job, |work| {
            for run in &shards.0 {
                // A run can span several stages, and is queued as one piece for each.
                let stages = job.stages[usize::from(job.stage_number_of(run.first))..].iter();
                for stage in stages.take_while(|stage| stage.shards.first <= run.last) {
                    let first = run.first.max(stage.shards.first);
                    let last = run.last.min(stage.shards.last);
                    work.recall(job, Run { first, last }, origin);
                }
            }
        });
    }

    /// Queues the shards whose backoff is over at `now`.
    ///
    /// Backoffs end one by one in their own order, so the state does not depend on when or how often this is called.
    pub(crate) fn end_backoffs(&mut self, jobs: &Jobs, now: Elapsed) {
        while let Some(&(at, id)) = self.backoffs.first().filter(|(at, _)| *at <= now) {
            let job = &jobs[id];
            self.update(id, job, |work| work.end_backoff(job, at));
        }
    }

    /// Notes that a task has to be cancelled, unless it has already finished.
    pub(crate) fn request_cancellation(&mut self, id: JobId, task: ShardIndex, request: EventIndex) {
        if self.work(id).is_some_and(|work| *work.state(task) != ShardState::Done) {
            self.cancellations.get_or_insert_with((id, task), || request);
        }
    }

    /// Marks shards as done: tasks whose final outcome (their *row*) has been recorded, or shards that are given up.
    pub(crate) fn finish(&mut self, id: JobId, job: &Job, shards: Run) {
        // Requests to cancel these tasks have nothing left to do.
        let requests = self.cancellations.range_from(&(id, shards.first)).map(|(key, _)| *key);
        for key in Vec::from_iter(requests.take_while(|key| *key <= (id, shards.last))) {
            self.cancellations.remove(&key);
        }
        // If the task was being rerun to test an agent's reported outcome, that agent no longer waits for a verdict.
        if let Some(agent) = self.history(id, shards.first).reports.tested_agent() {
            self.track_records.update(id, agent, |record| record.unsettled.retain(|task| *task != shards.first));
        }
        self.update(id, job, |work| work.finish(job, shards));
    }

    /// Updates the queue after a job has changed: copies the job's priority, removes the job if a reason for stopping
    /// it ([`Stop`]) applies, and puts it back once none does.
    ///
    /// Here, `is_paused` covers every such reason, and a job is *starved* if it is out of credits.
    pub(crate) fn update_job(&mut self, id: JobId, job: &Job, cluster: &Cluster) {
        let Some(work) = self.work.get(&id) else { return };
        self.queue.set_priority(id, job.submitted.priority);
        self.pending_work.changed_jobs.push(id);
        let is_paused = Stop::of(job).is_some();
        if work.is_paused == is_paused {
            return;
        }
        let now = cluster.timeline().now().elapsed;
        let was_queued = self.queue.requirement_classes_of(id).next().is_some();
        let work = self.work.get_mut(&id).expect("the job is unfinished and admitted");
        // A job that returns to the queue normally gets no fair-share credit for the time that it was away. One that
        // ran out of escrow and was topped up in the same batch was never idle, so it keeps its place.
        let activity = if work.starved_at == Some(now) { Activity::Continuous } else { Activity::Arriving };
        // This remembers the time for the test above, in case the job is about to be topped up.
        work.starved_at = if was_queued && job.is_starved() { Some(now) } else { None };
        work.is_paused = is_paused;
        if !is_paused && activity == Activity::Arriving {
            work.queued_since = now;
        }
        self.list_entries(id, job, activity);
        // Only a job that can get new leases needs its slow attempts watched for speculative execution.
        if is_paused {
            self.speculation.unwatch_job(id);
        } else {
            self.watch_stragglers(id, job, None, cluster);
        }
    }

    /// Stops giving first attempts to a project that has reached its quota of running shards, or resumes if
    /// `is_throttled` is false.
    pub(crate) fn set_throttled(&mut self, project: ProjectId, is_throttled: bool) {
        self.queue.set_throttled(project, is_throttled);
    }

    /// Charges `work`, in micro-credits, to the fair shares of a job, its owner and its project.
    pub(crate) fn charge(&mut self, id: JobId, work: u128, project_weight: u16) {
        self.queue.charge(id, work, project_weight);
    }

    /// Drops a finished job's shards. Its leases remain until they are revoked.
    pub(crate) fn remove_job(&mut self, id: JobId) {
        let Some(work) = self.work.remove(&id) else { return };
        self.queue.remove_job(id);
        self.pending_work.changed_jobs.push(id);
        self.fleet.changed.extend(self.leases.of_job(id).map(|(agent, _)| agent));
        if let Some(at) = work.next_backoff_end() {
            self.backoffs.remove(&(at, id));
        }
        self.rerunning.remove(&id);
        self.cancellations.take_of(id);
        self.speculation.unwatch_job(id);
        self.locality.forget_job(id);
        self.end_shortages_of(id);
        self.track_records.forget_job(id);
        // The job's shards need no retry any more, and its lost races end together with all of its other leases.
        self.pending_work.ended_leases.retain(|ended| ended.requeue.job != id);
        self.pending_work.lost_races.retain(|lost| lost.lease.job != id);
        // This cancels the next scheduled reservation of credits for the job's running tasks.
        self.attempts.mark_meter_read(id, Default::default(), None);
        // The rules revoke the remaining leases of the jobs that are listed in `finished`.
        self.finished.set_member(id, self.leases.of_job(id).next().is_some());
    }
}

//! The scheduler: which shards are waiting, who holds which lease, and who is served next.
//!
//! [`fair_share`] orders projects, people and jobs, [`workers`] ranks agents, [`placement`] picks the agent for a shard,
//! [`leasing`] grants and ends leases, [`terms`] says how long they last, and [`speculation`] tracks duplicate attempts
//! at stragglers. [`classes`] and [`consent`] decide which agents can and may run a shard.
//! [`tasks`], [`batches`] and [`attempts`] have what is specific to jobs with tasks.

mod attempts;
mod batches;
mod classes;
mod conditions;
mod consent;
mod core_time;
mod fair_share;
mod leases;
mod leasing;
mod placement;
mod retry;
mod speculation;
mod tasks;
mod terms;
mod timing;
mod worker;
mod workers;

pub use attempts::{Attempts, Observed};
pub(crate) use attempts::{Interrupted, Meter};
pub use classes::AgentClass;
pub(crate) use conditions::{Condition, Test};
pub use consent::Refusal;
pub use leases::{Grant, Leases};
pub(crate) use leasing::{Acceptance, LeaseEnd};
pub use retry::Retry;
pub(crate) use retry::{AVOID_COUNT_MAX, is_excused};
pub(crate) use tasks::{Rerun, SavedState, TaskHistory};
pub use terms::GRACE_MIN;
pub(crate) use terms::Terms;
pub use timing::{TimingProfile, TimingProfileKey};
pub use worker::Worker;
pub use workers::Workers;

use crate::collections::{CowMap, Interner, ShardSet};
use crate::demand::{Demand, Sharing};
use crate::digest::impl_root;
use crate::jobs::Job;
use alloc::borrow::Cow;
use alloc::vec::Vec;
use fair_share::{FairShare, Owner, Queue};
use forge_event::*;
use placement::Locality;
use retry::{AVOID_TIME, remember};
use serde::{Deserialize, Serialize};
use speculation::Speculation;
use tasks::Tasks;
use timing::TimingProfiles;

/// Backoff after the first failed attempt. It doubles with each further one.
const BACKOFF_MS: u64 = 250;
const BACKOFF_MS_MAX: u64 = 30_000;

/// Consecutive shards that are waiting for their first attempt.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct UnassignedRun {
    pub next: ShardIndex,
    pub last: ShardIndex,
    /// The event that queued the shards.
    pub origin: EventIndex,
}

impl UnassignedRun {
    pub(crate) fn count(&self) -> u64 {
        Run { first: self.next, last: self.last }.count()
    }
}

/// The remaining work of an open, admitted job.
///
/// A job of 10⁸ shards has to stay small, so only retries are listed individually.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct JobWork {
    pub project: ProjectId,
    owner: Owner,
    /// The number of the demand of the job's next shard. Jobs with the same shape compete for the same agents.
    pub shape: u32,
    pub priority: u8,
    /// Whether the job gets no new leases, because it is paused, starved of credits or at its limit of concurrency.
    pub is_paused: bool,
    /// Whether so many of its tasks are requeued that no new ones start.
    pub(crate) is_backlogged: bool,
    pub unassigned: Vec<UnassignedRun>,
    /// The highest attempt number of any shard.
    pub last_attempt: AttemptNumber,
    retries: CowMap<ShardIndex, Retry>,
    /// Attempts that do not count as failures of the shard: the agent was lost, did not sign, or ran out of disk.
    excused: CowMap<ShardIndex, AttemptNumber>,
    /// What the shards of a built-in kind reserve if its estimate was too low for them. Their spot checks need it too.
    raised: CowMap<ShardIndex, Resources>,
    /// The unfinished tasks whose program has already run.
    histories: CowMap<ShardIndex, TaskHistory>,
    /// The first and the last task of each lease that has several.
    batches: CowMap<ShardIndex, ShardIndex>,
    accepted: ShardSet,
}

impl JobWork {
    pub fn is_accepted(&self, shard: ShardIndex) -> bool {
        self.accepted.contains(shard)
    }

    pub fn retry(&self, shard: ShardIndex) -> Option<&Retry> {
        self.retries.get(&shard)
    }

    /// Returns what the next attempt at a shard demands of its agent.
    pub fn demand<'j>(&self, job: &'j Job, shard: ShardIndex) -> Cow<'j, Demand> {
        let mut demand = job.demand(shard);
        if let Some(raised) = self.raised.get(&shard) {
            let required = &mut demand.to_mut().required;
            required.mem_bytes_min = raised.memory_bytes;
            required.scratch_bytes_min = raised.scratch_bytes;
        }
        if self.retry(shard).is_some_and(Retry::is_suspect) {
            demand.to_mut().sharing = Sharing::Exclusive;
        }
        if let Some(bytes) = self.task_history(shard).memory_bytes {
            demand.to_mut().required.mem_bytes_min = bytes;
        }
        demand
    }

    /// Returns whether a shard reserves more than its kind's estimate.
    pub(crate) fn is_raised(&self, shard: ShardIndex) -> bool {
        self.raised.contains(&shard)
    }

    /// Returns the next shard that is waiting for an agent.
    pub fn next_shard(&self) -> Option<ShardIndex> {
        self.pending_retries().next().map(|(shard, _)| shard).or(self.unassigned.first().map(|run| run.next))
    }

    /// Returns the number of requeued shards that have no result yet.
    pub fn retry_count(&self) -> u64 {
        self.retries.len()
    }

    /// Returns the requeued shards that are waiting for an agent, in ascending order.
    pub fn pending_retries(&self) -> impl Iterator<Item = (ShardIndex, &Retry)> {
        self.retries.iter().filter(|(_, retry)| retry.pending).map(|(shard, retry)| (*shard, retry))
    }

    pub(crate) fn excused_count(&self, shard: ShardIndex) -> AttemptNumber {
        self.excused.get(&shard).copied().unwrap_or(0)
    }

    pub(crate) fn accepted(&self) -> &ShardSet {
        &self.accepted
    }

    fn queue(&self) -> Queue {
        (self.shape, self.project, self.owner)
    }
}

/// Queues, leases and the agents' capacity.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Scheduler {
    work: CowMap<JobId, JobWork>,
    /// The distinct demands of the jobs in `work`.
    shapes: Interner<Demand>,
    fair_share: FairShare,
    /// The pending retries of jobs that are not paused, by the time at which they are ready.
    backoff: CowMap<(Timestamp, JobId, ShardIndex), ()>,
    leases: Leases,
    /// Finished jobs that still have leases to revoke.
    finished: CowMap<JobId, ()>,
    workers: Workers,
    speculation: Speculation,
    locality: Locality,
    timing: TimingProfiles,
    tasks: Tasks,
    attempts: Attempts,
}

impl_root!(Scheduler { work, fair_share, backoff, leases, finished, workers, speculation, locality, timing, tasks, attempts; shapes });

impl Scheduler {
    /// Returns the work of an open, admitted job.
    pub fn work(&self, id: JobId) -> Option<&JobWork> {
        self.work.get(&id)
    }

    /// Returns the work of all open, admitted jobs, oldest first.
    pub fn all_work(&self) -> impl Iterator<Item = (JobId, &JobWork)> {
        self.work.iter().map(|(id, work)| (*id, work))
    }

    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    pub fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    pub(crate) fn attempts_mut(&mut self) -> &mut Attempts {
        &mut self.attempts
    }

    pub fn workers(&self) -> &Workers {
        &self.workers
    }

    pub fn timing_profiles(&self) -> impl Iterator<Item = (&TimingProfileKey, &TimingProfile)> {
        self.timing.iter()
    }

    /// Returns the size of the table of shapes, which is bounded by the number of jobs open at one time.
    pub fn shape_count(&self) -> u32 {
        self.shapes.len()
    }

    pub(crate) fn fair_share(&self) -> &FairShare {
        &self.fair_share
    }

    pub(crate) fn speculation(&self) -> &Speculation {
        &self.speculation
    }

    /// Returns the retries whose backoff is over, longest waiting first.
    pub(crate) fn ready_retries(&self, at: Timestamp) -> impl Iterator<Item = (Timestamp, JobId, ShardIndex)> {
        self.backoff.keys().copied().take_while(move |(ready_at, ..)| *ready_at <= at)
    }

    /// Returns the next time after `at` at which a retry becomes ready or stops avoiding agents.
    pub(crate) fn next_retry_time(&self, at: Timestamp) -> Option<Timestamp> {
        let after = |at: Timestamp| {
            self.backoff.range_from(&(at.after(DurationMs(1)), JobId(0), 0)).next().map(|(key, ())| key.0)
        };
        let unavoided = after(Timestamp(at.0.saturating_sub(AVOID_TIME.0))).map(|ready_at| ready_at.after(AVOID_TIME));
        after(at).into_iter().chain(unavoided).min()
    }

    /// Returns a finished job that still has leases.
    pub(crate) fn first_finished_job(&self) -> Option<JobId> {
        self.finished.first_key().copied()
    }

    /// Gives access to the agents' capacity, which changes independently of any job.
    pub(crate) fn workers_mut(&mut self) -> &mut Workers {
        &mut self.workers
    }

    /// Returns an open job that an agent may have worked on. If there is none, no open job refers to the agent.
    pub(crate) fn open_job_known_to(&self, agent: AgentId) -> Option<JobId> {
        let (oldest, newest) = self.workers[agent].jobs?;
        self.work.floor(&newest).map(|(job, _)| *job).filter(|job| *job >= oldest)
    }

    /// Drops everything about an agent that is offline and holds no leases.
    pub(crate) fn forget_agent(&mut self, agent: AgentId) {
        self.workers.forget(agent);
        self.leases.forget_agent(agent);
        self.locality.forget_agent(agent);
    }

    /// Starts tracking an admitted job.
    pub(crate) fn add_job(&mut self, id: JobId, job: &Job, owner: &str) {
        let work = JobWork {
            owner: Owner::named(owner),
            project: job.project(),
            shape: self.shapes.acquire(job.demand(0).into_owned()),
            priority: job.submitted.priority,
            is_paused: job.paused.is_some(),
            last_attempt: 1,
            ..JobWork::default()
        };
        self.work.insert(id, work);
    }

    /// Queues shards for a first attempt: those of a new stage, or those whose results were recalled.
    pub(crate) fn queue_shards(&mut self, id: JobId, job: &Job, shards: &[Run], origin: EventIndex) {
        // Each run stays within one stage, so that its shards have the same demand.
        let runs = shards.iter().flat_map(|run| {
            let stages = job.stages[usize::from(job.stage_number_of(run.first))..].iter();
            stages.take_while(|stage| stage.shards.first <= run.last).map(move |stage| UnassignedRun {
                next: run.first.max(stage.shards.first),
                last: run.last.min(stage.shards.last),
                origin,
            })
        });
        self.work_mut(id).unassigned.extend(runs);
        self.reshape(id, job);
        self.enqueue(id);
    }

    /// Moves a job to the queue for the demand of its next unassigned shard, if it is in another.
    pub(crate) fn reshape(&mut self, id: JobId, job: &Job) {
        let work = self.work.get_mut(&id).expect("the job is open and admitted");
        let next = work.unassigned.first().map(|run| job.demand(run.next));
        let Some(demand) = next.filter(|demand| self.shapes[work.shape] != **demand) else { return };
        self.fair_share.remove(work.queue(), id);
        self.shapes.release(work.shape);
        work.shape = self.shapes.acquire(demand.into_owned());
        self.enqueue(id);
    }

    /// Queues shards whose results were recalled. Their attempts are counted afresh.
    pub(crate) fn restart(&mut self, id: JobId, job: &Job, shards: &Runs, origin: EventIndex) {
        self.unaccept(id, shards);
        self.work_mut(id).excused.retain(|shard, _| !shards.contains(*shard));
        self.work_mut(id).raised.retain(|shard, _| !shards.contains(*shard));
        self.speculation.forget_shards(id, shards);
        self.queue_shards(id, job, &shards.0, origin);
    }

    /// Sets what further attempts at a shard reserve.
    pub(crate) fn raise(&mut self, id: JobId, shard: ShardIndex, resources: Resources) {
        self.work_mut(id).raised.insert(shard, resources);
    }

    /// Withdraws the acceptance of results.
    pub(crate) fn unaccept(&mut self, id: JobId, shards: &Runs) {
        assert!(self.work_mut(id).accepted.remove_all(shards) == shards.count(), "the shards must have been accepted");
    }

    fn enqueue(&mut self, id: JobId) {
        if let Some(work) =
            self.work.get(&id).filter(|work| !work.is_paused && !work.is_backlogged && !work.unassigned.is_empty())
        {
            self.fair_share.add(work.queue(), id, work.priority, self.shapes.len());
        }
    }

    /// Schedules a retry of shards whose attempt by `agent` ended without a result.
    pub(crate) fn requeue(&mut self, e: &ShardRequeued, agent: AgentId, now: crate::cluster::Now) {
        let work = self.work.get_mut(&e.job).expect("only shards of open jobs are requeued");
        let failure_count = e.attempt.saturating_sub(work.task_history(e.shards.0[0].first).stop_count);
        let wait_ms = match e.reason {
            // The shard is not at fault, so another agent may start at once.
            RequeueReason::Revoked
            | RequeueReason::Voided
            | RequeueReason::OutOfMemory
            | RequeueReason::Underestimated => 0,
            reason if reason.is_planned_stop() => 0,
            _ => (BACKOFF_MS << failure_count.saturating_sub(1).min(16)).min(BACKOFF_MS_MAX),
        };
        let ready_at = now.at.after(DurationMs(wait_ms));
        for shard in e.shards.iter() {
            if is_excused(e.reason) {
                *work.excused.get_or_default(shard) += 1;
            }
            if e.reason == RequeueReason::Moved {
                work.histories.get_or_default(shard).move_count += 1;
            }
            let retry = work.retries.get_or_default(shard);
            match e.reason {
                // A lost agent may have the shard again when it returns.
                RequeueReason::Revoked => remember(&mut retry.lost, (agent, e.attempt)),
                RequeueReason::OutOfMemory | RequeueReason::Underestimated | RequeueReason::HandedBack => {}
                reason if reason.is_planned_stop() => work.histories.get_or_default(shard).stop_count += 1,
                _ => remember(&mut retry.avoid, agent),
            }
            if e.reason == RequeueReason::Crashed {
                remember(&mut retry.crashed, agent);
            }
            retry.overruns += u32::from(e.reason == RequeueReason::Expired);
            retry.full_disk_count += AttemptNumber::from(e.reason == RequeueReason::DiskFull);
            retry.attempt = self.speculation.last_attempt(e.job, shard, e.attempt);
            retry.ready_at = ready_at;
            retry.origin = now.index;
            retry.pending = true;
            self.backoff.set_member((ready_at, e.job, shard), !work.is_paused);
        }
    }

    /// Records that a lease that was revoked as lost had in fact ended in a crash of its agent.
    pub(crate) fn record_late_crash(&mut self, agent: AgentId, lease: LeaseId) {
        let retry = self.work_mut(lease.job).retries.get_mut(&lease.shard).expect("the retry lists the lease as lost");
        retry.lost.retain(|lost| *lost != (agent, lease.attempt));
        remember(&mut retry.crashed, agent);
    }

    /// Marks requeued shards as done without a result, and reports the events that requeued them.
    pub(crate) fn skip(&mut self, job: JobId, shards: &Runs, mut because: impl FnMut(EventIndex)) {
        let work = self.work.get_mut(&job).expect("only shards of open jobs are skipped");
        for shard in shards.iter() {
            let retry = work.retries.remove(&shard).expect("a skipped shard has just been requeued");
            self.backoff.remove(&(retry.ready_at, job, shard));
            self.speculation.forget_shard(job, shard);
            because(retry.origin);
        }
        work.accepted.insert_all(shards);
    }

    /// Adopts a job's priority and whether it is paused or starved. Such a job keeps its leases and gets no new ones.
    pub(crate) fn update_job(&mut self, id: JobId, job: &Job, cluster: &crate::cluster::Cluster) {
        let Some(work) = self.work.get_mut(&id) else { return };
        let is_paused = job.paused.is_some() || job.is_starved || job.concurrency_room() == Some(0);
        work.priority = job.submitted.priority;
        if core::mem::replace(&mut work.is_paused, is_paused) == is_paused {
            return;
        }
        for (shard, retry) in work.pending_retries() {
            self.backoff.set_member((retry.ready_at, id, shard), !is_paused);
        }
        if is_paused {
            self.fair_share.remove(work.queue(), id);
            self.speculation.unwatch_job(id);
        } else {
            self.enqueue(id);
            self.watch_stragglers(id, job, None, cluster);
        }
    }

    /// Stops or resumes giving new shards to a project, for its quota of running shards.
    pub(crate) fn set_throttled(&mut self, project: ProjectId, is_throttled: bool) {
        self.fair_share.set_throttled(project, is_throttled, self.shapes.len());
    }

    /// Charges `work`, in micro-credits, to the fair shares of a job, its owner and its project.
    pub(crate) fn charge(&mut self, id: JobId, work: u128, project_weight: u16) {
        let job = self.work.get(&id).expect("only shards of open jobs are assigned");
        self.fair_share.charge(job.queue(), (id, job.priority), project_weight, work, self.shapes.len());
    }

    /// Drops a finished job's queues. Its leases remain until they are revoked.
    pub(crate) fn remove_job(&mut self, id: JobId) {
        let Some(work) = self.work.remove(&id) else { return };
        self.shapes.release(work.shape);
        self.fair_share.forget(work.queue(), id);
        self.speculation.forget_job(id);
        self.locality.forget_job(id);
        self.tasks.forget_job(id);
        self.attempts.read_meter(id, Default::default(), None);
        for (shard, retry) in work.pending_retries() {
            self.backoff.remove(&(retry.ready_at, id, shard));
        }
        self.finished.set_member(id, self.leases.of_job(id).next().is_some());
    }

    fn work_mut(&mut self, id: JobId) -> &mut JobWork {
        self.work.get_mut(&id).expect("the job is open and admitted")
    }
}

//! Running totals of what each person holds and waits for, from which fair shares are computed.
//!
//! One submission can change everyone's share, so the shares themselves are not stored. Adding up all jobs and leases
//! for each decision would make a queue of n jobs cost n² instead. So each job and each connected agent has an entry
//! here, with what it adds to the totals. When one of them changes, its old entry is subtracted and its new one added.
//!
//! For example, Ada has 5,000 waiting jobs whose tasks need 2 CPUs, and Bob has 5,000 that need 1. Those form two
//! *lines*, and computing the shares reads only the two lines' totals.
//!
//! # Invariants
//!
//! * The totals exist only while preemption is on, so other clusters pay nothing for them.
//! * After every event, they equal what [`Scheduler::count_claims`] returns.

use super::{JobWork, Scheduler};
use crate::collections::{CowMap, CowSet};
use crate::demand::{Demand, Sharing};
use crate::digest::impl_root;
use crate::jobs::{Job, Jobs};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;
use core::ops::{AddAssign, SubAssign};
use forge_event::{AgentId, Elapsed, JobId, ProjectId, Resources, UserId};
use serde::{Deserialize, Serialize};

/// Someone who has jobs in a project.
pub(crate) type Person = (ProjectId, UserId);

/// One person's waiting jobs whose next shards have the same demand.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub(crate) struct Line {
    pub person: Person,
    pub demand: Arc<Demand>,
}

/// Numbers of waiting shards, as far as their jobs' limits on concurrency let them start.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub(crate) struct ShardCounts {
    pub retries: u64,
    pub untouched: u64,
}

/// The waiting shards of one job. All are assumed to need the same as the next one.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct WaitingShards {
    pub line: Line,
    pub counts: ShardCounts,
    /// When the job's untouched shards began to wait or, if it has none, its oldest retry.
    pub since: Elapsed,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
struct JobClaim {
    person: Person,
    has_long_tasks: bool,
    waiting: Option<WaitingShards>,
}

/// The size of some running shards, and their owner. The leases of a finished job are about to be revoked, and have
/// no owner.
type Holding = (Option<Person>, Resources);

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
struct AgentClaim {
    capacity: Resources,
    shard_counts: Vec<(Holding, u64)>,
}

/// A sum of resources that cannot saturate, so that a term can be taken out again.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct ResourceSum {
    cpus: u128,
    memory_bytes: u128,
    gpu_permille: u128,
    disk_bytes: u128,
}

/// Whether an entry is added to the totals, or taken out of them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Add,
    Remove,
}

impl Change {
    fn apply<T: AddAssign + SubAssign>(self, total: &mut T, term: T) {
        match self {
            Change::Add => *total += term,
            Change::Remove => *total -= term,
        }
    }
}

/// Changes the total under `key`, and removes it if it becomes zero.
fn update<K: Ord + Clone, V: Clone + Default + PartialEq>(
    totals: &mut CowMap<K, V>,
    key: K,
    change: impl FnOnce(&mut V),
) {
    let total = totals.get_or_default(key.clone());
    change(total);
    if *total == V::default() {
        totals.remove(&key);
    }
}

/// The totals of the running and the waiting shards of everyone with unfinished jobs.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Claims {
    jobs: CowMap<JobId, JobClaim>,
    agents: CowMap<AgentId, AgentClaim>,
    job_counts: CowMap<Person, u64>,
    lines: CowMap<Line, ShardCounts>,
    /// The jobs of each line, by the time since which they have waited.
    waits: CowSet<(Line, Elapsed, JobId)>,
    running_counts: CowMap<Holding, u64>,
    /// The number of jobs with long tasks.
    long_job_count: u64,
    capacity: ResourceSum,
}

impl_root!(Claims { jobs, agents, job_counts, lines, waits, running_counts; long_job_count, capacity });

impl Claims {
    /// Returns whether one person could keep more than a fair share of the cluster for a long time. That is possible if
    /// several people have unfinished jobs, and at least one of those jobs has long tasks.
    pub fn is_contested(&self) -> bool {
        self.job_counts.len() > 1 && self.long_job_count > 0
    }

    /// Returns the resources of all connected agents.
    pub fn capacity(&self) -> Resources {
        let ResourceSum { cpus, memory_bytes, gpu_permille, disk_bytes } = self.capacity;
        Resources {
            cpus: cpus.try_into().unwrap_or(u32::MAX),
            memory_bytes: memory_bytes.try_into().unwrap_or(u64::MAX),
            gpu_permille: gpu_permille.try_into().unwrap_or(u32::MAX),
            disk_bytes: disk_bytes.try_into().unwrap_or(u64::MAX),
        }
    }

    /// Returns how many shards of each owner and size are running on connected agents.
    pub fn running(&self) -> impl Iterator<Item = (Option<Person>, Resources, u64)> {
        self.running_counts.iter().map(|(&(owner, size), &count)| (owner, size, count))
    }

    pub fn lines(&self) -> impl Iterator<Item = (&Line, ShardCounts)> {
        self.lines.iter().map(|(line, counts)| (line, *counts))
    }

    pub fn waiting(&self, job: JobId) -> Option<&WaitingShards> {
        self.jobs.get(&job)?.waiting.as_ref()
    }

    /// Returns the jobs of a line that began to wait before `time`, starting with the latest.
    pub fn waiting_before<'a>(&'a self, line: &'a Line, time: Elapsed) -> impl Iterator<Item = JobId> {
        let earlier = self.waits.before(&(line.clone(), time, JobId(0)));
        earlier.take_while(move |(other, ..)| other == line).map(|(.., job)| *job)
    }

    /// Returns the first time from `time` on at which a job of a line began to wait.
    pub fn first_wait_from(&self, line: &Line, time: Elapsed) -> Option<Elapsed> {
        let (other, since, _) = self.waits.range_from(&(line.clone(), time, JobId(0))).next()?;
        if other == line { Some(*since) } else { None }
    }

    fn set_job(&mut self, id: JobId, new: Option<JobClaim>) {
        if self.jobs.get(&id) == new.as_ref() {
            return;
        }
        if let Some(old) = self.jobs.remove(&id) {
            self.count_job(id, &old, Change::Remove);
        }
        if let Some(new) = new {
            self.count_job(id, &new, Change::Add);
            self.jobs.insert(id, new);
        }
    }

    fn count_job(&mut self, id: JobId, claim: &JobClaim, change: Change) {
        update(&mut self.job_counts, claim.person, |count| change.apply(count, 1));
        change.apply(&mut self.long_job_count, claim.has_long_tasks.into());
        let Some(WaitingShards { line, counts, since }) = &claim.waiting else { return };
        update(&mut self.lines, line.clone(), |total| {
            change.apply(&mut total.retries, counts.retries);
            change.apply(&mut total.untouched, counts.untouched);
        });
        self.waits.set_member((line.clone(), *since, id), change == Change::Add);
    }

    fn set_agent(&mut self, id: AgentId, new: Option<AgentClaim>) {
        if self.agents.get(&id) == new.as_ref() {
            return;
        }
        if let Some(old) = self.agents.remove(&id) {
            self.count_agent(&old, Change::Remove);
        }
        if let Some(new) = new {
            self.count_agent(&new, Change::Add);
            self.agents.insert(id, new);
        }
    }

    fn count_agent(&mut self, claim: &AgentClaim, change: Change) {
        change.apply(&mut self.capacity.cpus, claim.capacity.cpus.into());
        change.apply(&mut self.capacity.memory_bytes, claim.capacity.memory_bytes.into());
        change.apply(&mut self.capacity.gpu_permille, claim.capacity.gpu_permille.into());
        change.apply(&mut self.capacity.disk_bytes, claim.capacity.disk_bytes.into());
        for &(holding, count) in &claim.shard_counts {
            update(&mut self.running_counts, holding, |total| change.apply(total, count));
        }
    }
}

impl Scheduler {
    /// Returns the totals, which are empty while preemption is off.
    pub(crate) fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Adds up the totals from all jobs and agents.
    pub(crate) fn count_claims(&self, jobs: &Jobs) -> Claims {
        let mut claims = Claims::default();
        for (id, _) in self.all_work() {
            claims.set_job(id, self.claim_of_job(id, jobs));
        }
        for id in self.fleet.ids() {
            claims.set_agent(id, self.claim_of_agent(id));
        }
        claims
    }

    /// Starts or stops keeping the totals, according to the setting for preemption.
    pub(crate) fn reset_claims(&mut self, jobs: &Jobs) {
        self.claims = if self.preemptions.after.is_some() { self.count_claims(jobs) } else { Claims::default() };
    }

    /// Returns whether the running totals for fair shares are what adding up all jobs and agents gives.
    pub fn has_current_claims(&self, jobs: &Jobs) -> bool {
        let mut recounted = self.clone();
        recounted.reset_claims(jobs);
        recounted.claims.root() == self.claims.clone().root()
    }

    /// Brings the totals up to date with the jobs and the agents that have changed since the last call.
    pub(crate) fn refresh_claims(&mut self, jobs: &Jobs) {
        if self.preemptions.after.is_none() {
            self.pending_work.changed_jobs.clear();
            self.fleet.changed.clear();
            return;
        }
        for id in mem::take(&mut self.pending_work.changed_jobs) {
            let claim = self.claim_of_job(id, jobs);
            self.claims.set_job(id, claim);
        }
        for id in mem::take(&mut self.fleet.changed) {
            let claim = self.claim_of_agent(id);
            self.claims.set_agent(id, claim);
        }
    }

    fn claim_of_job(&self, id: JobId, jobs: &Jobs) -> Option<JobClaim> {
        let work = self.work(id)?;
        let job = &jobs[id];
        let person = self.queue.person_of(id)?;
        let is_long = job.stages.iter().any(|stage| stage.demand.sharing != Sharing::Prefetched);
        Some(JobClaim {
            person,
            has_long_tasks: job.has_tasks() && is_long,
            waiting: waiting_shards(job, work, person),
        })
    }

    fn claim_of_agent(&self, id: AgentId) -> Option<AgentClaim> {
        let agent = self.fleet.get(id).filter(|agent| agent.is_connected)?;
        let uses = self.in_use(id).map(|(grant, size, count)| ((self.queue.person_of(grant.job), size), count));
        Some(AgentClaim { capacity: agent.capacity, shard_counts: uses.collect() })
    }
}

/// Returns a job's shards that could start if agents had free capacity, unless there are none.
fn waiting_shards(job: &Job, work: &JobWork, person: Person) -> Option<WaitingShards> {
    let next = work.next_shard().filter(|_| !work.is_paused)?;
    let count_max = job.concurrency_left().unwrap_or(u64::MAX);
    let retries = work.requeued_count().min(count_max);
    let counts = ShardCounts { retries, untouched: work.untouched().shard_count().min(count_max - retries) };
    if counts == ShardCounts::default() {
        return None;
    }
    let since = match work.wait(next) {
        Some(retry) if work.untouched().shard_count() == 0 => retry.ready_at.max(work.queued_since),
        _ => work.queued_since,
    };
    let line = Line { person, demand: Arc::new(work.demand(job, next).into_owned()) };
    Some(WaitingShards { line, counts, since })
}

//! Hierarchical start-time fair queueing (Goyal, Vin and Cheng 1996): between projects, between the people in a project,
//! and between one person's jobs.
//!
//! Virtual time advances by the work received divided by the weight, and the lowest virtual time is served next. People
//! weigh the same, and a job's weight is 2 to the power of its priority. Each shape of requirements has its own order.

use crate::collections::CowMap;
use crate::digest::impl_root;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// The virtual time of one unit of work at weight 1.
const STRIDE: u128 = 1 << 32;

/// A shape, a project and a person.
pub(crate) type Queue = (u32, ProjectId, Owner);

/// The members `M` of each queue `Q`, by virtual time.
type Order<Q, M> = CowMap<(Q, (u128, M)), ()>;

/// Stands for the name of a job's [owner](crate::tenants::Tenants::owner).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub(crate) struct Owner(u64);

impl Owner {
    pub fn named(name: &str) -> Owner {
        Owner(u64::from_le_bytes(Digest::of(name.as_bytes()).0.as_chunks().0[0]))
    }
}

/// The members `M` that share what each group `G` receives. A member can be waiting for several shapes at once.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
struct Level<G: Ord + Copy, M: Ord + Copy> {
    waiting: Order<(u32, G), M>,
    times: CowMap<(G, M), u128>,
    /// The highest virtual time at which one of each group's members was served.
    clocks: CowMap<G, u128>,
}

type Projects = Level<(), ProjectId>;
type Owners = Level<ProjectId, Owner>;

impl_root!(Projects { waiting, times, clocks });
impl_root!(Owners { waiting, times, clocks });

impl<G: Ord + Copy, M: Ord + Copy + Default> Level<G, M> {
    fn waiting(&self, shape: u32, group: G) -> impl Iterator<Item = (u128, M)> {
        self.waiting.of((shape, group)).map(|(member, ())| *member)
    }

    fn time(&self, group: G, member: M) -> u128 {
        self.times.get(&(group, member)).copied().unwrap_or(0)
    }

    fn set_waiting(&mut self, shape: u32, group: G, member: M, is_waiting: bool) {
        self.waiting.set_member(((shape, group), (self.time(group, member), member)), is_waiting);
    }

    /// Newcomers start level with those already waiting; with a stale virtual time they would lock them out.
    fn catch_up(&mut self, shape: u32, group: G, member: M, shape_count: u32) {
        let floor = self.waiting(shape, group).next().map(|(time, _)| time).or(self.clocks.get(&group).copied());
        self.advance(group, member, floor.unwrap_or(0), shape_count);
    }

    fn charge(&mut self, group: G, member: M, elapsed: u128, shape_count: u32) {
        let before = self.time(group, member);
        let clock = self.clocks.get_or_default(group);
        *clock = before.max(*clock);
        self.advance(group, member, before + elapsed, shape_count);
    }

    fn advance(&mut self, group: G, member: M, to: u128, shape_count: u32) {
        let from = self.time(group, member);
        if from < to {
            (0..shape_count).for_each(|shape| {
                self.waiting.rekey(&((shape, group), (from, member)), ((shape, group), (to, member)))
            });
            self.times.insert((group, member), to);
        }
    }
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct FairShare {
    projects: Projects,
    /// Projects at their quota of running shards. They do not count as waiting, so no search has to skip them.
    throttled: CowMap<ProjectId, ()>,
    owners: Owners,
    /// Jobs with unassigned shards, by queue and virtual time.
    jobs: Order<Queue, JobId>,
    job_times: CowMap<JobId, u128>,
    /// The highest virtual time at which one of each person's jobs was served.
    job_clocks: CowMap<(ProjectId, Owner), u128>,
}

impl_root!(FairShare { projects, throttled, owners, jobs, job_times, job_clocks });

impl FairShare {
    /// Returns the project that is served next for a shape, with its virtual time.
    pub fn next_project(&self, shape: u32) -> Option<(u128, ProjectId)> {
        self.projects.waiting(shape, ()).next()
    }

    /// Returns a project's jobs of one shape, starting with the next to be served. Each has its owner's virtual time and its own.
    pub fn jobs(&self, (shape, project): (u32, ProjectId)) -> impl Iterator<Item = ([u128; 2], JobId)> {
        self.owners.waiting(shape, project).flat_map(move |(owner_time, owner)| {
            self.jobs.of((shape, project, owner)).map(move |((time, job), ())| ([owner_time, *time], *job))
        })
    }

    pub fn is_throttled(&self, project: ProjectId) -> bool {
        self.throttled.contains(&project)
    }

    /// Queues a job, level with those already waiting.
    pub(super) fn add(&mut self, queue @ (shape, project, owner): Queue, job: JobId, priority: u8, shape_count: u32) {
        if self.owners.waiting(shape, project).next().is_none() {
            self.projects.catch_up(shape, (), project, shape_count);
        }
        self.owners.catch_up(shape, project, owner, shape_count);
        let first = self.jobs.of(queue).next().map(|((time, _), ())| time);
        let floor = first.or(self.job_clocks.get(&(project, owner))).copied().unwrap_or(0);
        let old = self.job_times.get(&job).copied();
        // Among new jobs, the higher priority goes first.
        let time = old.map_or(floor + (STRIDE >> priority), |old| old.max(floor));
        if let Some(old) = old {
            self.jobs.remove(&(queue, (old, job)));
        }
        self.job_times.insert(job, time);
        self.jobs.insert((queue, (time, job)), ());
        self.sync(queue);
    }

    /// Dequeues a job. It keeps its virtual time.
    pub(super) fn remove(&mut self, queue: Queue, job: JobId) {
        if let Some(time) = self.job_times.get(&job) {
            self.jobs.remove(&(queue, (*time, job)));
            self.sync(queue);
        }
    }

    pub(super) fn forget(&mut self, queue: Queue, job: JobId) {
        self.remove(queue, job);
        self.job_times.remove(&job);
    }

    pub(super) fn set_throttled(&mut self, project: ProjectId, is_throttled: bool, shape_count: u32) {
        if self.is_throttled(project) != is_throttled {
            self.throttled.set_member(project, is_throttled);
            (0..shape_count).for_each(|shape| self.sync_project(shape, project));
        }
    }

    fn sync(&mut self, queue @ (shape, project, owner): Queue) {
        self.owners.set_waiting(shape, project, owner, self.jobs.of(queue).next().is_some());
        self.sync_project(shape, project);
    }

    fn sync_project(&mut self, shape: u32, project: ProjectId) {
        let is_waiting = self.owners.waiting(shape, project).next().is_some() && !self.is_throttled(project);
        self.projects.set_waiting(shape, (), project, is_waiting);
    }

    pub(super) fn charge(
        &mut self,
        queue @ (_, project, owner): Queue,
        (job, priority): (JobId, u8),
        weight: u16,
        work: u128,
        shape_count: u32,
    ) {
        if let Some(time) = self.job_times.get_mut(&job) {
            let before = core::mem::replace(time, *time + ((work * STRIDE) >> priority));
            self.jobs.rekey(&(queue, (before, job)), (queue, (*time, job)));
            let clock = self.job_clocks.get_or_default((project, owner));
            *clock = before.max(*clock);
        }
        self.owners.charge(project, owner, work * STRIDE, shape_count);
        self.projects.charge((), project, work * STRIDE / u128::from(weight), shape_count);
    }
}

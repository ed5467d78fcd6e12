//! Hierarchical start-time fair queueing (Goyal, Vin and Cheng 1996): between projects, and between a project's jobs.
//!
//! Virtual time advances by the work received divided by the weight, and the lowest virtual time is served next. A job's
//! weight is 2 to the power of its priority. Each shape of requirements has its own order.

use crate::collections::CowMap;
use crate::digest::impl_root;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// The virtual time of one unit of work at weight 1.
const STRIDE: u128 = 1 << 32;

/// A shape and a project.
pub(crate) type Queue = (u32, ProjectId);

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct FairShare {
    /// Projects that have queued jobs and are not throttled, by shape and virtual time.
    projects: CowMap<(u32, (u128, ProjectId)), ()>,
    project_times: CowMap<ProjectId, u128>,
    /// The highest virtual time at which any project was served.
    clock: u128,
    /// Projects at their quota of running shards. They are kept out of `projects`, so no search has to skip them.
    throttled: CowMap<ProjectId, ()>,
    /// Jobs with unassigned shards, by queue and virtual time.
    jobs: CowMap<(Queue, (u128, JobId)), ()>,
    job_times: CowMap<JobId, u128>,
    /// The highest virtual time at which one of each project's jobs was served.
    job_clocks: CowMap<ProjectId, u128>,
}

impl_root!(FairShare { projects, project_times, throttled, jobs, job_times, job_clocks; clock });

impl FairShare {
    /// Returns the project that is served next for a shape, with its virtual time.
    pub fn next_project(&self, shape: u32) -> Option<(u128, ProjectId)> {
        self.projects.of(shape).next().map(|(next, ())| *next)
    }

    /// Returns a queue's jobs with their virtual times, in the order in which they are served.
    pub fn jobs(&self, queue: Queue) -> impl Iterator<Item = (u128, JobId)> {
        self.jobs.of(queue).map(|(job, ())| *job)
    }

    pub fn is_throttled(&self, project: ProjectId) -> bool {
        self.throttled.contains(&project)
    }

    fn project_time(&self, project: ProjectId) -> u128 {
        self.project_times.get(&project).copied().unwrap_or(0)
    }

    /// Queues a job. Newcomers start level with those already waiting; with a stale virtual time they would lock them out.
    pub(super) fn add(&mut self, queue @ (shape, project): Queue, job: JobId, priority: u8, shape_count: u32) {
        let first = self.jobs(queue).next();
        if first.is_none() {
            let floor = self.next_project(shape).map_or(self.clock, |(time, _)| time);
            self.set_project_time(project, self.project_time(project).max(floor), shape_count);
        }
        let floor = first.map(|(time, _)| time).or(self.job_clocks.get(&project).copied()).unwrap_or(0);
        let old = self.job_times.get(&job).copied();
        // Among new jobs, the higher priority goes first.
        let time = old.map_or(floor + (STRIDE >> priority), |old| old.max(floor));
        if let Some(old) = old {
            self.jobs.remove(&(queue, (old, job)));
        }
        self.job_times.insert(job, time);
        self.jobs.insert((queue, (time, job)), ());
        self.sync_project(queue);
    }

    /// Dequeues a job. It keeps its virtual time.
    pub(super) fn remove(&mut self, queue: Queue, job: JobId) {
        if let Some(time) = self.job_times.get(&job) {
            self.jobs.remove(&(queue, (*time, job)));
            self.sync_project(queue);
        }
    }

    pub(super) fn forget(&mut self, queue: Queue, job: JobId) {
        self.remove(queue, job);
        self.job_times.remove(&job);
    }

    pub(super) fn set_throttled(&mut self, project: ProjectId, is_throttled: bool, shape_count: u32) {
        if self.is_throttled(project) != is_throttled {
            self.throttled.set_member(project, is_throttled);
            (0..shape_count).for_each(|shape| self.sync_project((shape, project)));
        }
    }

    fn sync_project(&mut self, queue @ (shape, project): Queue) {
        let is_waiting = self.jobs(queue).next().is_some() && !self.is_throttled(project);
        self.projects.set_member((shape, (self.project_time(project), project)), is_waiting);
    }

    pub(super) fn charge(
        &mut self,
        queue @ (_, project): Queue,
        (job, priority): (JobId, u8),
        weight: u16,
        work: u128,
        shape_count: u32,
    ) {
        if let Some(time) = self.job_times.get_mut(&job) {
            let before = core::mem::replace(time, *time + ((work * STRIDE) >> priority));
            self.jobs.rekey(&(queue, (before, job)), (queue, (*time, job)));
            let clock = self.job_clocks.get_or_default(project);
            *clock = before.max(*clock);
        }
        let before = self.project_time(project);
        self.clock = self.clock.max(before);
        self.set_project_time(project, before + work * STRIDE / u128::from(weight), shape_count);
    }

    fn set_project_time(&mut self, project: ProjectId, to: u128, shape_count: u32) {
        let from = self.project_time(project);
        if from != to {
            (0..shape_count).for_each(|shape| self.projects.rekey(&(shape, (from, project)), (shape, (to, project))));
            self.project_times.insert(project, to);
        }
    }
}

//! Turns between the jobs of a project.

use crate::cow::CowMap;
use crate::digest::digest_of;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Start-time fair queueing, as between projects: the job that received the least work for its priority is served next.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct JobRotation {
    /// Jobs with unassigned shards, by shape, project and virtual time.
    order: CowMap<(u32, ProjectId, u128, JobId), ()>,
    /// Virtual time of open jobs: the work that each received, divided by the weight of its priority.
    times: CowMap<JobId, u128>,
    /// Virtual time of the job that each project was served for last. New jobs start there: with less, they would lock out others.
    clocks: CowMap<ProjectId, u128>,
}

impl JobRotation {
    pub(crate) fn is_empty(&self) -> bool {
        self.times.is_empty() && self.clocks.is_empty()
    }

    /// Whether the job has had a place in the order. Jobs that waited before there were turns have none.
    pub(crate) fn knows(&self, job: JobId) -> bool {
        self.times.contains(&job)
    }

    /// Adds a job with unassigned shards to the order. Among new jobs, those with the smaller `delay` come first.
    pub(crate) fn add(&mut self, shape: u32, project: ProjectId, job: JobId, delay: u128) {
        // Jobs of another shape wait for other agents, and may be far ahead.
        let first = self.next_time(shape, project).or_else(|| self.clocks.get(&project).copied()).unwrap_or(0);
        let old = self.times.get(&job).copied();
        let time = old.map_or(first + delay, |old| old.max(first));
        if let Some(old) = old.filter(|old| *old != time) {
            self.order.remove(&(shape, project, old, job));
        }
        self.times.insert(job, time);
        self.order.insert((shape, project, time, job), ());
    }

    /// Removes a job without unassigned shards from the order.
    pub(crate) fn remove(&mut self, shape: u32, project: ProjectId, job: JobId) {
        if let Some(time) = self.times.get(&job) {
            self.order.remove(&(shape, project, *time, job));
        }
    }

    pub(crate) fn forget(&mut self, job: JobId) {
        self.times.remove(&job);
    }

    /// Adds work to a job's virtual time.
    pub(crate) fn serve(&mut self, shape: u32, project: ProjectId, job: JobId, work: u128) {
        let Some(time) = self.times.get_mut(&job) else { return };
        let before = core::mem::replace(time, *time + work);
        self.order.rekey(&(shape, project, before, job), (shape, project, before + work, job));
        let clock = self.clocks.get(&project).copied().unwrap_or(0);
        if before > clock {
            self.clocks.insert(project, before);
        }
    }

    /// Virtual time of the job that is served next.
    pub(crate) fn next_time(&self, shape: u32, project: ProjectId) -> Option<u128> {
        let ((s, p, time, _), ()) = self.order.range_from(&(shape, project, 0, JobId(0))).next()?;
        Some(*time).filter(|_| (*s, *p) == (shape, project))
    }

    /// Jobs of a project and shape in the order in which they are served.
    pub(crate) fn next(&self, shape: u32, project: ProjectId) -> impl Iterator<Item = JobId> {
        let order = self.order.range_from(&(shape, project, 0, JobId(0)));
        let own = order.take_while(move |((s, p, ..), ())| (*s, *p) == (shape, project));
        own.map(|((.., job), ())| *job)
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.order.root(), self.times.root(), self.clocks.root()])
    }
}

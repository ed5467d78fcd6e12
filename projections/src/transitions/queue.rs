//! The queues of unassigned shards, and the order in which projects are served.
//!
//! Projects share the agents by start-time fair queueing: a project's virtual time grows by the work it receives divided by
//! its weight, and the project with the lowest virtual time is served next. The jobs of a project share its turns in the same way;
//! a job's weight is 2 to the power of its priority.

use crate::projects::Project;
use crate::state::World;
use forge_event::*;

/// Virtual time of one unit of work at weight 1.
const STRIDE: u128 = 1 << 32;

impl World {
    /// Queues a job that has unassigned shards, unless it is paused.
    pub(super) fn enqueue(&mut self, job: JobId) {
        if self.added.paused.contains(&job) {
            return;
        }
        let Some(work) = self.scheduler.work.get(&job).filter(|w| !w.unassigned.is_empty()) else { return };
        let (shape, project, priority) = (work.shape, work.project, work.priority);
        if !self.scheduler.has_queue(shape, project) {
            // A project that was idle starts level with those that wait. With its old virtual time, it could lock them out.
            let floor = self.scheduler.next_project(shape).map_or(self.scheduler.clock, |(time, _)| time);
            let time = self.scheduler.virtual_time(project).max(floor);
            self.scheduler.set_virtual_time(project, time);
            if !self.is_at_shard_limit(project) {
                self.scheduler.order.insert((shape, time, project), ());
            }
        }
        self.scheduler.queue.insert((shape, project, 9 - priority.min(9), job), ());
        if self.batch.rules_version >= RulesVersion(3) {
            self.added.job_rotation.add(shape, project, job, STRIDE >> priority.min(9));
        }
    }

    /// Takes a job without unassigned shards out of the queues.
    pub(super) fn dequeue(&mut self, (shape, project, priority): (u32, ProjectId, u8), job: JobId) {
        self.scheduler.dequeue(shape, project, priority, job);
        self.added.job_rotation.remove(shape, project, job);
    }

    /// Changes a project's quota or its started shards. A project at its limit is taken out of the order, so that no
    /// assignment has to pass over it.
    pub(super) fn update_project(&mut self, id: ProjectId, change: impl FnOnce(&mut Project)) {
        let project = self.projects.projects.get_mut(&id).expect("a job's project exists");
        let was_at_limit = project.shards_left() == 0;
        change(project);
        let is_at_limit = project.shards_left() == 0;
        if was_at_limit == is_at_limit {
            return;
        }
        let time = self.scheduler.virtual_time(id);
        for shape in 0..self.scheduler.shapes.len() as u32 {
            if is_at_limit {
                self.scheduler.order.remove(&(shape, time, id));
            } else if self.scheduler.has_queue(shape, id) {
                self.scheduler.order.insert((shape, time, id), ());
            }
        }
    }

    /// Adds `count` assigned shards of a job to its project's virtual time.
    pub(super) fn charge_fair_share(&mut self, job: JobId, id: ProjectId, count: u64) {
        let weight = self.projects.projects.get(&id).map_or(1, |p| p.weight.max(1));
        let charge = self.usual_charge(job);
        let charge = (charge.num / charge.den.max(1)).max(1);
        let cost = u128::from(count) * u128::from(charge) * STRIDE;
        if let Some(work) = self.scheduler.work.get(&job).filter(|_| self.batch.rules_version >= RulesVersion(3)) {
            self.added.job_rotation.serve(work.shape, id, job, cost >> work.priority.min(9));
        }
        let cost = cost / u128::from(weight);
        let time = self.scheduler.virtual_time(id);
        self.scheduler.clock = self.scheduler.clock.max(time);
        self.scheduler.set_virtual_time(id, time + cost);
    }

    /// Removes the work of a job that ended.
    pub(super) fn remove_work(&mut self, job: JobId) {
        self.remove_spot_checks(job);
        let Some(work) = self.scheduler.work.remove(&job) else { return };
        self.added.numbers.shapes.remove(work.shape);
        if !work.unassigned.is_empty() {
            self.dequeue((work.shape, work.project, work.priority), job);
        }
        self.added.job_rotation.forget(job);
        self.added.backups.forget_job(job);
        self.added.placement.forget_job(job);
        for (shard, retry) in work.retries.iter().filter(|(_, r)| r.pending) {
            self.scheduler.backoff.remove(&(retry.ready_at, job, *shard));
        }
        self.added.excused_counts.take_of(job);
        self.added.failures.tests.take_of(job);
    }
}

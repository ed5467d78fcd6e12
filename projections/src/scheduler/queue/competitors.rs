//! Compares a job with its competitors in the queue, to tell how unfair it would be to serve that job out of order.
//!
//! The queue shares the agents fairly on three levels: between projects, between the users (*owners*) in a project, and
//! between one user's jobs. On each level, the member with the lowest *virtual time* is served first. Being served
//! advances that time by the work times `STRIDE`, divided by a weight: the project's own, 1 for a user, and 2 to the
//! power of the priority for a job.

use super::{FreeCapacity, List, Passed, Progress, Queue, QueueEntry, RequirementClass, STRIDE, Search};
use forge_event::JobId;

impl Queue {
    /// Returns whether a job's next shards are first attempts rather than retries, and its project's quota of running
    /// shards lets them start.
    pub fn has_untouched_next(&self, job: JobId) -> bool {
        let member = self.jobs.get(&job).filter(|member| !self.is_throttled(member.project));
        member.and_then(|member| member.entries.first()).is_some_and(|waiting| waiting.entry == QueueEntry::Untouched)
    }

    /// Returns the two jobs that compete most directly with `job`: the first in line within its project, and the first
    /// in line among its user's jobs. Only work that has `requirement_class` and fits into `free_capacity` counts.
    pub fn first_siblings(
        &self,
        job: JobId,
        requirement_class: RequirementClass,
        free_capacity: &FreeCapacity,
    ) -> [Option<JobId>; 2] {
        let member = self.jobs.get(&job).expect("the job is admitted");
        let search = Search { requirement_class, free_capacity, passed: &Passed::default(), progress: &Progress::ALL };
        let of_project = self.first_of_project(&search, member.project);
        let of_owner = self.first_of_owner(&search, member.project, member.owner);
        [of_project, of_owner].map(|position| position.map(|position| position.job))
    }

    /// Returns the first waiting jobs of the same user and requirement class as `job`: up to `count` each of the jobs
    /// with retries, the other started jobs, and the new jobs.
    pub fn leading_siblings(&self, job: JobId, count: usize) -> impl Iterator<Item = JobId> {
        let member = self.jobs.get(&job).expect("the job is admitted");
        let lists = member.entries.first().into_iter().flat_map(|waiting| {
            let (list, ..) = member.key(JobId(0), waiting);
            Progress::ALL.map(|progress| List { progress, ..list })
        });
        let keys = lists.flat_map(move |list| {
            self.listed(list, Default::default(), const { &FreeCapacity::UNLIMITED }).take(count)
        });
        keys.map(|(_, _, job, _)| *job)
    }

    /// Returns by how much work, in micro-credits, a job is ahead of a competitor at the level at which they compete.
    ///
    /// A job is ahead if it has been served more than the competitor, and the result is 0 otherwise. `project_weight`
    /// is the weight of the project of `job`.
    pub fn lead(&self, job: JobId, competitor: JobId, project_weight: u16) -> u128 {
        let [own, other] = [job, competitor].map(|id| self.jobs.get(&id).expect("the job is admitted"));
        // Each branch undoes the scaling that `charge` applies at its level.
        let lead = if own.project != other.project {
            let time = |project| self.projects.time((), project);
            time(own.project).saturating_sub(time(other.project)) * u128::from(project_weight)
        } else if own.owner != other.owner {
            let time = |owner| self.owners.time(own.project, owner);
            time(own.owner).saturating_sub(time(other.owner))
        } else {
            own.time.saturating_sub(other.time) << own.priority
        };
        lead.div_ceil(STRIDE)
    }
}

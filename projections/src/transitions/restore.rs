//! Completes a state that was read from a snapshot.
//!
//! Some fields of jobs and projects follow from the others and are not stored: snapshots of older versions have no place for
//! them, and older logs recorded the roots without them.

use crate::adapter::Adapters;
use crate::jobs::JobState;
use crate::state::World;
use alloc::vec::Vec;
use forge_event::*;

impl World {
    /// Computes the fields that snapshots leave out. Call it once, before anything is folded.
    pub fn with_derived_fields(mut self, adapters: &dyn Adapters) -> World {
        for (id, ()) in self.jobs.effects.iter() {
            let project = self.jobs.jobs.get(id).expect("an effect's job exists").project();
            self.jobs.effects_due.insert((project, *id), ());
        }
        for ((project, id), ()) in self.jobs.waiting.iter() {
            let is_new = self.jobs.jobs.get(id).expect("a waiting job exists").hold.is_none();
            self.jobs.unpaid.insert((*project, is_new, *id), ());
        }
        for (agent, assigned) in self.added.backups.watched().collect::<Vec<_>>() {
            if let Some(grant) = self.scheduler.leases.granted(agent, assigned) {
                self.added.backups.add_runs(agent, grant);
            }
        }
        let open = self.jobs.jobs.iter().filter(|(_, job)| job.ended.is_none()).map(|(id, _)| *id);
        for id in open.collect::<Vec<JobId>>() {
            let submitted = self.job(id).submitted.clone();
            let adapter = adapters.adapter(&submitted.kind, submitted.adapter_version);
            let job = self.job_mut(id);
            job.expected_accumulator_bytes =
                adapter.map_or(0, |adapter| adapter.accumulator_bytes_expected(&submitted.spec));
            let expected = if job.state == JobState::Planning { job.expected_accumulator_bytes } else { 0 };
            let (is_unplanned, remaining) = (job.stages.is_empty(), job.shard_count - job.accepted_count);
            if let Some(project) = self.projects.projects.get_mut(&submitted.project) {
                project.open_count += 1;
                project.unplanned_count += u64::from(is_unplanned);
                project.remaining_count += remaining;
                project.expected_accumulator_bytes += expected;
            }
        }
        self
    }
}

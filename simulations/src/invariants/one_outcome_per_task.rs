//! A task ends once, and is never started again. It fails only when its own failures exceed its retries, whatever
//! happens to its batch or its agent. A job succeeds only if all of its tasks have.

use super::{Invariant, Observation, ensure};
use crate::outcomes::{End, Outcomes};
use forge_projections::jobs::JobState;

#[derive(Default)]
pub struct OneOutcomePerTask(Outcomes);

impl Invariant for OneOutcomePerTask {
    fn name(&self) -> &'static str {
        "one_outcome_per_task"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        self.0.apply(&batch.batch)?;
        self.0.apply_failed_rows(world)?;
        for (id, tasks, job) in self.0.jobs.iter().filter_map(|(id, tasks)| Some((id, tasks, world.jobs.get(*id)?))) {
            let [succeeded, expected @ ..] =
                [End::Succeeded, End::Failed, End::Cancelled].map(|end| tasks.with(end).count() as u64);
            let found = [job.task_counts().failed, job.task_counts().cancelled];
            ensure(found == expected, || {
                format!("{id} has {found:?} failed and cancelled tasks; expected {expected:?}")
            })?;
            let total = job.shard_count;
            ensure(job.state != JobState::Succeeded || succeeded == total, || {
                format!("{id} succeeded with {succeeded} of {total} tasks")
            })?;
        }
        Ok(())
    }
}

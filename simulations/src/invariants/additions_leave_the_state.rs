//! An addition is applied once, and is in the state exactly until its last task has ended. Every node keeps its record
//! on disk, but not in the record of the retired job.

use super::{Invariant, Observation, ensure};
use crate::outcomes::Outcomes;
use forge_event::{Event, JobId, Run};
use forge_hub::retired::RetiredJobs;
use forge_projections::World;
use forge_projections::jobs::Job;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct AdditionsLeaveTheState {
    outcomes: Outcomes,
    /// The tasks of each addition, for the jobs that have not been deleted.
    additions: BTreeMap<JobId, Vec<Run>>,
}

impl Invariant for AdditionsLeaveTheState {
    fn name(&self) -> &'static str {
        "additions_leave_the_state"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, world, .. } => {
                // An error is ignored here, because the invariant `one_outcome_per_task` makes the same call and
                // reports it.
                let _ = self.outcomes.apply(&batch.batch);
                let _ = self.outcomes.apply_failed_rows(world);
                self.additions.retain(|id, _| self.outcomes.jobs.contains_key(id));
                for (index, event) in batch.batch.events() {
                    let Event::TasksAdded(e) = event else { continue };
                    let additions = self.additions.entry(e.job).or_default();
                    let is_next = additions.last().is_none_or(|previous| previous.last + 1 == e.first);
                    ensure(is_next, || format!("event {index} adds task {} of {} out of turn", e.first, e.job))?;
                    additions.push(Run { first: e.first, last: e.first + e.count - 1 });
                }
                self.check_state(world)
            }
            Observation::Projection { node, retired, is_final: true, .. } => {
                self.check_disk(retired).map_err(|reason| format!("n{node}: {reason}"))
            }
            _ => Ok(()),
        }
    }
}

impl AdditionsLeaveTheState {
    fn check_state(&self, world: &World) -> Result<(), String> {
        for (id, additions) in &self.additions {
            let Some(job) = world.jobs.unfinished(*id) else { continue };
            let ends = &self.outcomes.jobs[id].ends;
            let is_unfinished = |tasks: &Run| (tasks.first..=tasks.last).any(|task| !ends.contains_key(&task));
            let expected = Vec::from_iter(additions.iter().copied().filter(is_unfinished));
            let found = additions_in(job);
            ensure(found == expected, || format!("{id} has the additions {found:?}; expected {expected:?}"))?;
        }
        Ok(())
    }

    fn check_disk(&self, retired: &RetiredJobs) -> Result<(), String> {
        for (id, additions) in &self.additions {
            let record = retired.get(*id).map_err(|error| error.to_string())?;
            ensure(record.is_none_or(|record| additions_in(&record.job).is_empty()), || {
                format!("{id} retired with additions")
            })?;
            for tasks in additions {
                let found =
                    retired.scan(|reader| reader.addition(*id, tasks.last)).map_err(|error| error.to_string())?;
                ensure(found.is_some_and(|found| found.tasks == *tasks), || {
                    format!("the addition {tasks:?} of {id} has no record")
                })?;
            }
        }
        Ok(())
    }
}

fn additions_in(job: &Job) -> Vec<Run> {
    job.stages.iter().skip(1).map(|stage| stage.shards).collect()
}

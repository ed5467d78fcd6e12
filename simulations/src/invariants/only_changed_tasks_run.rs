//! A job that reuses another takes over exactly the tasks that have succeeded there with the same command and parameters.
//! Unless the job is unnumbered, they must also have kept their numbers. A retry is the case in which nothing has changed.

use super::{Invariant, Observation, ensure};
use crate::outcomes::{End, Outcomes};
use forge_event::{Event, JobId, ShardIndex};
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct OnlyChangedTasksRun {
    outcomes: Outcomes,
    specs: BTreeMap<JobId, Value>,
    /// For each job that reuses another: that job, and each reused task with its number there.
    reused: BTreeMap<JobId, (JobId, Vec<(ShardIndex, ShardIndex)>)>,
}

impl Invariant for OnlyChangedTasksRun {
    fn name(&self) -> &'static str {
        "only_changed_tasks_run"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        // An error is ignored here, because the invariant `one_outcome_per_task` makes the same call and reports it.
        let _ = self.outcomes.apply(&batch.batch);
        for (index, event) in batch.batch.events() {
            match event {
                Event::JobSubmitted(e) => {
                    let id = JobId::from_event(index);
                    self.specs.insert(id, serde_json::from_slice(&e.spec).unwrap_or_default());
                    self.reused.extend(
                        e.after.iter().find(|after| after.reuse.is_some()).map(|after| (id, (after.job, Vec::new()))),
                    );
                }
                Event::TasksReused(e) => {
                    let pairs = e
                        .ranges
                        .iter()
                        .flat_map(|range| (range.tasks.first..=range.tasks.last).zip(range.origin.task..));
                    self.reused.entry(e.job).or_default().1.extend(pairs);
                }
                Event::StagePlanned(e) if let Some((earlier, found)) = self.reused.get(&e.job) => {
                    let new = &self.specs[&e.job];
                    let old = &self.specs[earlier];
                    // When the simulated client changes the grid, it prepends one value to an axis. The other axis has
                    // two values, so every old task's number rises by 2.
                    let shift = if new["each"] == old["each"] { 0 } else { 2 };
                    let is_alike = new["argv"] == old["argv"] && (shift == 0 || new["unnumbered"] == true);
                    let succeeded = self.outcomes.jobs[earlier].with(End::Succeeded);
                    let expected =
                        if is_alike { succeeded.map(|task| (task + shift, task)).collect() } else { Vec::new() };
                    ensure(*found == expected, || format!("{} reused {found:?}; expected {expected:?}", e.job))?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

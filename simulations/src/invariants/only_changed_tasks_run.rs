//! A job that reuses another takes over exactly the tasks that have succeeded there with the same command and parameters.
//! Unless the job is unnumbered, they must also have kept their numbers. A retry is the case in which nothing has changed.
//!
//! It takes over nothing that an agent had delivered before its results of that program were recalled.

use super::{Invariant, Observation, ensure};
use crate::outcomes::{End, Outcomes};
use forge_event::{AgentId, Event, EventIndex, JobId, ProgramId, ShardIndex};
use forge_projections::genesis::PROJECT;
use forge_projections::jobs::Job;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct OnlyChangedTasksRun {
    outcomes: Outcomes,
    specs: BTreeMap<JobId, Value>,
    programs: BTreeMap<JobId, ProgramId>,
    /// For each job that reuses another: that job, and each reused task with its number there.
    reused: BTreeMap<JobId, (JobId, Vec<(ShardIndex, ShardIndex)>)>,
    /// The agents that have lost any verdict. Whether their results are reused can depend on the planner's timing.
    suspects: BTreeSet<AgentId>,
    /// The results that have been recalled since, with the first such event.
    marked: BTreeMap<(JobId, ShardIndex), EventIndex>,
}

impl Invariant for OnlyChangedTasksRun {
    fn name(&self) -> &'static str {
        "only_changed_tasks_run"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        // An error is ignored here, because the invariant `one_outcome_per_task` makes the same call and reports it.
        let _ = self.outcomes.apply(&batch.batch);
        for (index, event) in batch.batch.events() {
            match event {
                Event::JobSubmitted(e) => {
                    let id = JobId::from_event(index);
                    if let Some(program) = world.jobs.get(id).and_then(Job::program) {
                        self.programs.insert(id, program);
                    }
                    self.specs.insert(id, serde_json::from_slice(&e.spec).unwrap_or_default());
                    self.reused.extend(
                        e.after.iter().find(|after| after.reuse.is_some()).map(|after| (id, (after.job, Vec::new()))),
                    );
                }
                Event::AgentQuarantined(e) => drop(self.suspects.insert(e.agent)),
                Event::AgentRemoved(e) => drop(self.suspects.insert(e.agent)),
                Event::TaskSettled(e) if !e.outvoted.is_empty() => {
                    self.suspects.extend(&e.outvoted);
                    for (job, tasks) in &self.outcomes.jobs {
                        let program = self.programs.get(job).copied();
                        let is_recalled =
                            |agent| world.verification.verdict_for_tasks(PROJECT, agent, program) == Some(index);
                        for (task, _) in tasks.authors.iter().filter(|(_, agent)| is_recalled(**agent)) {
                            self.marked.entry((*job, *task)).or_insert(index);
                        }
                    }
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
                    let tasks = &self.outcomes.jobs[earlier];
                    let succeeded = tasks.with(End::Succeeded).filter(|task| {
                        let is_marked = self.marked.get(&(*earlier, *task)).is_some_and(|verdict| verdict.0 < e.job.0);
                        let is_suspect = self.suspects.iter().any(|agent| {
                            tasks.authors.get(task) == Some(agent)
                                || tasks.checkpoint_authors.contains(&(*task, *agent))
                        });
                        !is_marked && (!is_suspect || found.contains(&(task + shift, *task)))
                    });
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

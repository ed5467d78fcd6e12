//! No task fails on the word of one machine while another could run it, until the job has rerun one
//! of that machine's failures. Tasks in place are exempt, because they are never rerun.
//!
//! Who has failed is computed from the results in the log, not from the scheduler's records.

use super::{Invariant, Observation, ensure};
use crate::outcomes::{Outcomes, failed_rows};
use forge_event::{AgentId, Event};
use forge_projections::{TaskRow, World};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct FailuresAreCorroborated {
    outcomes: Outcomes,
    /// The state after the previous batch.
    before: World,
}

impl Invariant for FailuresAreCorroborated {
    fn name(&self) -> &'static str {
        "failures_are_corroborated"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        // `one_outcome_per_task` reports this call's errors.
        let _ = self.outcomes.apply(&batch.batch);
        let before = std::mem::replace(&mut self.before, World::clone(world));
        // These agents may have been ineligible for a part of the batch.
        let mut unsteady = BTreeSet::new();
        for (_, event) in batch.batch.events() {
            match event {
                Event::AgentJoined(e) => drop(unsteady.insert(e.agent)),
                Event::AgentExcluded(e) => drop(unsteady.insert(e.agent)),
                _ => {}
            }
        }
        for &TaskRow { job: id, task, agent, .. } in failed_rows(world) {
            let Some(tasks) = self.outcomes.jobs.get(&id).filter(|tasks| !tasks.run_in_place) else { continue };
            let job = &before.jobs[id];
            let history = before.scheduler.history(id, task);
            if job.shard_count == 1 || history.failed_attempts.is_suspect() || tasks.tested_agents.contains(&agent) {
                continue;
            }
            let Some(work) = before.scheduler.work(id) else { continue };
            let demand = work.demand(job, task);
            let is_eligible = |world: &World, other: AgentId| {
                world.agents.connected().any(|connected| connected == other)
                    && history.reports.of(other).is_none()
                    && world.agents[other].accepts_work()
                    && world.scheduler.fleet().meets(other, &demand)
                    && world.verification.trust()[other].lease_limit() > 0
            };
            for other in before.agents.connected().filter(|other| *other != agent && !unsteady.contains(other)) {
                ensure(!is_eligible(&before, other) || !is_eligible(world, other), || {
                    format!("{id}.{task} failed on the word of {agent} alone, although {other} could have run it")
                })?;
            }
        }
        Ok(())
    }
}

//! An outvoted machine gets no task of an unverified job, and none of its successes in a verified one stands
//! unconfirmed.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Event, JobId};
use forge_projections::RetiredChange;
use forge_projections::genesis::PROJECT;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct OutvotedMachinesAreChecked {
    unverified_jobs: BTreeSet<JobId>,
    /// The machines that were outvoted after the previous batch.
    outvoted: BTreeSet<AgentId>,
}

impl Invariant for OutvotedMachinesAreChecked {
    fn name(&self) -> &'static str {
        "outvoted_machines_are_checked"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let agents = world.agents.iter().map(|(agent, _)| agent);
        let outvoted = agents.filter(|agent| world.scheduler.fleet().outvoted_in(PROJECT, *agent).is_some());
        let before = std::mem::replace(&mut self.outvoted, outvoted.collect());
        let throughout = &before & &self.outvoted;
        for (index, event) in batch.batch.events() {
            match event {
                Event::JobSubmitted(e) if forge_tasks::has_tasks(&e.kind) && !e.asks_for_verification() => {
                    self.unverified_jobs.insert(JobId::from_event(index));
                }
                Event::ShardAssigned(e) if throughout.contains(&e.agent) && self.unverified_jobs.contains(&e.job) => {
                    return Err(format!("{} is outvoted, but got a task of {}", e.agent, e.job));
                }
                _ => {}
            }
        }
        for change in world.retired_changes() {
            let RetiredChange::AddRows(rows) = change else { continue };
            for row in rows.iter().filter(|row| row.has_succeeded && !self.unverified_jobs.contains(&row.job)) {
                ensure(!throughout.contains(&row.agent) || !row.confirmed_by.is_empty(), || {
                    format!("{} is outvoted, but nobody has confirmed {}.{}", row.agent, row.job, row.task)
                })?;
            }
        }
        Ok(())
    }
}

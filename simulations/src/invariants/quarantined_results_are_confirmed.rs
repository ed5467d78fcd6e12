//! The result of a built-in job never contains a result of a quarantined agent that no other agent has confirmed.

use super::{Invariant, Observation};
use forge_event::{Event, JobId};
use forge_rule_simulations::quarantine::ConfirmationWatch;

#[derive(Default)]
pub struct QuarantinedResultsAreConfirmed(ConfirmationWatch);

impl Invariant for QuarantinedResultsAreConfirmed {
    fn name(&self) -> &'static str {
        "quarantined_results_are_confirmed"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            if matches!(event, Event::JobSubmitted(e) if !forge_tasks::has_tasks(&e.kind)) {
                self.0.follow(JobId::from_event(index));
            }
            self.0.observe(index, event)?;
        }
        Ok(())
    }
}

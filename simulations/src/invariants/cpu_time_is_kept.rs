//! The users' CPU time never falls, whatever is deleted. It rises in every batch that charges for a task.

use super::{Invariant, Observation, ensure};
use forge_event::Event;
use forge_projections::genesis::PROJECT;

#[derive(Default)]
pub struct CpuTimeIsKept {
    total_ns: u128,
}

impl Invariant for CpuTimeIsKept {
    fn name(&self) -> &'static str {
        "cpu_time_is_kept"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let has_tasks = |job| world.jobs.get(job).is_some_and(|job| job.has_tasks());
        let is_charge = |event: &Event| matches!(event, Event::CreditAccrued(e) if e.rate.num > 0 && has_tasks(e.job));
        let has_charged = batch.batch.events().any(|(_, event)| is_charge(event));
        let after: u128 = world.ledger.cpu_usage(PROJECT).map(|(_, usage)| usage.total_ns()).sum();
        let before = std::mem::replace(&mut self.total_ns, after);
        ensure(after >= before + u128::from(has_charged), || {
            format!("batch {} took the CPU time from {before} ns to {after} ns", batch.head.batches)
        })
    }
}

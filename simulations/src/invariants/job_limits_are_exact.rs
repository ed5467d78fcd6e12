//! A job never exceeds its `max_credits` or its `max_concurrency`, and fails for lack of credits only once it has spent
//! them.

use super::{Invariant, Observation, ensure};
use crate::lifecycles::Lifecycles;
use forge_event::{Event, Failure, JobLimit};

/// The most that a job may leave unspent when it fails for lack of credits, in micro-credits: 3 s on two CPUs, at the
/// higher of the two prices.
const UNSPENT_MAX: u128 = 120_000;

#[derive(Default)]
pub struct JobLimitsAreExact(Lifecycles);

impl Invariant for JobLimitsAreExact {
    fn name(&self) -> &'static str {
        "job_limits_are_exact"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        self.0.apply(&batch.batch);
        for (event, id) in batch.batch.events().filter_map(|(_, event)| Some((event, event.job()?))) {
            let Some(limits) = self.0.jobs.get(&id).map(|job| &job.submitted.limits) else { continue };
            let charged = self.0.charged(id);
            let max = limits.max_credits().map_or(u128::MAX, |max| max.0);
            let is_out = matches!(event, Event::JobFailed(e) if matches!(*e.failure, Failure::Credits { .. }));
            ensure(charged <= max && (!is_out || max - charged < UNSPENT_MAX), || {
                format!("{id} has paid {charged} of {max} at {event:?}")
            })?;
            let running = || world.scheduler.leases().of_job(id).map(|(_, grant)| grant.shards.count()).sum::<u64>();
            ensure(limits.get(JobLimit::MaxConcurrency).is_none_or(|max| running() <= max), || {
                format!("{id} has {} leases", running())
            })?;
        }
        Ok(())
    }
}

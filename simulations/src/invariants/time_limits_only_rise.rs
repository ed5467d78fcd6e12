//! A job's time limit only rises, all of its live attempts have the latest one, and no agent is given more than that.

use super::{Invariant, Observation, ensure};
use forge_event::{DurationMs, Event, JobChange, JobId};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct TimeLimitsOnlyRise {
    raised: BTreeMap<JobId, DurationMs>,
}

impl Invariant for TimeLimitsOnlyRise {
    fn name(&self) -> &'static str {
        "time_limits_only_rise"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        if let Observation::TimeRaised { lease, time_left } = observation {
            let limit = self.raised.get(&lease.job);
            return ensure(Some(time_left) <= limit, || format!("{lease} was given {time_left:?} of {limit:?}"));
        }
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (_, event) in batch.batch.events() {
            let Event::JobChanged(e) = event else { continue };
            for change in &e.changes {
                let JobChange::TimeLimit(limit) = *change else { continue };
                let old = self.raised.insert(e.job, limit);
                ensure(old <= Some(limit), || format!("{} went from {old:?} to {limit:?}", e.job))?;
            }
        }
        for (job, limit) in &self.raised {
            for lease in world.scheduler.leases().of_job(*job).flat_map(|(_, grant)| grant.leases()) {
                let own = world.jobs[*job].time_limit(lease.shard);
                ensure(own == Some(*limit), || format!("{lease} has {own:?} instead of {limit:?}"))?;
            }
        }
        Ok(())
    }
}

//! A shortage on an agent uses none of a shard's retries, and that agent gets no lease beyond its limit.

use super::{Invariant, Observation, ensure};
use forge_event::{AttemptLimit, Event};
use std::collections::BTreeSet;

pub struct ShortagesHoldWorkBack;

impl Invariant for ShortagesHoldWorkBack {
    fn name(&self) -> &'static str {
        "shortages_hold_work_back"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let mut short_leases = BTreeSet::new();
        // These agents may get back attempts that they are still running, which starts nothing.
        let mut returned = BTreeSet::new();
        for (_, event) in batch.batch.events() {
            match event {
                Event::AgentJoined(e) => drop(returned.insert(e.agent)),
                Event::ShardReportedFailed(e) if e.code.shortage().is_some() => {
                    short_leases.insert((e.job, e.shards.0[0].first, e.attempt));
                }
                Event::ShardRequeued(e) if short_leases.contains(&(e.job, e.shards.0[0].first, e.attempt)) => {
                    let limit = e.reason.ending().limit;
                    ensure(matches!(limit, AttemptLimit::Unlimited | AttemptLimit::Shortages), || {
                        format!("a shortage has counted against {limit}: {e:?}")
                    })?;
                }
                Event::ShardAssigned(e) if !returned.contains(&e.agent) => {
                    let worker = &world.scheduler.fleet()[e.agent];
                    ensure(worker.leases <= worker.leases_max(), || {
                        format!("{} has {} leases despite {:?}", e.agent, worker.leases, worker.shortage)
                    })?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

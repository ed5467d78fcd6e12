//! The hub stops a task for fair share only while preemption is on, for another person, and once. It never stops a
//! task in place, a shard of a built-in kind or someone's last shard, and never asks an agent that cannot do it. Only
//! such an order lets an attempt end as `preempted_for_share`. The running totals from which the shares are computed
//! always agree with the jobs and the leases.
//!
//! The rules simulator checks the shares themselves, with tasks that are long enough for that.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, Features, JobId, LeaseId, PreemptionOrdered, RequeueReason};
use forge_projections::World;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct PreemptionIsPermitted {
    is_on: bool,
    ordered: BTreeSet<LeaseId>,
}

impl Invariant for PreemptionIsPermitted {
    fn name(&self) -> &'static str {
        "preemption_is_permitted"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (_, event) in batch.batch.events() {
            match event {
                Event::SchedulingChanged(e) => self.is_on = e.preempt_after.is_some(),
                Event::PreemptionOrdered(e) => {
                    ensure(self.is_on && self.ordered.insert(e.lease()), || format!("{e:?} is off or repeated"))?;
                    self.check(world, e).map_err(|reason| format!("{} is preempted, but {reason}", e.lease()))?;
                }
                Event::ShardRequeued(e) if e.reason == RequeueReason::PreemptedForShare => {
                    let is_of_attempt = |lease: &LeaseId| (lease.job, lease.attempt) == (e.job, e.attempt);
                    ensure(self.ordered.iter().any(is_of_attempt), || format!("{e:?} follows no order"))?;
                }
                _ => {}
            }
        }
        ensure(world.scheduler.has_current_claims(&world.jobs), || "the totals for fair shares are stale".into())
    }
}

impl PreemptionIsPermitted {
    fn check(&self, world: &World, e: &PreemptionOrdered) -> Result<(), String> {
        let owner_of = |job: JobId| (world.jobs[job].project(), world.tenants.user_of(world.jobs[job].by.key));
        let job = &world.jobs[e.job];
        let features = world.agents[e.agent].capabilities.features.clone().unwrap_or_default();
        let own_grants = world.scheduler.leases().iter().filter(|(_, grant)| owner_of(grant.job) == owner_of(e.job));
        let has_other_lease = own_grants.flat_map(|(_, grant)| grant.leases()).any(|it| !self.ordered.contains(&it));
        ensure(job.has_tasks() && job.in_place().is_none(), || "it cannot be".into())?;
        ensure(features.contains(Features::PREEMPT), || "its agent cannot stop it".into())?;
        ensure(owner_of(e.job) != owner_of(e.for_job), || "for its own owner".into())?;
        ensure(has_other_lease, || "it is its owner's last".into())
    }
}

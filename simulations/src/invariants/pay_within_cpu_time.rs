//! A provider is never paid for more than its agents' CPUs and GPUs, times the time for which they have had tasks.
//! Each build counts as one more CPU.

use super::{Invariant, Observation, ensure};
use forge_event::{AgentId, Clocks, DurationMs, Event, JobId, LeaseId, Phase, ProviderId};
use forge_projections::ledger::Price;
use forge_projections::rules::UNOBSERVED_TIME_MAX;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct PayWithinCpuTime {
    jobs: BTreeSet<JobId>,
    /// Micro-credits per CPU-second, by version.
    prices: BTreeMap<u32, u128>,
    /// The agents that held tasks after the last batch, each as its provider and its number of CPUs.
    busy: Vec<(ProviderId, u32)>,
    at: Clocks,
    /// When each lease was last revoked. Its agent may be working on it, and get it back.
    revoked_at: BTreeMap<LeaseId, Clocks>,
    unpaid_cpu_ms: BTreeMap<ProviderId, i128>,
}

impl Invariant for PayWithinCpuTime {
    fn name(&self) -> &'static str {
        "pay_within_cpu_time"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let at = batch.batch.clocks();
        let owner = |agent: AgentId| {
            let table = world.ledger.prices().expect("the first batch sets prices");
            (world.agents[agent].provider, table.billed_cpus(world.scheduler.fleet()[agent].capacity))
        };
        let mut add = |(provider, cpus): (ProviderId, u32), ms: i128| {
            *self.unpaid_cpu_ms.entry(provider).or_default() += i128::from(cpus) * ms
        };
        self.busy.iter().for_each(|agent| add(*agent, at.longest_since(self.at).0.into()));
        for (index, event) in batch.batch.events() {
            match event {
                Event::PricesChanged(e) => self
                    .prices
                    .extend(Price::of(e, "command").map(|price| (e.version, price.of_task(1, DurationMs(1000)).0))),
                Event::JobSubmitted(e) if forge_tasks::has_tasks(&e.kind) => {
                    self.jobs.insert(JobId::from_event(index));
                }
                Event::LeaseRevoked(e) => self
                    .revoked_at
                    .extend(e.shards.iter().map(|shard| (LeaseId { job: e.job, shard, attempt: e.attempt }, at))),
                Event::ShardAssigned(e)
                    if let Some(since) = self.revoked_at.get(&LeaseId {
                        job: e.job,
                        shard: e.shards.0[0].first,
                        attempt: e.attempt,
                    }) =>
                {
                    add(owner(e.agent), at.longest_since(*since).0.into())
                }
                Event::AttemptsObserved(e) => {
                    let build_count = e.attempts.iter().filter(|status| status.phase == Phase::Building).count();
                    add((world.agents[e.agent].provider, build_count as u32), UNOBSERVED_TIME_MAX.0.into())
                }
                Event::CreditAccrued(e) if self.jobs.contains(&e.job) => {
                    add((e.provider, 1), -(e.rate.of(e.count.into()) * 1000 / self.prices[&e.prices]).cast_signed())
                }
                _ => {}
            }
        }
        let holders: BTreeSet<_> =
            self.jobs.iter().flat_map(|job| world.scheduler.leases().of_job(*job)).map(|(agent, _)| agent).collect();
        self.busy = holders.into_iter().map(owner).collect();
        for (_, seen) in self.jobs.iter().flat_map(|job| world.scheduler.attempts().of_job(*job)) {
            if seen.build_memory_bytes.is_some() {
                self.busy.push((world.agents[seen.agent].provider, 1));
            }
        }
        self.at = at;
        self.unpaid_cpu_ms.iter().try_for_each(|(provider, ms)| {
            ensure(*ms >= 0, || format!("{provider} has been paid for {} ms that its CPUs did not have", -ms))
        })
    }
}

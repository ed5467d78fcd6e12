//! Each lease has as many GPUs as its job asks for, and the shares on one GPU never add up to more than the whole,
//! neither at the hub nor on the agent. Shares are taken from the jobs' submissions, not from anyone's accounts.

use super::{Invariant, Observation, ensure};
use forge_event::gpu::WHOLE_PERMILLE;
use forge_event::{AgentId, Event, GpuSet, JobId, LeaseId};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct GpusNotOvercommitted {
    needed_permille: BTreeMap<JobId, u32>,
    running: BTreeMap<(AgentId, LeaseId), GpuSet>,
}

impl Invariant for GpusNotOvercommitted {
    fn name(&self) -> &'static str {
        "gpus_not_overcommitted"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Started { agent, lease, gpus } => {
                self.running.insert((*agent, *lease), *gpus);
                self.check(&self.running, "in use")
            }
            Observation::Stopped { agent, lease } => {
                self.running.remove(&(*agent, *lease));
                Ok(())
            }
            Observation::Committed { batch, world, .. } => {
                for (index, event) in batch.batch.events() {
                    if let Event::JobSubmitted(e) = event {
                        self.needed_permille.insert(JobId::from_event(index), e.requirements.resources().gpu_permille);
                    }
                }
                let mut reserved = BTreeMap::new();
                for (agent, grant) in world.scheduler.leases().iter() {
                    let count = self.needed_permille[&grant.job].div_ceil(WHOLE_PERMILLE) as usize;
                    let numbers = Vec::from_iter(grant.gpus.numbers());
                    let exist = grant.gpus.is_within(world.scheduler.fleet()[agent].capacity);
                    ensure(numbers.len() == count && exist, || {
                        format!("{} needs {count} of the GPUs of {agent}, but has {numbers:?}", grant.job)
                    })?;
                    let holding = grant.leases().filter(|lease| count > 0 && !grant.parked.contains(lease.shard));
                    reserved.extend(holding.map(|lease| ((agent, lease), grant.gpus)));
                }
                for (key @ (agent, lease), gpus) in &reserved {
                    let used = self.running.get(key).filter(|used| **used != GpuSet::default()).unwrap_or(gpus);
                    ensure(used == gpus, || format!("{agent} runs {lease} on {used:?}, but the hub counts {gpus:?}"))?;
                }
                self.check(&reserved, "reserved")
            }
            _ => Ok(()),
        }
    }
}

impl GpusNotOvercommitted {
    fn check(&self, leases: &BTreeMap<(AgentId, LeaseId), GpuSet>, state: &str) -> Result<(), String> {
        let mut totals: BTreeMap<(AgentId, usize), u32> = BTreeMap::new();
        for ((agent, lease), gpus) in leases {
            for number in gpus.numbers() {
                let total = totals.entry((*agent, number)).or_default();
                *total += self.needed_permille[&lease.job].min(WHOLE_PERMILLE);
                ensure(*total <= WHOLE_PERMILLE, || {
                    format!("{total} thousandths of GPU {number} of {agent} are {state}")
                })?;
            }
        }
        Ok(())
    }
}

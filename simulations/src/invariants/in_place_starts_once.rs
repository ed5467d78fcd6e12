//! The program of a task that runs in place starts at most once, on whichever agents.
//!
//! The simulation also hands dishonest agents the leases of others. The hub cannot prevent what they do with those, so
//! only starts under an agent's own lease count.

use super::{Invariant, Observation};
use forge_event::{AgentId, Event, JobId, LeaseId, ShardIndex};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct InPlaceStartsOnce {
    granted: BTreeSet<(AgentId, LeaseId)>,
    /// The lease under which each task has started.
    started: BTreeMap<(JobId, ShardIndex), LeaseId>,
}

impl Invariant for InPlaceStartsOnce {
    fn name(&self) -> &'static str {
        "in_place_starts_once"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, .. } => {
                for (_, event) in batch.batch.events() {
                    if let Event::ShardAssigned(e) = event {
                        let leases = e.shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: e.attempt });
                        self.granted.extend(leases.map(|lease| (e.agent, lease)));
                    }
                }
                Ok(())
            }
            Observation::StartedInPlace { agent, lease } if self.granted.contains(&(*agent, *lease)) => {
                match self.started.insert((lease.job, lease.shard), *lease) {
                    Some(first) => Err(format!("{lease} has started in place, after {first}")),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

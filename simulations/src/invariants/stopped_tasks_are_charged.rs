//! A client pays for a running task that it cancels, that loses a race, or whose credits have run out.

use super::{Invariant, Observation, ensure};
use forge_event::{Event, LeaseId, Purpose, RevokeReason};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct StoppedTasksAreCharged {
    running: BTreeSet<LeaseId>,
}

impl Invariant for StoppedTasksAreCharged {
    fn name(&self) -> &'static str {
        "stopped_tasks_are_charged"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        let mut unpaid = BTreeSet::new();
        for (_, event) in batch.batch.events() {
            match event {
                Event::AttemptsObserved(e) => {
                    self.running.extend(e.attempts.iter().filter(|status| status.ran.0 > 0).map(|status| status.lease))
                }
                Event::LeaseRevoked(e) => {
                    let is_charged =
                        matches!(e.reason, RevokeReason::Cancelled | RevokeReason::Unfunded | RevokeReason::Raced);
                    for shard in e.shards.iter() {
                        let lease = LeaseId { job: e.job, shard, attempt: e.attempt };
                        if self.running.remove(&lease) && is_charged {
                            unpaid.insert(lease);
                        }
                    }
                }
                Event::CreditAccrued(e) if e.purpose == Purpose::Stopped => unpaid.retain(|lease| {
                    lease.job != e.job || e.results.iter().all(|paid| !paid.shards.contains(lease.shard))
                }),
                _ => {}
            }
        }
        ensure(unpaid.is_empty(), || format!("batch {} does not charge for {unpaid:?}", batch.head.batches))
    }
}

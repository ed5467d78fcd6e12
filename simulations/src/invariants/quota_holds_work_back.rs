//! While the blob quota is used up, no client's upload is accepted and no task starts. Jobs never store
//! more than twice the quota, and no job of tasks fails for it.

use super::{Invariant, Observation, ensure};
use crate::holds::Holds;
use forge_event::{Event, FailureCode, JobId, LeaseId, ShardAssigned};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct QuotaHoldsWorkBack {
    holds: Holds,
    count_max: Option<u64>,
    with_tasks: BTreeSet<JobId>,
    /// A returning agent may get one of these back, which starts nothing.
    assigned: BTreeSet<LeaseId>,
}

impl QuotaHoldsWorkBack {
    fn is_full(&self, factor: u64) -> bool {
        self.count_max.is_some_and(|max| self.holds.sizes().len() as u64 >= factor * max)
    }

    fn allows(&self, event: &Event) -> bool {
        match event {
            Event::BlobRecorded(e) => {
                let factor = if e.job.is_some() { 2 } else { 1 };
                !self.is_full(factor) || self.holds.sizes().contains_key(&e.digest)
            }
            Event::ShardAssigned(e) if e.role.is_work() && self.with_tasks.contains(&e.job) => {
                !self.is_full(1) || leases(e).all(|lease| self.assigned.contains(&lease))
            }
            Event::JobFailed(e) if self.with_tasks.contains(&e.job) => {
                e.failure.code() != FailureCode::BlobQuotaExceeded
            }
            _ => true,
        }
    }
}

fn leases(e: &ShardAssigned) -> impl Iterator<Item = LeaseId> {
    e.shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: e.attempt })
}

impl Invariant for QuotaHoldsWorkBack {
    fn name(&self) -> &'static str {
        "quota_holds_work_back"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            ensure(self.allows(event), || format!("with a quota of {:?}, event {index} is {event:?}", self.count_max))?;
            self.holds.apply(index, event);
            match event {
                Event::QuotaSet(e) => self.count_max = e.quota.blob_count,
                Event::ShardAssigned(e) => self.assigned.extend(leases(e)),
                Event::JobSubmitted(e) if forge_tasks::has_tasks(&e.kind) => {
                    self.with_tasks.insert(JobId::from_event(index));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

//! The setting for preemption, and the tasks that the hub has told their agents to stop.
//!
//! The decisions are made in `rules::lifecycle::scheduling::preemption`. A preempted task keeps its lease and its
//! resources until its agent delivers the result, which may include a checkpoint.

use super::Scheduler;
use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::jobs::Jobs;
use forge_event::{AgentId, DurationMs, Elapsed, JobId, LeaseId, ShardIndex};
use serde::{Deserialize, Serialize};

/// The hub's order to stop a running attempt, so that another job can have its fair share of the resources.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct PreemptionOrder {
    pub agent: AgentId,
    /// The job that gets the resources.
    pub for_job: JobId,
    /// The shard of `for_job` that is waiting for the resources. Several attempts may be stopped for the same shard.
    pub for_shard: ShardIndex,
    /// When the attempt should have ended, including its grace period and its final upload.
    pub due: Elapsed,
}

/// The setting and the current orders for preemption, which stops running tasks so that other users get their fair
/// share.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Preemptions {
    /// How long the task of a user who is below their fair share waits before others' tasks are stopped for it, or
    /// `None` if preemption is off.
    pub after: Option<DurationMs>,
    /// When `after` was last set.
    pub(crate) set_at: Elapsed,
    /// The order for each attempt that has been told to stop, and has not ended yet.
    orders: CowMap<LeaseId, PreemptionOrder>,
}

impl_root!(Preemptions { orders; after, set_at });

impl Preemptions {
    /// Returns whether an attempt has been told to stop, and has not ended yet.
    pub fn is_ordered(&self, lease: LeaseId) -> bool {
        self.orders.contains(&lease)
    }

    /// Returns the attempts that have been told to stop, and have not ended yet.
    pub fn orders(&self) -> impl Iterator<Item = (LeaseId, PreemptionOrder)> {
        self.orders.iter().map(|(lease, order)| (*lease, *order))
    }
}

impl Scheduler {
    /// Returns the setting for preemption, and the tasks that are being stopped.
    pub fn preemptions(&self) -> &Preemptions {
        &self.preemptions
    }

    pub(crate) fn set_preempt_after(&mut self, after: Option<DurationMs>, jobs: &Jobs, now: Elapsed) {
        self.preemptions.set_at = now;
        self.preemptions.after = after;
        self.reset_claims(jobs);
    }

    pub(crate) fn order_preemption(&mut self, lease: LeaseId, order: PreemptionOrder) {
        self.preemptions.orders.insert(lease, order);
    }

    /// Returns where preemption has finished making room in this event batch. There is one entry for each waiting shard
    /// whose preempted attempts have all ended, with the agent that they ran on and the waiting shard's job.
    pub(crate) fn vacated(&self) -> &[(AgentId, JobId)] {
        &self.pending_work.vacated
    }

    /// Removes the preemption orders for leases that have ended, for whatever reason.
    pub(super) fn end_preemptions(&mut self, leases: impl Iterator<Item = LeaseId>) {
        if self.preemptions.orders.is_empty() {
            return;
        }
        let purpose = |order: &PreemptionOrder| (order.agent, order.for_job, order.for_shard);
        for lease in leases {
            if let Some(order) = self.preemptions.orders.remove(&lease)
                && self.preemptions.orders().all(|(_, other)| purpose(&other) != purpose(&order))
            {
                self.pending_work.vacated.push((order.agent, order.for_job));
            }
        }
    }
}

//! Counts the failures of agents, and finds out whether the agent or the shard is to blame. `state/failures.rs` says how.

use crate::state::{EndedLease, World};
use forge_event::*;

impl World {
    /// Counts leases that ended without a result, unless the agent was lost, or has another build of a program than the job needs.
    pub(super) fn count_failure(&mut self, ended: &EndedLease) {
        let EndedLease { job, agent, reason, .. } = *ended;
        let has_other_build =
            ended.reported.as_ref().is_some_and(|reported| reported.code == ShardReportedFailed::OTHER_BUILD)
                && self.builds_for(agent, &self.job(job).submitted.requirements).next().is_some();
        let is_failure = reason != RequeueReason::Revoked && !has_other_build;
        // A quarantined anchor could not decide disputes.
        let is_exempt = self.agent(agent).anchor || self.reputation_of(agent).is_suspect();
        if !is_failure || is_exempt || self.batch.rules_version < RulesVersion(7) {
            return;
        }
        let count = self.added.failures.in_row.get(&agent).map_or(1, |count| count.saturating_add(1));
        self.added.failures.in_row.insert(agent, count);
        let is_due = count.is_multiple_of(self.setting(VerificationSetting::QuarantinedAfter));
        if let Some(shard) = ended.shards.iter().next().filter(|_| is_due) {
            self.added.failures.tests.insert((job, shard), agent);
        }
    }

    /// The running event proves that a shard can be done. If it was a test, the agent that failed at it is to blame.
    pub(super) fn prove_doable(&mut self, job: JobId, shard: ShardIndex) {
        if let Some(agent) = self.added.failures.tests.remove(&(job, shard)) {
            self.batch.failing.insert(agent, self.batch.index);
        }
    }
}

//! Leases and results that end because time passed, an agent is gone, or a job is over.

use super::{Decider, ENDED_LEASES_MAX};
use crate::aggregator::Outcome;
use crate::scheduler::Grant;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::*;

/// Leases of one agent, job, attempt and role.
type Group = (AgentId, JobId, AttemptNumber, Role);

/// Leases to end, grouped as events name them.
#[derive(Default)]
struct Groups(BTreeMap<Group, Vec<ShardIndex>>);

impl Groups {
    /// Adds the leases of whole grants, until `ended` reaches [`ENDED_LEASES_MAX`].
    fn with<'a>(mut self, grants: impl Iterator<Item = (AgentId, &'a Grant)>, ended: &mut usize) -> Self {
        for (agent, grant) in grants {
            if *ended >= ENDED_LEASES_MAX {
                break;
            }
            *ended += grant.shards.count() as usize;
            self.0.entry((agent, grant.job, grant.attempt, grant.role)).or_default().extend(grant.shards.iter());
        }
        self
    }
}

impl Decider<'_> {
    /// Whether a stored deadline has passed.
    fn is_due(&self, base: Timestamp) -> bool {
        self.world.cluster.deadline_of(base) <= self.world.at
    }

    /// Voids accepted results that their agent did not sign in time.
    pub(super) fn unsigned_results(&mut self) {
        while let Some(((base, agent), ())) = self.world.scheduler.seal_waits.first() {
            let agent = *agent;
            if !self.is_due(*base) || self.is_spent() {
                break;
            }
            self.void_overdue(agent);
        }
    }

    fn void_overdue(&mut self, agent: AgentId) {
        type Payments = BTreeMap<ShardIndex, Option<TransferId>>;
        let mut groups: BTreeMap<(JobId, AttemptNumber, bool), Payments> = BTreeMap::new();
        for (_, result) in self.world.accepted_unsealed(agent) {
            if self.is_due(result.wait_base) {
                let LeaseId { job, shard, attempt } = result.lease;
                let is_spot_check = result.outcome == Outcome::AcceptedSpotCheck;
                groups.entry((job, attempt, is_spot_check)).or_default().insert(shard, result.accrual);
            }
        }
        for ((job, attempt, is_spot_check), shards) in groups {
            if !is_spot_check && self.world.job(job).ended.is_none() {
                let shards = Runs::ascending(shards.keys().copied());
                self.requeue(ShardRequeued { job, shards, reason: RequeueReason::Voided, attempt }, None);
            }
            let mut by_accrual: BTreeMap<TransferId, Runs> = BTreeMap::new();
            for (shard, accrual) in shards {
                let accrual = accrual.expect("an accepted result is paid in the turn that accepted it");
                by_accrual.entry(accrual).or_default().push(shard);
            }
            for (of, shards) in by_accrual {
                let results = alloc::vec![PaidResults { agent, attempt, shards }];
                self.push(CreditVoided { job, of, results });
            }
        }
    }

    /// Revokes the leases of agents that left, or that were lost and did not join again in time.
    pub(super) fn lost_agents(&mut self) {
        let mut ended = 0;
        while let Some(agent) = self.next_gone() {
            if ended >= ENDED_LEASES_MAX || self.is_spent() {
                break;
            }
            let held = self.world.scheduler.leases.of(agent).iter().map(|grant| (agent, grant));
            let groups = Groups::default().with(held, &mut ended);
            self.end(groups, |(agent, job, attempt, _), shards| {
                LeaseRevoked { job, agent, shards, attempt, reason: RevokeReason::Lost }.into()
            });
        }
        self.world.batch.leftover |= ended >= ENDED_LEASES_MAX;
    }

    fn next_gone(&self) -> Option<AgentId> {
        let due = self.world.scheduler.graces.iter().take_while(|((base, _), ())| self.is_due(*base));
        let lost = due.map(|((_, agent), ())| *agent);
        let mut gone = self.world.scheduler.left_agents.iter().map(|(agent, ())| *agent).chain(lost);
        gone.find(|agent| self.world.agent(*agent).leases > 0)
    }

    pub(super) fn expired_leases(&mut self) {
        let mut ended = 0;
        let due = self.world.scheduler.leases.due(self.world.cluster.base_of(self.world.at));
        let groups = Groups::default().with(due, &mut ended);
        if ended == 0 || self.is_spent() {
            return;
        }
        self.world.batch.leftover |= ended >= ENDED_LEASES_MAX;
        self.end(groups, |(agent, job, attempt, _), shards| LeaseExpired { job, agent, shards, attempt }.into());
    }

    /// Revokes the leases of jobs that are over.
    pub(super) fn ended_jobs(&mut self) {
        let mut ended = 0;
        while let Some((job, ())) = self.world.scheduler.ended_jobs.first() {
            let job = *job;
            if ended >= ENDED_LEASES_MAX || self.is_spent() {
                self.world.batch.leftover = true;
                break;
            }
            let groups = Groups::default().with(self.world.scheduler.leases.of_job(job), &mut ended);
            self.end(groups, |(agent, job, attempt, _), shards| {
                LeaseRevoked { job, agent, shards, attempt, reason: RevokeReason::Cancelled }.into()
            });
        }
    }

    /// Ends the leases of each group, and requeues its shards.
    fn end(&mut self, groups: Groups, event: impl Fn(Group, Runs) -> Event) {
        for (group, mut shards) in groups.0 {
            shards.sort_unstable();
            let (agent, job, attempt, _) = group;
            let holds = |s: &ShardIndex| self.world.scheduler.leases.holds(agent, LeaseId { job, shard: *s, attempt });
            let shards: Vec<ShardIndex> = shards.into_iter().filter(holds).collect();
            if shards.is_empty() {
                continue;
            }
            self.push(event(group, Runs::ascending(shards)));
            self.requeue_ended_leases();
        }
    }
}

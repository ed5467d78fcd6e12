//! When earnings become safe, and when they are lost.

use super::Decider;
use crate::jobs::JobState;
use alloc::collections::BTreeSet;
use forge_event::*;

/// Agents whose earnings one turn posts because of time.
const POSTED_MAX: usize = 1024;

impl Decider<'_> {
    /// Takes the open earnings of agents that a verdict of this turn is against, and recalls the jobs that they were for.
    pub(super) fn forfeits(&mut self) {
        while let Some((_, agent)) = self.world.batch.forfeits.front().copied() {
            for job in self.world.added.warranties.jobs_of(agent) {
                let known = self.world.job(job);
                let result = known.result.as_ref().filter(|_| known.state == JobState::Succeeded);
                if let Some(version) = result.map(|result| result.version) {
                    self.push(JobRecalled { job, agent, version });
                }
            }
            match self.world.added.warranties.open(agent) {
                Credits(0) => drop(self.world.batch.forfeits.pop_front()),
                amount => self.push(CreditForfeited { agent, amount }),
            }
        }
    }

    /// Makes earnings payable that have become safe.
    pub(super) fn earnings(&mut self) {
        let vouched: BTreeSet<AgentId> = core::mem::take(&mut self.world.batch.vouched);
        for agent in vouched {
            self.post_safe(agent, PostReason::Verified);
        }
        let ended = self.world.added.warranties.ended(self.world.at).take(POSTED_MAX);
        for agent in ended.collect::<BTreeSet<_>>() {
            if self.is_spent() {
                return;
            }
            self.post_safe(agent, PostReason::Expired);
        }
        self.world.batch.leftover |= self.world.added.warranties.ended(self.world.at).next().is_some();
    }

    fn post_safe(&mut self, agent: AgentId, because: PostReason) {
        let reputation = self.world.reputation_of(agent);
        let safe = self.world.added.warranties.safe(agent, reputation.vouched_count, self.world.at);
        if let Some(amount) = safe.filter(|_| !reputation.is_suspect()) {
            self.push(CreditPosted { agent, amount, reason: because });
        }
    }
}

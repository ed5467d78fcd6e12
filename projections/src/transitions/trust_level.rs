//! How far agents are trusted.

use crate::adapter::Adapters;
use crate::state::World;
use crate::verification::{Reputation, SignedResult, TrustLevelChange};
use alloc::sync::Arc;
use forge_event::*;

impl World {
    /// Changes what is known of an agent, and how many leases it may hold.
    pub(super) fn change_reputation(&mut self, id: AgentId, change: impl FnOnce(&mut Reputation)) {
        let mut reputation = self.reputation_of(id);
        change(&mut reputation);
        self.added.verification.reputations.insert(id, reputation);
        self.update_agent(id, |agent| agent.window = agent.window.max(agent.window_min()));
    }

    fn change_trust_level(&mut self, agent: AgentId, trust_level: TrustLevel, reason: TrustReason) {
        let requested = self.batch.requested.iter().find(|(_, e)| e.agent == agent && reason == TrustReason::Requested);
        let requested = requested.map(|(index, e)| (*index, e.reason.clone()));
        let failed = self.batch.failing.get(&agent).copied().filter(|_| reason == TrustReason::Failing);
        let cause = requested.as_ref().map(|(index, _)| *index).or(failed).or(self.batch.trust_cause);
        self.added.failures.in_row.remove(&agent);
        let cause = cause.or_else(|| self.last_dispute(agent).map(|last| last.received));
        cause.into_iter().for_each(|cause| self.batch.because(cause));
        let evidence = match reason {
            TrustReason::ProvenWrong | TrustReason::Provider | TrustReason::Suspended => self.batch.convicted,
            TrustReason::Outvoted | TrustReason::Refuted => self
                .last_dispute(agent)
                .map(|last| (last.received, ShardId { job: last.lease.job, shard: last.lease.shard })),
            _ => None,
        };
        let (index, at, note) = (self.batch.index, self.at, requested.map(|(_, note)| note));
        let before = self.reputation_of(agent);
        let is_suspended = match reason {
            TrustReason::Suspended => true,
            // Else it would get the same shard again and again, and the job would never end.
            TrustReason::Outvoted | TrustReason::Refuted => before.trust_level == TrustLevel::Quarantined,
            _ => trust_level == TrustLevel::Quarantined && before.is_suspended,
        };
        let changed = Some(Arc::new(TrustLevelChange { index, at, reason, note, evidence }));
        self.change_reputation(agent, |old| {
            *old = Reputation {
                trust_level,
                changed,
                is_suspended,
                confirmed_in_row: 0,
                doublings: 0,
                confirmed_count: old.confirmed_count,
                vouched_count: old.vouched_count,
                open_spot_checks: old.open_spot_checks,
                slowdown_percent: old.slowdown_percent,
            };
        });
        match (before.is_suspect(), self.reputation_of(agent).is_suspect()) {
            (false, true) => self.added.warranties.freeze(agent),
            (true, false) => self.added.warranties.thaw(agent),
            _ => {}
        }
    }

    /// The last result in an open dispute with an agent.
    fn last_dispute(&self, agent: AgentId) -> Option<&SignedResult> {
        let spot_checks = self.added.verification.spot_checks.iter().map(|(_, spot_check)| spot_check);
        let disputes = spot_checks
            .filter(|spot_check| spot_check.is_disputed() && spot_check.results().any(|result| result.agent == agent));
        disputes.flat_map(|spot_check| spot_check.results()).max_by_key(|result| result.received)
    }

    pub(super) fn verification_changed(&mut self, e: &VerificationChanged) {
        for (setting, value) in &e.settings {
            self.added.settings.insert(*setting, *value);
        }
    }

    pub(super) fn trust_level_requested(&mut self, e: &TrustLevelRequested) {
        self.batch.requested.push((self.batch.index, e.clone()));
    }

    pub(super) fn agent_quarantined(&mut self, e: &AgentQuarantined, adapters: &dyn Adapters) {
        self.change_trust_level(e.agent, TrustLevel::Quarantined, e.reason);
        if e.reason.is_dispute() {
            // Most likely its result was wrong, though nobody could prove it. It always counts, so the error bound errs on the safe side.
            self.added.verification.recent.add(1, 1);
            self.raise_alert();
        }
        if e.reason == TrustReason::Refuted {
            // Else its lies would be paid once it is released.
            self.batch.forfeits.push_back((self.batch.index, e.agent));
        }
        if e.reason.is_dispute() || e.reason == TrustReason::Suspended {
            self.recall_all_results(e.agent, adapters);
        }
    }

    pub(super) fn agent_released(&mut self, e: &AgentReleased) {
        let Reputation { is_suspended, changed, .. } = self.reputation_of(e.agent);
        let is_for_provider = changed.is_some_and(|change| change.reason == TrustReason::Suspended);
        if is_suspended && (is_for_provider || self.batch.rules_version < RulesVersion(7)) {
            // An operator looked into it: the provider starts anew.
            let provider = self.agent(e.agent).provider;
            self.added.verification.strikes.remove(&provider);
        }
        self.change_trust_level(e.agent, e.to, e.reason);
    }

    pub(super) fn agent_removed(&mut self, e: &AgentRemoved, adapters: &dyn Adapters) {
        self.change_trust_level(e.agent, TrustLevel::Removed, e.reason);
        self.lose_agent(e.agent);
        self.added.alert.savings.take_of(e.agent);
        if self.agent(e.agent).leases > 0 {
            self.scheduler.left_agents.insert(e.agent, ());
        }
        self.recall_all_results(e.agent, adapters);
    }

    pub(super) fn agent_proven_wrong(&mut self, e: &AgentProvenWrong) {
        self.touch(e.job);
        e.against.iter().for_each(|received| self.batch.because(*received));
        self.batch.because(e.result);
        self.batch.trust_cause = Some(self.batch.index);
        self.batch.forfeits.push_back((self.batch.index, e.agent));
        self.batch.convicted = Some((self.batch.index, ShardId { job: e.job, shard: e.shard }));
        let spot_check = self.added.verification.spot_checks.get(&(e.job, e.shard));
        if let Some(result) =
            spot_check.map(|spot_check| spot_check.result.clone()).filter(|result| result.received == e.result)
        {
            self.count_check(&result, true);
        }
        self.raise_alert();
        let provider = self.agent(e.agent).provider;
        self.added.verification.strikes.insert(provider, e.strike);
        self.recheck_results_of_witness(e.agent);
    }
}

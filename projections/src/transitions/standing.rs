//! How far agents are trusted.

use crate::family::Families;
use crate::state::World;
use crate::verification::{Reputation, SignedResult, StandingChange};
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

    fn change_standing(&mut self, agent: AgentId, standing: Standing, reason: StandingReason) {
        let requested =
            self.turn.requested.iter().find(|(_, e)| e.agent == agent && reason == StandingReason::Requested);
        let requested = requested.map(|(index, e)| (*index, e.reason.clone()));
        let failed = self.turn.failing.get(&agent).copied().filter(|_| reason == StandingReason::Failing);
        let cause = requested.as_ref().map(|(index, _)| *index).or(failed).or(self.turn.standing_cause);
        self.added.failures.in_row.remove(&agent);
        let cause = cause.or_else(|| self.last_dispute(agent).map(|last| last.received));
        cause.into_iter().for_each(|cause| self.turn.because(cause));
        let evidence = match reason {
            StandingReason::Convicted | StandingReason::Provider | StandingReason::Suspended => self.turn.convicted,
            StandingReason::Outvoted | StandingReason::Refuted => self
                .last_dispute(agent)
                .map(|last| (last.received, ShardId { job: last.lease.job, shard: last.lease.shard })),
            _ => None,
        };
        let (index, at, note) = (self.turn.index, self.at, requested.map(|(_, note)| note));
        let before = self.reputation_of(agent);
        let is_suspended = match reason {
            StandingReason::Suspended => true,
            // Else it would get the same shard again and again, and the job would never end.
            StandingReason::Outvoted | StandingReason::Refuted => before.standing == Standing::Sandboxed,
            _ => standing == Standing::Sandboxed && before.is_suspended,
        };
        let changed = Some(Arc::new(StandingChange { index, at, reason, note, evidence }));
        self.change_reputation(agent, |old| {
            *old = Reputation {
                standing,
                changed,
                is_suspended,
                confirmed_in_row: 0,
                doublings: 0,
                confirmed_count: old.confirmed_count,
                vouched_count: old.vouched_count,
                open_audits: old.open_audits,
                pace_percent: old.pace_percent,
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
        let audits = self.added.verification.audits.iter().map(|(_, audit)| audit);
        let disputes =
            audits.filter(|audit| audit.is_disputed() && audit.results().any(|result| result.agent == agent));
        disputes.flat_map(|audit| audit.results()).max_by_key(|result| result.received)
    }

    pub(super) fn verification_changed(&mut self, e: &VerificationChanged) {
        for (setting, value) in &e.settings {
            self.added.settings.insert(*setting, *value);
        }
    }

    pub(super) fn standing_requested(&mut self, e: &StandingRequested) {
        self.turn.requested.push((self.turn.index, e.clone()));
    }

    pub(super) fn agent_sandboxed(&mut self, e: &AgentSandboxed, families: &dyn Families) {
        self.change_standing(e.agent, Standing::Sandboxed, e.reason);
        if e.reason.is_dispute() {
            // Most likely its result was wrong, though nobody could prove it. It always counts, so the error bound errs on the safe side.
            self.added.verification.recent.add(1, 1);
            self.raise_alert();
        }
        if e.reason == StandingReason::Refuted {
            // Else its lies would be paid once it is released.
            self.turn.forfeits.push_back((self.turn.index, e.agent));
        }
        if e.reason.is_dispute() || e.reason == StandingReason::Suspended {
            self.recall_all_results(e.agent, families);
        }
    }

    pub(super) fn agent_released(&mut self, e: &AgentReleased) {
        let Reputation { is_suspended, changed, .. } = self.reputation_of(e.agent);
        let is_for_provider = changed.is_some_and(|change| change.reason == StandingReason::Suspended);
        if is_suspended && (is_for_provider || self.turn.policy < PolicyVersion(7)) {
            // An operator looked into it: the provider starts anew.
            let provider = self.agent(e.agent).provider;
            self.added.verification.strikes.remove(&provider);
        }
        self.change_standing(e.agent, e.to, e.reason);
    }

    pub(super) fn agent_removed(&mut self, e: &AgentRemoved, families: &dyn Families) {
        self.change_standing(e.agent, Standing::Removed, e.reason);
        self.lose_agent(e.agent);
        self.added.alert.savings.take_of(e.agent);
        if self.agent(e.agent).leases > 0 {
            self.scheduler.left_agents.insert(e.agent, ());
        }
        self.recall_all_results(e.agent, families);
    }

    pub(super) fn agent_convicted(&mut self, e: &AgentConvicted) {
        self.touch(e.job);
        e.against.iter().for_each(|received| self.turn.because(*received));
        self.turn.because(e.result);
        self.turn.standing_cause = Some(self.turn.index);
        self.turn.forfeits.push_back((self.turn.index, e.agent));
        self.turn.convicted = Some((self.turn.index, ShardId { job: e.job, shard: e.shard }));
        let audit = self.added.verification.audits.get(&(e.job, e.shard));
        if let Some(result) = audit.map(|audit| audit.result.clone()).filter(|result| result.received == e.result) {
            self.count_check(&result, true);
        }
        self.raise_alert();
        let provider = self.agent(e.agent).provider;
        self.added.verification.strikes.insert(provider, e.strike);
        self.recheck_results_of_witness(e.agent);
    }
}

//! How far each agent is trusted.
//!
//! An *anchor* is an agent that the operator trusts. Any other agent starts on probation. A quarantined agent gets one
//! lease at a time, or none if it is also *suspended*. A provider gets a *strike* for each of its agents that is proven
//! wrong, and can be suspended as a whole. An agent's *holdback* is its earnings that have not been released yet.

mod pending_work;

use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use alloc::string::String;
use alloc::sync::Arc;
use core::ops::Index;
use forge_event::{
    AgentId, AgentProvenWrong, EventIndex, JobId, ProviderId, ShardId, ShardIndex, Timestamp, TrustLevel, TrustReason,
};
use pending_work::PendingWork;
use serde::{Deserialize, Serialize};

/// An agent's track record.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Reputation {
    pub trust_level: TrustLevel,
    /// Whether a quarantined agent gets no work at all until an operator releases it.
    pub is_suspended: bool,
    /// The last change of the agent's trust level.
    pub changed: Option<Arc<TrustLevelChange>>,
    /// The number of results confirmed since the agent's trust level last changed.
    pub confirmed_in_row: u32,
    /// All results that were confirmed.
    pub confirmed_count: u64,
    /// On probation, the agent may hold 2 to this power leases.
    doublings: u8,
    /// Failures since the agent's last accepted result. Shards that fail together count once.
    failures_in_row: u32,
}

/// When and why an agent's trust level changed.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct TrustLevelChange {
    /// The `agent.quarantined`, `agent.released` or `agent.removed` event.
    pub index: EventIndex,
    pub at: Timestamp,
    pub reason: TrustReason,
    /// The operator's note, if an operator requested the change.
    pub note: Option<String>,
    /// The event that shows a wrong result, and the shard concerned.
    pub evidence: Option<(EventIndex, ShardId)>,
}

impl Reputation {
    /// Returns whether the agent is quarantined or removed.
    pub fn is_suspect(&self) -> bool {
        matches!(self.trust_level, TrustLevel::Quarantined | TrustLevel::Removed)
    }

    /// Returns the reason for the agent's quarantine, or `None` if it is not quarantined.
    fn quarantine_reason(&self) -> Option<TrustReason> {
        let change = self.changed.as_ref().filter(|_| self.trust_level == TrustLevel::Quarantined)?;
        Some(change.reason)
    }

    /// Returns whether the agent is quarantined for a dispute that could not be settled.
    pub fn is_contradicted(&self) -> bool {
        self.quarantine_reason() == Some(TrustReason::Contradicted)
    }

    /// Returns whether the agent is quarantined for losing a dispute about a result that must be bit-identical.
    pub fn has_lost_dispute(&self) -> bool {
        matches!(self.quarantine_reason(), Some(TrustReason::Outvoted | TrustReason::Refuted))
    }

    /// Returns whether confirmed results do not end the agent's quarantine. That is so after a dispute about a result
    /// that must be bit-identical, because a machine that is only sometimes wrong passes most checks.
    pub fn is_held(&self) -> bool {
        self.is_contradicted() || self.has_lost_dispute()
    }

    /// Returns whether none of the agent's held earnings may be released, which is the case while it is quarantined. A
    /// removed agent's earnings are not frozen, because it has already forfeited them if it was at fault.
    pub fn is_holdback_frozen(&self) -> bool {
        self.trust_level == TrustLevel::Quarantined
    }

    /// Returns whether the agent has been permanently removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.trust_level == TrustLevel::Removed
    }

    /// Returns the cap that the trust level puts on the agent's leases; `u32::MAX` if there is none.
    pub fn lease_limit(&self) -> u32 {
        match self.trust_level {
            TrustLevel::Trusted => u32::MAX,
            TrustLevel::Probation => 1 << self.doublings.min(16),
            TrustLevel::Quarantined if self.is_suspended => 0,
            TrustLevel::Quarantined => 1,
            TrustLevel::Removed => 0,
        }
    }

    pub(crate) fn failures_in_row(&self) -> u32 {
        self.failures_in_row
    }

    pub(super) fn was_suspect_at(&self, index: EventIndex) -> bool {
        self.is_suspect() && self.changed.as_ref().is_some_and(|change| change.index < index)
    }
}

/// The reputations of all agents and providers.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Trust {
    reputations: CowMap<AgentId, Reputation>,
    /// The number of each provider's agents that were proven wrong.
    strikes: CowMap<ProviderId, u32>,
    /// The `provider.suspended` event of each provider whose agents get no work.
    suspensions: CowMap<ProviderId, EventIndex>,
    /// The last event that found each agent to be wrong or dishonest. Entries outlive their agents, because such a
    /// finding flags the agent's finished jobs however old they are.
    verdicts: CowMap<AgentId, EventIndex>,
    /// Shards whose next result will show whether an agent is to blame for repeated failures or for an invalid result.
    /// Each is mapped to that agent, and to the reason for quarantining it.
    ///
    /// The shards themselves may be at fault, and a rival may fake a result to frame the agent. So the agent is
    /// quarantined only once an anchor computes the shard, or its result is confirmed independently.
    #[serde(rename = "probes")]
    reruns: CowMap<(JobId, ShardIndex), (AgentId, TrustReason)>,
    /// The [held](Reputation::is_held) agents whose quarantine has not passed to a new agent on the same machine.
    #[serde(default)]
    without_heir: CowSet<(ProviderId, AgentId)>,
    #[serde(skip)]
    pending_work: PendingWork,
}

impl_root!(Trust { reputations, strikes, suspensions, verdicts, reruns, without_heir } except pending_work);

impl Index<AgentId> for Trust {
    type Output = Reputation;

    fn index(&self, id: AgentId) -> &Reputation {
        self.get(id).expect("every enrolled agent has a reputation")
    }
}

impl Trust {
    /// Returns an agent's track record, unless the agent has been forgotten.
    pub fn get(&self, id: AgentId) -> Option<&Reputation> {
        self.reputations.get(&id)
    }

    /// Returns the track record of every enrolled agent.
    pub fn reputations(&self) -> impl Iterator<Item = (AgentId, &Reputation)> {
        self.reputations.iter().map(|(id, reputation)| (*id, reputation))
    }

    /// Returns whether an agent has been removed for good.
    pub fn is_removed(&self, id: AgentId) -> bool {
        self.get(id).is_some_and(Reputation::is_removed)
    }

    /// Returns how many of a provider's agents have been proven wrong.
    pub fn strikes(&self, provider: ProviderId) -> u32 {
        self.strikes.get(&provider).copied().unwrap_or(0)
    }

    /// Returns the event that suspended a provider, unless an operator has released one of its agents since.
    pub fn suspension(&self, provider: ProviderId) -> Option<EventIndex> {
        self.suspensions.get(&provider).copied()
    }

    /// Returns the last event that found an agent wrong: one of its results was proven wrong or was contradicted by an
    /// agent that the operator trusts, or an operator removed it as dishonest. This also works for an agent that has
    /// been forgotten.
    pub fn last_verdict(&self, id: AgentId) -> Option<EventIndex> {
        self.verdicts.get(&id).copied()
    }

    /// Returns each agent that has ever been found wrong or dishonest, with the last event that found so.
    pub(super) fn verdicts(&self) -> impl Iterator<Item = (&AgentId, &EventIndex)> {
        self.verdicts.iter()
    }

    /// Returns a provider's [held](Reputation::is_held) agents whose quarantine has not passed to a new agent.
    pub(crate) fn without_heir(&self, provider: ProviderId) -> impl Iterator<Item = AgentId> {
        self.without_heir.of(provider).copied()
    }

    pub(crate) fn is_rerun(&self, job: JobId, shard: ShardIndex) -> bool {
        self.reruns.contains(&(job, shard))
    }

    pub(crate) fn has_reruns(&self, job: JobId) -> bool {
        self.reruns.of(job).next().is_some()
    }

    /// Adds an agent. Anchors start out trusted, and all others on probation.
    pub(crate) fn enrol(&mut self, id: AgentId, is_anchor: bool) {
        let trust_level = if is_anchor { TrustLevel::Trusted } else { TrustLevel::Probation };
        self.reputations.insert(id, Reputation { trust_level, ..Reputation::default() });
    }

    /// Changes an agent's trust level, works out whether it is suspended, and resets its counts of confirmations and
    /// failures in a row. Releasing an agent that was suspended along with its provider also clears that provider.
    pub(crate) fn set_level(
        &mut self,
        id: AgentId,
        provider: ProviderId,
        trust_level: TrustLevel,
        change: TrustLevelChange,
    ) {
        let old = self[id].clone();
        let is_suspended = match change.reason {
            TrustReason::Suspended => true,
            // A quarantined agent that loses a dispute is suspended. Otherwise it would get the same shard again and
            // again, and the job would never finish.
            TrustReason::Outvoted | TrustReason::Refuted | TrustReason::Inconclusive => {
                old.trust_level == TrustLevel::Quarantined
            }
            // Any other change keeps a suspension only for as long as the agent stays in quarantine.
            _ => trust_level == TrustLevel::Quarantined && old.is_suspended,
        };
        let is_release = matches!(trust_level, TrustLevel::Probation | TrustLevel::Trusted);
        if is_release
            && old.is_suspended
            && old.changed.as_ref().is_some_and(|earlier| earlier.reason == TrustReason::Suspended)
        {
            // An operator has looked into the provider, so it starts with a clean record.
            self.strikes.remove(&provider);
            self.suspensions.remove(&provider);
        }
        let changed = Some(Arc::new(change));
        let new = Reputation {
            trust_level,
            is_suspended,
            changed,
            confirmed_in_row: 0,
            doublings: 0,
            failures_in_row: 0,
            ..old
        };
        self.without_heir.set_member((provider, id), new.is_held());
        self.reputations.insert(id, new);
    }

    /// Records the proof that an agent's result was wrong. The agent forfeits its held earnings, and the count of its
    /// provider's agents that were proven wrong is updated.
    pub(crate) fn record_proof(&mut self, e: &AgentProvenWrong, provider: ProviderId, index: EventIndex) {
        self.strikes.insert(provider, e.strike);
        self.record_verdict(e.agent, index);
        self.note_evidence(index);
        self.pending_work.proof = Some((index, ShardId { job: e.job, shard: e.shard }));
    }

    /// Records that the event at `index` shows a result of an agent to be wrong. The agent forfeits its held earnings,
    /// and the finished jobs with its unchecked results are reported as doubtful from now on.
    pub(crate) fn record_verdict(&mut self, id: AgentId, index: EventIndex) {
        self.verdicts.insert(id, index);
        self.pending_work.forfeits.push(id);
    }

    pub(crate) fn suspend_provider(&mut self, provider: ProviderId, index: EventIndex) {
        self.suspensions.insert(provider, index);
    }

    pub(super) fn forget_agent(&mut self, id: AgentId, provider: ProviderId) {
        self.without_heir.remove(&(provider, id));
        self.reputations.remove(&id);
    }

    /// Counts a confirmed result of an agent.
    pub(crate) fn record_confirmation(&mut self, id: AgentId) {
        // Each confirmation lets an agent on probation hold twice as many leases.
        self.double_lease_limit(id);
        let reputation = self.reputation_mut(id);
        reputation.confirmed_in_row += 1;
        reputation.confirmed_count += 1;
    }

    pub(crate) fn double_lease_limit(&mut self, id: AgentId) {
        let reputation = self.reputation_mut(id);
        reputation.doublings = reputation.doublings.saturating_add(1);
    }

    /// Counts an agent's failure at a shard. After every `rerun_after` consecutive failures, that shard is used as a
    /// test: if it then succeeds elsewhere, the agent is to blame.
    pub(crate) fn record_failure(&mut self, id: AgentId, shard: (JobId, ShardIndex), rerun_after: u32) {
        let reputation = self.reputation_mut(id);
        reputation.failures_in_row = reputation.failures_in_row.saturating_add(1);
        if reputation.failures_in_row.is_multiple_of(rerun_after) {
            self.reruns.get_or_insert_with(shard, || (id, TrustReason::Failing));
        }
    }

    /// Records that an agent's result for a shard was invalid. If the shard then succeeds elsewhere, that agent is to
    /// blame.
    pub(crate) fn record_invalid_result(&mut self, id: AgentId, shard: (JobId, ShardIndex)) {
        self.reruns.insert(shard, (id, TrustReason::InvalidResult));
    }

    pub(crate) fn record_success(&mut self, id: AgentId) {
        if self[id].failures_in_row > 0 {
            self.reputation_mut(id).failures_in_row = 0;
        }
    }

    /// Records that the event at `index` shows that a shard can be computed. If the shard was being used to test an
    /// agent that had failed it, that agent is to blame.
    pub(crate) fn resolve_rerun(&mut self, job: JobId, shard: ShardIndex, index: EventIndex) {
        if let Some((agent, reason)) = self.reruns.remove(&(job, shard)) {
            self.pending_work.failing.insert(agent, (index, reason));
        }
    }

    pub(super) fn forget_reruns(&mut self, job: JobId) {
        self.reruns.take_of(job);
    }

    fn reputation_mut(&mut self, id: AgentId) -> &mut Reputation {
        self.reputations.get_mut(&id).expect("every enrolled agent has a reputation")
    }
}

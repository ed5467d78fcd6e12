//! What the current event batch has learned about agents. The batch's decisions use it to change trust levels and to
//! take away held earnings.
//!
//! This *pending work* lasts for one batch. An agent's *holdback* is its earnings that have not been released yet. A
//! *rerun* is a shard that an agent has failed, and that blames the agent if it succeeds elsewhere. An *arrival* is the
//! connection of an agent whose provider is suspended.

use super::{Trust, TrustLevelChange};
use crate::cluster::Now;
use crate::verification::SpotChecks;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_event::{AgentId, EventIndex, ProviderId, ShardId, TrustLevelRequested, TrustReason};

#[derive(Clone, Debug, Default)]
pub(super) struct PendingWork {
    pub forfeits: Vec<AgentId>,
    /// Agents that have failed a shard which then succeeded elsewhere, each with the event that showed the success and
    /// the reason to quarantine it.
    pub failing: BTreeMap<AgentId, (EventIndex, TrustReason)>,
    /// The last `agent.proven_wrong` event and its shard.
    pub proof: Option<(EventIndex, ShardId)>,
    arrivals: BTreeMap<AgentId, EventIndex>,
    /// New agents, each with the quarantined agent that it replaces on the same machine.
    heirs: Vec<(AgentId, AgentId)>,
    requests: Vec<(EventIndex, TrustLevelRequested)>,
    last_evidence: Option<EventIndex>,
}

impl Trust {
    pub(crate) fn clear_pending_work(&mut self) {
        self.pending_work = PendingWork::default();
    }

    /// Returns the agents that were found wrong in this event batch, in order. They forfeit the earnings that are still
    /// held.
    pub(crate) fn forfeits(&self) -> &[AgentId] {
        &self.pending_work.forfeits
    }

    /// Returns the agents that this event batch has found at fault, because a shard that they failed has succeeded
    /// elsewhere. Each comes with the reason for quarantining it.
    pub(crate) fn failing(&self) -> Vec<(AgentId, TrustReason)> {
        self.pending_work.failing.iter().map(|(agent, (_, reason))| (*agent, *reason)).collect()
    }

    /// Notes that an agent of a suspended provider has connected.
    pub(crate) fn note_arrival(&mut self, agent: AgentId, joined: EventIndex) {
        self.pending_work.arrivals.insert(agent, joined);
    }

    pub(crate) fn arrivals(&self) -> Vec<AgentId> {
        self.pending_work.arrivals.keys().copied().collect()
    }

    /// Notes that the agent `heir`, which has connected in the event `joined`, inherits a quarantine.
    pub(crate) fn note_heir(
        &mut self,
        (provider, predecessor): (ProviderId, AgentId),
        heir: AgentId,
        joined: EventIndex,
    ) {
        self.without_heir.remove(&(provider, predecessor));
        self.pending_work.heirs.push((heir, predecessor));
        self.note_evidence(joined);
    }

    /// Returns the agents that inherit a quarantine in this event batch, each with its predecessor.
    pub(crate) fn heirs(&self) -> Vec<(AgentId, AgentId)> {
        self.pending_work.heirs.clone()
    }

    pub(crate) fn request_level(&mut self, e: &TrustLevelRequested, index: EventIndex) {
        self.pending_work.requests.push((index, e.clone()));
    }

    /// Returns the changes of trust level that operators have requested in this event batch, in order.
    pub(crate) fn requests(&self) -> Vec<TrustLevelRequested> {
        self.pending_work.requests.iter().map(|(_, request)| request.clone()).collect()
    }

    /// Records that the event at `index` is evidence about some agent, so that a change of trust level later in this
    /// event batch can name it as its cause.
    pub(crate) fn note_evidence(&mut self, index: EventIndex) {
        self.pending_work.last_evidence = Some(index);
    }

    /// Returns the last event of this batch that bears on any agent's trust level.
    pub(crate) fn last_evidence(&self) -> Option<EventIndex> {
        self.pending_work.last_evidence
    }

    /// Returns the record of a change that the current event makes to an agent's trust level, and that event's cause.
    pub(crate) fn describe_change(
        &self,
        agent: AgentId,
        reason: TrustReason,
        checks: &SpotChecks,
        now: Now,
    ) -> (TrustLevelChange, Option<EventIndex>) {
        let pending_work = &self.pending_work;
        let request = pending_work
            .requests
            .iter()
            .find(|(_, request)| request.agent == agent && reason == TrustReason::Requested);
        let last_dispute = || checks.last_dispute(agent);
        // The cause is the pending work that matches `reason`: an operator's request, a rerun or an arrival. Otherwise
        // it is the batch's last event that bears on trust, or else the latest result in one of the agent's open
        // disputes.
        let cause = if let Some((request_event, _)) = request {
            Some(*request_event)
        } else if let Some((failure_event, failing_reason)) = pending_work.failing.get(&agent)
            && *failing_reason == reason
        {
            Some(*failure_event)
        } else if reason == TrustReason::Suspended
            && let Some(arrival_event) = pending_work.arrivals.get(&agent)
        {
            Some(*arrival_event)
        } else {
            pending_work.last_evidence.or_else(|| last_dispute().map(|disputed| disputed.received))
        };
        // The evidence is the event and the shard that show a wrong result, if the reason rests on one.
        let evidence = match reason {
            // The agent has only connected while its provider was suspended, so no proof in this batch concerns it.
            TrustReason::Suspended if pending_work.arrivals.contains_key(&agent) => None,
            TrustReason::ProvenWrong | TrustReason::Provider | TrustReason::Suspended => pending_work.proof,
            TrustReason::Outvoted | TrustReason::Refuted => last_dispute()
                .map(|disputed| (disputed.received, ShardId { job: disputed.lease.job, shard: disputed.lease.shard })),
            _ => None,
        };
        let note = request.map(|(_, request)| request.reason.clone());
        (TrustLevelChange { index: now.index, at: now.at, reason, note, evidence }, cause)
    }
}

//! Decisions about how far agents are trusted.

use super::Decider;
use crate::agents::{Agent, Lost};
use crate::verification::Reputation;
use alloc::vec::Vec;
use forge_event::VerificationSetting::{QuarantinedAfter, ReleasedAfter, TrustedAfter};
use forge_event::*;

/// Convicted agents of a provider after which its others are suspended, and what they did in open jobs is taken back. One more for each
/// [`AGENTS_FOR_STRIKE`] connected agents, because in a large provider some machines are broken.
const STRIKES_MAX: usize = 2;
const AGENTS_FOR_STRIKE: usize = 50;
/// Connected agents of a provider that are suspected at once, and as many that are not connected.
const SUSPECTS_MAX: usize = 1024;
/// An agent that left longer ago is no suspect. It may never return, and the quarantine would hold back its pay for ever.
const ABSENT_MAX: DurationMs = DurationMs(3_600_000);

impl Decider<'_> {
    /// What operators asked for.
    pub(super) fn requested_trust_levels(&mut self) {
        for (_, TrustLevelRequested { agent, to, .. }) in self.world.batch.requested.clone() {
            if self.world.is_removed(agent) {
                // It was convicted in this turn.
                continue;
            }
            let reason = TrustReason::Requested;
            match to {
                TrustLevel::Removed => self.push(AgentRemoved { agent, reason }),
                TrustLevel::Quarantined => self.push(AgentQuarantined { agent, reason }),
                TrustLevel::Probation | TrustLevel::Trusted => self.push(AgentReleased { agent, to, reason }),
            }
        }
    }

    /// Sandboxes agents that fail where others succeed.
    pub(super) fn failing_agents(&mut self) {
        for agent in self.world.batch.failing.clone().into_keys() {
            // The count began anew if the agent has since given a result, or got another standing.
            if self
                .world
                .added
                .failures
                .in_row
                .get(&agent)
                .is_some_and(|count| *count >= self.world.setting(QuarantinedAfter))
            {
                self.push(AgentQuarantined { agent, reason: TrustReason::Failing });
            }
        }
    }

    /// Promotes an agent whose results were confirmed often enough.
    pub(super) fn promote(&mut self, agent: AgentId) {
        let Reputation { trust_level, confirmed_in_row, is_suspended, .. } = self.world.reputation_of(agent);
        let to = match trust_level {
            _ if is_suspended => return,
            TrustLevel::Probation if confirmed_in_row >= self.world.setting(TrustedAfter) => TrustLevel::Trusted,
            TrustLevel::Quarantined if confirmed_in_row >= self.world.setting(ReleasedAfter) => TrustLevel::Probation,
            _ => return,
        };
        self.push(AgentReleased { agent, to, reason: TrustReason::Verified });
    }

    /// Removes an agent for a wrong result, and takes back what it did in open jobs.
    ///
    /// `by_anchor`: an anchor got another result. Then the provider's other agents are suspects. Else they are not, because three
    /// providers that agree on a lie could get rid of all their rivals.
    pub(super) fn convict(&mut self, convicted: AgentProvenWrong, by_anchor: bool) {
        let agent = convicted.agent;
        let (provider, strikes) = (self.world.agent(agent).provider, convicted.strike as usize);
        self.push(convicted);
        self.push(AgentRemoved { agent, reason: TrustReason::ProvenWrong });
        if !by_anchor {
            return;
        }
        let sessions = self.world.agents.sessions.iter().map(|((_, id), ())| *id);
        let is_suspect = |other: &Agent| other.provider == provider && !other.anchor;
        let mut others: Vec<AgentId> =
            sessions.filter(|id| is_suspect(self.world.agent(*id))).take(SUSPECTS_MAX).collect();
        let reason = match strikes >= STRIKES_MAX + others.len() / AGENTS_FOR_STRIKE {
            true => TrustReason::Suspended,
            false => TrustReason::Provider,
        };
        if self.world.batch.rules_version >= RulesVersion(7) {
            // Else accomplices would only have to disconnect for the moment of the verdict.
            let world = &*self.world;
            let is_recent = |lost: Lost| world.cluster.deadline_of(lost.grace_base).after(ABSENT_MAX) > world.at;
            let absent =
                world.agents.agents.iter().filter(|(_, other)| is_suspect(other) && other.lost.is_some_and(is_recent));
            others.extend(absent.map(|(id, _)| *id).filter(|id| !world.is_removed(*id)).take(SUSPECTS_MAX));
        }
        for agent in others {
            let Reputation { trust_level, is_suspended, .. } = self.world.reputation_of(agent);
            let is_new = match trust_level {
                TrustLevel::Probation | TrustLevel::Trusted => true,
                TrustLevel::Quarantined => reason == TrustReason::Suspended && !is_suspended,
                TrustLevel::Removed => false,
            };
            if is_new {
                self.push(AgentQuarantined { agent, reason });
            }
        }
    }
}

//! Decisions about how far agents are trusted.

use super::Decider;
use crate::agents::{Agent, Lost};
use crate::verification::Reputation;
use alloc::vec::Vec;
use forge_event::VerificationSetting::{ReleasedAfter, SandboxedAfter, TrustedAfter};
use forge_event::*;

/// Convicted agents of a provider after which its others are suspended, and what they did in open jobs is taken back. One more for each
/// [`AGENTS_FOR_STRIKE`] connected agents, because in a large provider some machines are broken.
const STRIKES_MAX: usize = 2;
const AGENTS_FOR_STRIKE: usize = 50;
/// Connected agents of a provider that are suspected at once, and as many that are not connected.
const SUSPECTS_MAX: usize = 1024;
/// An agent that left longer ago is no suspect. It may never return, and the sandbox would hold back its pay for ever.
const ABSENT_MAX: DurationMs = DurationMs(3_600_000);

impl Decider<'_> {
    /// What operators asked for.
    pub(super) fn requested_standings(&mut self) {
        for (_, StandingRequested { agent, to, .. }) in self.world.turn.requested.clone() {
            if self.world.is_removed(agent) {
                // It was convicted in this turn.
                continue;
            }
            let reason = StandingReason::Requested;
            match to {
                Standing::Removed => self.push(AgentRemoved { agent, reason }),
                Standing::Sandboxed => self.push(AgentSandboxed { agent, reason }),
                Standing::Probation | Standing::Trusted => self.push(AgentReleased { agent, to, reason }),
            }
        }
    }

    /// Sandboxes agents that fail where others succeed.
    pub(super) fn failing_agents(&mut self) {
        for agent in self.world.turn.failing.clone().into_keys() {
            // The count began anew if the agent has since given a result, or got another standing.
            if self
                .world
                .added
                .failures
                .in_row
                .get(&agent)
                .is_some_and(|count| *count >= self.world.setting(SandboxedAfter))
            {
                self.push(AgentSandboxed { agent, reason: StandingReason::Failing });
            }
        }
    }

    /// Promotes an agent whose results were confirmed often enough.
    pub(super) fn promote(&mut self, agent: AgentId) {
        let Reputation { standing, confirmed_in_row, is_suspended, .. } = self.world.reputation_of(agent);
        let to = match standing {
            _ if is_suspended => return,
            Standing::Probation if confirmed_in_row >= self.world.setting(TrustedAfter) => Standing::Trusted,
            Standing::Sandboxed if confirmed_in_row >= self.world.setting(ReleasedAfter) => Standing::Probation,
            _ => return,
        };
        self.push(AgentReleased { agent, to, reason: StandingReason::Verified });
    }

    /// Removes an agent for a wrong result, and takes back what it did in open jobs.
    ///
    /// `by_anchor`: an anchor got another result. Then the provider's other agents are suspects. Else they are not, because three
    /// providers that agree on a lie could get rid of all their rivals.
    pub(super) fn convict(&mut self, convicted: AgentConvicted, by_anchor: bool) {
        let agent = convicted.agent;
        let (provider, strikes) = (self.world.agent(agent).provider, convicted.strike as usize);
        self.push(convicted);
        self.push(AgentRemoved { agent, reason: StandingReason::Convicted });
        if !by_anchor {
            return;
        }
        let sessions = self.world.agents.sessions.iter().map(|((_, id), ())| *id);
        let is_suspect = |other: &Agent| other.provider == provider && !other.anchor;
        let mut others: Vec<AgentId> =
            sessions.filter(|id| is_suspect(self.world.agent(*id))).take(SUSPECTS_MAX).collect();
        let reason = match strikes >= STRIKES_MAX + others.len() / AGENTS_FOR_STRIKE {
            true => StandingReason::Suspended,
            false => StandingReason::Provider,
        };
        if self.world.turn.policy >= PolicyVersion(7) {
            // Else accomplices would only have to disconnect for the moment of the verdict.
            let world = &*self.world;
            let is_recent = |lost: Lost| world.cluster.deadline_of(lost.grace_base).after(ABSENT_MAX) > world.at;
            let absent =
                world.agents.agents.iter().filter(|(_, other)| is_suspect(other) && other.lost.is_some_and(is_recent));
            others.extend(absent.map(|(id, _)| *id).filter(|id| !world.is_removed(*id)).take(SUSPECTS_MAX));
        }
        for agent in others {
            let Reputation { standing, is_suspended, .. } = self.world.reputation_of(agent);
            let is_new = match standing {
                Standing::Probation | Standing::Trusted => true,
                Standing::Sandboxed => reason == StandingReason::Suspended && !is_suspended,
                Standing::Removed => false,
            };
            if is_new {
                self.push(AgentSandboxed { agent, reason });
            }
        }
    }
}

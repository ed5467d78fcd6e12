//! Providers, agents and their sessions.

use crate::agents::{Agent, GRACE, Lost, Session, WINDOW_MAX};
use crate::projects::Enrolment;
use crate::scheduler::AgentClass;
use crate::state::World;
use alloc::sync::Arc;
use forge_event::*;

/// Leases for each slot before anything is known of the agent's speed.
const LEASES_PER_SLOT: u32 = 2;
/// Below this mean time from assignment to acceptance, a full window doubles: the agent waits for the network, not for its
/// processors. Units: 1/16 ms.
const TURNAROUND_SHORT_16MS: u32 = 20 * 16;
/// Above this one the window shrinks: a long queue at one agent only delays its shards. Units: 1/16 ms.
const TURNAROUND_LONG_16MS: u32 = 200 * 16;
/// The same two limits for an agent that waits for the hub: its shards wait in the hub's queue, and a later job behind them.
const HUB_QUEUE_SHORT_16MS: u32 = 250 * 16;
const HUB_QUEUE_LONG_16MS: u32 = 1000 * 16;
/// Leases that such an agent may always have. The hub's work for a packet, a turn and a signature is then shared by so many
/// shards, and the queue gets shorter.
const HUB_QUEUE_WINDOW: u32 = 16;

impl Agent {
    pub(super) fn window_min(&self) -> u32 {
        self.session.map_or(0, |s| s.slots.saturating_mul(LEASES_PER_SLOT)).clamp(1, WINDOW_MAX)
    }

    /// Counts `count` accepted results that took `turnaround_ms` from assignment to acceptance.
    ///
    /// `waits_for_hub`: more than half of the agent's leases came back in one turn. So it computes shards faster than the hub
    /// takes turns.
    pub(super) fn learn_success(&mut self, turnaround_ms: u64, count: u64, was_full: bool, waits_for_hub: bool) {
        let sample = u32::try_from(turnaround_ms.saturating_mul(16)).unwrap_or(u32::MAX / 2).min(u32::MAX / 2);
        self.turnaround_16ms = match self.turnaround_16ms {
            0 => sample.max(1),
            old => (old - old / 8 + sample / 8).max(1),
        };
        let window_min = self.window_min();
        let (short, long, window_min) = match waits_for_hub {
            true => (HUB_QUEUE_SHORT_16MS, HUB_QUEUE_LONG_16MS, window_min.max(HUB_QUEUE_WINDOW)),
            false => (TURNAROUND_SHORT_16MS, TURNAROUND_LONG_16MS, window_min),
        };
        if was_full && (self.turnaround_16ms < short || self.window < window_min) {
            self.window = (self.window * 2).min(WINDOW_MAX);
        } else if self.turnaround_16ms > long && self.window > window_min {
            self.window = (self.window * 3 / 4).max(window_min);
        }
        self.accepted_count += count;
        let missing = 1000 - self.reliability_permille;
        self.reliability_permille += missing.div_ceil(64);
    }

    /// Counts `count` attempts that ended without a result.
    pub(super) fn learn_failure(&mut self, count: u64) {
        self.failed_count += count;
        self.reliability_permille -= self.reliability_permille / 8;
    }

    /// Lower is better. Grows with failures, latency and load.
    fn score(&self) -> u32 {
        let unreliable = u32::from(1000 - self.reliability_permille) / 16;
        let far = (self.latency_us / 1000).min(10_000);
        unreliable * 64 + far + u32::from(self.load_permille / 100)
    }
}

impl World {
    /// Changes an agent, and updates its rank among the agents with free leases.
    pub(super) fn update_agent<T>(&mut self, id: AgentId, change: impl FnOnce(&mut Agent) -> T) -> T {
        let (lease_limit, pace) = match self.batch.rules_version < RulesVersion(3) {
            true => (WINDOW_MAX, None),
            false => {
                let reputation = self.reputation_of(id);
                (reputation.lease_limit(), Some(reputation.slowdown_percent))
            }
        };
        let agent = self.agent_mut(id);
        let changed = change(agent);
        agent.window = agent.window.min(lease_limit);
        let rank = (agent.free_leases() > 0).then(|| {
            let (leases, window) = (u64::from(agent.leases), u64::from(agent.window.max(1)));
            let delay = match pace {
                None => leases * 8 / window,
                // How long another lease would take: behind those that the agent has, at its pace.
                Some(pace) => (leases + 1) * 8 * u64::from(if pace == 0 { 100 } else { pace }) / (window * 100),
            };
            (u8::try_from(delay).unwrap_or(u8::MAX), agent.score(), id)
        });
        let (class, has_gpus) = (agent.class, agent.capabilities.gpu.is_some());
        let old = core::mem::replace(&mut agent.ready, rank);
        let old_class = self.added.placement.class_of(id).unwrap_or(class);
        let new_class = if has_gpus && rank.is_some() { self.class_now(id, class) } else { class };
        if (old, old_class) == (rank, new_class) {
            return changed;
        }
        let second_class = Some(new_class).filter(|new| *new != class);
        self.added.placement.class_of(id).into_iter().for_each(|old| self.added.numbers.classes.remove(old));
        second_class.into_iter().for_each(|new| self.added.numbers.classes.add(new));
        self.added.placement.set_class(id, second_class);
        if let Some(old) = old {
            self.scheduler.ready.remove(&(old_class, old));
            self.scheduler.ready_counts[old_class as usize] -= 1;
        }
        if let Some(rank) = rank {
            self.scheduler.ready.insert((new_class, rank), ());
            self.scheduler.ready_counts[new_class as usize] += 1;
        }
        changed
    }

    /// The class of an agent that has only its free GPUs. So nobody has to look for an agent with free ones among many without.
    fn class_now(&mut self, id: AgentId, class: u32) -> u32 {
        match self.taken_gpus(id) {
            taken @ 1.. if self.batch.rules_version >= RulesVersion(4) => {
                self.number_of(self.scheduler.classes[class as usize].without_gpus(taken))
            }
            _ => class,
        }
    }

    pub(super) fn provider_created(&mut self, e: &ProviderCreated) {
        self.projects.providers.insert(ProviderId::from_event(self.batch.index), e.clone());
    }

    pub(super) fn enrolment_created(&mut self, e: &EnrolmentCreated) {
        let enrolment = Enrolment {
            provider: e.provider,
            anchor: e.anchor,
            expires_at: e.expires_at,
            token_digest: e.token_digest,
            spent: None,
        };
        self.projects.enrolments.insert(self.batch.index, enrolment);
        self.projects.enrolment_tokens.insert(e.token_digest, self.batch.index);
    }

    pub(super) fn agent_enrolled(&mut self, e: &AgentEnrolled) {
        let class = self.number_of(AgentClass::of(&Capabilities::default()));
        self.added.numbers.classes.add(class);
        let agent = Agent {
            provider: e.provider,
            anchor: e.anchor,
            public_key: e.public_key,
            class,
            reliability_permille: 1000,
            freed_by: self.batch.index,
            chain: signing::START,
            ..Agent::default()
        };
        let id = AgentId::from_event(self.batch.index);
        self.agents.agents.insert(id, Arc::new(agent));
        self.agents.by_key.insert(e.public_key, id);
        if let Some(enrolment) = self.projects.enrolments.get_mut(&e.enrolment) {
            enrolment.spent = Some(id);
        }
    }

    pub(super) fn agent_key_replaced(&mut self, e: &AgentKeyReplaced) {
        let old = core::mem::replace(&mut self.agent_mut(e.agent).public_key, e.public_key);
        self.agents.by_key.remove(&old);
        self.agents.by_key.insert(e.public_key, e.agent);
    }

    pub(super) fn agent_joined(&mut self, e: &AgentJoined) {
        self.end_session(e.agent);
        let class = self.number_of(AgentClass::of(&e.capabilities));
        self.added.numbers.classes.add(class);
        let index = self.batch.index;
        let agent = self.agent_mut(e.agent);
        let old_class = core::mem::replace(&mut agent.class, class);
        agent.epoch = e.epoch;
        agent.session = Some(Session { node: e.node, slots: e.slots, draining: false, joined: index });
        agent.capabilities = Arc::new(e.capabilities.clone());
        agent.window = agent.window.max(agent.window_min()).min(WINDOW_MAX);
        agent.freed_by = index;
        let is_anchor = agent.anchor;
        let lost = agent.lost.take();
        // The first class stays that of agents that have not joined yet.
        if old_class > 0 {
            self.added.numbers.classes.remove(old_class);
        }
        if let Some(lost) = lost {
            self.scheduler.graces.remove(&(lost.grace_base, e.agent));
        }
        if is_anchor && self.batch.rules_version >= RulesVersion(3) {
            self.added.verification.anchors.insert(e.agent, ());
        }
        self.scheduler.left_agents.remove(&e.agent);
        self.agents.sessions.insert((e.node, e.agent), ());
        if let Some(node) = self.cluster.nodes.get_mut(&e.node).filter(|n| n.lost.is_some()) {
            node.lost = None;
        }
        self.update_agent(e.agent, |_| {});
    }

    fn end_session(&mut self, id: AgentId) {
        let Some(session) = self.agent_mut(id).session.take() else { return };
        self.agents.sessions.remove(&(session.node, id));
        self.update_agent(id, |_| {});
    }

    pub(super) fn agent_draining(&mut self, e: &AgentDraining) {
        self.update_agent(e.agent, |agent| {
            if let Some(session) = &mut agent.session {
                session.draining = true;
            }
        });
    }

    pub(super) fn agent_lost(&mut self, e: &AgentLost) {
        self.lose_agent(e.agent);
        if e.reason == LostReason::Left && self.agent(e.agent).leases > 0 {
            self.scheduler.left_agents.insert(e.agent, ());
        }
    }

    /// Ends an agent's session. The agent keeps its leases for [`GRACE`].
    pub(super) fn lose_agent(&mut self, id: AgentId) {
        self.end_session(id);
        let grace_base = self.cluster.base_of(self.at.after(GRACE));
        let index = self.batch.index;
        let agent = self.agent_mut(id);
        let before = agent.lost.replace(Lost { index, grace_base });
        let has_leases = agent.leases > 0;
        if let Some(before) = before {
            self.scheduler.graces.remove(&(before.grace_base, id));
        }
        if has_leases {
            self.scheduler.graces.insert((grace_base, id), ());
        }
    }

    pub(super) fn end_sessions_on(&mut self, node: NodeId) {
        while let Some(agent) = self.first_session_on(node) {
            self.lose_agent(agent);
        }
    }

    fn first_session_on(&self, node: NodeId) -> Option<AgentId> {
        self.agents.sessions.of(node).next().map(|(agent, ())| *agent)
    }

    pub(super) fn agents_observed(&mut self, e: &AgentsObserved) {
        for seen in &e.agents {
            self.update_agent(seen.agent, |agent| {
                agent.latency_us = seen.latency_us;
                agent.load_permille = seen.load_permille;
            });
        }
    }
}

//! Agents, their sessions, and how fast they work.

pub use super::timing_profile::{TimingProfile, TimingProfileKey, TimingProfiles};

use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::sync::Arc;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// How long a lost agent keeps its leases. If it joins again in time, it goes on with them.
pub const GRACE: DurationMs = DurationMs(10_000);
/// How long an accepted result may wait for its agent's signature before it is voided.
pub const SEAL_WAIT: DurationMs = DurationMs(10_000);
/// Unsigned results that one agent may have.
pub const UNSEALED_COUNT_MAX: u64 = 4096;
/// Leases one agent may hold at once.
pub const WINDOW_MAX: u32 = 128;

/// A live session.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Session {
    /// The node that holds it; only that node dispatches.
    pub node: NodeId,
    pub slots: u32,
    pub draining: bool,
    pub joined: EventIndex,
}

/// The end of the last session, until the agent joins again.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Lost {
    pub index: EventIndex,
    /// End of [`GRACE`], as a stored deadline: see [`extension_ms`](super::cluster::Cluster::extension_ms).
    pub(crate) grace_base: Timestamp,
}

/// An enrolled agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Agent {
    pub provider: ProviderId,
    pub anchor: bool,
    pub public_key: [u8; 32],
    /// Counts the agent's sessions; 0 before the first. Messages of an older session are rejected.
    pub epoch: Epoch,
    pub session: Option<Session>,
    pub lost: Option<Lost>,
    pub capabilities: Arc<Capabilities>,
    /// Index into the scheduler's classes.
    pub(crate) class: u32,
    /// The agent's rank among those with free leases; `None` if it has none.
    pub(crate) ready: Option<super::scheduler::Rank>,
    /// Measured by the session's node. Units: microseconds.
    pub latency_us: u32,
    pub load_permille: u16,
    /// Moving share of attempts that ended well. Units: permille.
    pub reliability_permille: u16,
    /// Leases that the agent holds.
    pub leases: u32,
    /// Leases that the agent may hold: several for each slot, so that it always has the next shard at hand.
    pub window: u32,
    /// Moving mean of the time from assignment to acceptance. Units: 1/16 ms.
    pub(crate) turnaround_16ms: u32,
    /// The last event that ended a lease or started a session: the cause of the next assignment.
    pub(crate) freed_by: EventIndex,
    /// Number of the agent's last result, from 1. The agent signs a hash chain over all of them.
    pub position: u64,
    /// Hash of the chain up to `position`.
    pub chain: [u8; 32],
    /// Number of the last signed result.
    pub sealed: u64,
    /// When the oldest accepted result must be signed, as a stored deadline.
    pub(crate) unsealed_base: Option<Timestamp>,
    pub accepted_count: u64,
    pub failed_count: u64,
}

named! {
    /// An agent's state in the API.
    pub enum AgentState {
        Ready = "ready",
        Busy = "busy",
        Draining = "draining",
        Offline = "offline",
    }
}

impl Agent {
    pub fn state(&self) -> AgentState {
        match &self.session {
            None => AgentState::Offline,
            Some(s) if s.draining => AgentState::Draining,
            Some(_) if self.leases > 0 => AgentState::Busy,
            Some(_) => AgentState::Ready,
        }
    }

    /// Index into the scheduler's classes.
    pub fn class(&self) -> u32 {
        self.class
    }

    /// Results that the agent has not signed.
    pub fn unsealed_count(&self) -> u64 {
        self.position - self.sealed
    }

    /// Leases that the agent can be given now.
    pub fn free_leases(&self) -> u32 {
        match &self.session {
            Some(s) if !s.draining => self.window.saturating_sub(self.leases),
            _ => 0,
        }
    }
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Agents {
    pub agents: CowMap<AgentId, Arc<Agent>>,
    /// By public key.
    pub by_key: CowMap<[u8; 32], AgentId>,
    /// Agents with a session, by node.
    pub sessions: CowMap<(NodeId, AgentId), ()>,
    pub timing_profiles: TimingProfiles,
}

impl Agents {
    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.agents.root(), self.by_key.root(), self.sessions.root(), self.timing_profiles.root()])
    }
}

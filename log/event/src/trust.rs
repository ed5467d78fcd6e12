//! Verification events: spot checks, trust levels and recalls.

use crate::id::*;
use crate::named;
use crate::runs::Runs;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Results that other agents compute again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct SpotCheckChosen {
    pub job: JobId,
    /// The agent that computed them.
    pub agent: AgentId,
    /// The attempt that gave them.
    pub attempt: AttemptNumber,
    pub shards: Runs,
}

named! {
    pub enum AbandonReason {
        /// No other agent with a session could compute the shard.
        NoAgent = "no-agent",
        /// Several agents took the audit and gave no result.
        Unanswered = "unanswered",
    }
}

/// Audits that ended without a verdict. The results stay, and count as unaudited.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct SpotCheckAbandoned {
    pub job: JobId,
    pub shards: Runs,
    pub reason: AbandonReason,
}

/// Another agent got the same results.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardVerified {
    pub job: JobId,
    /// The attempt that gave the results.
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// The `result.received` of the agents that computed them again, ascending.
    pub evidence: Vec<EventIndex>,
}

/// An agent gave a wrong result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentProvenWrong {
    pub agent: AgentId,
    pub job: JobId,
    pub shard: ShardIndex,
    /// Its `result.received`.
    pub result: EventIndex,
    /// The `result.received` of the agents that agree on another result, ascending.
    pub against: Vec<EventIndex>,
    /// Convicted agents of its provider, with this one.
    pub strike: u32,
}

named! {
    /// How far the hub trusts an agent.
    #[derive(Default)]
    pub enum TrustLevel {
        /// New: few leases at once, many results computed again.
        #[default]
        Probation = "probation",
        Trusted = "trusted",
        /// One lease at once, all results computed again.
        Quarantined = "quarantined",
        /// For ever.
        Removed = "removed",
    }
}

named! {
    /// Why an agent's standing changed.
    pub enum TrustReason {
        /// An operator asked for it.
        Requested = "requested",
        /// Another agent got another result, and nobody could say which is right. Versions 3 to 6 of the rules also use it in place of
        /// `Outvoted` and `Refuted`.
        Contradicted = "contradicted",
        ProvenWrong = "proven_wrong",
        /// Another agent of the same provider was convicted.
        Provider = "provider",
        /// Others confirmed enough of its results in a row.
        Verified = "verified",
        /// So many agents of the same provider were convicted that this one gets no work until an operator releases it.
        Suspended = "suspended",
        /// It failed again and again, also at a shard that other agents could do.
        Failing = "failing",
        /// Others won a dispute against it, but that is no proof: they may be its rivals, or their program may differ. An agent that
        /// was in the quarantine already gets no work until an operator releases it.
        Outvoted = "outvoted",
        /// An anchor got another result where all must be equal, but no second agent was there to convict it. As `Outvoted`, and the
        /// agent loses its open earnings.
        Refuted = "refuted",
    }
}

impl TrustReason {
    /// Whether others got another result than the agent, without a conviction.
    pub fn is_dispute(self) -> bool {
        matches!(self, Self::Contradicted | Self::Outvoted | Self::Refuted)
    }
}

/// An operator wants an agent quarantined, released (to probation) or removed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct TrustLevelRequested {
    pub agent: AgentId,
    pub to: TrustLevel,
    /// For the agent's provider.
    pub reason: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentQuarantined {
    pub agent: AgentId,
    pub reason: TrustReason,
}

/// The agent is trusted more than before.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentReleased {
    pub agent: AgentId,
    pub to: TrustLevel,
    pub reason: TrustReason,
}

/// The agent may never join again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct AgentRemoved {
    pub agent: AgentId,
    pub reason: TrustReason,
}

/// Part of a finished job's result came from an agent that was later convicted or refuted. The result stays, but nobody vouches for it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobRecalled {
    pub job: JobId,
    pub agent: AgentId,
    /// Of the result.
    pub version: u32,
}

/// Results of a job's earlier stages were taken back and computed again. Later stages were planned on the old results.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct StagesCompared {
    pub job: JobId,
    /// The first stage whose results differ now. All stages after it are discarded and planned again, under new numbers. `None` if
    /// the old results were right.
    pub changed: Option<u16>,
}

/// Nobody can do these shards, and they were planned on results that were taken back. Instead of failing, the job goes on without them,
/// and the stage of those results counts as changed: see [`StagesCompared`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardSkipped {
    pub job: JobId,
    pub shards: Runs,
}

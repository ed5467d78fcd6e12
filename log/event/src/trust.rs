//! Verification events: spot checks, trust levels and recalls.

use crate::id::{AgentId, AttemptNumber, EventIndex, JobId, ProjectId, ShardIndex};
use crate::named;
use crate::runs::Runs;
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Results were selected for a spot check, in which another agent computes them again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct SpotCheckChosen {
    pub job: JobId,
    /// The agent that computed the results.
    pub agent: AgentId,
    /// The attempt that produced the results.
    pub attempt: AttemptNumber,
    pub shards: Runs,
}

named! {
    /// Why a spot check ended without a verdict.
    pub enum AbandonReason {
        /// No other connected agent could run the shard.
        NoAgent = "no_agent",
        /// Several agents were assigned the spot check, and none returned a result.
        Unanswered = "unanswered",
    }
}

/// Spot checks that ended without a verdict. The results remain unverified, and those of a quarantined
/// agent are discarded.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct SpotCheckAbandoned {
    pub job: JobId,
    pub shards: Runs,
    /// Why the spot checks ended: `no_agent` if no independent agent could run them, or `unanswered` if none returned a
    /// result.
    pub reason: AbandonReason,
}

/// A job was about to fail in a way that these unconfirmed results may have caused, so they are spot-checked first.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ResultsDoubted {
    pub job: JobId,
    pub shards: Runs,
}

/// Another agent reproduced the results.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ShardVerified {
    pub job: JobId,
    /// The attempt that produced the results.
    pub attempt: AttemptNumber,
    pub shards: Runs,
    /// The `result.received` events of the recomputations, in ascending order.
    pub evidence: Vec<EventIndex>,
}

/// An administrator lifts the restriction on an agent whose result other agents had outvoted, so that it gets the
/// project's unverified work again. The results that were taken back from it remain discarded.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentCleared {
    pub project: ProjectId,
    pub agent: AgentId,
}

/// An agent's result was proven wrong.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentProvenWrong {
    pub agent: AgentId,
    pub job: JobId,
    pub shard: ShardIndex,
    /// The `result.received` event of the wrong result.
    pub result: EventIndex,
    /// The `result.received` events that agree on a different result, in ascending order.
    pub against: Vec<EventIndex>,
    /// How many of the provider's agents have been proven wrong, including this one.
    pub strike: u32,
}

named! {
    /// How much the hub trusts an agent.
    #[derive(Default)]
    pub enum TrustLevel {
        /// A new agent: it holds few leases at a time and is spot-checked often.
        #[default]
        Probation = "probation",
        Trusted = "trusted",
        /// The agent holds one lease at a time and every result is recomputed.
        Quarantined = "quarantined",
        /// The agent is permanently barred from the cluster.
        Removed = "removed",
    }
}

named! {
    /// Why an agent's trust level changed.
    pub enum TrustReason {
        /// An operator requested the change.
        Requested = "requested",
        /// Another agent returned a different result, and the dispute could not be resolved.
        Contradicted = "contradicted",
        ProvenWrong = "proven_wrong",
        /// Another agent of the same provider was proven wrong.
        Provider = "provider",
        /// Enough consecutive results were confirmed.
        Verified = "verified",
        /// So many of the provider's agents were proven wrong that this one is idle until an operator releases it.
        Suspended = "suspended",
        /// The agent failed repeatedly, including on a shard that other agents completed.
        Failing = "failing",
        /// Other agents outvoted this agent in a dispute about a result. That is not proof that it was wrong, since the
        /// majority may be competitors. An agent that was already quarantined gets no work until an operator releases
        /// it.
        Outvoted = "outvoted",
        /// A trust anchor (an agent that the operator trusts) contradicted a result that must be bit-identical, but no
        /// second agent was available to confirm that. Treated like `Outvoted`, and the agent also forfeits the
        /// earnings that are still held back.
        Refuted = "refuted",
        /// A result failed the hub's structural checks, and another agent's result for the same shard passed them.
        InvalidResult = "invalid_result",
        /// The agent was part of a dispute that may not be its fault, because the kind's results depend on the build of
        /// its software.
        Inconclusive = "inconclusive",
        /// The agent had been contradicted, and has since won a dispute.
        Cleared = "cleared",
        ..
    }
}

impl TrustReason {
    /// Whether other agents disagreed with this one without proving it wrong.
    pub fn is_dispute(self) -> bool {
        matches!(self, Self::Contradicted | Self::Outvoted | Self::Refuted | Self::Inconclusive)
    }
}

/// An operator asks to quarantine an agent, release it to probation, or remove it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct TrustLevelRequested {
    pub agent: AgentId,
    pub to: TrustLevel,
    /// The operator's reason, which is shown to the agent's provider.
    pub reason: String,
    /// Whether a removal also declares the agent dishonest, which marks its results as doubtful and forfeits its held
    /// earnings.
    #[serde(default)]
    pub dishonest: bool,
    /// Whether the forfeited earnings go to the balances of the projects that paid them, instead of to their
    /// verification budgets.
    #[serde(default)]
    pub refund: bool,
}

/// An agent was quarantined, so all of its further results are recomputed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentQuarantined {
    pub agent: AgentId,
    /// Why the agent was quarantined.
    pub reason: TrustReason,
}

/// The agent's trust level was raised.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentReleased {
    pub agent: AgentId,
    pub to: TrustLevel,
    pub reason: TrustReason,
}

/// The agent is permanently barred from the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentRemoved {
    pub agent: AgentId,
    /// Why the agent was removed.
    pub reason: TrustReason,
}

/// Results of an agent that was found wrong have been computed again, after later stages had already been planned from
/// them. The event says whether the new results differ.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct StagesCompared {
    pub job: JobId,
    /// The first stage whose results changed, or `None` if the original results were correct. Every later stage is
    /// discarded and replanned under a new stage number.
    pub changed: Option<u16>,
}

/// These shards keep failing, but were planned from the results of an agent that was later found wrong. Instead of
/// failing, the job skips them and treats the stage with those results as changed, so that it is replanned from there;
/// see [`StagesCompared`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ShardSkipped {
    pub job: JobId,
    pub shards: Runs,
}

//! The fields of decisions. `README.md` says what each event means.

use crate::digest::Digest;
use crate::id::*;
use crate::named;
use crate::runs::Runs;
use crate::time::Timestamp;
use crate::unit::{Credits, Rate};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobAdmitted {
    pub job: JobId,
    pub max_cost: Credits,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobSucceeded {
    pub job: JobId,
    pub version: u32,
    pub digest: Digest,
    pub bytes: u64,
    /// Shards whose results were only checked for plausibility.
    pub structural: u64,
    /// Digest of all events that accepted or voided results of the job.
    pub evidence: Digest,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobFailed {
    pub job: JobId,
    pub code: String,
    pub detail: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JobCancelled {
    pub job: JobId,
    pub reason: Option<String>,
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

named! {
    /// The purpose of an attempt.
    pub enum Role {
        Work = "work",
        Speculative = "speculative",
        Copy = "copy",
        SpotCheck = "spot_check",
        Anchor = "anchor",
    }
}

impl Role {
    /// Whether the result becomes part of the job's. The others only check it.
    pub fn is_work(self) -> bool {
        matches!(self, Role::Work | Role::Speculative)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardAssigned {
    pub job: JobId,
    pub agent: AgentId,
    pub epoch: Epoch,
    pub shards: Runs,
    pub attempt: AttemptNumber,
    pub role: Role,
    pub deadline: Timestamp,
}

named! {
    pub enum RequeueReason {
        Expired = "expired",
        Revoked = "revoked",
        Failed = "failed",
        Refused = "refused",
        Voided = "voided",
        /// The agent's disk was full ([`ShardReportedFailed::NO_ROOM`](crate::ShardReportedFailed::NO_ROOM)).
        NoRoom = "no-room",
        /// Accepted and signed, but by an agent that gives wrong results, or added up with those of one.
        Recalled = "recalled",
    }
}

impl RequeueReason {
    /// Whether the attempt's checkpoints still count: it was interrupted, but not wrong.
    pub fn leaves_checkpoints(self) -> bool {
        matches!(self, RequeueReason::Expired | RequeueReason::Revoked)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardRequeued {
    pub job: JobId,
    pub shards: Runs,
    pub reason: RequeueReason,
    /// The attempt that ended. For recalled shards, the highest number that any attempt of the job had.
    pub attempt: AttemptNumber,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct LeaseExpired {
    pub job: JobId,
    pub agent: AgentId,
    pub shards: Runs,
    pub attempt: AttemptNumber,
}

named! {
    /// So far only `lost`, `raced` and `cancelled` are written. `lost` also for the leases of a removed agent.
    pub enum RevokeReason {
        Lost = "lost",
        /// Another agent computed the shard first.
        Raced = "raced",
        Cancelled = "cancelled",
        Removed = "removed",
        ProvenWrong = "proven_wrong",
        Drained = "drained",
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct LeaseRevoked {
    pub job: JobId,
    pub agent: AgentId,
    pub shards: Runs,
    pub attempt: AttemptNumber,
    pub reason: RevokeReason,
}

named! {
    /// The reason why a result counts as correct.
    pub enum Class {
        /// Another agent got the same result.
        SpotChecked = "spot_checked",
        /// Not used yet.
        Credible = "credible",
        /// It passed the checks of a single result.
        Structural = "structural",
        /// It checks another agent's result, and adds nothing to the job.
        Recomputed = "recomputed",
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultAccepted {
    pub job: JobId,
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    pub class: Class,
}

/// What the log says about a delivered result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum ResultOutcome {
    Accepted,
    Refused(ResultRejection),
    /// Accepted at first, then voided because no seal covered it in time.
    Voided,
}

/// A delivered result that is in the log.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RecordedResult {
    pub lease: LeaseId,
    /// In the agent's chain of results, from 1.
    pub position: u64,
    pub outcome: ResultOutcome,
}

named! {
    pub enum ResultRejection {
        BadResult = "bad_result",
        NoLease = "no_lease",
        StaleEpoch = "stale_epoch",
        Duplicate = "duplicate",
        Closed = "closed",
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ResultRejected {
    pub job: JobId,
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
    pub code: ResultRejection,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditHeld {
    pub job: JobId,
    pub amount: Credits,
}

named! {
    /// The work that a provider is paid for.
    pub enum Purpose {
        Result = "result",
        SpotCheck = "spot_check",
        Raced = "raced",
        Rerun = "rerun",
    }
}

/// Results of one agent that are paid, or whose pay is taken back.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PaidResults {
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    pub shards: Runs,
}

/// Pay for results. One event for each job, provider, rate and purpose in a turn.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditAccrued {
    pub job: JobId,
    pub provider: ProviderId,
    pub purpose: Purpose,
    pub results: Vec<PaidResults>,
    pub count: u64,
    pub rate: Rate,
    /// Version of the `prices.changed` with the prices.
    pub prices: u32,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditVoided {
    pub job: JobId,
    pub of: TransferId,
    pub results: Vec<PaidResults>,
    pub reason: VoidReason,
}

named! {
    pub enum VoidReason {
        /// The agent did not sign for the result in time.
        Unsealed = "unsealed",
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditReleased {
    pub job: JobId,
    pub of: TransferId,
    pub amount: Credits,
}

/// The hub gives a project back what a job paid for discarded stages. Their agents keep their pay.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditRefunded {
    pub job: JobId,
    pub amount: Credits,
}

named! {
    /// Why an agent's earnings are safe.
    pub enum PostedBecause {
        /// Others confirmed two later results of the agent.
        Verified = "verified",
        /// Nobody contradicted it for a day or two.
        Expired = "expired",
    }
}

/// The provider can no longer lose these earnings of an agent.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditPosted {
    pub agent: AgentId,
    pub amount: Credits,
    pub because: PostedBecause,
}

/// A convicted or refuted agent loses what was not posted yet.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct CreditForfeited {
    pub agent: AgentId,
    pub amount: Credits,
}

named! {
    /// A part of the replicated state, with a digest of its own.
    pub enum Part {
        Cluster = "cluster",
        Projects = "projects",
        Agents = "agents",
        Jobs = "jobs",
        Scheduler = "scheduler",
        Aggregator = "aggregator",
        Accounting = "accounting",
        Verification = "verification",
    }
}

/// Digests of the state. A node with other digests stops.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct StateRooted {
    pub upto: EventIndex,
    /// In the order of [`Part::ALL`]. `verification` is missing while it is empty.
    pub roots: Vec<Digest>,
}

/// The next attempt at a shard starts after the checkpoint of the last one, which becomes part of the result.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ShardResumed {
    pub job: JobId,
    pub shard: ShardIndex,
    /// The agent and attempt that made the checkpoint.
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    /// Number of the shard's cells that are done.
    pub from: u64,
}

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
    pub class: Class,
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

//! Results that wait for their agent's signature, and the accumulators that signed results are folded into.

mod partitions;
mod result_queue;
mod shard_runs;
mod stored_accumulator;

pub use partitions::{Partition, Partitions, StageAccumulators};
pub(crate) use partitions::{Room, VacantPartitions};
pub use result_queue::{ResultQueue, ResultQueues};
pub use shard_runs::ShardRuns;
pub use stored_accumulator::StoredAccumulator;

use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::sync::Arc;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Bytes that the accumulators of a project's open jobs may take together, unless its quota says otherwise. The partitions of their
/// stages may take as much again, but never keep a job from starting.
pub const ACCUMULATOR_BYTES_MAX: u64 = 256 << 20;

/// Accumulators of all projects. Units: bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AccumulatorUsage {
    pub accumulator_count: u64,
    /// Memory on this node. Not part of the state: nodes may differ.
    pub used_bytes: u64,
    /// Sum of the upper bounds, which count against the budgets.
    pub charged_bytes: u64,
    /// The largest sum that one project has.
    pub charged_bytes_max: u64,
}

/// What was decided about a result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Outcome {
    /// Only inside a turn: `decide` comes after the facts.
    Undecided,
    Accepted,
    Refused(ResultRejection),
    /// Accepted at first, but not signed in time.
    Voided,
    /// Accepted as a check of another agent's result. It is not folded.
    AcceptedSpotCheck,
}

impl Outcome {
    /// Whether the result was accepted, for a job or as a check.
    pub fn is_accepted(self) -> bool {
        matches!(self, Outcome::Accepted | Outcome::AcceptedSpotCheck)
    }

    /// The outcome for the agent. An undecided result counts as accepted.
    pub fn reported(self) -> ResultOutcome {
        match self {
            Outcome::Accepted | Outcome::AcceptedSpotCheck | Outcome::Undecided => ResultOutcome::Accepted,
            Outcome::Refused(code) => ResultOutcome::Rejected(code),
            Outcome::Voided => ResultOutcome::Voided,
        }
    }
}

/// A result that its agent has not signed yet.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct UnsealedResult {
    pub lease: LeaseId,
    pub digest: Digest,
    pub bytes: u64,
    pub inline: Option<Arc<[u8]>>,
    pub checks: Checks,
    /// The `result.received`.
    pub received: EventIndex,
    pub received_at: Timestamp,
    /// When the result must be signed, as a stored deadline: see [`extension_ms`](super::cluster::Cluster::extension_ms).
    pub(crate) wait_base: Timestamp,
    /// Hash of the agent's chain up to this result.
    pub chain: [u8; 32],
    pub outcome: Outcome,
    /// The accrual that pays the result.
    pub accrual: Option<TransferId>,
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Aggregator {
    pub unsealed: ResultQueues,
    /// Accumulators by job and stage: one for each planned stage of an open job. The documentation for users calls them VMem.
    /// [`Partitions`] may have further results of the stage: [`World::stage_accumulators`](crate::World::stage_accumulators) has all.
    pub accumulators: CowMap<(JobId, u16), StoredAccumulator>,
}

impl Aggregator {
    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.unsealed.root(), self.accumulators.root()])
    }
}

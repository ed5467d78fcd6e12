//! Aggregation: results on their way from an agent into a job's accumulators.
//!
//! A received result is appended to its agent's [`ResultChain`]. Once the agent has signed the chain up to that point,
//! the result is folded into an accumulator of its stage. Accumulators are partitioned by agent, so that one agent's
//! results can be recalled.

mod chain;
mod checkpoints;
mod partitions;
mod stored_accumulator;

pub use chain::{Outcome, ResultChain, ResultChains, SIGNATURE_WAIT, UNSIGNED_COUNT_MAX, UnsignedResult};
pub use checkpoints::{Checkpoint, PartialShard, PartialShards};
pub use partitions::{Accumulators, StageAccumulators};

use crate::digest::impl_root;
use crate::jobs::BoundStage;
use forge_event::{AgentId, JobId, ShardIndex};
use serde::{Deserialize, Serialize};

/// Unsigned results, checkpoints and accumulators.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Aggregation {
    chains: ResultChains,
    partial_shards: PartialShards,
    accumulators: Accumulators,
}

impl_root!(Aggregation { chains, partial_shards, accumulators });

impl Aggregation {
    /// Returns each agent's hash chain of results.
    pub fn chains(&self) -> &ResultChains {
        &self.chains
    }

    /// Returns the shards that have a checkpoint or are partly done.
    pub fn partial_shards(&self) -> &PartialShards {
        &self.partial_shards
    }

    /// Returns the accumulators of all unfinished jobs.
    pub fn accumulators(&self) -> &Accumulators {
        &self.accumulators
    }

    // The chains, partial shards and accumulators are exposed for mutation, because no invariant spans them and each
    // keeps its own fields private.
    pub(crate) fn chains_mut(&mut self) -> &mut ResultChains {
        &mut self.chains
    }

    pub(crate) fn partial_shards_mut(&mut self) -> &mut PartialShards {
        &mut self.partial_shards
    }

    pub(crate) fn accumulators_mut(&mut self) -> &mut Accumulators {
        &mut self.accumulators
    }

    /// Folds the same result from one agent for each of some shards of a stage.
    pub(crate) fn fold(
        &mut self,
        id: (JobId, u16),
        stage: BoundStage<'_>,
        agent: AgentId,
        shards: &[ShardIndex],
        result: &[u8],
    ) {
        // The earlier cells of a resumed shard may be in another agent's partition, so it is folded on its own.
        let is_resumed = |shard: ShardIndex| self.partial_shards.cells_done(id.0, shard) > 0;
        for group in shards.chunk_by(|a, b| !is_resumed(*a) && !is_resumed(*b)) {
            self.accumulators.fold(id, stage, agent, group, is_resumed(group[0]), result);
        }
    }
}

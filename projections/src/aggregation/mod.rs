//! Aggregation takes results from their arrival to the accumulators from which a job's result is computed.
//!
//! A job can have millions of shards, so the state cannot keep every result until the end. Instead, each result is
//! *folded* (merged) into an *accumulator*, a running aggregate of its stage that does not depend on the order of the
//! results. Folding every result into one accumulator on arrival would fail, because a fold cannot be undone: a minimum
//! does not say what it would be without one of its values. Yet the hub has to discard a result that its agent never
//! signs, and has to *recall* (take back) the results of an agent that is proven wrong.
//!
//! So a result first waits in its agent's [`ResultChain`], and an accepted result is folded only once the agent has
//! signed it. A stage also has several accumulators, called *partitions*. An agent gets a partition with its first
//! folded result, in round-robin order, and its later results go there too. A recall drops every partition that
//! contains results of the agent, and all shards in those partitions run again. When the stage is done,
//! [`StageAccumulators::merged`] combines the partitions.
//!
//! # Example
//!
//! A stage has six shards and, because memory is short, only two partitions.
//!
//! 1. Agent A signs shards 0 and 1, and gets partition 0. B signs shards 2 and 3, and gets partition 1.
//! 2. C signs shard 4. The round robin wraps around, so C shares partition 0 with A.
//! 3. B delivers shard 5, but does not sign it in time. Shard 5 runs again, and no partition is affected.
//! 4. C is proven wrong and removed. Partition 0 is dropped, so shard 4 runs again, and so do A's shards 0 and 1.
//! 5. The next agent that is new to the stage gets partition 0, because the partition of a removed or suspended agent
//!    is handed out first. Otherwise a dishonest agent that kept enrolling again would spoil every partition in turn.
//!
//! A stage has as many partitions as fit into a quarter of its project's free accumulator memory, but no more than it
//! has shards, and at most 1,024. If fewer than two fit, the stage has one accumulator, and a recall drops all results.
//!
//! A long attempt can send a [`Checkpoint`], the result of the first cells of its shard. Only the latest checkpoint is
//! kept, and it is dropped when the shard's result is accepted. If the attempt is lost instead, the checkpoint can be
//! folded, and the next attempt then computes only the remaining cells ([`PartialShards`]). Their result goes into the
//! partition that has the first cells, whichever agent computes it.
//!
//! The results of tasks and of spot checks pass through the chains too, but are never folded.
//!
//! # Invariants
//!
//! * Only signed results are folded, and a stage's accumulators contain each cell at most once.
//! * All parts of a shard are in the same partition, so a recall never leaves half of a shard behind.
//! * The merged accumulator does not depend on which agent computed which shard, or on the number of partitions.
//! * A finished job has no accumulators or checkpoints, but its unsigned results stay in their chains.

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

/// The results of jobs on their way to a result document: results that await their agent's signature, checkpoints of
/// partly computed shards, and the running aggregates (accumulators) of each stage.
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

    /// Returns the accumulators (running aggregates of results) of all unfinished jobs.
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

    /// Merges `result` into a stage's running aggregate, once for each of `shards`, for which `agent` has returned
    /// identical results.
    ///
    /// `id` is the job and the number of the stage. A shard is *resumed* if a checkpoint of its first part has been
    /// merged already, so that `result` covers only the rest of the shard.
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

//! The accumulators of each stage, partitioned by agent.
//!
//! A result cannot be subtracted from an accumulator: a minimum does not say what it would be without one of its
//! values. A stage therefore has several accumulators, called partitions, and all of an agent's results go into one of
//! them. Recalling an agent's results drops its partition, and every shard in that partition is run again.
//!
//! An *accumulator* is a running aggregate of a stage's results, and to *fold* a result is to merge it in. A stage that
//! has room for fewer than two partitions uses only its `shared` accumulator. A shard is *resumed* if an earlier
//! attempt's checkpoint has been folded already. An agent's *contribution* counts its results in one partition, and how
//! many of them are *unchecked*: not confirmed by a second computation.

use super::stored_accumulator::StoredAccumulator;
use crate::adapter::Accumulator;
use crate::collections::{CowMap, CowSet, ShardSet};
use crate::digest::impl_root;
use crate::jobs::BoundStage;
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{AgentId, JobId, ProjectId, Run, ShardIndex};
use serde::{Deserialize, Serialize};

const PARTITIONS_MAX: u64 = 1024;
/// The partitions of one stage may use at most `1 / MEMORY_DIVISOR` of the free memory in the project's quota for
/// accumulators (running aggregates of results).
const MEMORY_DIVISOR: u64 = 4;
/// The overhead of a partition, besides its accumulator.
const PARTITION_BYTES: u64 = 512;
/// The memory needed to record which partition a shard is in.
const SHARD_BYTES: u64 = 8;

type StageId = (JobId, u16);

#[derive(Clone, Serialize, Deserialize, Debug)]
struct Partition {
    accumulator: StoredAccumulator,
    /// The shards with results here, including partly done ones. All parts of a shard are in the same partition.
    shards: ShardSet,
}

/// Counts the results that one agent has in one partition, which is one of the several running aggregates of a stage.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct Contribution {
    /// The number of results that cover a whole shard.
    shard_count: u64,
    /// Results, including those for part of a shard, that no spot check has confirmed.
    unchecked_count: u64,
}

/// Pairs of an agent and a count: how many whole shards of that agent were in the running aggregates (accumulators)
/// that have just been dropped.
type Authors = Vec<(AgentId, u64)>;

#[derive(Clone, Serialize, Deserialize, Debug)]
struct StageResults {
    /// Holds all results if the stage has no partitions, and is empty otherwise.
    shared: StoredAccumulator,
    /// The number of partitions, or 1 if the stage uses only the `shared` accumulator.
    partition_count: u16,
    /// The number of agents that have been given a partition in round-robin order.
    agent_count: u32,
    /// Upper bound on the memory of the partitions.
    reserved_bytes: u64,
}

/// The accumulators (running aggregates of results) of unfinished jobs, for each stage whose credits have been
/// reserved.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Accumulators {
    stages: CowMap<StageId, StageResults>,
    partitions: CowMap<(StageId, u16), Arc<Partition>>,
    /// The partition of each agent that has contributed to a stage.
    agents: CowMap<(StageId, AgentId), u16>,
    /// How many results each agent has in each partition of a stage. An agent has results in its own partition, and in
    /// any partition where it has finished a shard from another agent's checkpoint. A stage without partitions counts
    /// as partition 0.
    contributions: CowMap<((StageId, u16), AgentId), Contribution>,
    /// The partitions of removed and suspended agents, which go to the next newcomers. Otherwise dishonest agents that
    /// keep re-enrolling would get into every partition, and no result would survive until the end of the job.
    vacant: CowSet<(StageId, u16)>,
    /// Sum of [`StageResults::reserved_bytes`] per project.
    reserved_bytes: CowMap<ProjectId, u64>,
}

impl_root!(Accumulators { stages, partitions, agents, contributions, vacant, reserved_bytes });

/// A cheap copy of all accumulators of a stage. Merging them may be slow, so do that outside any lock.
#[derive(Clone, Debug)]
pub struct StageAccumulators {
    shared: StoredAccumulator,
    partitions: Vec<StoredAccumulator>,
}

impl StageAccumulators {
    /// Returns the approximate total size of the accumulators on this node, in bytes.
    pub fn bytes(&self) -> u64 {
        self.partitions.iter().chain([&self.shared]).map(|accumulator| accumulator.bytes() as u64).sum()
    }

    /// Merges all results of the stage into one accumulator. Returns `None` if `decode` fails.
    pub fn merged(&self, decode: impl Fn(&[u8]) -> Option<Box<dyn Accumulator>>) -> Option<Box<dyn Accumulator>> {
        let mut merged = self.shared.decoded(decode)?;
        for partition in &self.partitions {
            merged.merge(&partition.encode());
        }
        Some(merged)
    }
}

/// Returns a stage's number of partitions, at least 1, and an upper bound on their memory in bytes.
///
/// The partitions may use only a share of `free_bytes`. `accumulator_bytes` is the size of one accumulator.
fn partitioning(free_bytes: u64, shard_count: u64, accumulator_bytes: u64) -> (u16, u64) {
    // Each partition also records which shards it contains.
    let index_bytes = shard_count * SHARD_BYTES;
    let bytes_per_partition = accumulator_bytes.saturating_add(PARTITION_BYTES);
    let budget_bytes = (free_bytes / MEMORY_DIVISOR).saturating_sub(index_bytes);
    let affordable_count = budget_bytes / bytes_per_partition;
    match affordable_count.min(shard_count).min(PARTITIONS_MAX) {
        // The stage then uses only its shared accumulator, which needs no further memory.
        0 | 1 => (1, 0),
        count => (count as u16, count * bytes_per_partition + index_bytes),
    }
}

impl Accumulators {
    /// Returns the accumulators (running aggregates of results) of a stage. Returns `None` if the stage has no credits
    /// reserved yet or has been discarded, or if the job has finished.
    pub fn of_stage(&self, job: JobId, stage: u16) -> Option<StageAccumulators> {
        let shared = self.stages.get(&(job, stage))?.shared.clone();
        let partitions = self.partitions.of((job, stage)).map(|(_, partition)| partition.accumulator.clone()).collect();
        Some(StageAccumulators { shared, partitions })
    }

    /// Returns the number of stages that have accumulators.
    pub fn stage_count(&self) -> u64 {
        self.stages.len()
    }

    /// Returns each accumulator's job and its approximate size in bytes on this node. Nodes may differ.
    pub fn sizes(&self) -> impl Iterator<Item = (JobId, u64)> {
        let shared = self.stages.iter().map(|((job, _), stage)| (*job, &stage.shared));
        let partitions = self.partitions.iter().map(|(((job, _), _), partition)| (*job, &partition.accumulator));
        shared.chain(partitions).map(|(job, accumulator)| (job, accumulator.bytes() as u64))
    }

    pub(crate) fn has_results_of(&self, stage: StageId, agent: AgentId) -> bool {
        self.agents.contains(&(stage, agent))
    }

    /// Returns the agents that have contributed to a stage.
    pub(crate) fn contributors(&self, stage: StageId) -> impl Iterator<Item = AgentId> {
        self.agents.of(stage).map(|(agent, _)| *agent)
    }

    /// Returns the agents that have unconfirmed results in a stage, possibly with duplicates.
    pub(crate) fn unchecked_agents(&self, stage: StageId) -> impl Iterator<Item = AgentId> {
        let contributions = self.contributions.range_from(&((stage, 0), AgentId::default()));
        let contributions = contributions.take_while(move |(((entry_stage, _), _), _)| *entry_stage == stage);
        contributions.filter(|(_, contribution)| contribution.unchecked_count > 0).map(|((_, agent), _)| *agent)
    }

    /// Records that one of an agent's results for a whole shard has been confirmed.
    pub(crate) fn confirm(&mut self, stage: StageId, agent: AgentId) {
        self.contribution_mut(stage, agent).unchecked_count -= 1;
    }

    /// Records that the confirmation of one of an agent's results no longer counts.
    pub(crate) fn withdraw_confirmation(&mut self, stage: StageId, agent: AgentId) {
        self.contribution_mut(stage, agent).unchecked_count += 1;
    }

    fn contribution_mut(&mut self, stage: StageId, agent: AgentId) -> &mut Contribution {
        let partition = self.agents.get(&(stage, agent)).copied();
        let contribution = partition.and_then(|partition| self.contributions.get_mut(&((stage, partition), agent)));
        contribution.expect("only results in an accumulator are checked")
    }

    /// Returns an accumulator (a running aggregate of results) from a different partition than `agent`'s, so that the
    /// agent's results can be compared with those of other agents.
    ///
    /// Returns `None` if the stage has no such partition.
    pub(crate) fn of_others(&self, stage: StageId, agent: AgentId) -> Option<&StoredAccumulator> {
        let own_number = self.agents.get(&(stage, agent)).copied();
        // Take the partition after the agent's own, and wrap around at the end of the stage.
        let (number, partition) =
            match self.partitions.range_from(&(stage, own_number.map_or(0, |own_number| own_number + 1))).next() {
                Some(((entry_stage, number), partition)) if *entry_stage == stage => (number, partition),
                _ => self.partitions.of(stage).next()?,
            };
        // The search has wrapped around to the agent's own partition if that is the only one.
        if own_number == Some(*number) { None } else { Some(&partition.accumulator) }
    }

    /// Adds a stage's empty accumulators, and reserves the memory for its partitions.
    ///
    /// `free_bytes` is the project's free accumulator memory before any partitions. What the partitions of the
    /// project's other stages have reserved is subtracted here.
    pub(crate) fn add_stage(&mut self, project: ProjectId, id: StageId, stage: BoundStage<'_>, free_bytes: u64) {
        // A small accumulator counts only as the fixed overhead of its partition.
        let bytes_per_accumulator = if stage.reducer.is_none_or(|reducer| reducer.accumulators_are_small()) {
            0
        } else {
            stage.stage.accumulator_bytes
        };
        let project_reserved_bytes = self.reserved_bytes.get_or_default(project);
        let (partition_count, reserved_bytes) = partitioning(
            free_bytes.saturating_sub(*project_reserved_bytes),
            stage.stage.shards.count(),
            bytes_per_accumulator,
        );
        *project_reserved_bytes += reserved_bytes;
        let shared = StoredAccumulator::new(stage.new_accumulator());
        self.stages.insert(id, StageResults { shared, partition_count, agent_count: 0, reserved_bytes });
    }

    /// Drops a stage's accumulators, and returns how many shards each agent had contributed.
    pub(crate) fn remove_stage(&mut self, project: ProjectId, id: StageId) -> Authors {
        let Some(stage) = self.stages.remove(&id) else { return Authors::new() };
        *self.reserved_bytes.get_or_default(project) -= stage.reserved_bytes;
        self.agents.take_of(id);
        self.vacant.take_of(id);
        let partitions = self.partitions.take_of(id).into_iter().map(|(number, _)| number);
        // A stage without partitions records its contributions under number 0.
        self.take_contributions(id, partitions.chain([0]))
    }

    /// Forgets who has contributed to some partitions, and returns those agents with their shard counts.
    fn take_contributions(&mut self, id: StageId, partitions: impl IntoIterator<Item = u16>) -> Authors {
        let contributions = partitions.into_iter().flat_map(|number| self.contributions.take_of((id, number)));
        contributions.map(|(agent, contribution)| (agent, contribution.shard_count)).collect()
    }

    /// Merges the same `result` from `agent` into the stage's running aggregate once for each of `shards`, and counts
    /// the shards as that agent's.
    ///
    /// The results go into the agent's own partition. `is_resumed` means that there is one shard, which continued from
    /// a checkpoint. Its result goes into the partition that has the first part of the shard instead.
    pub(super) fn fold(
        &mut self,
        id: StageId,
        stage: BoundStage<'_>,
        agent: AgentId,
        shards: &[ShardIndex],
        is_resumed: bool,
        result: &[u8],
    ) {
        let mut partition_number = self.partition_of(id, agent);
        if is_resumed
            && let Some((earlier_partition, _)) =
                self.partitions.of(id).find(|(_, partition)| partition.shards.contains(shards[0]))
        {
            partition_number = *earlier_partition;
        }
        let contribution = self.contributions.get_or_default(((id, partition_number), agent));
        // The rest of a resumed shard does not count as a whole shard, but is unchecked like any other result.
        if !is_resumed {
            contribution.shard_count += shards.len() as u64;
        }
        contribution.unchecked_count += shards.len() as u64;
        // A `partition_count` of 1 means that the stage has no partitions, and keeps all results in `shared`.
        let accumulator = if self.stages.get(&id).is_some_and(|stage| stage.partition_count == 1) {
            &mut self.stage_mut(id).shared
        } else {
            let partition = Arc::make_mut(self.partitions.get_or_insert_with((id, partition_number), || {
                let accumulator = StoredAccumulator::new(stage.new_accumulator());
                Arc::new(Partition { accumulator, shards: ShardSet::default() })
            }));
            // Record the shards as ranges of consecutive numbers, so that a recall knows which ones to run again.
            for run in shards.chunk_by(|a, b| a.checked_add(1) == Some(*b)) {
                partition.shards.insert(Run { first: run[0], last: run[run.len() - 1] });
            }
            &mut partition.accumulator
        };
        let accumulator = accumulator.decoded_mut(|bytes| stage.decode_accumulator(bytes));
        // `local` converts a shard's index within the job to its index within the stage.
        accumulator.fold_many(&mut shards.iter().map(|shard| stage.stage.local(*shard)), result);
    }

    /// Returns an agent's partition, giving it a vacant one or the next in round-robin order if it has none.
    ///
    /// A partition is *vacant* if its agent has been removed or suspended. Reusing it first keeps dishonest agents that
    /// enrol again and again from spoiling every partition.
    fn partition_of(&mut self, id: StageId, agent: AgentId) -> u16 {
        if let Some(number) = self.agents.get(&(id, agent)) {
            return *number;
        }
        let vacant = self.vacant.of(id).next().copied();
        let number = vacant.unwrap_or_else(|| {
            let stage = self.stage_mut(id);
            stage.agent_count += 1;
            ((stage.agent_count - 1) % u32::from(stage.partition_count)) as u16
        });
        self.vacant.remove(&(id, number));
        self.agents.insert((id, agent), number);
        number
    }

    /// Drops every accumulator that holds results of an agent. Returns the shards that were in them, and how many whole
    /// shards each agent had contributed to them.
    ///
    /// The shards are `None` if that was the stage's only accumulator, which does not record its shards. `is_leaving`
    /// marks the agent's partition as vacant, so that the next agent that is new to the stage gets it.
    pub(crate) fn recall(
        &mut self,
        id: StageId,
        stage: BoundStage<'_>,
        agent: AgentId,
        is_leaving: bool,
    ) -> (Option<ShardSet>, Authors) {
        // An agent gets its partition with its first result, so one without a partition has nothing to recall.
        let Some(own_partition) = self.agents.get(&(id, agent)).copied() else {
            return (Some(ShardSet::default()), Authors::new());
        };
        if is_leaving {
            self.vacant.insert((id, own_partition));
        }
        let results = self.stage_mut(id);
        // The stage has no partitions, so the results of all agents go. Their contributions are under number 0.
        if results.partition_count == 1 {
            results.shared = StoredAccumulator::new(stage.new_accumulator());
            self.agents.take_of(id);
            return (None, self.take_contributions(id, [0]));
        }
        // An agent can have results outside its own partition, where it has finished resumed shards.
        let numbers = self.partitions.of(id).map(|(number, _)| *number);
        let tainted_numbers: Vec<u16> =
            numbers.filter(|number| self.contributions.contains(&((id, *number), agent))).collect();
        let dropped_partitions: Vec<_> =
            tainted_numbers.iter().filter_map(|number| self.partitions.remove(&(id, *number))).collect();
        let shards = dropped_partitions.iter().flat_map(|partition| partition.shards.runs()).collect();
        (Some(shards), self.take_contributions(id, tainted_numbers))
    }

    fn stage_mut(&mut self, id: StageId) -> &mut StageResults {
        self.stages.get_mut(&id).expect("a funded stage of an unfinished job has accumulators")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_count_follows_from_free_memory() {
        let count = |free_bytes, shards, accumulator_bytes| partitioning(free_bytes, shards, accumulator_bytes).0;
        let budget = 256 << 20;
        assert_eq!(count(budget, 100_000, 0), 1024);
        assert_eq!(count(budget, 30, 0), 30, "never more partitions than shards");
        assert_eq!(count(budget, 100_000, 4 << 20), 15);
        assert_eq!(count(budget, 100_000, 60 << 20), 1);
        assert_eq!(count(budget, 100_000_000, 0), 1, "the index of shards alone would be too large");
        assert_eq!(count(0, 100, 0), 1);
    }
}

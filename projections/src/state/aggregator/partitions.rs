//! The results of a stage, kept apart by agent, so that those of one agent can be taken out again.
//!
//! A result cannot be subtracted from an accumulator: a minimum or a tail does not say what it would be without it. So a stage has
//! several accumulators, called partitions, and an agent's results are in one of them. Taking an agent's results out empties its
//! partition, and all shards in it are done again. The partitions are merged only where their sum is needed: outside the state
//! machine, except when results are taken out of a finished stage.

use super::{ShardRuns, StoredAccumulator};
use crate::adapter::Accumulator;
use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// Most partitions of a stage.
const PARTITIONS_MAX: u64 = 1024;
/// The partitions of a stage may take one part in this many of the memory that their project has left.
const MEMORY_SHARE: u64 = 4;
/// Memory of a partition besides its results. Units: bytes.
const PARTITION_BYTES: u64 = 512;
/// Memory to note that a shard is in a partition. Units: bytes.
const SHARD_BYTES: u64 = 8;

/// The results of some agents.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Partition {
    pub accumulator: StoredAccumulator,
    /// Shards that have results here, also those of which only some cells are done.
    pub shards: ShardRuns,
    /// Agents of other partitions that did the last cells of a shard here. All results of a shard are in one partition.
    helpers: Vec<AgentId>,
}

/// How the results of a stage are divided.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
struct Partitioned {
    /// 1: the stage has one accumulator for all agents, in [`Aggregator::accumulators`](super::Aggregator::accumulators).
    partition_count: u16,
    /// Agents with results so far, without those that got a vacant partition.
    agent_count: u32,
    /// Upper bound of the memory that the partitions take. Units: bytes.
    bytes: u64,
}

type StageId = (JobId, u16);

/// Partitions of removed and suspended agents, by stage and number. The next new agents of the stage get them. If these took turns like the others,
/// cheats that keep returning under new names would get into every partition, and no result would last until the job ends.
pub(crate) type VacantPartitions = CowMap<(StageId, u16), ()>;

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Partitions {
    /// Stages of open jobs. Those that began by older rules are missing.
    stages: CowMap<StageId, Partitioned>,
    partitions: CowMap<(JobId, u16, u16), Arc<Partition>>,
    /// The partition of each agent that has results in a stage.
    agents: CowMap<(JobId, u16, AgentId), u16>,
    /// Sum of [`Partitioned::bytes`] of each project.
    bytes: CowMap<ProjectId, u64>,
}

/// What decides how many partitions a stage gets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    /// Accumulator memory that the project has left. Units: bytes.
    pub free_bytes: u64,
    pub shard_count: u64,
    /// Memory that each further accumulator takes. Units: bytes.
    pub accumulator_bytes: u64,
}

impl Room {
    /// At least 1.
    fn partition_count(self) -> u16 {
        let room = (self.free_bytes / MEMORY_SHARE).saturating_sub(self.shard_count.saturating_mul(SHARD_BYTES));
        let each = self.accumulator_bytes.saturating_add(PARTITION_BYTES);
        (room / each).min(self.shard_count).clamp(1, PARTITIONS_MAX) as u16
    }

    /// Upper bound of the memory that the partitions take; 0 for a stage with one accumulator.
    fn bytes(self) -> u64 {
        match self.partition_count() {
            1 => 0,
            count => u64::from(count) * (self.accumulator_bytes + PARTITION_BYTES) + self.shard_count * SHARD_BYTES,
        }
    }
}

impl Partitions {
    /// Gives a stage as many partitions as there is room for, besides those of the project's other stages.
    pub(crate) fn add_stage(&mut self, project: ProjectId, stage: StageId, mut room: Room) {
        let taken = self.bytes.get(&project).copied().unwrap_or(0);
        room.free_bytes = room.free_bytes.saturating_sub(taken);
        let (partition_count, bytes) = (room.partition_count(), room.bytes());
        self.stages.insert(stage, Partitioned { partition_count, agent_count: 0, bytes });
        if bytes > 0 {
            self.bytes.insert(project, taken + bytes);
        }
    }

    /// The partition for an agent's results, with a `new` accumulator if it is empty. `None` if the stage has one accumulator for
    /// all agents.
    ///
    /// `resumed`: the shard, if some of its cells may be in another partition already. Then its other results belong there.
    pub(crate) fn of_agent(
        &mut self,
        (job, stage): StageId,
        agent: AgentId,
        resumed: Option<ShardIndex>,
        vacant: &mut VacantPartitions,
        new: impl FnOnce() -> Box<dyn Accumulator>,
    ) -> Option<&mut Partition> {
        let partition_count = self.stages.get(&(job, stage))?.partition_count;
        let own = self.number_of((job, stage), agent, vacant);
        if partition_count == 1 {
            return None;
        }
        let has = |shard| move |(_, partition): &(u16, &Partition)| partition.shards.contains(shard);
        let home = resumed.and_then(|shard| self.of_stage((job, stage)).find(has(shard))).map_or(own, |(home, _)| home);
        let place = (job, stage, home);
        if !self.partitions.contains(&place) {
            let accumulator = StoredAccumulator::new(new());
            let partition = Partition { accumulator, shards: ShardRuns::default(), helpers: Vec::new() };
            self.partitions.insert(place, Arc::new(partition));
        }
        let partition = Arc::make_mut(self.partitions.get_mut(&place).expect("inserted above"));
        if home != own && !partition.helpers.contains(&agent) {
            partition.helpers.push(agent);
        }
        Some(partition)
    }

    /// A partition with results of other agents.
    pub(crate) fn of_others(&self, (job, stage): StageId, agent: AgentId) -> Option<&Partition> {
        let own = self.agents.get(&(job, stage, agent)).copied();
        let after = self.partitions.range_from(&(job, stage, own.map_or(0, |own| own + 1))).next();
        let next =
            after.filter(|((j, s, _), _)| (*j, *s) == (job, stage)).map(|((.., number), next)| (*number, &**next));
        let (number, next) = next.or_else(|| self.of_stage((job, stage)).next())?;
        (own != Some(number)).then_some(next)
    }

    /// The number of an agent's partition. Agents take turns, so that few of them share one.
    fn number_of(&mut self, (job, stage): StageId, agent: AgentId, vacant: &mut VacantPartitions) -> u16 {
        if let Some(number) = self.agents.get(&(job, stage, agent)) {
            return *number;
        }
        let partitioned = self.stages.get_mut(&(job, stage)).expect("the stage has partitions");
        let first_vacant = vacant.of((job, stage)).next().map(|(number, ())| *number);
        let number = match first_vacant {
            Some(number) => {
                vacant.remove(&((job, stage), number));
                number
            }
            None => {
                partitioned.agent_count += 1;
                ((partitioned.agent_count - 1) % u32::from(partitioned.partition_count)) as u16
            }
        };
        self.agents.insert((job, stage, agent), number);
        number
    }

    /// Notes that an agent will give no more results in a stage.
    pub(crate) fn vacate(&self, (job, stage): StageId, agent: AgentId, vacant: &mut VacantPartitions) {
        if let Some(number) = self.agents.get(&(job, stage, agent)) {
            vacant.insert(((job, stage), *number), ());
        }
    }

    /// The partitions of a stage that have results, with their numbers.
    fn of_stage(&self, (job, stage): StageId) -> impl Iterator<Item = (u16, &Partition)> {
        let partitions = self.partitions.range_from(&(job, stage, 0));
        partitions.take_while(move |((j, s, _), _)| (*j, *s) == (job, stage)).map(|((.., n), p)| (*n, &**p))
    }

    /// Removes all partitions with results of an agent; gives their shards. `None` if the agent's results are in an accumulator for
    /// all agents.
    pub(crate) fn take(&mut self, stage: StageId, agent: AgentId) -> Option<Runs> {
        let own = self.agents.get(&(stage.0, stage.1, agent)).copied();
        match self.stages.get(&stage) {
            Some(partitioned) if partitioned.partition_count > 1 => {}
            Some(_) if own.is_none() => return Some(Runs::default()),
            _ => {
                self.forget_agents(stage);
                return None;
            }
        }
        let has = |(number, partition): &(u16, &Partition)| own == Some(*number) || partition.helpers.contains(&agent);
        let numbers: Vec<u16> = self.of_stage(stage).filter(has).map(|(number, _)| number).collect();
        let mut shards = ShardRuns::default();
        for number in numbers {
            let taken = self.partitions.remove(&(stage.0, stage.1, number)).expect("listed above");
            taken.shards.iter().for_each(|run| shards.insert(run));
        }
        Some(Runs(shards.iter().collect()))
    }

    fn forget_agents(&mut self, (job, stage): StageId) {
        let agents = self.agents.range_from(&(job, stage, AgentId(0))).map(|(key, _)| *key);
        let agents: Vec<_> = agents.take_while(|(j, s, _)| (*j, *s) == (job, stage)).collect();
        for key in agents {
            self.agents.remove(&key);
        }
    }

    /// Removes the partitions of a stage whose results nobody needs any more.
    pub(crate) fn remove_stage(&mut self, project: ProjectId, (job, stage): StageId) {
        let Some(partitioned) = self.stages.remove(&(job, stage)) else { return };
        let left = self.bytes.get(&project).map_or(0, |bytes| bytes - partitioned.bytes);
        if left == 0 {
            self.bytes.remove(&project);
        } else {
            self.bytes.insert(project, left);
        }
        let numbers: Vec<u16> = self.of_stage((job, stage)).map(|(number, _)| number).collect();
        numbers.into_iter().for_each(|number| drop(self.partitions.remove(&(job, stage, number))));
        self.forget_agents((job, stage));
    }

    /// Whether an agent gave results in a stage.
    pub(crate) fn has_agent(&self, (job, stage): StageId, agent: AgentId) -> bool {
        self.agents.contains(&(job, stage, agent))
    }

    /// Agents that gave results in an open job, once for each stage.
    pub(crate) fn agents_of(&self, job: JobId) -> impl Iterator<Item = AgentId> {
        let agents = self.agents.range_from(&(job, 0, AgentId(0)));
        agents.take_while(move |((of, ..), _)| *of == job).map(|((.., agent), _)| *agent)
    }

    /// Memory in use on this node, by job. Units: bytes, roughly.
    pub(crate) fn used_bytes(&self) -> impl Iterator<Item = (JobId, u64)> {
        self.partitions.iter().map(|((job, ..), partition)| (*job, partition.accumulator.bytes() as u64))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stages.is_empty()
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.stages.root(), self.partitions.root(), self.agents.root(), self.bytes.root()])
    }
}

/// All accumulators of a stage. Copying them from the state is cheap; merging them may take long.
#[derive(Clone, Debug)]
pub struct StageAccumulators {
    first: StoredAccumulator,
    partitions: Vec<StoredAccumulator>,
}

impl StageAccumulators {
    pub(crate) fn new(first: StoredAccumulator, partitions: &Partitions, stage: StageId) -> StageAccumulators {
        let partitions = partitions.of_stage(stage).map(|(_, partition)| partition.accumulator.clone()).collect();
        StageAccumulators { first, partitions }
    }

    /// One accumulator with all results of the stage. `None` if `decode` fails.
    pub fn merged(&self, decode: impl Fn(&[u8]) -> Option<Box<dyn Accumulator>>) -> Option<Box<dyn Accumulator>> {
        let mut merged = self.first.decoded(decode)?;
        self.partitions.iter().for_each(|partition| merged.merge(&partition.encode()));
        Some(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_partitions_follows_from_the_memory_left() {
        let count = |free_bytes, shard_count, accumulator_bytes| {
            Room { free_bytes, shard_count, accumulator_bytes }.partition_count()
        };
        let budget = crate::aggregator::ACCUMULATOR_BYTES_MAX;
        assert_eq!(count(budget, 100_000, 0), 1024);
        assert_eq!(count(budget, 30, 0), 30, "never more than shards");
        assert_eq!(count(budget, 100_000, 4 << 20), 15);
        assert_eq!(count(budget, 100_000, 60 << 20), 1);
        assert_eq!(count(budget, 100_000_000, 0), 1, "to note their partitions would take too much");
        assert_eq!(count(0, 100, 0), 1);
    }
}

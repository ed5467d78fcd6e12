//! Checkpoints, and shards that are partly done.
//!
//! A checkpoint is the result of the first cells of an attempt, checked and signed like any other result. The latest
//! one is kept while the attempt runs. If the attempt is lost, `shard.resumed` folds the checkpoint and the next
//! attempt starts after it.
//!
//! A *cell* is the smallest unit of work, and a shard is a range of cells. To *fold* a result is to merge it into the
//! running aggregate from which the job's result is computed.

use crate::collections::CowMap;
use crate::digest::impl_root;
use alloc::sync::Arc;
use forge_event::{AgentId, AttemptNumber, CheckpointReceived, EventIndex, JobId, Runs, ShardIndex, ShardResumed};
use serde::{Deserialize, Serialize};

/// The latest checkpoint of a running attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Checkpoint {
    pub agent: AgentId,
    pub attempt: AttemptNumber,
    /// The number of cells (the smallest units of a shard's work) that the attempt had computed at this checkpoint.
    pub cells: u64,
    /// The partial result that covers those cells, in the encoding of the job's kind.
    #[serde(serialize_with = "forge_event::byte_string::serialize")]
    pub inline: Arc<[u8]>,
    /// The `checkpoint.received` event.
    pub received: EventIndex,
}

/// The progress of a partly computed shard: the work that is kept from lost attempts, and the latest checkpoint of the
/// running attempt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct PartialShard {
    /// How many cells (units of work) at the start of the shard are already merged into the job's aggregate. The next
    /// attempt starts after them.
    pub cells_done: u64,
    pub checkpoint: Option<Checkpoint>,
}

/// The partial shards of all unfinished jobs. Most jobs have none.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct PartialShards {
    shards: CowMap<(JobId, ShardIndex), PartialShard>,
    /// The total size of each job's checkpoints.
    bytes: CowMap<JobId, u64>,
}

impl_root!(PartialShards { shards, bytes });

impl PartialShards {
    /// Returns a shard's progress, if it is partly done.
    pub fn get(&self, job: JobId, shard: ShardIndex) -> Option<&PartialShard> {
        self.shards.get(&(job, shard))
    }

    /// Returns a job's partly done shards, in ascending order.
    pub fn of_job(&self, job: JobId) -> impl Iterator<Item = (ShardIndex, &PartialShard)> {
        self.shards.of(job).map(|(shard, partial)| (*shard, partial))
    }

    /// Returns how many cells (units of work) at the start of a shard are already merged into the job's aggregate, so
    /// that no attempt has to repeat them.
    pub fn cells_done(&self, job: JobId, shard: ShardIndex) -> u64 {
        self.get(job, shard).map_or(0, |partial| partial.cells_done)
    }

    pub(crate) fn checkpoint(&self, job: JobId, shard: ShardIndex) -> Option<&Checkpoint> {
        self.get(job, shard)?.checkpoint.as_ref()
    }

    pub(crate) fn checkpoint_bytes(&self, job: JobId) -> u64 {
        self.bytes.get(&job).copied().unwrap_or(0)
    }

    /// Returns the shards of a job that resume from a checkpoint: the first part of each is already merged into the
    /// job's aggregate.
    pub(crate) fn resumed(&self, job: JobId) -> impl Iterator<Item = ShardIndex> {
        self.of_job(job).filter(|(_, partial)| partial.cells_done > 0).map(|(shard, _)| shard)
    }

    /// Stores a shard's checkpoint in place of any earlier one.
    pub(crate) fn set_checkpoint(&mut self, e: &CheckpointReceived, received: EventIndex) {
        self.take_checkpoint(e.job, e.shard);
        *self.bytes.get_or_default(e.job) += e.inline.len() as u64;
        let checkpoint =
            Checkpoint { agent: e.agent, attempt: e.attempt, cells: e.cells, inline: e.inline[..].into(), received };
        self.shards.get_or_default((e.job, e.shard)).checkpoint = Some(checkpoint);
    }

    /// Removes and returns a shard's checkpoint. The shard's entry is removed too, unless part of the shard is already
    /// merged into the job's aggregate.
    fn take_checkpoint(&mut self, job: JobId, shard: ShardIndex) -> Option<Checkpoint> {
        let partial = self.shards.get_mut(&(job, shard))?;
        let checkpoint = partial.checkpoint.take()?;
        if partial.cells_done == 0 {
            self.shards.remove(&(job, shard));
        }
        *self.bytes.get_or_default(job) -= checkpoint.inline.len() as u64;
        Some(checkpoint)
    }

    /// Drops the checkpoints of some shards. Progress that is already merged into the job's aggregate (`cells_done`) is
    /// kept.
    pub(crate) fn drop_checkpoints(&mut self, job: JobId, shards: &Runs) {
        if self.bytes.contains(&job) {
            for shard in shards.iter() {
                self.take_checkpoint(job, shard);
            }
        }
    }

    /// Removes and returns the checkpoint of a shard whose attempt was lost, and counts the work that the checkpoint
    /// covers as done, so that the next attempt starts after it.
    pub(crate) fn resume(&mut self, e: &ShardResumed) -> Checkpoint {
        let checkpoint = self.take_checkpoint(e.job, e.shard).expect("a shard is resumed from a checkpoint");
        let partial = self.shards.get_or_default((e.job, e.shard));
        partial.cells_done += checkpoint.cells;
        assert!((partial.cells_done, checkpoint.attempt) == (e.from, e.attempt), "the checkpoint must be the latest");
        checkpoint
    }

    /// Forgets a shard that is complete, or that starts over.
    pub(crate) fn remove(&mut self, job: JobId, shard: ShardIndex) {
        self.take_checkpoint(job, shard);
        self.shards.remove(&(job, shard));
    }

    pub(crate) fn remove_job(&mut self, job: JobId) {
        self.shards.take_of(job);
        self.bytes.remove(&job);
    }
}

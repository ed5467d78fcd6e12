//! Checkpoints of running attempts, and shards that resume behind one.

use crate::adapter::Adapters;
use crate::scheduler::{Checkpoint, PartialShards};
use crate::state::World;
use forge_event::*;

impl World {
    pub(super) fn checkpoint_received(&mut self, e: &CheckpointReceived) {
        let checkpoint = Checkpoint {
            agent: e.agent,
            attempt: e.attempt,
            cells: e.cells,
            inline: e.inline.as_slice().into(),
            received: self.batch.index,
        };
        let work = self.scheduler.work.get_mut(&e.job).expect("an open job has work");
        work.partial_shards.set_checkpoint(e.shard, checkpoint);
        self.touch(e.job);
    }

    /// Folds the checkpoint of a lost attempt. The next attempt starts behind it.
    pub(super) fn shard_resumed(&mut self, e: &ShardResumed, adapters: &dyn Adapters) {
        let work = self.scheduler.work.get_mut(&e.job).expect("only an open job's shards are resumed");
        let checkpoint = work.partial_shards.resume(e.shard).expect("a shard is resumed from a checkpoint");
        let cells_done = work.partial_shards.get(e.shard).map_or(0, |partial| partial.cells_done);
        assert!(
            (cells_done, checkpoint.attempt) == (e.from, e.attempt),
            "a shard is resumed from its last attempt's checkpoint"
        );
        self.fold_results(e.job, e.agent, &[e.shard], &checkpoint.inline, adapters);
        self.touch(e.job);
        self.batch.because(checkpoint.received);
    }

    /// Removes shards whose last cells are folded.
    pub(super) fn remove_partial_shards(&mut self, job: JobId, shards: impl Iterator<Item = ShardIndex>) {
        if let Some(partial) = self.partial_shards_mut(job) {
            shards.for_each(|shard| partial.remove(shard));
        }
    }

    /// Removes the checkpoints of attempts that failed or were refused: they may be wrong too.
    pub(super) fn remove_checkpoints(&mut self, job: JobId, shards: &Runs) {
        if let Some(partial) = self.partial_shards_mut(job) {
            shards.iter().for_each(|shard| drop(partial.remove_checkpoint(shard)));
        }
    }

    /// `None` for the many jobs without partial shards, whose work must not be written to: that would copy a shared chunk.
    fn partial_shards_mut(&mut self, job: JobId) -> Option<&mut PartialShards> {
        self.scheduler.work.get(&job).filter(|work| !work.partial_shards.is_empty())?;
        self.scheduler.work.get_mut(&job).map(|work| &mut work.partial_shards)
    }
}

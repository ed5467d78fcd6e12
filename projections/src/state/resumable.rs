//! Parts of a shard: the cells of a checkpoint, or those that a lost attempt left over.

use super::World;
use crate::adapter::{Adapter, Adapters};
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::*;

/// A shard of an open job that can be resumed behind a checkpoint.
pub(crate) struct ResumableShard<'w> {
    adapter: &'w dyn Adapter,
    spec: &'w [u8],
    plan: &'w [u8],
    /// Number within the stage.
    local: ShardIndex,
    pub cells: u64,
}

/// Some cells of a shard.
pub struct ShardPart<'w> {
    adapter: &'w dyn Adapter,
    spec: &'w [u8],
    /// A plan whose shard 0 is these cells.
    pub plan: Vec<u8>,
}

impl<'w> ResumableShard<'w> {
    fn part(self, cells: Range<u64>) -> ShardPart<'w> {
        let ResumableShard { adapter, spec, plan, local, .. } = self;
        ShardPart { adapter, spec, plan: adapter.plan_of_cells(spec, plan, local, cells) }
    }
}

impl ShardPart<'_> {
    /// Checks a result of these cells.
    pub fn check(&self, result: &[u8]) -> Checks {
        Checks { bits: self.adapter.check_result(self.spec, &self.plan, 0, result) }
    }
}

impl World {
    /// `None` if the job is over, or its family runs the shard as a whole.
    pub(crate) fn resumable_shard<'w>(
        &'w self,
        job: JobId,
        shard: ShardIndex,
        adapters: &'w dyn Adapters,
    ) -> Option<ResumableShard<'w>> {
        let job = self.jobs.jobs.get(&job).filter(|job| job.ended.is_none())?;
        let JobSubmitted { kind, adapter_version, spec, .. } = &*job.submitted;
        let adapter = adapters.adapter(kind, *adapter_version)?;
        let stage = job.stage_of(shard)?;
        let (plan, local) = (&stage.plan_body, stage.local(shard));
        let cells = adapter.resumable_cells(spec, plan, local)?;
        Some(ResumableShard { adapter, spec, plan, local, cells })
    }

    /// The remaining cells of a shard that is done in part. `None` if no cell is done, or the job is over.
    pub fn remaining_part<'w>(
        &'w self,
        job: JobId,
        shard: ShardIndex,
        adapters: &'w dyn Adapters,
    ) -> Option<ShardPart<'w>> {
        let cells_done = Some(self.cells_done(job, shard)).filter(|cells| *cells > 0)?;
        let resumable = self.resumable_shard(job, shard, adapters)?;
        let cells = cells_done..resumable.cells;
        Some(resumable.part(cells))
    }

    /// The cells of a checkpoint. `None` if the shard cannot have this checkpoint.
    pub fn checkpoint_part<'w>(
        &'w self,
        lease: LeaseId,
        cells: u64,
        adapters: &'w dyn Adapters,
    ) -> Option<ShardPart<'w>> {
        let resumable = self.resumable_shard(lease.job, lease.shard, adapters)?;
        let first = self.cells_done(lease.job, lease.shard);
        let end = first.checked_add(cells).filter(|end| cells > 0 && *end < resumable.cells)?;
        Some(resumable.part(first..end))
    }
}

//! Plans the stages of a job: those that compute the output, and then one that checks it, unless the hub does that.

use super::cholesky::{CholeskyStage, LISTED_TILES_ACROSS_MAX, Tiles, Tiling};
use super::grid::Grid;
use super::output::{self, CheckStage};
use super::payload::Payload;
use super::shape::Operands;
use super::slices::Slices;
use super::spec::{Op, Spec};
use super::view::MatrixView;
use super::{assemble, memory};
use crate::npy::Header;
use crate::released;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, FinishedStage, LaterStage, PlanHints, ShardCosts};
use forge_event::{Digest, ShardIndex};
use serde::{Deserialize, Serialize};

/// The hub checks a Cholesky factor of up to this order itself, which takes it only milliseconds.
pub const SMALL_ORDER_MAX: u64 = 1024;

/// Who reads the operands in order to check the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Checker {
    Hub,
    /// Agents do, and the hub reads just a few rows and columns.
    Agents,
    /// Only agents can, because an operand is on a volume.
    AgentsAlone,
}

impl Checker {
    fn choose(hints: PlanHints, suits_agents: bool) -> Checker {
        if hints.reads_volumes {
            Checker::AgentsAlone
        } else if hints.has_independent_agents && suits_agents {
            Checker::Agents
        } else {
            Checker::Hub
        }
    }
}

/// What the shards of a stage do.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Work {
    Tiles(Grid),
    Slices(Slices),
    Factor(CholeskyStage),
    Check(CheckStage),
}

/// The plan of one stage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Stage {
    pub checker: Checker,
    pub work: Work,
}

impl Stage {
    /// Plans the first stage.
    ///
    /// # Errors
    /// If the tiles exceed a limit.
    pub fn first(spec: &Spec, operands: &Operands, hints: PlanHints) -> Result<Stage, Fault> {
        if spec.op == Op::Cholesky {
            let tiling = Tiling::new(operands.a, operands.dtype, spec.tile, hints.cpus)?;
            let fits_plan = tiling.check_count(LISTED_TILES_ACROSS_MAX);
            let checker = Checker::choose(hints, tiling.order > SMALL_ORDER_MAX && fits_plan.is_ok());
            if checker != Checker::Hub {
                fits_plan?;
            }
            return Ok(Stage { checker, work: Work::Factor(CholeskyStage::next(tiling, &[])) });
        }
        let grid = Grid::new(spec, operands.product(spec), hints.cpus)?;
        let checker = Checker::choose(hints, !grid.is_small());
        let slices = if spec.tile.is_none() { Slices::new(&grid, hints) } else { None };
        Ok(Stage { checker, work: slices.map_or(Work::Tiles(grid), Work::Slices) })
    }

    /// Plans the stage that follows `done`, of which there is at least one.
    ///
    /// # Errors
    /// If the output cannot be assembled.
    pub fn next(
        spec: &Spec,
        operands: &Operands,
        done: &[FinishedStage<'_>],
        cpus: u32,
        blobs: &dyn Blobs,
    ) -> Result<Stage, Fault> {
        let Stage { checker, work } = Stage::decode(done[done.len() - 1].plan);
        let work = match &work {
            Work::Factor(stage) if stage.is_last() => Work::Check(CheckStage::of_factor(stage.tiling, Tiles::of(done))),
            Work::Factor(stage) => Work::Factor(CholeskyStage::next(stage.tiling, done)),
            Work::Tiles(grid) | Work::Slices(Slices { grid, .. }) => {
                let (output, _) = work.store_output(spec.op, done, blobs)?;
                let output = output_view(spec.op, grid, output);
                let used = Vec::from_iter(operands.used(spec).into_iter().map(|(_, view)| view));
                Work::Check(CheckStage::of_product(&grid.product, &used, output, cpus, blobs)?)
            }
            Work::Check(_) => unreachable!("the check is the last stage"),
        };
        Ok(Stage { checker, work })
    }

    /// Decodes a plan of this version.
    pub fn decode(plan: &[u8]) -> Stage {
        released::decode_current(plan)
    }

    /// Returns whether this is the job's last stage.
    pub fn is_last(&self) -> bool {
        match &self.work {
            Work::Tiles(_) | Work::Slices(_) => self.checker == Checker::Hub,
            Work::Factor(stage) => self.checker == Checker::Hub && stage.is_last(),
            Work::Check(_) => true,
        }
    }

    /// Returns the size and the cost of each stage after this one, which must be the first.
    pub fn later_stages(&self) -> Vec<LaterStage> {
        let (mut stages, check_ns) = match &self.work {
            Work::Tiles(grid) | Work::Slices(Slices { grid, .. }) => (Vec::new(), output::product_ns(&grid.product)),
            Work::Factor(stage) => (stage.tiling.later_stages(), output::factor_ns(&stage.tiling)),
            Work::Check(_) => return Vec::new(),
        };
        if self.checker != Checker::Hub {
            stages.push(LaterStage { ns: check_ns, shards_max: 16 });
        }
        stages
    }
}

impl Work {
    /// Returns the number of shards.
    pub fn shard_count(&self) -> u64 {
        match self {
            Work::Tiles(grid) => grid.tile_count(),
            Work::Slices(slices) => slices.count(),
            Work::Factor(stage) => stage.rows().end - stage.rows().start,
            Work::Check(stage) => stage.shard_count(),
        }
    }

    /// Returns what an agent gets for a shard.
    pub fn payload(&self, shard: ShardIndex) -> Payload {
        match self {
            Work::Tiles(grid) => Payload::Product(grid.work(shard.into())),
            Work::Slices(slices) => Payload::Slice(slices.work(shard.into())),
            Work::Factor(stage) => Payload::Factor(stage.work(shard.into())),
            Work::Check(stage) => Payload::Check(stage.work(shard.into())),
        }
    }

    /// Returns the cost of each shard.
    pub fn costs(&self) -> ShardCosts {
        match self {
            Work::Tiles(grid) => grid.costs(),
            Work::Slices(slices) => slices.costs(),
            Work::Factor(stage) => stage.costs(),
            Work::Check(stage) => stage.costs(),
        }
    }

    /// Returns an upper bound on an agent's memory for any shard.
    pub fn memory_bytes(&self) -> u64 {
        match self {
            Work::Tiles(grid) => memory::product_bytes(&grid.product, grid.tile_shape),
            Work::Slices(slices) => memory::slice_bytes(&slices.work(0)),
            Work::Factor(stage) => memory::factor_bytes(stage.tiling.side),
            Work::Check(stage) => stage.memory_bytes(),
        }
    }

    /// Stores the output as a `.npy` blob, and returns its digest and size. This is the work of the first stage, and
    /// `done` has the stages that compute the output.
    ///
    /// # Errors
    /// If a blob cannot be read or stored.
    pub fn store_output(&self, op: Op, done: &[FinishedStage<'_>], blobs: &dyn Blobs) -> Result<(Digest, u64), Fault> {
        let results = || assemble::blobs_of(&done[0]);
        match self {
            Work::Tiles(grid) => assemble::product(grid, results(), &op.shape(grid.product.shape()), blobs),
            Work::Slices(slices) => slices.add_up(&results(), &op.shape(slices.grid.product.shape()), blobs),
            Work::Factor(stage) => stage.tiling.store(&Tiles::of(done), blobs),
            Work::Check(_) => unreachable!("a check computes no output"),
        }
    }
}

/// Views the `.npy` blob that holds the output of a product.
pub fn output_view(op: Op, grid: &Grid, blob: Digest) -> MatrixView {
    MatrixView::new(blob, &Header::c_order(grid.product.dtype, &op.shape(grid.product.shape())))
}

//! The `blas` kind: matrix products and Cholesky factorizations that are bit-identical across machines and tilings.
//!
//! An entry of a product starts as `acc = +0`, is updated as `acc = RN(acc + RN(a_ik·b_kj))` for ascending `k`, and
//! finishes as `RN(RN(alpha·acc) + RN(beta·c))`, where `RN` rounds to nearest in the job's dtype. Each shard computes one
//! tile of the output.

pub mod assemble;
pub mod cholesky;
pub mod factor;
pub(crate) mod fields;
mod freivalds;
pub mod gemm;
pub mod grid;
mod memory;
pub mod payload;
pub mod real;
mod recompute;
pub mod result;
pub mod shape;
pub mod spec;
pub mod verify;
pub mod view;

use crate::canonical::{canonical, parse_checked};
use crate::encoding::{decode, encode};
use crate::faults::Faults;
use crate::json;
use crate::npy::{self, Dtype};
use crate::results::Document;
use crate::shard_results::{ENTRY_BYTES, ShardResults};
use alloc::boxed::Box;
use alloc::format;
use alloc::vec::Vec;
use cholesky::CholeskyStage;
use forge_event::{Digest, Resources, ShardIndex};
use forge_projections::adapter::{
    self, Accumulator, Adapter, Blobs, CheckedSpec, Fault, JobProgress, Metadata, Plan, PlanHints, ShardCosts,
    SpecFault, UploadLimit,
};
use grid::Grid;
use payload::{Payload, TileResult};
use result::BlasResult;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shape::Operands;
use spec::{Op, Spec};

/// The adapter for `blas` jobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blas;

/// The body of a plan.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Stage {
    Product(Grid),
    Factor(CholeskyStage),
}

impl Stage {
    fn next(spec: &Spec, past: &JobProgress<'_>, slots: u32, blobs: &dyn Blobs) -> Result<Stage, Fault> {
        let mut faults = Faults::default();
        // Convert integers and big-endian floats to the job's dtype first.
        let plain = |blob: &Digest| npy::with_dtype(blobs, blob, spec.dtype);
        let (b, c) = (spec.b.as_ref().map(plain).transpose()?, spec.c.as_ref().map(plain).transpose()?);
        let spec = &Spec { a: plain(&spec.a)?, b, c, ..spec.clone() };
        let Some(operands) = Operands::read(spec, blobs, &mut faults) else {
            let first = faults.into_vec().into_iter().next().expect("invalid operands have a fault");
            return Err(Fault::new(first.code, format!("{}: {}", first.pointer, first.detail)));
        };
        match spec.op {
            Op::Cholesky => Ok(Stage::Factor(CholeskyStage::next(spec, operands, past.stages)?)),
            _ => Ok(Stage::Product(Grid::new(spec, operands, slots)?)),
        }
    }

    fn decode(plan: &[u8]) -> Stage {
        postcard::from_bytes(plan).expect("the plan was encoded by this adapter")
    }

    fn tile_count(&self) -> u64 {
        match self {
            Stage::Product(grid) => grid.tile_count(),
            Stage::Factor(level) => level.tile_count(),
        }
    }

    fn work(&self, shard: ShardIndex) -> Payload {
        match self {
            Stage::Product(grid) => Payload::Product(grid.work(shard.into())),
            Stage::Factor(level) => Payload::Factor(level.work(shard.into())),
        }
    }
}

impl Payload {
    fn blobs(&self) -> Vec<Digest> {
        let mut blobs: Vec<Digest> = match self {
            Payload::Product(work) => {
                [Some(&work.a), Some(&work.b), work.c.as_ref()].into_iter().flatten().map(|view| view.blob).collect()
            }
            Payload::Factor(work) => {
                let tiles = work.left.iter().chain(&work.above).chain(&work.diagonal);
                tiles.chain([&work.a.blob]).copied().collect()
            }
        };
        blobs.sort_unstable();
        blobs.dedup();
        blobs
    }
}

impl Adapter for Blas {
    fn kind(&self) -> &'static str {
        "blas"
    }

    fn version(&self) -> u16 {
        1
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let read = Spec::read(spec, &mut faults);
        if shard_cells.is_some() {
            let detail = "`shard_cells` does not apply to matrix jobs, which are split into tiles";
            faults.add("/shard_cells", "not-applicable", detail, "remove it, and set `tile` in the spec instead");
        }
        let read = faults.finish(read)?;
        Ok(CheckedSpec { spec: canonical(&read), inputs: read.inputs() })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        let spec: Spec = parse_checked(spec);
        let mut faults = Faults::default();
        if let Some(operands) = Operands::read(&spec, blobs, &mut faults) {
            let first = match spec.op {
                Op::Cholesky => CholeskyStage::next(&spec, operands, &[]).map(drop),
                _ => Grid::new(&spec, operands, 1).map(drop),
            };
            if let Err(fault) = first {
                let pointer = if spec.tile.is_some() { "/spec/tile" } else { "/spec/A" };
                faults.add(pointer, fault.code, fault.detail, "omit `tile` to let the planner choose");
            }
        }
        faults.finish(Some(()))
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        let stage = Stage::next(&parse_checked(past.spec), past, hints.slots, blobs)?;
        let last = match &stage {
            Stage::Product(_) => true,
            Stage::Factor(level) => level.is_last(),
        };
        Ok(Plan { shard_count: stage.tile_count(), body: encode(&stage), last })
    }

    fn shard_cost_ns(&self, _spec: &[u8], plan: &Plan) -> u64 {
        match Stage::decode(&plan.body) {
            Stage::Product(grid) => grid.tile_cost_ns(),
            Stage::Factor(level) => level.tile_cost_ns(),
        }
    }

    fn shard_costs(&self, _spec: &[u8], plan: &Plan) -> ShardCosts {
        match Stage::decode(&plan.body) {
            Stage::Product(grid) => grid.costs(),
            Stage::Factor(level) => level.costs(),
        }
    }

    fn shard_resources(&self, _spec: &[u8], plan: &Plan) -> Resources {
        crate::memory::shard_resources(match Stage::decode(&plan.body) {
            Stage::Product(grid) => grid.kernel_bytes(),
            Stage::Factor(level) => level.kernel_bytes(),
        })
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec: Spec = parse_checked(spec);
        let mut known = json::object([("op", spec.op.name().into()), ("dtype", spec::dtype_name(spec.dtype).into())]);
        let (shape, inner, tile) = match plans.last().map(|plan| Stage::decode(plan)) {
            None => return known,
            Some(Stage::Product(grid)) => {
                (spec.op.shape(grid.products, grid.rows, grid.cols), grid.inner, grid.tile_shape())
            }
            Some(Stage::Factor(level)) => (spec.op.shape(1, level.order, level.order), level.order, level.tile_shape()),
        };
        known.extend(json::object([("shape", shape.into()), ("inner", inner.into()), ("tile", tile.to_vec().into())]));
        known
    }

    fn is_permanent(&self, code: &str) -> bool {
        code == "not-positive-definite"
    }

    fn advice(&self, code: &str) -> &'static str {
        match code {
            "not-positive-definite" => {
                "check that A is symmetric positive definite, or add a small multiple of the identity to it"
            }
            _ => adapter::DEFAULT_ADVICE,
        }
    }

    fn stage_count(&self, _spec: &[u8], first: &[u8]) -> u32 {
        match Stage::decode(first) {
            Stage::Product(_) => 1,
            Stage::Factor(level) => level.stage_count(),
        }
    }

    fn payload(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        encode(&Stage::decode(plan).work(shard))
    }

    fn shard_blobs(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<Digest> {
        Stage::decode(plan).work(shard).blobs()
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        let (lengths, dtype) = match Stage::decode(plan).work(shard) {
            Payload::Product(work) => ([work.products, work.rows, work.cols], work.dtype),
            Payload::Factor(work) => ([0..1, work.range(work.row), work.range(work.col)], work.dtype),
        };
        UploadLimit::one_blob(lengths.iter().map(grid::length).fold(dtype.bytes(), u64::saturating_mul))
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        let is_valid = decode::<TileResult>(result).is_some_and(|result| match Stage::decode(plan) {
            Stage::Product(grid) => grid.accepts(shard.into(), &result),
            Stage::Factor(level) => level.accepts(shard.into(), &result),
        });
        if is_valid { 0 } else { verify::CHECK_FORM }
    }

    fn result_blobs(&self, _spec: &[u8], _plan: &[u8], result: &[u8]) -> Vec<Digest> {
        decode::<TileResult>(result).map(|result| result.blob).into_iter().collect()
    }

    fn check_blobs(
        &self,
        _spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        let Some(result) = decode::<TileResult>(result) else { return Ok(verify::CHECK_FORM) };
        match Stage::decode(plan).work(shard) {
            Payload::Product(work) => match work.dtype {
                Dtype::F32 => verify::product::<f32>(&work, &result, blobs),
                Dtype::F64 => verify::product::<f64>(&work, &result, blobs),
            },
            Payload::Factor(work) => match work.dtype {
                Dtype::F32 => factor::check::<f32>(&work, &result, blobs),
                Dtype::F64 => factor::check::<f64>(&work, &result, blobs),
            },
        }
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        let spec: Spec = parse_checked(past.spec);
        let last = past.stages.last().expect("a job that is reduced has a stage");
        let (shape, output) = match Stage::decode(last.plan) {
            Stage::Product(grid) => {
                let parts: Option<Vec<TileResult>> = ShardResults::of(last).parts().map(decode).collect();
                let parts = parts.expect("stored results passed their checks");
                let shape = spec.op.shape(grid.products, grid.rows, grid.cols);
                let kept = assemble::product(&grid, &parts, &shape, blobs)?;
                (shape, kept)
            }
            Stage::Factor(level) => {
                let shape = spec.op.shape(1, level.order, level.order);
                (shape, cholesky::factor(&level, past.stages, blobs)?)
            }
        };
        Ok(BlasResult { op: spec.op, dtype: spec.dtype, shape, output: output.into() }.encode())
    }

    fn accumulator_bytes_max(&self, _spec: &[u8], plan: &Plan) -> u64 {
        256 + plan.shard_count * (payload::TILE_RESULT_BYTES_MAX + ENTRY_BYTES as u64)
    }

    fn accumulators_are_small(&self) -> bool {
        true
    }

    fn new_accumulator(&self, _spec: &[u8], _plan: &[u8]) -> Box<dyn Accumulator> {
        Box::new(ShardResults::default())
    }

    fn decode_accumulator(&self, _spec: &[u8], _plan: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>> {
        Some(Box::new(ShardResults::decode(bytes)?))
    }
}

//! The `blas` kind: matrix products and Cholesky factorizations that are bit-identical across machines and tilings.
//!
//! All arithmetic is in f64, whatever the types of the operands. A block of [`payload::SUM_TERMS`] terms starts as
//! `s = +0` and is updated as `s = RN(s + a_ik·b_kj)` for ascending `k`, where `RN` rounds to nearest. The blocks are
//! added in order, and the entry finishes as `RN(RN(alpha·sum) + RN(beta·c))`, rounded to the output's dtype. Each
//! shard computes one tile of the output, and reads the client's files as they are.

mod assemble;
mod caveats;
pub mod cholesky;
mod cost;
pub mod factor;
pub(crate) mod fields;
mod freivalds;
pub mod gemm;
pub mod grid;
pub mod memory;
mod output;
pub mod payload;
pub mod result;
mod shape;
pub mod spec;
mod verify;
pub mod view;

use crate::npy::Header;
use crate::shard_results::{ENTRY_BYTES, ShardResults};
use alloc::boxed::Box;
use alloc::format;
use alloc::vec::Vec;
use cholesky::CholeskyStage;
use factor::Conditioning;
use forge_contract::adapter::{
    self, Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, Fault, FinishedStage, JobProgress, LaterStage,
    Metadata, Plan, PlanHints, Reducer, Reliance, ShardCosts, SpecFault, UploadLimit,
};
use forge_event::{Digest, FailureCode, Resources, ShardIndex};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::encoding::{decode, encode};
use forge_spec::faults::Faults;
use forge_spec::json;
use forge_spec::results::Document;
use grid::Grid;
use payload::{Payload, TileResult};
use result::BlasResult;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shape::Operands;
use spec::{Op, Spec};
use view::MatrixView;

/// A matrix of up to this order is checked for symmetry at submission. For a larger one, that would delay the reply, so
/// it is checked with the output, unless the job is `strict`.
const SYMMETRY_AT_SUBMISSION_ORDER_MAX: u64 = 1024;

/// The adapter for `blas` jobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blas;

/// The plan for one stage of a `blas` job: the tiles of a product, or one step of a Cholesky factorization.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Stage {
    Product(Grid),
    Factor(CholeskyStage),
}

impl Stage {
    fn next(spec: &Spec, operands: &Operands, done: &[FinishedStage<'_>], cpus: u32) -> Result<Stage, Fault> {
        match spec.op {
            Op::Cholesky => CholeskyStage::next(operands.a, operands.dtype, spec.tile, done).map(Stage::Factor),
            _ => Grid::new(spec, operands.product(spec), cpus).map(Stage::Product),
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

/// Reads the headers of operands that were validated at submission.
fn operands(spec: &Spec, blobs: &dyn Blobs) -> Result<Operands, Fault> {
    let mut faults = Faults::default();
    Operands::read(spec, blobs, &mut faults).ok_or_else(|| {
        let first = faults.into_vec().into_iter().next().expect("invalid operands have a fault");
        Fault::new(first.code, format!("{}: {}", first.pointer, first.detail))
    })
}

/// Returns the error for which an operand is rejected at submission, if any: NaN or infinite entries, or a matrix that
/// should be symmetric but is not.
fn refusal(spec: &Spec, name: &str, view: MatrixView, blobs: &dyn Blobs) -> Result<Option<SpecFault>, Fault> {
    let tolerance = spec.tolerance();
    let mut problem = None;
    if tolerance.refuses(FailureCode::NonFinite) {
        problem = caveats::non_finite(name, view, blobs)?;
    }
    let is_due = spec.strict || view.shape()[1] <= SYMMETRY_AT_SUBMISSION_ORDER_MAX;
    if problem.is_none() && is_due && tolerance.refuses(FailureCode::NotSymmetric) {
        problem = caveats::asymmetry(name, view, blobs)?;
    }
    Ok(problem.and_then(|problem| tolerance.refusal(problem.at(&format!("/spec/{name}")))))
}

impl Adapter for Blas {
    fn kind(&self) -> &'static str {
        "blas"
    }

    fn version(&self) -> u16 {
        5
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::BuiltIn(self)
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let parsed = Spec::read(spec, &mut faults);
        if shard_cells.is_some() {
            let detail = "`shard_cells` does not apply to matrix jobs, which are split into tiles";
            faults.add(
                "/shard_cells",
                FailureCode::NotApplicable,
                detail,
                "remove it, and set `tile` in the spec instead",
            );
        }
        let parsed = faults.finish(parsed)?;
        Ok(CheckedSpec { spec: canonical(&parsed), inputs: parsed.inputs() })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        let spec: Spec = parse_checked(spec);
        let mut faults = Faults::default();
        if let Some(operands) = Operands::read(&spec, blobs, &mut faults) {
            // Plan the first stage, as if for one CPU, only to find out whether the tiles exceed a limit.
            if let Err(fault) = Stage::next(&spec, &operands, &[], 1) {
                let (pointer, fix) = match spec.tile {
                    Some(_) => ("/spec/tile", "omit `tile` to let the planner choose"),
                    None => ("/spec/A", "split the matrices across several jobs"),
                };
                faults.add(pointer, fault.code, fault.detail, fix);
            }
            for (name, view) in operands.used(&spec) {
                match refusal(&spec, name, view, blobs) {
                    Ok(None) => {}
                    Ok(Some(fault)) => faults.push(fault),
                    Err(fault) => faults.add_file(&format!("/spec/{name}"), fault.into()),
                }
            }
        }
        faults.finish(Some(()))
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        let spec: Spec = parse_checked(past.spec);
        let stage = Stage::next(&spec, &operands(&spec, blobs)?, past.stages, hints.cpus)?;
        let last = match &stage {
            Stage::Product(_) => true,
            Stage::Factor(cholesky_stage) => cholesky_stage.is_last(),
        };
        Ok(Plan { shard_count: stage.tile_count(), body: encode(&stage), last })
    }

    fn shard_cost_ns(&self, spec: &[u8], plan: &Plan) -> u64 {
        self.shard_costs(spec, plan).runs().map(|(_, ns)| ns).max().unwrap_or(0)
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
            Stage::Factor(level) => memory::factor_bytes(level.side),
        })
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec: Spec = parse_checked(spec);
        let mut metadata = json::object([("op", spec.op.name().into())]);
        let (dtype, shape, inner, tile) = match plans.last().map(|plan| Stage::decode(plan)) {
            None => return metadata,
            Some(Stage::Product(grid)) => {
                if let Some(warning) = grid.serial_warning() {
                    metadata.insert("warnings".into(), [warning].as_slice().into());
                }
                let Grid { product, tile_shape: [_, height, width], .. } = grid;
                (product.dtype, product.shape(), product.a.shape()[2], [height, width])
            }
            Some(Stage::Factor(stage)) => (stage.dtype, stage.a.shape(), stage.order, [stage.side; 2]),
        };
        metadata.extend(json::object([
            ("dtype", spec::dtype_name(dtype).into()),
            ("shape", spec.op.shape(shape).into()),
            ("inner", inner.into()),
            ("tile", tile.to_vec().into()),
        ]));
        metadata
    }

    fn is_permanent(&self, code: FailureCode) -> bool {
        [FailureCode::NotPositiveDefinite, FailureCode::PivotOutOfRange].contains(&code)
    }

    fn advice(&self, code: FailureCode) -> &'static str {
        match code {
            FailureCode::NotPositiveDefinite => {
                "check that A is symmetric positive definite, or add a small multiple of the identity to it; if A is \
                 nearly singular and the output is f32, set `dtype=f64`"
            }
            FailureCode::PivotOutOfRange => {
                "set `strict=true` to locate NaN and infinite values in A; if there are none, rescale A"
            }
            FailureCode::NotSymmetric => "symmetrize the matrix with (a + a.T) / 2",
            _ => adapter::DEFAULT_ADVICE,
        }
    }

    fn payload(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        encode(&Stage::decode(plan).work(shard))
    }

    fn shard_blobs(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<Digest> {
        Stage::decode(plan).work(shard).blobs()
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        UploadLimit::one_blob(Stage::decode(plan).work(shard).tile_bytes())
    }

    fn check_result(&self, _spec: &[u8], _plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        let is_valid = decode::<TileResult>(result).is_some_and(|result| result.index == u64::from(shard));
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
        let stage = Stage::decode(plan);
        let work = stage.work(shard);
        if blobs.bytes(&result.blob)? != work.tile_bytes() {
            return Ok(verify::CHECK_LENGTH);
        }
        // A large product is only sampled here. It is checked in full once its tiles have been assembled.
        let is_deferred = matches!(&stage, Stage::Product(grid) if !grid.is_small());
        match work {
            Payload::Product(work) if is_deferred => verify::sample(&work, result.blob, stage.tile_count(), blobs),
            Payload::Product(work) => verify::product(&work, result.blob, stage.tile_count(), blobs),
            Payload::Factor(work) => verify::factor(&work, result.blob, blobs),
        }
    }
}

impl Reducer for Blas {
    fn reliance(&self, _spec: &[u8], _plan: &[u8]) -> Reliance {
        Reliance::Read
    }

    fn stage_count(&self, _spec: &[u8], first: &[u8]) -> u32 {
        match Stage::decode(first) {
            Stage::Product(_) => 1,
            Stage::Factor(level) => level.stage_count(),
        }
    }

    fn later_stages(&self, _spec: &[u8], first: &[u8], _blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
        Ok(if let Stage::Factor(stage) = Stage::decode(first) { stage.later_stages() } else { Vec::new() })
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        let spec: Spec = parse_checked(past.spec);
        let operands = operands(&spec, blobs)?;
        let dtype = operands.dtype;
        let shape = spec.op.shape(operands.product(&spec).shape());
        let view = |(blob, _): (Digest, u64)| MatrixView::new(blob, &Header::c_order(dtype, &shape));
        let last = past.stages.last().expect("a job that is reduced has a stage");
        let (output, problems) = match Stage::decode(last.plan) {
            Stage::Product(grid) => {
                let output = assemble::product(&grid, assemble::tiles_of(last), &shape, blobs)?;
                let findings = output::check(&grid, view(output), blobs)?;
                (output, caveats::of_product(&grid.product, &operands.used(&spec), view(output), findings, blobs)?)
            }
            Stage::Factor(factor_stage) => {
                let output = cholesky::factor(&factor_stage, past.stages, blobs)?;
                let conditioning = Conditioning::of(view(output), blobs)?;
                (output, caveats::of_factor(factor_stage.a, dtype, conditioning, blobs)?)
            }
        };
        let tolerance = spec.tolerance();
        let warnings = problems.into_iter().map(|problem| tolerance.judge(problem)).collect::<Result<_, _>>()?;
        Ok(BlasResult { op: spec.op, dtype, shape, output: output.into(), warnings }.encode())
    }

    fn accumulator_bytes_max(&self, _spec: &[u8], plan: &Plan) -> u64 {
        256 + plan.shard_count * (TileResult::BYTES_MAX + ENTRY_BYTES as u64)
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

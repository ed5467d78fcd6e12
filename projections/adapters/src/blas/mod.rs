//! The `blas` kind: matrix products and Cholesky factorizations that are bit-identical across machines and tilings.
//!
//! All arithmetic is in f64, whatever the types of the operands. A block of [`payload::SUM_TERMS`] terms starts as
//! `s = +0` and is updated as `s = RN(s + a_ik·b_kj)` for ascending `k`, where `RN` rounds to nearest. The blocks are
//! added in order, and the entry finishes as `RN(RN(alpha·sum) + RN(beta·c))`, rounded to the output's dtype. Each
//! shard computes one tile of the output or, if the output is small, one slice of the inner dimension. It reads the
//! client's files as they are.

mod assemble;
mod caveats;
pub mod checks;
pub mod cholesky;
mod cost;
mod document;
pub mod factor;
mod factor_check;
pub(crate) mod fields;
mod freivalds;
pub mod gemm;
pub mod grid;
pub mod memory;
mod output;
pub mod payload;
mod probe;
pub mod result;
mod scans;
mod shape;
mod slices;
pub mod spec;
mod stage;
mod verify;
pub mod view;

use crate::released::{self, Released};
use crate::shard_results::{ENTRY_BYTES, ShardResults};
use alloc::boxed::Box;
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::{
    self, Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, Fault, JobProgress, LaterStage, Metadata, Plan,
    PlanHints, Reducer, Reliance, ShardCosts, SpecFault, UploadLimit,
};
use forge_event::{Digest, FailureCode, Resources, ShardIndex};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::encoding::{decode, encode};
use forge_spec::faults::Faults;
use forge_spec::json;
use payload::{FactorTile, Payload, TileResult};
use scans::Scans;
use serde_json::Value;
use shape::Operands;
use slices::Slices;
use spec::Spec;
use stage::{Checker, SMALL_ORDER_MAX, Stage, Work};
use view::MatrixView;

/// The adapter for `blas` jobs whose operands are blobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blas;

/// Reads the headers of the operands.
fn operands(spec: &Spec, blobs: &dyn Blobs) -> Result<Operands, Fault> {
    let mut faults = Faults::default();
    Operands::read(spec, blobs, &mut faults).ok_or_else(|| {
        let first = faults.into_vec().into_iter().next().expect("invalid operands have a fault");
        let fix = first.fix.map(|fix| format!("; {fix}")).unwrap_or_default();
        Fault::new(first.code, format!("{}: {}{fix}", first.pointer, first.detail))
    })
}

/// Returns the error for which an operand is rejected at submission, if any: NaN or infinite entries, or a matrix that
/// should be symmetric but is not. Comparing the triangles of a large matrix would delay the reply, so that waits for
/// the final check unless the job is `strict`.
fn refusal(spec: &Spec, name: &str, view: MatrixView, blobs: &dyn Blobs) -> Result<Option<SpecFault>, Fault> {
    let tolerance = spec.tolerance();
    let scans = Scans::on_hub(blobs);
    let mut problem = None;
    if tolerance.refuses(FailureCode::NonFinite) {
        problem = scans.non_finite(name, view)?;
    }
    let is_due = spec.strict || view.shape()[1] <= SMALL_ORDER_MAX;
    if problem.is_none() && is_due && tolerance.refuses(FailureCode::NotSymmetric) {
        problem = scans.asymmetry(name, view)?;
    }
    Ok(problem.and_then(|problem| tolerance.refusal(problem.at(&format!("/spec/{name}")))))
}

/// Checks a tile of a Cholesky factor when it arrives, and returns a bit mask of the failed checks.
fn check_factor(work: &FactorTile, blob: Digest, checker: Checker, blobs: &dyn Blobs) -> Result<u32, Fault> {
    if work.diagonal.is_none() && !verify::is_triangular(MatrixView::tile(blob, work.dtype, work.shape()), blobs)? {
        return Ok(verify::CHECK_TRIANGLE);
    }
    if checker == Checker::Hub { verify::factor(work, blob, blobs) } else { Ok(0) }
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
            if let Err(fault) = Stage::first(&spec, &operands, PlanHints::default()) {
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
        let operands = operands(&spec, blobs)?;
        let stage = match past.stages {
            [] => Stage::first(&spec, &operands, hints)?,
            done => Stage::next(&spec, &operands, done, hints.cpus, blobs)?,
        };
        Ok(Plan {
            shard_count: stage.work.shard_count(),
            body: released::encode_current(&stage),
            last: stage.is_last(),
        })
    }

    fn shard_cost_ns(&self, spec: &[u8], plan: &Plan) -> u64 {
        self.shard_costs(spec, plan).runs().map(|(_, ns)| ns).max().unwrap_or(0)
    }

    fn shard_costs(&self, _spec: &[u8], plan: &Plan) -> ShardCosts {
        match released::blas::Plan::decode(&plan.body) {
            Some(plan) => plan.costs(),
            None => Stage::decode(&plan.body).work.costs(),
        }
    }

    fn shard_resources(&self, _spec: &[u8], plan: &Plan) -> Resources {
        crate::memory::shard_resources(match released::blas::Plan::decode(&plan.body) {
            Some(plan) => plan.memory_bytes(),
            None => Stage::decode(&plan.body).work.memory_bytes(),
        })
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec: Spec = parse_checked(spec);
        let mut metadata = json::object([("op", spec.op.name().into())]);
        let work_of = |plan: &[u8]| match released::blas::Plan::decode(plan) {
            Some(released::blas::Plan::Product(grid)) => Work::Tiles(grid),
            Some(released::blas::Plan::Factor(stage)) => Work::Factor(stage),
            None => Stage::decode(plan).work,
        };
        let (dtype, shape, inner, tile) =
            match plans.iter().rev().map(|plan| work_of(plan)).find(|work| !matches!(work, Work::Check(_))) {
                None | Some(Work::Check(_)) => return metadata,
                Some(Work::Tiles(grid::Grid { product, tile_shape: [_, height, width], .. })) => {
                    (product.dtype, product.shape(), product.a.shape()[2], [height, width])
                }
                Some(Work::Slices(Slices { grid: grid::Grid { product, .. }, .. })) => {
                    let shape @ [_, rows, cols] = product.shape();
                    (product.dtype, shape, product.inner, [rows, cols])
                }
                Some(Work::Factor(cholesky::CholeskyStage { tiling, .. })) => {
                    (tiling.dtype, tiling.a.shape(), tiling.order, [tiling.side; 2])
                }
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
        encode(&Stage::decode(plan).work.payload(shard))
    }

    fn shard_blobs(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<Digest> {
        Stage::decode(plan).work.payload(shard).blobs()
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        let sizes = Stage::decode(plan).work.payload(shard).result_bytes();
        UploadLimit { bytes: sizes.iter().sum(), blobs: sizes.len() as u64 }
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        let has_two_tiles =
            matches!(Stage::decode(plan).work, Work::Factor(stage) if stage.diagonal.is_some() && shard == 0);
        let is_valid = decode::<TileResult>(result)
            .is_some_and(|result| result.index == u64::from(shard) && result.next_diagonal.is_some() == has_two_tiles);
        if is_valid { 0 } else { verify::CHECK_FORM }
    }

    fn result_blobs(&self, _spec: &[u8], _plan: &[u8], result: &[u8]) -> Vec<Digest> {
        decode::<TileResult>(result).map(|result| result.blobs()).unwrap_or_default()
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
        let Stage { checker, work } = Stage::decode(plan);
        let payload = work.payload(shard);
        let sizes = result.blobs().iter().map(|blob| blobs.bytes(blob)).collect::<Result<Vec<u64>, Fault>>()?;
        // A large product is only sampled here. It is checked in full once its tiles have been assembled.
        let is_small = matches!(&work, Work::Tiles(grid) if grid.is_small());
        match &payload {
            Payload::Check(check) => {
                Ok(if check.read(&result.blob, blobs)?.is_some() { 0 } else { verify::CHECK_FORM })
            }
            _ if sizes != payload.result_bytes() => Ok(verify::CHECK_LENGTH),
            Payload::Factor(tile) => {
                let mut failed_checks = check_factor(tile, result.blob, checker, blobs)?;
                if let Some((next, blob)) = tile.next_diagonal(result.blob).zip(result.next_diagonal) {
                    failed_checks |= check_factor(&next, blob, checker, blobs)?;
                }
                Ok(failed_checks)
            }
            _ if checker == Checker::AgentsAlone => Ok(0),
            Payload::Product(tile) if is_small => verify::product(tile, result.blob, work.shard_count(), blobs),
            Payload::Product(tile) => verify::sample(tile, result.blob, work.shard_count(), blobs),
            Payload::Slice(slice) => verify::sample_slice(slice, result.blob, work.shard_count(), blobs),
        }
    }
}

impl Reducer for Blas {
    fn reliance(&self, _spec: &[u8], plan: &[u8]) -> Reliance {
        let is_check = released::is_current(plan) && matches!(Stage::decode(plan).work, Work::Check(_));
        if is_check { Reliance::Decisive } else { Reliance::Read }
    }

    fn stage_count(&self, _spec: &[u8], first: &[u8]) -> u32 {
        1 + Stage::decode(first).later_stages().len() as u32
    }

    fn later_stages(&self, _spec: &[u8], first: &[u8], _blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
        Ok(Stage::decode(first).later_stages())
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        let spec: Spec = parse_checked(past.spec);
        document::document(&spec, &operands(&spec, blobs)?, past.stages, blobs)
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

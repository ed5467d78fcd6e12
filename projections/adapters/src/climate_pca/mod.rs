//! The `climate_pca` kind: empirical orthogonal function (EOF) analysis, that is, principal component analysis, of
//! gridded climate data from a single run or an ensemble.
//!
//! A *member* is an input file, or one index of its member dimension if it has one. A *sample* is one time step of one
//! member, and a *point* one grid point. Y is the samples × points matrix of weighted anomalies, member by member.
//!
//! | Stage | A shard computes | Afterwards, the hub |
//! |---|---|---|
//! | convert | plain rows of floats from a run of files | compares their descriptions and writes the [`catalog`] |
//! | mean | the means, the trends and the mask of some points | |
//! | gram | a tile of Y Yᵀ or Yᵀ Y, if one of them is small enough | |
//! | solve | all modes and their residuals | writes the EOFs and PCs |
//! | reconstruct | one member's field from the modes, if requested | |

pub mod annotations;
pub mod anomalies;
pub mod area;
pub mod array;
pub mod attributes;
pub mod calendar;
pub mod catalog;
pub mod cf;
pub mod convert;
mod document;
mod export;
pub(crate) mod fields;
pub mod grid;
pub mod map;
pub mod members;
pub mod memory;
mod modes;
pub mod netcdf;
pub mod plan;
pub mod problem;
pub mod result;
mod sampling;
pub mod solution;
pub mod source;
pub mod spec;
pub mod stage;
pub mod time_axis;
mod timeline;
mod units;
pub mod verify;

use crate::shard_results::{ENTRY_BYTES, ShardResults};
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{
    self, Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, Fault, JobProgress, LaterStage, Metadata, Plan,
    PlanHints, Reducer, Reliance, ShardCosts, SpecFault, UploadLimit,
};
use forge_event::{Digest, FailureCode, Resources, ShardIndex};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::encoding::encode;
use forge_spec::faults::Faults;
use forge_spec::json;
use serde_json::Value;
use spec::{Output, Spec};
use stage::{ORDER_MAX, Payload, ShardResult, Stage, Step};

/// The failure codes for a defect in an input file. Such a failure is not retried, and its message already says how to
/// fix the file.
pub const FILE_FAULTS: [FailureCode; 17] = [
    FailureCode::BadArea,
    FailureCode::BadPacking,
    FailureCode::CoordinateDiffers,
    FailureCode::InfiniteValue,
    FailureCode::LatDiffers,
    FailureCode::LonDiffers,
    FailureCode::NetcdfTruncated,
    FailureCode::NetcdfUnreadable,
    FailureCode::NotNetcdf,
    FailureCode::NotNpy,
    FailureCode::NotNumeric,
    FailureCode::ShapeDiffers,
    FailureCode::TooLarge,
    FailureCode::TooManyFillValues,
    FailureCode::UnknownVariable,
    FailureCode::ValueTooLarge,
    FailureCode::WrongRank,
];

/// Ways in which a NetCDF file makes its reader fail on any agent, each with advice for the user.
const SANDBOX_FAULTS: [(FailureCode, &str); 4] = [
    (
        FailureCode::Crashed,
        "the NetCDF file is corrupt or its groups form a cycle; rewrite it with `nccopy` and upload it again",
    ),
    (
        FailureCode::OutOfMemory,
        "the NetCDF file is corrupt, or its chunks or time steps are very large for its size; rewrite the variable \
         without compression (`nccopy -d 0 -V NAME`)",
    ),
    (
        FailureCode::DiskLimit,
        "a time step is very large for the size of the NetCDF file; rewrite the file without compression (`nccopy -d \
         0`)",
    ),
    (
        FailureCode::TimeLimit,
        "the NetCDF file is corrupt or has very many groups; extract the variable with `nccopy -V NAME`",
    ),
];
/// The failure codes for problems with the data values, each with advice for the user.
const DATA_FAULTS: [(FailureCode, &str); 7] = [
    (FailureCode::AllMasked, "remove the samples that are entirely missing"),
    (FailureCode::InfiniteValue, "mark missing data with NaN, or set `mask=fill`"),
    (FailureCode::MaskDiffers, "fill in the missing values"),
    (FailureCode::NotConverged, "request fewer modes"),
    (FailureCode::RankDeficient, "check that `var` varies in time, or request fewer modes"),
    (FailureCode::TooLarge, "split large files by time, or use a coarser grid or fewer samples"),
    (FailureCode::ValueTooLarge, "if the large value is a fill value, declare it as `_FillValue`"),
];

/// Adapter for the `climate_pca` kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClimatePca;

impl Adapter for ClimatePca {
    fn kind(&self) -> &'static str {
        "climate_pca"
    }

    fn version(&self) -> u16 {
        8
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::BuiltIn(self)
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let parsed = Spec::read(spec, &mut faults);
        faults.check_shard_cells(shard_cells);
        let parsed = faults.finish(parsed)?;
        Ok(CheckedSpec { spec: canonical(&parsed), inputs: parsed.inputs() })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        convert::check_headers(&parse_checked(spec), blobs).map_err(|fault| vec![fault])
    }

    fn manifest(&self, spec: &[u8]) -> Option<Digest> {
        parse_checked::<Spec>(spec).manifest
    }

    fn listed_inputs(&self, manifest: &Digest, blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
        let listed = members::Members::of_manifest(manifest, blobs).map_err(members::job_fault)?;
        Ok(listed.files.into_iter().map(|(digest, _)| digest).collect())
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        plan::plan(past, hints, blobs)
    }

    fn shard_cost_ns(&self, spec: &[u8], plan: &Plan) -> u64 {
        (self.shard_costs(spec, plan).total() / u128::from(plan.shard_count.max(1))) as u64
    }

    fn shard_costs(&self, _spec: &[u8], plan: &Plan) -> ShardCosts {
        plan::costs(&Stage::decode(&plan.body))
    }

    fn shard_resources(&self, _spec: &[u8], plan: &Plan) -> Resources {
        memory::resources(&Stage::decode(&plan.body))
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec: Spec = parse_checked(spec);
        let mut metadata =
            json::object([("stage", plans.last().map_or("convert", |plan| Stage::decode(plan).name()).into())]);
        if let Some(members) = &spec.members {
            metadata.insert("members".into(), members.len().into());
        }
        // Search only the last two plans for the solve stage, since at most a reconstruction follows it.
        for plan in plans.iter().rev().take(2) {
            let Stage::Compute(matrix, step) = Stage::decode(plan) else { continue };
            let size = matrix.size;
            // The route says how the modes are found: from the Gram matrix of the samples (dual) or of the points
            // (primal), or iteratively (krylov) if that matrix would be too large.
            let route = if size.is_dual() { "dual" } else { "primal" };
            metadata.extend(json::object([
                ("samples", size.samples.into()),
                ("points", size.points.into()),
                ("modes", size.modes.into()),
                ("route", if size.order() > ORDER_MAX { "krylov" } else { route }.into()),
            ]));
            if spec.wants(Output::Eofs)
                && let Step::Solve { outline, .. } = step
            {
                metadata.insert("grid".into(), serde_json::to_value(outline).expect("an outline is JSON"));
            }
        }
        metadata
    }

    fn is_permanent(&self, code: FailureCode) -> bool {
        FILE_FAULTS.contains(&code)
            || crate::npy::FAULTS.contains(&code)
            || SANDBOX_FAULTS.iter().any(|(known, _)| *known == code)
    }

    fn advice(&self, code: FailureCode) -> &'static str {
        let mut all = SANDBOX_FAULTS.iter().chain(&DATA_FAULTS);
        all.find(|(known, _)| *known == code).map_or(adapter::DEFAULT_ADVICE, |(_, advice)| advice)
    }

    fn payload(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        encode(&Payload { stage: Stage::decode(plan), shard })
    }

    fn shard_blobs(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<Digest> {
        Stage::decode(plan).blobs(shard)
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        match Stage::decode(plan) {
            Stage::Convert(_) => convert::UPLOAD_LIMIT,
            stage => UploadLimit::one_blob(memory::result_bytes(&stage, shard as usize)),
        }
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex, result: &[u8]) -> u32 {
        verify::check_result(&Stage::decode(plan), result)
    }

    fn result_blobs(&self, _spec: &[u8], _plan: &[u8], result: &[u8]) -> Vec<Digest> {
        ShardResult::decode(result).map(|result| result.0).unwrap_or_default()
    }

    fn check_blobs(
        &self,
        _spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        verify::check_blobs(&Stage::decode(plan), shard, result, blobs)
    }
}

impl Reducer for ClimatePca {
    fn stage_count(&self, spec: &[u8], first: &[u8]) -> u32 {
        let conversions = if let Stage::Convert(conversion) = Stage::decode(first) { conversion.stages } else { 0 };
        // The means, the Gram matrix and the solution take a stage each, and so does a reconstruction.
        conversions + if parse_checked::<Spec>(spec).wants(Output::Reconstruction) { 4 } else { 3 }
    }

    fn later_stages(&self, spec: &[u8], first: &[u8], blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
        let Stage::Convert(first) = Stage::decode(first) else { return Ok(Vec::new()) };
        plan::later_stages(&parse_checked(spec), first, blobs)
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        document::document(past, blobs)
    }

    fn accumulator_bytes_max(&self, spec: &[u8], plan: &Plan) -> u64 {
        let digests = self.shard_uploads(spec, &plan.body, 0).blobs;
        256 + plan.shard_count * (digests * size_of::<Digest>() as u64 + 8 + ENTRY_BYTES as u64)
    }

    fn reliance(&self, _spec: &[u8], plan: &[u8]) -> Reliance {
        if matches!(Stage::decode(plan), Stage::Convert(_)) { Reliance::Decisive } else { Reliance::Read }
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

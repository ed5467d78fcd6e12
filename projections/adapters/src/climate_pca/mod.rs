//! The `climate_pca` kind: empirical orthogonal function (EOF) analysis, that is, principal component analysis, of
//! gridded climate data from a single run or an ensemble.
//!
//! A *member* is an input file, or one index of its member dimension if it has one. A *sample* is one time step of one
//! member, and a *point* one grid point. Y is the samples × points matrix of weighted anomalies, member by member.
//!
//! Y is never stored. Agents read [`blocks`] of it from the input files, and keep them in memory if they can. The modes
//! follow from the eigenvectors of a Gram matrix G, which is Y Yᵀ or Yᵀ Y, and each block contributes one term to G.
//!
//! | Step | Shards | A shard computes |
//! |---|---|---|
//! | describe | runs of files | where the files store their values; the hub then writes the [`design`] |
//! | survey, means | blocks | the means, the trends and the mask, and [`findings`] about the values |
//! | gram, solve | blocks, one | a term of G, and then the eigenvectors of G, if G is small |
//! | multiply, advance | blocks, one | otherwise, a term of G V, and then better vectors V, until they converge |
//! | project | blocks | the projection of its lines onto the eigenvectors |
//! | finish | one | the modes and their residuals; the hub then [audits](audit) them and writes the outputs |
//! | reconstruct | members | one member's field from the modes, if requested |
//!
//! A small job does all steps from the survey to the finish in one shard, with the same result.

pub mod annotations;
pub mod area;
pub mod array;
pub mod attributes;
pub mod audit;
pub mod blocks;
pub mod calendar;
pub mod catalog;
pub mod cf;
mod cost;
pub mod describe;
pub mod design;
mod document;
mod estimate;
mod export;
pub(crate) mod fields;
pub mod findings;
pub mod grid;
mod history;
pub mod map;
pub mod means;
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
pub mod storage;
pub mod time_axis;
mod timeline;
pub mod trailer;
mod units;
pub mod verify;

use crate::released::climate_pca::Plan as ReleasedPlan;
use crate::released::{self, Released};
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
use stage::{Payload, ShardResult, Stage, Step};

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
        "the NetCDF file is corrupt, or it has very many chunks or very large coordinates for its size; rewrite the \
         variable without compression (`nccopy -d 0 -V NAME`)",
    ),
    (
        FailureCode::DiskLimit,
        "the NetCDF file is corrupt, or it has very many chunks; rewrite it with larger chunks (`nccopy -c`)",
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
    (FailureCode::TooLarge, "use a coarser grid or fewer samples"),
    (FailureCode::ValueTooLarge, "if the large value is a fill value, declare it as `_FillValue`"),
];

/// What a plan contributes to a job's metadata.
pub(crate) struct Overview {
    pub stage: &'static str,
    /// The dimensions, and how the modes are found: from the Gram matrix of the samples (`dual`) or of the points
    /// (`primal`), or by iterating on the data (`krylov`).
    pub problem: Option<(stage::Size, &'static str)>,
    pub outline: Option<map::Outline>,
}

impl Overview {
    fn of(stage: Stage) -> Overview {
        let name = stage.name();
        let Stage::Compute(matrix, step) = stage else { return Overview { stage: name, problem: None, outline: None } };
        let route = match matrix.blocks.split {
            _ if !matrix.blocks.forms_gram(matrix.size) => "krylov",
            blocks::Split::Points => "dual",
            blocks::Split::Samples => "primal",
        };
        let outline =
            if let Step::Whole { outline } | Step::Finish { outline, .. } = step { Some(outline) } else { None };
        Overview { stage: name, problem: Some((matrix.size, route)), outline }
    }
}

/// Adapter for the `climate_pca` kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClimatePca;

impl Adapter for ClimatePca {
    fn kind(&self) -> &'static str {
        "climate_pca"
    }

    fn version(&self) -> u16 {
        9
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
        describe::check_headers(&parse_checked(spec), blobs).map_err(|fault| vec![fault])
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
        match ReleasedPlan::decode(&plan.body) {
            Some(plan) => plan.costs(),
            None => cost::costs(&Stage::decode(&plan.body)),
        }
    }

    fn shard_resources(&self, _spec: &[u8], plan: &Plan) -> Resources {
        if released::is_current(&plan.body) {
            memory::resources(&Stage::decode(&plan.body))
        } else {
            ReleasedPlan::RESOURCES
        }
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec: Spec = parse_checked(spec);
        let mut metadata = json::object([("stage", "describe".into())]);
        if let Some(members) = &spec.members {
            metadata.insert("members".into(), members.len().into());
        }
        // The last two plans suffice, since at most a reconstruction follows the plan that has the grid's outline.
        for plan in &plans[plans.len().saturating_sub(2)..] {
            let overview =
                ReleasedPlan::decode(plan).map_or_else(|| Overview::of(Stage::decode(plan)), ReleasedPlan::overview);
            metadata.insert("stage".into(), overview.stage.into());
            if let Some((size, route)) = overview.problem {
                metadata.extend(json::object([
                    ("samples", size.samples.into()),
                    ("points", size.points.into()),
                    ("modes", size.modes.into()),
                    ("route", route.into()),
                ]));
            }
            if let Some(outline) = overview.outline.filter(|_| spec.wants(Output::Eofs)) {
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

    fn reads_any_input(&self, _spec: &[u8], plan: &[u8]) -> bool {
        matches!(Stage::decode(plan), Stage::Compute(_, step) if step.reads_blocks() || matches!(step, Step::Whole { .. }))
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        memory::uploads(&Stage::decode(plan), shard as usize)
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
        let Stage::Describe(first) = Stage::decode(first) else { return 1 };
        estimate::stage_count(&parse_checked(spec), &first)
    }

    fn later_stages(&self, spec: &[u8], first: &[u8], blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
        let Stage::Describe(first) = Stage::decode(first) else { return Ok(Vec::new()) };
        estimate::later_stages(&parse_checked(spec), first, blobs)
    }

    fn kept_bytes(&self, _spec: &[u8], plan: &[u8]) -> u64 {
        match released::is_current(plan).then(|| Stage::decode(plan)) {
            Some(Stage::Compute(matrix, step)) if step.reads_blocks() => {
                matrix.value_bytes * matrix.shard_lines.min(matrix.blocks.lines) * matrix.blocks.order
            }
            _ => 0,
        }
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        document::document(past, blobs)
    }

    fn accumulator_bytes_max(&self, spec: &[u8], plan: &Plan) -> u64 {
        let digests = match ReleasedPlan::decode(&plan.body) {
            Some(plan) => plan.result_blobs_max(),
            None => self.shard_uploads(spec, &plan.body, 0).blobs,
        };
        256 + plan.shard_count * (digests * size_of::<Digest>() as u64 + 8 + ENTRY_BYTES as u64)
    }

    fn reliance(&self, _spec: &[u8], plan: &[u8]) -> Reliance {
        let is_decisive = match ReleasedPlan::decode(plan) {
            Some(plan) => matches!(plan, ReleasedPlan::Convert(_)),
            // The audit relies on the means and the projections, and covers the terms of G.
            None => !matches!(
                Stage::decode(plan),
                Stage::Compute(_, Step::Gram | Step::Multiply(_) | Step::Reconstruct { .. })
            ),
        };
        if is_decisive { Reliance::Decisive } else { Reliance::Read }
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

//! The `climate_pca` kind: EOF analysis of gridded climate data from a single run or an ensemble.
//!
//! A *sample* is one time step of one member, and a *point* is one grid point.

pub mod attributes;
pub mod blob_reader;
pub mod centering;
pub mod certificate;
pub mod convert;
pub mod document;
pub mod eigen;
pub mod ensemble;
pub(crate) mod fields;
pub mod gram;
pub mod grid;
pub mod inputs;
mod map;
pub mod mean;
mod memory;
pub mod netcdf;
pub mod plan;
pub mod project;
pub mod result;
pub mod spec;
pub mod stage;
pub mod verify;

use crate::canonical::{canonical, parse_checked};
use crate::faults::Faults;
use crate::json;
use crate::shard_results::{ENTRY_BYTES, ShardResults};
use alloc::boxed::Box;
use alloc::vec::Vec;
use convert::ConvertedMember;
use forge_event::{Digest, Resources, ShardIndex};
use forge_projections::adapter::{
    self, Accumulator, Adapter, Blobs, CheckedSpec, Fault, JobProgress, Metadata, Plan, PlanHints, ShardCosts,
    SpecFault, UploadLimit,
};
use grid::Grid;
use serde_json::Value;
use spec::{Output, Spec};
use stage::{Payload, PlanBody, SHARD_RESULT_BYTES_MAX, ShardResult, Stage};

/// Inputs up to this total size are scanned for invalid values at submission. Larger ones are checked in stage 1.
pub const SCAN_BYTES_MAX: u64 = 256 << 20;
/// The same limit for the number of samples, each of which is a separate read.
const SCAN_SAMPLES_MAX: u64 = 1 << 18;

/// Adapter for the `climate_pca` kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClimatePca;

impl Adapter for ClimatePca {
    fn kind(&self) -> &'static str {
        "climate_pca"
    }

    fn version(&self) -> u16 {
        1
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let read = Spec::read(spec, &mut faults);
        faults.check_shard_cells(shard_cells);
        let read = faults.finish(read)?;
        Ok(CheckedSpec { spec: canonical(&read), inputs: read.inputs() })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        let spec: Spec = parse_checked(spec);
        let Some(ensemble) = convert::read_in_place(&spec, blobs)? else { return Ok(()) };
        let bytes = |member: &ensemble::Member| ensemble.points() * member.number.bytes() * member.samples;
        let bytes = ensemble.members.iter().map(bytes).fold(0, u64::saturating_add);
        if bytes > SCAN_BYTES_MAX || ensemble.samples() > SCAN_SAMPLES_MAX {
            return Ok(());
        }
        plan::check_contents(&spec, &ensemble, blobs)
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        plan::plan(past, hints, blobs)
    }

    fn shard_cost_ns(&self, _spec: &[u8], plan: &Plan) -> u64 {
        plan::shard_cost_ns(&PlanBody::decode(&plan.body))
    }

    fn shard_costs(&self, _spec: &[u8], plan: &Plan) -> ShardCosts {
        plan::costs(&PlanBody::decode(&plan.body))
    }

    fn shard_resources(&self, _spec: &[u8], plan: &Plan) -> Resources {
        let body = PlanBody::decode(&plan.body);
        match &body.stage {
            Stage::Convert { files, .. } => convert::resources(files),
            _ => crate::memory::shard_resources(memory::kernel_bytes(&body)),
        }
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec: Spec = parse_checked(spec);
        let mut known = json::object([("members", spec.members.len().into()), ("modes", spec.modes.into())]);
        if let Some((PlanBody { ensemble, stage, .. }, grid)) =
            plans.last().map(|plan| PlanBody::decode_with_grid(plan))
        {
            if spec.wants(Output::Eofs) && matches!(stage, Stage::Project { .. }) {
                let grid = grid.unwrap_or_else(|| Grid { shape: ensemble.space.clone(), ..Grid::default() });
                known.insert("grid".into(), serde_json::to_value(grid).expect("a grid is JSON"));
            }
            if !ensemble.members.is_empty() {
                known.extend(json::object([
                    ("samples", ensemble.samples().into()),
                    ("points", ensemble.points().into()),
                ]));
            }
            known.insert("stage".into(), stage.name().into());
            known.extend(stage.route().map(|route| ("route".into(), route.into())));
        }
        known
    }

    fn is_permanent(&self, code: &str) -> bool {
        code == stage::NOT_CONVERGED || convert::PERMANENT.iter().any(|(known, _)| *known == code)
    }

    fn advice(&self, code: &str) -> &'static str {
        match code {
            stage::NOT_CONVERGED => {
                "the eigensolver did not reach the required accuracy; request fewer `modes`, or check the members for \
                 values of very different magnitude"
            }
            _ => convert::PERMANENT
                .iter()
                .find(|(known, _)| *known == code)
                .map_or(adapter::DEFAULT_ADVICE, |(_, advice)| advice),
        }
    }

    fn stage_count(&self, spec: &[u8], first: &[u8]) -> u32 {
        let converts = matches!(PlanBody::decode(first).stage, Stage::Convert { .. });
        (if parse_checked::<Spec>(spec).projects() { 4 } else { 3 }) + u32::from(converts)
    }

    fn payload(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        Payload { body: PlanBody::decode(plan), shard }.encode()
    }

    fn shard_blobs(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<Digest> {
        PlanBody::decode(plan).blobs(shard)
    }

    fn shard_uploads(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        let body = PlanBody::decode(plan);
        match body.stage {
            Stage::Convert { .. } => convert::UPLOAD_LIMIT,
            _ => UploadLimit::one_blob(body.result_len(shard).saturating_mul(size_of::<f64>() as u64)),
        }
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        verify::check_result(&PlanBody::decode(plan), shard, result)
    }

    fn result_blobs(&self, _spec: &[u8], _plan: &[u8], result: &[u8]) -> Vec<Digest> {
        match ConvertedMember::decode(result) {
            Some(converted) => converted.pieces.into_iter().map(|(blob, _)| blob).collect(),
            None => ShardResult::decode(result).map(|result| result.blob).into_iter().collect(),
        }
    }

    fn check_blobs(
        &self,
        _spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        verify::check_blobs(&PlanBody::decode(plan), shard, result, blobs)
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        document::document(past, blobs)
    }

    fn accumulator_bytes_max(&self, _spec: &[u8], plan: &Plan) -> u64 {
        let converts = matches!(PlanBody::decode(&plan.body).stage, Stage::Convert { .. });
        let result = if converts { convert::RESULT_BYTES_MAX } else { SHARD_RESULT_BYTES_MAX };
        256 + plan.shard_count * (result + ENTRY_BYTES as u64)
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

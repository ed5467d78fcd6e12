//! The `cat_model` kind: a tropical cyclone catastrophe model.
//!
//! The main stage computes the event loss table (ELT). Each cell is one event: a track of the input file or one of its
//! perturbed ensemble members. Before it, a single shard parses the input files unless both are small. After it, an
//! optional stage simulates years from the ELT, one year per cell.

mod builder;
mod classes;
mod curves;
mod decode;
mod document;
mod doubts;
pub mod elt;
mod ensemble;
pub mod exports;
pub mod exposure;
pub(crate) mod fields;
pub mod formats;
mod gaps;
pub mod geo;
pub mod groups;
mod header;
mod hurdat2;
mod ibtracs;
mod ignored;
pub mod inputs;
mod mapping;
mod memory;
mod perils;
mod plan;
mod rates;
pub mod result;
mod screening;
pub mod spec;
mod storm;
mod table;
pub mod terms;
pub mod texts;
pub(crate) mod time;
mod track_csv;
pub mod tracks;
mod units;
pub mod verify;
pub mod vulnerability;
pub mod wind;

pub use doubts::DOUBTS;

use crate::shard_results::{ENTRY_BYTES, ShardResults};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{
    Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, Fault, JobProgress, LaterStage, Metadata, Plan,
    PlanHints, Reducer, Reliance, ShardCosts, SpecFault, UploadLimit,
};
use forge_event::{Digest, FailureCode, Resources, ShardIndex};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::faults::{Faults, OWN_MODEL_FIX};
use forge_spec::json;
use formats::{Outline, Parsed, RESULT_BYTES_MAX, ShardResult, Stage};
use rates::Rates;
use serde_json::Value;
use spec::Spec;

/// The adapter for `cat_model` jobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct CatModel;

/// Parses the spec and loads its rates if they are in a blob.
fn loaded(spec: &[u8], blobs: &dyn Blobs) -> Result<Spec, Fault> {
    let spec: Spec = parse_checked(spec);
    Ok(Spec { rates: spec.rates.map(|rates| rates.loaded(blobs)).transpose()?, ..spec })
}

/// Whether a spec was rejected for naming a peril, a wind field or a kind of curve that is not built in.
fn asks_for_another_model(fault: &SpecFault) -> bool {
    let field = fault.pointer.rsplit('/').next().unwrap_or_default();
    match fault.code {
        FailureCode::UnknownValue => matches!(field, "wind" | "kind"),
        FailureCode::UnknownField => matches!(field, "peril" | "hazard" | "model"),
        _ => false,
    }
}

impl Adapter for CatModel {
    fn kind(&self) -> &'static str {
        "cat_model"
    }

    fn version(&self) -> u16 {
        6
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::BuiltIn(self)
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let parsed = Spec::read(spec, &mut faults);
        for fault in faults.iter_mut().filter(|fault| asks_for_another_model(fault)) {
            fault.fix = Some(alloc::format!("the built-in model covers only tropical cyclone wind; {OWN_MODEL_FIX}"));
        }
        faults.check_shard_cells(shard_cells);
        let parsed = faults.finish(parsed)?;
        let mut inputs = alloc::vec![parsed.tracks, parsed.exposure];
        if let Some(Rates::Blob(blob)) = parsed.rates {
            inputs.push(blob);
        }
        inputs.sort();
        inputs.dedup();
        Ok(CheckedSpec { spec: canonical(&parsed), inputs })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        let spec = loaded(spec, blobs).map_err(|fault| {
            let fix = Some("save a 1-D array with one rate per track using `numpy.save`".into());
            alloc::vec![SpecFault { pointer: "/spec/rates".into(), code: fault.code, detail: fault.detail, fix }]
        })?;
        plan::check_inputs(&spec, blobs)
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        let spec = loaded(past.spec, blobs)?;
        let Some(previous_stage) = past.stages.last() else { return plan::first(&spec, hints, blobs) };
        match (plan::stage(previous_stage.plan), spec.years_simulated) {
            (Stage::Parse { .. }, _) => {
                let parsed = ShardResults::of(previous_stage).parts().next().and_then(formats::decode);
                plan::after_parsing(&spec, parsed.expect("folded results have been checked"), hints, blobs)
            }
            (Stage::Events(events), Some(years)) => {
                plan::years(&spec.with_span(events.parsed.span()), years, previous_stage, hints, blobs)
            }
            _ => Err(Fault::new(FailureCode::NoStage, "the job has no further stage to plan")),
        }
    }

    fn shard_cost_ns(&self, _spec: &[u8], plan: &Plan) -> u64 {
        plan::stage(&plan.body).shard_ns()
    }

    fn shard_costs(&self, _spec: &[u8], plan: &Plan) -> ShardCosts {
        plan::stage(&plan.body).costs()
    }

    fn shard_resources(&self, spec: &[u8], plan: &Plan) -> Resources {
        let stage = plan::stage(&plan.body);
        let cells = stage.range(0).map_or(0, |(_, count)| count);
        let export_bytes = exports::bytes_max(&parse_checked(spec), &stage, cells);
        crate::memory::shard_resources(memory::kernel_bytes(&stage) + export_bytes)
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec: Spec = parse_checked(spec);
        let mut metadata =
            json::object([("wind", spec.wind.name().into()), ("events_per_track", spec.cells_per_track().into())]);
        for outline in plans.iter().filter_map(|plan| Outline::of(plan)) {
            metadata.extend(match outline {
                Outline::Parse => Metadata::new(),
                Outline::Events { shards, grid, exposure, .. } => json::object([
                    ("tracks", grid.tracks.into()),
                    ("points", exposure.points.into()),
                    ("total_value", exposure.total_value.into()),
                    ("cells", shards.cells.into()),
                    ("shard_cells", shards.cells_per_shard.into()),
                ]),
                Outline::Years { shards, event_count, .. } => json::object([
                    ("events_with_loss", event_count.into()),
                    ("years_simulated", shards.cells.into()),
                    ("shard_years", shards.cells_per_shard.into()),
                ]),
            });
        }
        metadata
    }

    fn is_permanent(&self, code: FailureCode) -> bool {
        matches!(code, FailureCode::InvalidInput | FailureCode::TooLarge) || DOUBTS.contains(&code.name())
    }

    fn advice(&self, code: FailureCode) -> &'static str {
        if code == FailureCode::TooLarge {
            return "use fewer simulated years, members or groups, or leave the table out of `export`";
        }
        "fix the file and submit the job again; only the start of a large file is validated at submission"
    }

    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        formats::encode(&plan::stage(plan).payload(&parse_checked(spec), shard))
    }

    fn shard_blobs(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex) -> Vec<Digest> {
        plan::stage(plan).blobs()
    }

    fn shard_uploads(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> UploadLimit {
        let stage = plan::stage(plan);
        if let Stage::Parse { files, file_bytes } = stage {
            let (tracks, exposure) = memory::parsed_max(file_bytes);
            let texts_bytes = inputs::WARNINGS_BYTES_MAX + classes::labels_bytes_max(&files, file_bytes[1]);
            return UploadLimit { bytes: tracks.bytes() + exposure.bytes() + texts_bytes, blobs: 4 };
        }
        let cells = stage.range(shard).map_or(0, |(_, count)| count);
        let records_bytes = stage.grouping().map_or(0, |it| u64::from(it.groups) * groups::RECORD_BYTES as u64);
        if let appended_bytes @ 1.. = records_bytes + exports::bytes_max(&parse_checked(spec), &stage, cells) {
            return UploadLimit::one_blob(cells * stage.cell_bytes() + appended_bytes);
        }
        // An attempt uploads one blob per checkpoint, and one for its result. A checkpoint holds all cells computed so
        // far, so any of these blobs can be as large as the result.
        let blobs = forge_event::limits::CHECKPOINT_STEPS_MAX + 1;
        UploadLimit { bytes: blobs * cells * stage.cell_bytes(), blobs }
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        verify::check(plan, shard, result)
    }

    fn result_blobs(&self, _spec: &[u8], plan: &[u8], result: &[u8]) -> Vec<Digest> {
        match plan::stage(plan) {
            Stage::Parse { .. } => formats::decode(result).iter().flat_map(Parsed::blobs).collect(),
            _ => formats::decode::<ShardResult>(result).map(|part| part.blob).into_iter().collect(),
        }
    }

    fn check_blobs(
        &self,
        spec: &[u8],
        plan: &[u8],
        shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        verify::check_blob(&parse_checked(spec), plan, shard, result, blobs)
    }
}

impl Reducer for CatModel {
    fn resumable_cells(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Option<u64> {
        match plan::stage(plan) {
            Stage::Parse { .. } => None,
            // Each checkpoint would hold the records of all groups.
            stage if stage.grouping().is_some() => None,
            Stage::Years(_) if parse_checked::<Spec>(spec).export.contains(&exports::Export::Ylt) => None,
            stage => stage.range(shard).map(|(_, count)| count),
        }
    }

    fn plan_of_cells(&self, _spec: &[u8], plan: &[u8], shard: ShardIndex, cells: Range<u64>) -> Vec<u8> {
        formats::encode(&plan::stage(plan).part(shard, cells))
    }

    fn stage_count(&self, spec: &[u8], first: &[u8]) -> u32 {
        let parse_stages = if matches!(plan::stage(first), Stage::Parse { .. }) { 1 } else { 0 };
        let year_stages = if parse_checked::<Spec>(spec).years_simulated.is_some() { 1 } else { 0 };
        parse_stages + 1 + year_stages
    }

    fn later_stages(&self, spec: &[u8], first: &[u8], blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
        plan::later_stages(&loaded(spec, blobs)?, plan::stage(first), blobs)
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        for (index, done) in past.stages.iter().enumerate() {
            if let Stage::Events(stage) = plan::stage(done.plan) {
                // The stage after the events, if there is one, holds the simulated years.
                return document::document(&loaded(past.spec, blobs)?, &stage, done, past.stages.get(index + 1), blobs);
            }
        }
        Err(Fault::new(FailureCode::NoDocument, "the job has no event loss table"))
    }

    fn accumulator_bytes_max(&self, _spec: &[u8], plan: &Plan) -> u64 {
        if matches!(plan::stage(&plan.body), Stage::Parse { .. }) {
            return (64 + ENTRY_BYTES + verify::PARSED_BYTES_MAX) as u64;
        }
        // Allow two results per shard, because a shard that resumes from a checkpoint has one for each part. More than
        // two parts are rare.
        64 + plan.shard_count * 2 * (ENTRY_BYTES as u64 + RESULT_BYTES_MAX)
    }

    fn reliance(&self, _spec: &[u8], _plan: &[u8]) -> Reliance {
        Reliance::Read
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

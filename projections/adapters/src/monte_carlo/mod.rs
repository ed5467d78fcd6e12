//! The `monte_carlo` kind: mean, variance, histogram, quantiles and expected shortfall of a sampled model.
//!
//! A sample's value depends only on the spec and the sample's index, so the result is independent of sharding.

mod accumulator;
pub mod bootstrap;
pub mod covariance;
pub mod document;
pub mod expr;
pub(crate) mod fields;
pub mod fine_sketch;
pub mod hist;
pub mod model;
pub mod order;
mod params;
pub mod payload;
pub mod plan;
mod quantiles;
pub mod result;
pub mod sketch;
pub mod spec;
pub mod summary;
pub mod tail;
pub mod verify;
mod warnings;

use alloc::boxed::Box;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{
    Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, Fault, JobProgress, Metadata, Plan, PlanHints, Reducer,
    ShardCosts, SpecFault, UploadLimit,
};
use forge_event::limits::{CHECKPOINT_STEPS_MAX, INLINE_BYTES_MAX};
use forge_event::{Digest, FailureCode, Resources, ShardIndex};
use forge_spec::canonical::parse_checked;
use forge_spec::encoding::decode;
use forge_spec::faults::Faults;
use forge_spec::json;
use forge_spec::results::Document;
use model::Model;
use plan::ShardLayout;
use serde_json::Value;
use spec::Spec;
use summary::ShardResult;

/// The adapter for `monte_carlo` jobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct MonteCarlo;

fn layout(plan: &[u8]) -> ShardLayout {
    ShardLayout::decode(plan).expect("the plan was encoded by this adapter")
}

impl Adapter for MonteCarlo {
    fn kind(&self) -> &'static str {
        "monte_carlo"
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
        faults.check_shard_cells(shard_cells);
        if faults.is_empty()
            && let Some(parsed) = &parsed
        {
            plan::check_shard_count(parsed, shard_cells, &mut faults);
            if matches!(parsed.model(), Model::PortfolioVar { .. }) && parsed.canonical().len() > INLINE_BYTES_MAX {
                let detail = format!("the covariance makes the spec exceed {INLINE_BYTES_MAX} bytes");
                let fix = "save it with numpy.save, upload the file, and pass its digest instead";
                faults.add("/spec/params/covariance", FailureCode::TooLargeInline, detail, fix);
            }
            for warning in warnings::of_spec(parsed) {
                if let Some(refusal) = parsed.tolerance().refusal(warning.into()) {
                    faults.push(refusal);
                }
            }
        }
        let parsed = faults.finish(parsed)?;
        let inputs = parsed.model().blob().copied().into_iter().collect();
        Ok(CheckedSpec { spec: parsed.canonical(), inputs })
    }

    fn check_inputs(&self, spec: &[u8], blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
        let spec = parse_checked::<Spec>(spec);
        let checked = match &spec.model() {
            Model::Bootstrap { column, .. } => bootstrap::check(blobs, column).map_err(|f| f.at("/spec/params/column")),
            Model::PortfolioVarBlob { weights, covariance, .. } => {
                let read = covariance::of_blob(blobs, covariance, weights.len());
                let triangle = read.map_err(|f| alloc::vec![f.at("/spec/params/covariance")])?;
                let warning = warnings::of_variances((0..weights.len()).map(|i| triangle[i * (i + 1) / 2 + i]));
                warning.and_then(|warning| spec.tolerance().refusal(warning.into())).map_or(Ok(()), Err)
            }
            _ => Ok(()),
        };
        checked.map_err(|fault| alloc::vec![fault])
    }

    fn plan(&self, past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
        let spec = parse_checked::<Spec>(past.spec);
        let column_length = match &spec.model() {
            Model::Bootstrap { column, .. } => bootstrap::header(blobs, column)?.1,
            _ => 0,
        };
        Ok(plan::plan(&spec, column_length, hints))
    }

    fn shard_cost_ns(&self, spec: &[u8], plan: &Plan) -> u64 {
        let spec = parse_checked::<Spec>(spec);
        let ShardLayout { cells, values, .. } = layout(&plan.body);
        plan::sample_cost_ns(&spec, values).saturating_mul(cells)
    }

    fn shard_costs(&self, spec: &[u8], plan: &Plan) -> ShardCosts {
        let spec = parse_checked::<Spec>(spec);
        let ShardLayout { cells, values, .. } = layout(&plan.body);
        ShardCosts::even(spec.samples, cells, plan::sample_cost_ns(&spec, values))
    }

    fn runs_on_gpus(&self, spec: &[u8]) -> bool {
        // A canonical spec starts with its model, so nothing has to be parsed.
        !spec.starts_with(br#"{"model":"bootstrap""#)
    }

    fn shard_resources(&self, spec: &[u8], plan: &Plan) -> Resources {
        // The bootstrap column grows by doubling while it is read, and the median needs a count per value. A tail has
        // twice as many candidates as values, and is copied to be stored. Everything else takes a few megabytes.
        const COLUMN_VALUE_BYTES: u64 = 3 * 8;
        const TAIL_VALUE_BYTES: u64 = 6 * 8;
        let ShardLayout { cells, values, .. } = layout(&plan.body);
        let tail_values: u64 = plan::tail_shares(&parse_checked(spec), cells).iter().sum();
        crate::memory::shard_resources(values.saturating_mul(COLUMN_VALUE_BYTES) + tail_values * TAIL_VALUE_BYTES)
    }

    fn metadata(&self, spec: &[u8], plans: &[&[u8]]) -> Metadata {
        let spec = parse_checked::<Spec>(spec);
        let mut metadata = json::object([
            ("model", spec.params.name()),
            ("samples", spec.samples.into()),
            ("antithetic", spec.antithetic.into()),
        ]);
        if let Some(ShardLayout { cells, values, .. }) = plans.first().map(|plan| layout(plan)) {
            metadata.insert("shard_cells".into(), cells.into());
            if values > 0 {
                metadata.insert("column_values".into(), values.into());
            }
        }
        metadata
    }

    fn payload(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Vec<u8> {
        plan::payload(&parse_checked::<Spec>(spec), layout(plan), shard).encode()
    }

    fn shard_blobs(&self, spec: &[u8], _plan: &[u8], _shard: ShardIndex) -> Vec<Digest> {
        parse_checked::<Spec>(spec).model().blob().copied().into_iter().collect()
    }

    fn shard_uploads(&self, spec: &[u8], plan: &[u8], _shard: ShardIndex) -> UploadLimit {
        let spec = parse_checked::<Spec>(spec);
        // One blob for each checkpoint, and one for the result.
        let blobs = if spec.needs_distribution() { CHECKPOINT_STEPS_MAX + 1 } else { 0 };
        UploadLimit { bytes: blobs * plan::distribution_bytes_max(plan::tail_shares(&spec, layout(plan).cells)), blobs }
    }

    fn check_result(&self, spec: &[u8], plan: &[u8], shard: ShardIndex, result: &[u8]) -> u32 {
        verify::check(&parse_checked::<Spec>(spec), layout(plan), shard, result)
    }

    fn result_blobs(&self, _spec: &[u8], _plan: &[u8], result: &[u8]) -> Vec<Digest> {
        decode::<ShardResult>(result).and_then(|result| result.distribution).into_iter().collect()
    }

    fn check_blobs(
        &self,
        spec: &[u8],
        _plan: &[u8],
        _shard: ShardIndex,
        result: &[u8],
        blobs: &dyn Blobs,
    ) -> Result<u32, Fault> {
        verify::check_distribution(&parse_checked(spec), result, blobs)
    }
}

impl Reducer for MonteCarlo {
    fn resumable_cells(&self, spec: &[u8], plan: &[u8], shard: ShardIndex) -> Option<u64> {
        let spec = parse_checked::<Spec>(spec);
        layout(plan).range(spec.samples, shard).map(|(_, count)| count)
    }

    fn plan_of_cells(&self, spec: &[u8], plan: &[u8], shard: ShardIndex, cells: Range<u64>) -> Vec<u8> {
        let whole = layout(plan);
        let (first, _) = whole.range(parse_checked::<Spec>(spec).samples, shard).expect("the shard is in the plan");
        ShardLayout { part: Some((first + cells.start, cells.end - cells.start)), ..whole }.encode()
    }

    fn reduce(&self, past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
        let spec = parse_checked::<Spec>(past.spec);
        let summary = accumulator::summary(&spec, &past.stages[0], blobs)?;
        for problem in warnings::of_samples(&spec, &summary, document::mean(&summary), document::variance(&summary)) {
            spec.tolerance().judge(problem)?;
        }
        Ok(document::document(&spec, &summary).encode())
    }

    fn accumulator_bytes_max(&self, spec: &[u8], plan: &Plan) -> u64 {
        accumulator::bytes_max(&parse_checked::<Spec>(spec), plan.shard_count)
    }

    fn accumulator_bytes_expected(&self, spec: &[u8]) -> u64 {
        accumulator::bytes_max(&parse_checked::<Spec>(spec), 1)
    }

    fn accumulators_are_small(&self) -> bool {
        true
    }

    fn new_accumulator(&self, spec: &[u8], _plan: &[u8]) -> Box<dyn Accumulator> {
        Box::new(accumulator::SampleAccumulator::new(parse_checked::<Spec>(spec)))
    }

    fn decode_accumulator(&self, spec: &[u8], _plan: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>> {
        Some(Box::new(accumulator::SampleAccumulator::decode(parse_checked::<Spec>(spec), bytes)?))
    }
}

//! Predicts a job's stages before any agent has described its files.

use super::blocks::{Blocks, Split};
use super::cost::{self, ITERATIONS_TYPICAL};
use super::members::job_fault;
use super::source::Format;
use super::spec::{MODES_DEFAULT, Output, Spec};
use super::stage::{Files, Input, Size};
use super::{array, describe, plan};
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, LaterStage};

/// The number of samples that is assumed for large NetCDF files. A value then costs about twice what it does with very
/// few samples, and half of what it does with many samples in compressed files.
const SAMPLES_TYPICAL: u64 = 1200;

/// Returns the likely number of stages, given the first.
pub fn stage_count(spec: &Spec, first: &Files) -> u32 {
    let bytes: u64 = first.runs.iter().flat_map(|(_, run)| run).map(|input| input.bytes).sum();
    let computing = computing_stages(size_of_floats(spec, bytes)).len() as u32;
    first.stages + computing + u32::from(spec.wants(Output::Reconstruction))
}

/// Estimates the stages after the `first`.
///
/// # Errors
/// If a file cannot be read.
pub fn later_stages(spec: &Spec, first: Files, blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
    let mut stages = Vec::new();
    let describing_count = first.stages as usize;
    let mut inputs = Vec::from_iter(first.runs.into_iter().flat_map(|(_, run)| run));
    for index in 1..describing_count {
        let runs = describe::stage(spec, index, blobs)?.runs;
        let ns = cost::describe_ns(runs.iter().flat_map(|(_, run)| run));
        stages.push(LaterStage { ns, shards_max: runs.len() as u64 });
        inputs.extend(runs.into_iter().flat_map(|(_, run)| run));
    }
    let size = likely_size(spec, &inputs, blobs)?;
    stages.extend(computing_stages(size));
    if spec.wants(Output::Reconstruction) {
        let ns = size.samples * size.points * cost::reconstruction_entry_ns(size);
        stages.push(LaterStage { ns, shards_max: inputs.len() as u64 });
    }
    Ok(stages)
}

/// Estimates the stages from the survey to the modes.
fn computing_stages(size: Size) -> Vec<LaterStage> {
    let blocks = Blocks::along_longer_side(size);
    let blocks = Blocks { line_read_ns: 4 * blocks.order, ..blocks };
    if plan::is_small(size, blocks) {
        return vec![LaterStage::single(cost::whole_ns(size, blocks))];
    }
    let pass = |line_ns: u64| LaterStage { ns: blocks.lines * line_ns, shards_max: blocks.shards_max(size) };
    let mut stages = vec![pass(cost::survey_line_ns(blocks))];
    if blocks.split == Split::Samples {
        stages.push(LaterStage::single(size.points * cost::means_point_ns(size)));
    }
    if blocks.forms_gram(size) {
        stages.extend([pass(cost::gram_line_ns(blocks)), LaterStage::single(cost::solve_ns(size, blocks))]);
    } else {
        let iteration =
            [pass(cost::multiply_line_ns(blocks, size.block())), LaterStage::single(cost::advance_ns(size, blocks))];
        stages.extend(iteration.repeat(ITERATIONS_TYPICAL as usize));
    }
    stages.extend([pass(cost::project_line_ns(size, blocks)), LaterStage::single(cost::finish_ns(size))]);
    stages
}

/// Returns the likely dimensions of the problem. The hub parses no NetCDF file, so it takes one for an array of `f32`.
fn likely_size(spec: &Spec, inputs: &[Input], blobs: &dyn Blobs) -> Result<Size, Fault> {
    let bytes: u64 = inputs.iter().map(|input| input.bytes).sum();
    let guess = size_of_floats(spec, bytes);
    let Some(input) = inputs.iter().find(|input| input.format == Format::Npy) else { return Ok(guess) };
    let (source, _) = array::open(blobs, &input.blob).map_err(job_fault)?;
    Ok(Size { samples: source.contents.samples * bytes / input.bytes, points: source.grid.points(), ..guess })
}

/// Returns typical dimensions for this many bytes of `f32`.
fn size_of_floats(spec: &Spec, bytes: u64) -> Size {
    let values = (bytes / 4).max(1);
    let samples = values.isqrt().div_ceil(3).min(SAMPLES_TYPICAL);
    Size { samples, points: values / samples, groups: 1, trends: 0, modes: spec.modes.unwrap_or(MODES_DEFAULT) }
}

//! Plans the stages. A cell is a line of a block: a grid point or a sample.

use super::blocks::{Blocks, ORDER_MAX, SHARDS_MAX, Split, TypicalFile};
use super::describe::{self, Inputs};
use super::design::Design;
use super::findings::Findings;
use super::history::History;
use super::map::Outline;
use super::solution::Solution;
use super::spec::{Output, Spec};
use super::stage::{Iteration, Matrix, Size, Stage, Step};
use super::storage::Role;
use super::{cost, modes};
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, JobProgress, Plan, PlanHints};
use forge_event::Digest;
use forge_spec::canonical::parse_checked;

/// A job that takes at most this long is computed by one shard, because further stages would take longer.
const WHOLE_NS_MAX: u64 = 400_000_000;
/// The number of means and trend slopes that one shard computes from the survey's sums, unless there are very many.
const SHARD_MEANS: u64 = 1 << 18;
/// If the eigenvectors have not converged after this many iterations, the Gram matrix is formed after all, if it fits.
const ITERATIONS_BEFORE_GRAM: u64 = 24;

/// Plans the next stage.
///
/// # Errors
/// If the inputs or the previous stage's results are unusable.
pub fn plan(past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let spec: Spec = parse_checked(past.spec);
    let history = History::of(past);
    let finished_count = past.stages.len();
    let stage = match past.stages.last().map(|done| Stage::decode(done.plan)) {
        None => Stage::Describe(describe::stage(&spec, 0, blobs)?),
        Some(Stage::Describe(files)) if finished_count < files.stages as usize => {
            Stage::Describe(describe::stage(&spec, finished_count, blobs)?)
        }
        Some(Stage::Describe(_)) => first(&spec, &history.inputs(&spec, &Findings::default(), blobs)?, hints, blobs)?,
        Some(Stage::Compute(mut matrix, done)) => {
            let step = next(&spec, &history, &mut matrix, done, blobs)?;
            Stage::Compute(matrix, step)
        }
    };
    let last = match stage {
        Stage::Compute(_, Step::Whole { .. } | Step::Finish { .. }) => !spec.wants(Output::Reconstruction),
        _ => matches!(stage, Stage::Compute(_, Step::Reconstruct { .. })),
    };
    Ok(Plan { shard_count: stage.shards(), body: stage.encode(), last })
}

/// Returns whether a job of this size is computed by one shard.
pub(super) fn is_small(size: Size, blocks: Blocks) -> bool {
    blocks.forms_gram(size) && cost::whole_ns(size, blocks) <= WHOLE_NS_MAX
}

/// Stores the design, and plans the first stage that reads values.
fn first(spec: &Spec, inputs: &Inputs, hints: PlanHints, blobs: &dyn Blobs) -> Result<Stage, Fault> {
    let size = inputs.catalog.size;
    let storages = || inputs.files.iter().map(|file| &file.storage);
    let value_bytes = if storages().all(|storage| storage.decoding.is_single()) { 4 } else { 8 };
    let typical = inputs.files.iter().map(|file| TypicalFile {
        storage: &file.storage,
        order: &inputs.orders[file.order],
        samples: file.storage.length_of(Role::Member) * file.storage.length_of(Role::Time),
    });
    let blocks = Blocks::choose(size, typical.max_by_key(|file| file.samples).expect("a job has files"), value_bytes);
    let shard_lines = blocks.shard_lines(size, hints);
    let mean_points = match blocks.split {
        Split::Points => shard_lines,
        Split::Samples => (SHARD_MEANS / size.coefficients()).max(size.points.div_ceil(SHARDS_MAX)).min(size.points),
    };
    let (design, design_bytes) = Design::store(spec, inputs, blobs)?;
    // The second version of each value is read into a second block.
    let has_versions = storages().any(|storage| storage.axis_of(Role::Version).is_some());
    let versions_bytes = if has_versions { value_bytes * blocks.block_lines * blocks.order } else { 0 };
    let matrix = Matrix {
        size,
        blocks,
        shard_lines,
        design,
        file_count: inputs.files.len() as u64,
        value_bytes,
        reader_bytes: design_bytes
            + versions_bytes
            + storages().map(|storage| storage.reader_bytes()).fold(0, u64::max),
        means: Vec::new(),
        mean_points,
    };
    if hints.shard_cells.is_none() && is_small(size, blocks) {
        return Ok(Stage::Compute(
            Box::new(matrix.unshared()),
            Step::Whole { outline: Outline::of(&inputs.catalog.grid) },
        ));
    }
    Ok(Stage::Compute(Box::new(matrix), Step::Survey))
}

/// Returns the step that follows `done`, and adds the means to `matrix` once they are known.
fn next(spec: &Spec, history: &History<'_>, matrix: &mut Matrix, done: Step, blobs: &dyn Blobs) -> Result<Step, Fault> {
    let parts = history.last_results();
    Ok(match done {
        Step::Survey if matrix.blocks.split == Split::Samples => Step::Means { parts },
        Step::Survey | Step::Means { .. } => {
            matrix.means = parts;
            history.surveyed(spec, matrix, blobs)?;
            if matrix.blocks.forms_gram(matrix.size) { Step::Gram } else { Step::Multiply(Iteration::default()) }
        }
        Step::Gram => Step::Solve { parts },
        Step::Multiply(iteration) => Step::Advance { iteration, parts },
        Step::Advance { iteration, .. } if parts.len() > 1 => iterate(matrix, iteration, &parts),
        Step::Solve { .. } | Step::Advance { .. } => {
            // The eigenvectors are followed by the probe and its image.
            let modes = blobs.bytes(&parts[0])? / (8 * matrix.blocks.order) - 2;
            Step::Project { eigenvectors: parts[0], modes }
        }
        Step::Project { eigenvectors, modes } => {
            let grid = history.inputs(spec, &Findings::default(), blobs)?.catalog.grid;
            Step::Finish { eigenvectors, modes, parts, outline: Outline::of(&grid) }
        }
        Step::Whole { .. } | Step::Finish { .. } => {
            // Check the modes now, so that a job that would fail does not pay for the reconstruction.
            let solution;
            (*matrix, solution) = history.solution();
            let (inputs, _) = history.surveyed(spec, matrix, blobs)?;
            modes::check(spec, &inputs.catalog, &Solution::open(blobs, solution, matrix)?)?;
            Step::Reconstruct { solution, samples: inputs.catalog.spans.iter().map(|span| span.samples).collect() }
        }
        Step::Reconstruct { .. } => unreachable!("the reconstruction is the last stage"),
    })
}

/// Returns the step after an iteration that has not converged, and has returned the blobs `results`.
fn iterate(matrix: &Matrix, done: Iteration, results: &[Digest]) -> Step {
    let number = done.number + 1;
    if number == ITERATIONS_BEFORE_GRAM && matrix.blocks.order <= ORDER_MAX {
        return Step::Gram;
    }
    let basis = match results.get(2) {
        Some(restarted) => vec![*restarted],
        None => done.basis.into_iter().chain(done.vectors_and_state.map(|(vectors, _)| vectors)).collect(),
    };
    Step::Multiply(Iteration { number, vectors_and_state: Some((results[0], results[1])), basis })
}

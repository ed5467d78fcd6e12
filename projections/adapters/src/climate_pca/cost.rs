//! Estimates the time of each step, which sets its price. No estimate depends on the number of shards.

use super::blocks::{Blocks, Split};
use super::source::Format;
use super::stage::{Input, Matrix, Size, Stage, Step};
use forge_contract::adapter::ShardCosts;

/// The time to describe a NetCDF file, which includes starting its sandbox, and a `.npy` file.
const NETCDF_FILE_NS: u64 = 10_000_000;
const ARRAY_FILE_NS: u64 = 100_000;
/// The time to download a value, to decode it, to find memory for it and to add it to its mean.
const SURVEY_ENTRY_NS: u64 = 6;
/// The time to compute one anomaly from a value in memory.
const ANOMALY_NS: u64 = 1;
/// The time to move one double of a result from one agent to another.
const EXCHANGE_NS: u64 = 12;
/// The number of multiply-adds per nanosecond in a matrix product.
const TERMS_PER_NS: u64 = 24;
/// The number of iterations of the eigensolver for typical data. It needs more if the eigenvalues are close together.
pub const ITERATIONS_TYPICAL: u64 = 12;

/// Estimates the cost of each shard.
pub fn costs(stage: &Stage) -> ShardCosts {
    let (matrix, step) = match stage {
        Stage::Describe(files) => return (0..files.runs.len()).map(|shard| describe_ns(files.inputs(shard))).collect(),
        Stage::Compute(matrix, step) => (matrix, step),
    };
    let Matrix { size, blocks, .. } = **matrix;
    let pass = |line_ns| ShardCosts::even(blocks.lines, matrix.shard_lines, line_ns);
    let single = |ns| ShardCosts::even(1, 1, ns);
    match step {
        Step::Whole { .. } => single(whole_ns(size, blocks)),
        Step::Survey => pass(survey_line_ns(blocks)),
        Step::Means { .. } => ShardCosts::even(size.points, matrix.mean_points, means_point_ns(size)),
        Step::Gram => pass(gram_line_ns(blocks)),
        Step::Solve { .. } => single(solve_ns(size, blocks)),
        Step::Multiply(_) => pass(multiply_line_ns(blocks, size.block())),
        Step::Advance { .. } => single(advance_ns(size, blocks)),
        Step::Project { .. } => pass(project_line_ns(size, blocks)),
        Step::Finish { .. } => single(finish_ns(size)),
        Step::Reconstruct { samples, .. } => {
            samples.iter().map(|samples| samples * size.points * reconstruction_entry_ns(size)).collect()
        }
    }
}

/// Estimates the time to describe some files.
pub fn describe_ns<'a>(inputs: impl Iterator<Item = &'a Input>) -> u64 {
    inputs.map(|input| if input.format == Format::Npy { ARRAY_FILE_NS } else { NETCDF_FILE_NS }).sum()
}

/// Estimates the time to read a line for the first time.
pub fn survey_line_ns(blocks: Blocks) -> u64 {
    blocks.line_read_ns + blocks.order * SURVEY_ENTRY_NS
}

/// Estimates the time to compute the means of one point from the shards' sums.
pub fn means_point_ns(size: Size) -> u64 {
    (size.coefficients() + 32) * EXCHANGE_NS
}

/// Estimates the time to add one line's term to the Gram matrix.
pub fn gram_line_ns(blocks: Blocks) -> u64 {
    blocks.order * ANOMALY_NS + (blocks.order * (blocks.order + 1) / 2).div_ceil(TERMS_PER_NS)
}

/// Estimates the time to multiply some vectors by one line, and by its transpose.
pub fn multiply_line_ns(blocks: Blocks, vectors: u64) -> u64 {
    blocks.order * ANOMALY_NS + (2 * blocks.order * vectors).div_ceil(TERMS_PER_NS)
}

/// Estimates the time to project one line onto the eigenvectors.
pub fn project_line_ns(size: Size, blocks: Blocks) -> u64 {
    multiply_line_ns(blocks, size.modes + 2) + size.modes * EXCHANGE_NS
}

/// Estimates the time of one iteration of the eigensolver, without its product.
pub fn advance_ns(size: Size, blocks: Blocks) -> u64 {
    let basis = size.basis_max().min(blocks.order);
    basis.pow(3) + blocks.order * size.block() * (EXCHANGE_NS + 4 * basis / TERMS_PER_NS)
}

/// Estimates the time to find the eigenvectors of a Gram matrix.
pub fn solve_ns(size: Size, blocks: Blocks) -> u64 {
    let iterations = if blocks.order <= size.basis_max() { 4 } else { ITERATIONS_TYPICAL };
    iterations * (advance_ns(size, blocks) + blocks.order.pow(2) * size.block().div_ceil(TERMS_PER_NS))
}

/// Estimates the time to compute the modes from the projections.
pub fn finish_ns(size: Size) -> u64 {
    (size.samples + size.points) * size.modes * (EXCHANGE_NS + 2 * size.modes / TERMS_PER_NS)
}

/// Estimates the time to reconstruct one entry of the data.
pub fn reconstruction_entry_ns(size: Size) -> u64 {
    16 + size.modes / 2
}

/// Estimates the time of all steps from the survey to the modes, for a job that forms the Gram matrix.
pub fn whole_ns(size: Size, blocks: Blocks) -> u64 {
    let means_ns = if blocks.split == Split::Samples { size.points * means_point_ns(size) } else { 0 };
    passes_ns(size, blocks) + means_ns + solve_ns(size, blocks) + finish_ns(size)
}

/// Estimates the time of all stages that read the blocks.
pub fn passes_ns(size: Size, blocks: Blocks) -> u64 {
    let eigenproblem_ns = if blocks.forms_gram(size) {
        gram_line_ns(blocks)
    } else {
        ITERATIONS_TYPICAL * multiply_line_ns(blocks, size.block())
    };
    blocks.lines * (survey_line_ns(blocks) + eigenproblem_ns + project_line_ns(size, blocks))
}

/// Estimates the time that one more shard adds to those stages, because its terms have to be moved and added.
pub fn exchange_ns(size: Size, blocks: Blocks) -> u64 {
    let vectors = if blocks.forms_gram(size) { blocks.order.div_ceil(2) } else { ITERATIONS_TYPICAL * size.block() };
    blocks.order * (vectors + size.modes) * EXCHANGE_NS
}

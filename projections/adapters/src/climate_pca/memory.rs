//! Upper bounds on the memory for computing a shard on an agent, and for the hub's work.
//!
//! A result is held twice, as numbers and as bytes. A list that grows by doubling takes up to three times its final size.

use super::annotations;
use super::blocks::{Blocks, ORDER_MAX, Split};
use super::describe::LISTING_BYTES_MAX;
use super::findings::Findings;
use super::grid::POINTS_MAX;
use super::members::Members;
use super::solution;
use super::source::Format;
use super::stage::{Files, Matrix, Size, Stage, Step};
use super::storage::CHUNKS_MAX;
use crate::memory::shard_resources;
use crate::npy;
use forge_contract::adapter::{Blobs, Fault, MemoryCause, UNRESERVED_BYTES_MAX, UploadLimit};
use forge_event::Resources;

/// The most memory that a stage with a single shard may need.
pub const SOLVER_BYTES_MAX: u64 = 4 << 30;
/// Memory per grid point: its coordinates in two files, its weight, its index in the sorted grid, and its entries in a
/// few rows of the anomaly matrix.
pub const POINT_BYTES: u64 = 112;
/// Memory per sample: its time, the index of its mean, sorted copies of both, and its entries in a few columns of the
/// anomaly matrix.
const SAMPLE_BYTES: u64 = 112;
/// Memory for finding one point or one sample of a block in its file.
const PLACE_BYTES: u64 = 192;
/// The number of lines whose anomalies are added to a Gram matrix at a time.
pub const GRAM_TILE_LINES: u64 = 256;
/// The number of rows of a survey's sums that precede those of the means and trends.
pub const SUMS_HEAD_ROWS: u64 = 3;
const DOUBLE: u64 = 8;
/// Memory for the packed operands of a matrix product.
const GEMM_BYTES: u64 = 12 << 20;
const MEMBERS: MemoryCause =
    MemoryCause { pointer: "/spec/members", fix: "use a coarser grid, a smaller region or fewer samples" };

/// Reserves memory on the hub, unless the amount is small. The amount is rounded up to a multiple of 16 MiB, because
/// the work starts again whenever it has to wait for more memory.
///
/// # Errors
/// See [`Blobs::reserve`].
pub fn reserve(blobs: &dyn Blobs, bytes: u64) -> Result<(), Fault> {
    if bytes <= UNRESERVED_BYTES_MAX / 4 { Ok(()) } else { blobs.reserve(bytes.next_multiple_of(16 << 20), MEMBERS) }
}

/// Returns the memory for the list of input files.
pub fn members_bytes(members: &Members) -> u64 {
    members.files.iter().map(|(_, name)| 256 + 2 * name.len() as u64).sum()
}

/// Returns the memory for decoding a shard's report on its files, and for comparing the grid in that report.
/// A timestamp encoded in one byte takes eight when decoded.
pub fn listing_bytes(encoded_bytes: u64) -> u64 {
    25 * encoded_bytes.min(4 << 20) + 8 * encoded_bytes
}

/// Returns the memory for merging this many bytes of the input files' metadata. It covers that metadata, as much again
/// from the next files, and an encoded copy of each.
pub fn annotations_bytes(bytes: u64) -> u64 {
    4 * bytes
}

/// Returns the memory for the description of the input (the catalog) and a few rows and columns of the anomaly matrix.
/// That covers all of the hub's work except writing the principal components.
pub fn catalog_bytes(samples: u64, points: u64) -> u64 {
    SAMPLE_BYTES * samples + POINT_BYTES * points
}

/// Returns the most memory that a stage with a single shard needs.
pub fn solver_bytes(size: Size, blocks: Blocks) -> u64 {
    let gram_bytes = if blocks.order <= ORDER_MAX { solve_bytes(size, blocks, 256) } else { 0 };
    gram_bytes.max(advance_bytes(size, blocks, 256)).max(finish_bytes(size, blocks, 256))
}

/// Returns how many sums are in memory while this many terms are added pairwise.
fn pairwise(terms: u64) -> u64 {
    u64::from(terms.ilog2()) + 2
}

/// Returns the memory of an iteration of the eigensolver that adds up this many terms.
fn advance_bytes(size: Size, blocks: Blocks, terms: u64) -> u64 {
    let basis = size.basis_max().min(blocks.order);
    let vectors = if basis == blocks.order { 8 * basis } else { 2 * basis + (pairwise(terms) + 4) * size.block() };
    DOUBLE * (vectors * blocks.order + 6 * basis * basis) + GEMM_BYTES
}

fn solve_bytes(size: Size, blocks: Blocks, terms: u64) -> u64 {
    DOUBLE * (pairwise(terms) + 1) * triangle(blocks.order) + advance_bytes(size, blocks, 1)
}

fn finish_bytes(size: Size, blocks: Blocks, terms: u64) -> u64 {
    DOUBLE * (size.modes + 3) * (3 * blocks.lines + (pairwise(terms) + 4) * blocks.order) + GEMM_BYTES
}

fn triangle(order: u64) -> u64 {
    order * (order + 1) / 2
}

/// Returns the number of means and slopes that some lines use, at all of their points together.
fn coefficients_of(matrix: &Matrix, lines: u64) -> u64 {
    match matrix.blocks.split {
        Split::Points => (matrix.size.coefficients() + SUMS_HEAD_ROWS) * lines,
        Split::Samples => (matrix.size.coefficients().min(2 * lines) + SUMS_HEAD_ROWS) * matrix.size.points,
    }
}

/// Returns the number of doubles in the result of a shard that projects some lines onto `modes` eigenvectors.
pub fn projection_length(blocks: Blocks, modes: u64, lines: u64) -> u64 {
    1 + (modes + 2) * blocks.order + (modes + 1) * lines
}

/// Returns an upper bound on what a shard uploads.
pub fn uploads(stage: &Stage, shard: usize) -> UploadLimit {
    let Stage::Compute(matrix, step) = stage else { return UploadLimit::one_blob(LISTING_BYTES_MAX) };
    let Matrix { size, blocks, .. } = **matrix;
    let lines = matrix.shard_lines.min(blocks.lines);
    let findings_bytes = Findings::bytes_max(size, matrix.file_count) + 8;
    let solution_bytes = DOUBLE * solution::length(matrix, size.modes);
    let means_bytes = DOUBLE * size.coefficients() * matrix.mean_points.min(size.points) + findings_bytes;
    UploadLimit::one_blob(match step {
        Step::Whole { .. } => return UploadLimit { bytes: solution_bytes + means_bytes, blobs: 2 },
        Step::Survey => DOUBLE * coefficients_of(matrix, lines) + findings_bytes,
        Step::Means { .. } => means_bytes,
        Step::Gram => DOUBLE * triangle(blocks.order),
        Step::Solve { .. } => DOUBLE * (size.modes + 2) * blocks.order,
        Step::Multiply(_) => DOUBLE * size.block() * blocks.order,
        Step::Advance { .. } => {
            let doubles = (size.basis_max() + size.block() + 2) * blocks.order + triangle(size.basis_max()) + 1;
            return UploadLimit { bytes: DOUBLE * doubles, blobs: 3 };
        }
        Step::Project { modes, .. } => DOUBLE * projection_length(blocks, *modes, lines),
        Step::Finish { .. } => solution_bytes,
        Step::Reconstruct { samples, .. } => npy::HEADER_BYTES_MAX + DOUBLE * samples[shard] * size.points,
    })
}

/// Returns the memory of a shard that reads blocks.
fn pass_bytes(matrix: &Matrix, step: &Step) -> u64 {
    let Matrix { size, blocks, .. } = *matrix;
    let lines = matrix.shard_lines.min(blocks.lines);
    let sum_count = pairwise(lines.div_ceil(blocks.block_lines));
    let product = |vectors: u64| vectors * ((sum_count + 3) * blocks.order + blocks.block_lines);
    let doubles = match step {
        Step::Survey => (sum_count + 1) * coefficients_of(matrix, lines) + 16 * size.samples,
        Step::Gram => (sum_count + 2) * triangle(blocks.order) + GRAM_TILE_LINES * blocks.order,
        Step::Multiply(_) => product(size.block()),
        _ => product(size.modes + 2) + 2 * projection_length(blocks, size.modes, lines),
    };
    let block_bytes = matrix.value_bytes * blocks.block_lines * blocks.order
        + DOUBLE * coefficients_of(matrix, blocks.block_lines)
        + PLACE_BYTES * (blocks.block_lines + blocks.order);
    matrix.reader_bytes + block_bytes + DOUBLE * doubles + GEMM_BYTES
}

/// Returns an upper bound on what an agent needs for any shard of a stage.
pub fn resources(stage: &Stage) -> Resources {
    let (matrix, step) = match stage {
        Stage::Describe(files) => return describe_resources(files),
        Stage::Compute(matrix, step) => (&**matrix, step),
    };
    let Matrix { size, blocks, .. } = *matrix;
    let result_bytes = (0..stage.shards() as usize).map(|shard| uploads(stage, shard).bytes).max().unwrap_or(0);
    // Stages that upload their result in parts write it to disk first, so they also reserve disk space for it.
    let spooled = |bytes| Resources { disk_bytes: result_bytes, ..shard_resources(bytes) };
    match step {
        Step::Whole { .. } => {
            let project = Step::Project { eigenvectors: matrix.design, modes: size.modes };
            let passes = [Step::Survey, Step::Gram, project].map(|step| pass_bytes(matrix, &step));
            let largest =
                passes.into_iter().fold(solve_bytes(size, blocks, 1).max(finish_bytes(size, blocks, 1)), u64::max);
            shard_resources(largest + matrix.value_bytes * size.samples * size.points + 4 * result_bytes)
        }
        Step::Survey | Step::Gram | Step::Multiply(_) | Step::Project { .. } => {
            shard_resources(pass_bytes(matrix, step))
        }
        Step::Means { parts } => {
            let sums = (size.coefficients() + SUMS_HEAD_ROWS) * (matrix.mean_points + 16);
            shard_resources(matrix.reader_bytes + DOUBLE * (pairwise(parts.len() as u64) + 2) * sums)
        }
        Step::Solve { parts } => shard_resources(solve_bytes(size, blocks, parts.len() as u64)),
        Step::Advance { parts, .. } => shard_resources(advance_bytes(size, blocks, parts.len() as u64)),
        Step::Finish { parts, .. } => spooled(finish_bytes(size, blocks, parts.len() as u64)),
        Step::Reconstruct { .. } => {
            spooled(matrix.reader_bytes + POINT_BYTES * size.points + DOUBLE * solution::length(matrix, size.modes))
        }
    }
}

/// Returns what a shard needs to describe the most demanding file of a stage.
fn describe_resources(files: &Files) -> Resources {
    /// Memory for the metadata and the caches of the NetCDF reader, and for the chunks of the coordinates.
    const READER_BYTES: u64 = 96 << 20;
    const HDF5_BYTES: u64 = 192 << 20;
    /// Memory for the manifest, and for the timestamps in one shard's files.
    const LISTS_BYTES: u64 = 32 << 20;
    /// The index of an HDF5 file has at least the first number of bytes for each chunk. Parsing it takes the second.
    const CHUNK_INDEX_BYTES: [u64; 2] = [32, 256];
    let mut memory = 0;
    let mut disk_bytes = 0;
    for input in (0..files.runs.len()).flat_map(|shard| files.inputs(shard)) {
        let grid_bytes = POINT_BYTES * POINTS_MAX.min(input.bytes);
        let chunks_bytes = CHUNK_INDEX_BYTES[1] * (input.bytes / CHUNK_INDEX_BYTES[0]).min(CHUNKS_MAX as u64 / 2);
        memory = memory.max(match input.format {
            Format::Hdf5 => READER_BYTES + HDF5_BYTES + grid_bytes.max(chunks_bytes),
            Format::Classic => READER_BYTES + grid_bytes,
            Format::Npy => grid_bytes,
        });
        if input.format != Format::Npy {
            disk_bytes = LISTING_BYTES_MAX;
        }
    }
    // A file of cell areas needs extra memory per grid point: it has its own grid, and matching that with the field's
    // grid copies both.
    if files.area_of(0).is_some() {
        let (_, inputs) = &files.runs[0];
        memory += (POINT_BYTES + PLACE_BYTES) * POINTS_MAX.min(inputs[0].bytes);
    }
    Resources { disk_bytes, ..shard_resources(memory + LISTS_BYTES + annotations_bytes(annotations::BYTES_MAX)) }
}

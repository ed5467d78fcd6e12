//! Upper bounds on the memory for computing a shard on an agent, and for the hub's work.
//!
//! Doubles that are read from a blob are held twice, as bytes and as numbers. A list that grows by doubling takes up to
//! three times its final size.

use super::annotations;
use super::convert::{PIECE_BYTES_MAX, SLAB_BYTES, hdf5_slab_bytes_max};
use super::grid::POINTS_MAX;
use super::members::Members;
use super::solution;
use super::source::Format;
use super::stage::{Conversion, ORDER_MAX, Size, Stage, Step};
use crate::memory::shard_resources;
use crate::npy;
use forge_contract::adapter::{Blobs, Fault, MemoryCause, UNRESERVED_BYTES_MAX};
use forge_event::Resources;

/// The most memory that the solve stage may need.
pub const SOLVER_BYTES_MAX: u64 = 4 << 30;
/// Memory per grid point: its coordinates in two files, its weight, its index in the sorted grid, and its entries in a
/// few rows of the anomaly matrix.
pub const POINT_BYTES: u64 = 112;
/// Memory per sample: its time, the index of its mean, sorted copies of both, and its entries in a few columns of the
/// anomaly matrix.
const SAMPLE_BYTES: u64 = 112;
/// The anomaly matrix is read in blocks of at most this many entries.
pub const BLOCK_ENTRIES: u64 = 1 << 19;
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

/// Returns the memory for decoding a conversion shard's report on its files, and for comparing the grid in that report.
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

/// Returns the memory of the solve stage.
pub fn solver_bytes(size: Size) -> u64 {
    let order = size.order();
    let basis = size.basis_max().min(order);
    let (matrix, width) = if order <= ORDER_MAX { (order * order, size.modes) } else { (0, size.block()) };
    // After the Gram matrix, the terms count: the eigensolver's basis with its image and working copies; the
    // eigenproblem projected onto that basis; vectors along the longer side of the data; and read buffers.
    let doubles = matrix + 5 * basis * order + 5 * basis * basis + 4 * width * size.terms() + 2 * BLOCK_ENTRIES;
    DOUBLE * doubles + GEMM_BYTES + catalog_bytes(size.samples, size.points)
}

/// Returns an upper bound on the size of the blob that a shard after the conversion stores.
pub fn result_bytes(stage: &Stage, shard: usize) -> u64 {
    let Stage::Compute(matrix, step) = stage else { return 0 };
    let size = matrix.size;
    match step {
        Step::Mean => DOUBLE * size.coefficients() * matrix.mean_points,
        Step::Gram { edge } => DOUBLE * edge * edge,
        Step::Solve { .. } => DOUBLE * solution::length(size, size.modes),
        Step::Reconstruct { samples, .. } => npy::HEADER_BYTES_MAX + DOUBLE * samples[shard] * size.points,
    }
}

/// Returns an upper bound on what an agent needs for any shard of a stage.
pub fn resources(stage: &Stage) -> Resources {
    let (size, step) = match stage {
        Stage::Convert(conversion) => return conversion_resources(conversion),
        Stage::Compute(matrix, step) => (matrix.size, step),
    };
    let largest_result_bytes = (0..stage.shards() as usize).map(|shard| result_bytes(stage, shard)).max().unwrap_or(0);
    let catalog = catalog_bytes(size.samples, size.points);
    let blocks = 3 * DOUBLE * BLOCK_ENTRIES.min(size.samples * size.points);
    // Stages that upload their result in parts write it to disk first, so they also reserve disk space for it.
    let spooled = |bytes| Resources { disk_bytes: largest_result_bytes, ..shard_resources(bytes) };
    match step {
        Step::Mean => shard_resources(catalog + 3 * largest_result_bytes),
        Step::Gram { .. } => shard_resources(catalog + blocks + GEMM_BYTES + 3 * largest_result_bytes),
        Step::Solve { .. } => spooled(solver_bytes(size)),
        Step::Reconstruct { .. } => spooled(catalog + DOUBLE * solution::length(size, size.modes)),
    }
}

/// Returns what a shard needs to convert the most demanding file of a stage.
fn conversion_resources(conversion: &Conversion) -> Resources {
    /// Memory for the metadata, coordinates and caches of the NetCDF reader.
    const READER_BYTES: u64 = 96 << 20;
    /// Memory for the manifest, and for the timestamps in one shard's files.
    const LISTS_BYTES: u64 = 32 << 20;
    let inputs = (0..conversion.runs.len()).flat_map(|shard| conversion.inputs(shard));
    // A file of cell areas needs extra memory per grid point: it has its own grid, and matching that with the field's
    // grid copies both.
    let mut area_bytes = 0;
    if conversion.area_of(0).is_some() {
        let (_, files) = &conversion.runs[0];
        area_bytes = POINT_BYTES * POINTS_MAX.min(files[0].bytes);
    }
    let mut memory = 0;
    let mut disk_bytes = 0;
    for input in inputs {
        let grid_bytes = POINT_BYTES * POINTS_MAX.min(input.bytes);
        match input.format {
            Format::Hdf5 => {
                // Memory holds five buffers of the largest read: the values being read (raw and decoded), and an HDF5
                // chunk (compressed, decompressed and unshuffled).
                let slab_bytes = hdf5_slab_bytes_max(input.bytes);
                memory = memory.max(READER_BYTES + 5 * slab_bytes);
                disk_bytes = disk_bytes.max(READER_BYTES + slab_bytes);
            }
            Format::Classic => {
                // A single sample can be twice as large as the usual slab.
                let slab_bytes = input.bytes.min(2 * SLAB_BYTES);
                memory = memory.max(READER_BYTES + slab_bytes + grid_bytes);
                disk_bytes = disk_bytes.max(READER_BYTES + slab_bytes);
            }
            Format::Npy => memory = memory.max(2 * SLAB_BYTES.min(input.bytes) + grid_bytes),
        }
    }
    let lists_bytes = LISTS_BYTES + annotations_bytes(annotations::BYTES_MAX);
    Resources { disk_bytes, ..shard_resources(memory + area_bytes + lists_bytes + PIECE_BYTES_MAX) }
}

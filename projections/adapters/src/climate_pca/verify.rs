//! Checks the form of each result when it arrives. The numbers are checked at the end, by the [`audit`](super::audit).

use super::blocks::Split;
use super::describe::Listing;
use super::design::Design;
use super::findings::Findings;
use super::means::{self, bits_of, restored};
use super::memory::{self, SUMS_HEAD_ROWS};
use super::solution::{self, Solution};
use super::source::Format;
use super::stage::{Files, Input, Iteration, Matrix, ShardResult, Stage, Step};
use crate::blas::gemm::length;
use crate::check_rng::CheckRng;
use crate::npy::{Dtype, Header, doubles};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, ShardIndex};

/// Failed check: the result, or a description of input files, is malformed.
pub const CHECK_FORM: u32 = 1 << 0;
/// Failed check: a blob of the result has the wrong length.
pub const CHECK_LENGTH: u32 = 1 << 8;
/// Failed check: a value that the hub recomputed does not match the result.
pub const CHECK_RECOMPUTED: u32 = 1 << 10;

/// An eigensolver that iterates on the blocks returns its vectors after this many iterations, converged or not.
pub const ITERATIONS_MAX: u64 = 100;

/// Runs the checks that need no blobs.
pub fn check_result(stage: &Stage, result: &[u8]) -> u32 {
    let counts = match stage {
        Stage::Compute(_, Step::Whole { .. }) => 2..=2,
        Stage::Compute(_, Step::Advance { iteration, .. }) if iteration.number < ITERATIONS_MAX => 1..=3,
        _ => 1..=1,
    };
    bit_unless(ShardResult::decode(result).is_some_and(|result| counts.contains(&result.0.len())), CHECK_FORM)
}

fn bit_unless(holds: bool, bit: u32) -> u32 {
    if holds { 0 } else { bit }
}

/// Runs the checks that read blobs, and returns a bit mask of those that failed.
///
/// # Errors
/// If a blob cannot be read.
pub fn check_blobs(stage: &Stage, shard: ShardIndex, result: &[u8], blobs: &dyn Blobs) -> Result<u32, Fault> {
    let ShardResult(result) = ShardResult::decode(result).expect("check_result accepted it");
    let (matrix, step) = match stage {
        Stage::Describe(files) => return check_listing(files, shard as usize, &result[0], blobs),
        Stage::Compute(matrix, step) => (&**matrix, step),
    };
    let check = Lengths { matrix, blobs };
    let Matrix { size, blocks, .. } = *matrix;
    let blob = &result[0];
    let has_right_length = match step {
        Step::Whole { .. } => check.is_solution(blob)? && check.are_means(&result[1], 0)?,
        Step::Survey if blocks.split == Split::Samples => check.are_sums(blob)?,
        Step::Survey | Step::Means { .. } => check.are_means(blob, shard)?,
        Step::Gram => blobs.bytes(blob)? == 4 * blocks.order * (blocks.order + 1),
        Step::Multiply(Iteration { vectors_and_state: Some((vectors, _)), .. }) => {
            blobs.bytes(blob)? == blobs.bytes(vectors)?
        }
        Step::Multiply(_) => check.are_vectors(blob, size.block()..=size.block())?,
        Step::Advance { .. } if result.len() > 1 => {
            check.are_vectors(blob, 1..=size.block())?
                && result.get(2).map_or(Ok(true), |basis| check.are_vectors(basis, 1..=size.basis_max()))?
        }
        Step::Solve { .. } | Step::Advance { .. } => check.are_vectors(blob, 2..=size.modes + 2)?,
        Step::Project { modes, .. } => {
            blobs.bytes(blob)? == 8 * memory::projection_length(blocks, *modes, length(&matrix.lines_of(shard.into())))
        }
        Step::Finish { .. } => check.is_solution(blob)?,
        Step::Reconstruct { solution, .. } => return check_reconstruction(matrix, *solution, shard, blob, blobs),
    };
    Ok(bit_unless(has_right_length, CHECK_LENGTH))
}

/// Checks a shard's description of its files, and returns a bit mask of the failed checks.
fn check_listing(files: &Files, shard: usize, blob: &Digest, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let Some(listing) = Listing::read(blobs, blob, 0)? else { return Ok(CHECK_FORM) };
    let (_, inputs) = &files.runs[shard];
    // Later stages are priced by the number of values, so an agent must not be able to inflate it. An uncompressed file
    // cannot have more values than bytes.
    let fits = |(index, input): (usize, &Input)| {
        let (contents, file) = &listing.files[index];
        file.storage.fits(input.bytes)
            && (input.format == Format::Hdf5 || contents.samples * listing.grid.points() <= input.bytes)
    };
    let is_complete = listing.files.len() == inputs.len()
        && listing.areas.is_some() == files.area_of(shard).is_some()
        && inputs.iter().enumerate().all(fits);
    Ok(bit_unless(is_complete, CHECK_FORM))
}

/// Tells by its length whether a blob can be a certain kind of result.
struct Lengths<'a> {
    matrix: &'a Matrix,
    blobs: &'a dyn Blobs,
}

impl Lengths<'_> {
    fn are_vectors(&self, blob: &Digest, counts: RangeInclusive<u64>) -> Result<bool, Fault> {
        let bytes = self.blobs.bytes(blob)?;
        let vector_bytes = 8 * self.matrix.blocks.order;
        Ok(bytes.is_multiple_of(vector_bytes) && counts.contains(&(bytes / vector_bytes)))
    }

    /// Returns the number of bytes before a blob's findings, or `None` if those are malformed.
    fn before_findings(&self, blob: &Digest) -> Result<Option<u64>, Fault> {
        memory::reserve(self.blobs, 16 * Findings::bytes_max(self.matrix.size, self.matrix.file_count))?;
        Ok(Findings::read(self.matrix, blob, self.blobs)?.map(|(_, bytes)| bytes))
    }

    fn are_means(&self, blob: &Digest, part: ShardIndex) -> Result<bool, Fault> {
        let points = length(&self.matrix.points_of(part.into()));
        Ok(self.before_findings(blob)? == Some(8 * self.matrix.size.coefficients() * points))
    }

    fn are_sums(&self, blob: &Digest) -> Result<bool, Fault> {
        let row_bytes = 8 * self.matrix.size.points;
        let rows = SUMS_HEAD_ROWS + 1..=SUMS_HEAD_ROWS + self.matrix.size.coefficients();
        Ok(self
            .before_findings(blob)?
            .is_some_and(|bytes| bytes.is_multiple_of(row_bytes) && rows.contains(&(bytes / row_bytes))))
    }

    fn is_solution(&self, blob: &Digest) -> Result<bool, Fault> {
        let modes = Solution::open(self.blobs, *blob, self.matrix)?.modes;
        Ok(self.blobs.bytes(blob)? == 8 * solution::length(self.matrix, modes))
    }
}

/// Checks the header of a member's reconstruction, and recomputes one random entry. Returns the failed checks.
fn check_reconstruction(
    matrix: &Matrix,
    solution: Digest,
    member: ShardIndex,
    blob: &Digest,
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    let size = matrix.size;
    memory::reserve(blobs, matrix.reader_bytes + memory::POINT_BYTES * size.points)?;
    let design = Design::load(blobs, &matrix.design)?;
    let order = &design.orders[0];
    let span = design.spans[member as usize];
    let header = Header::c_order(Dtype::F64, &[vec![span.samples], order.shape()].concat());
    if blobs.bytes(blob)? != header.file_bytes() {
        return Ok(CHECK_LENGTH);
    }
    let mut stored_header: Vec<u8> = vec![0; header.data_start as usize];
    blobs.read(blob, 0, &mut stored_header)?;
    let mut rng = CheckRng::new(blob, member.into(), 0);
    let row = rng.next_below(span.samples as usize) as u64;
    let point = rng.next_below(size.points as usize) as u64;
    let anomaly = Solution::open(blobs, solution, matrix)?.anomaly(span.first + row, point)?;
    let mean = means::baseline(matrix, &design, span.first + row, point..point + 1, blobs)?[0];
    let expected = restored(anomaly, mean, design.weights(point..point + 1)[0]);
    let entry_index = header.data_start / 8 + row * size.points + u64::from(order.file_indices()[point as usize]);
    let found = doubles(blobs, blob, entry_index, 1)?[0];
    Ok(bit_unless(stored_header == header.encode(), CHECK_FORM)
        | bit_unless(found.to_bits() == bits_of(expected), CHECK_RECOMPUTED))
}

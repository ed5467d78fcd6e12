//! Checks the results that agents return. Each check reads the result and at most a few rows and columns of Y, the
//! samples × points matrix of weighted anomalies.
//!
//! The solution is checked against Y itself, not against the Gram matrix, so a wrong tile of the Gram matrix that
//! distorts a mode shows in that mode's residual.

use super::anomalies::{Anomalies, PARTLY_MISSING, bits_of, dot, doubles, restored};
use super::convert::{Listing, RUN_PIECES_MAX};
use super::memory;
use super::solution::{self, NEGLIGIBLE, Solution};
use super::source::{Contents, Format};
use super::stage::{Conversion, Input, ShardResult, Stage, Step};
use crate::check_rng::CheckRng;
use crate::npy::{Dtype, Header};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, ShardIndex};

/// Failed check: the result, or a conversion shard's description of its files, is malformed.
pub const CHECK_FORM: u32 = 1 << 0;
/// Failed check: a blob of the result has the wrong length.
pub const CHECK_LENGTH: u32 = 1 << 8;
/// Failed check: a value in the result is unexpectedly not finite.
pub const CHECK_FINITE: u32 = 1 << 9;
/// Failed check: a value that the hub recomputed does not match the result.
pub const CHECK_RECOMPUTED: u32 = 1 << 10;
/// Failed check: the spatial patterns (EOFs) are not orthonormal, or the eigenvalues are out of order, are not the
/// largest, or do not match the variances of the principal components.
pub const CHECK_MODES: u32 = 1 << 11;

/// Relative tolerance for the norms of a solution, far above the rounding error of the longest sums.
const NORM_TOLERANCE: f64 = 1e-8;
/// If the anomalies' sum of squares is below this, a solution without any mode is accepted, because the solver's
/// products may underflow.
const VARIANCE_MIN: f64 = 1e-100;

/// Runs the checks that need no blobs.
pub fn check_result(stage: &Stage, result: &[u8]) -> u32 {
    let counts = if matches!(stage, Stage::Convert(_)) { 2..=1 + RUN_PIECES_MAX } else { 1..=1 };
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
        Stage::Convert(conversion) => return check_listing(conversion, shard as usize, &result, blobs),
        Stage::Compute(matrix, step) => (matrix, step),
    };
    let is_read_whole = matches!(step, Step::Mean | Step::Gram { .. });
    let result_bytes = if is_read_whole { 2 * memory::result_bytes(stage, 0) } else { 0 };
    memory::reserve(blobs, memory::catalog_bytes(matrix.size.samples, matrix.size.points) + result_bytes)?;
    let anomalies = Anomalies::open(matrix, blobs)?;
    let rng = CheckRng::new(&result[0], shard.into(), 0);
    let mut check = Check { anomalies, blobs, blob: result[0], rng };
    match step {
        Step::Mean => check.means(matrix.points_of(shard.into())),
        Step::Gram { edge } => check.tile(&matrix.tiles(*edge)[shard as usize]),
        Step::Solve { .. } => check.solution(),
        Step::Reconstruct { solution, .. } => check.reconstruction(*solution, shard as usize),
    }
}

/// Checks the form and the sizes of a conversion shard's `result`, which is a description of the input files followed
/// by the blobs of converted data. Returns a bit mask of the failed checks. The values themselves can be verified only
/// by converting the files again.
fn check_listing(conversion: &Conversion, shard: usize, result: &[Digest], blobs: &dyn Blobs) -> Result<u32, Fault> {
    let (_, files) = &conversion.runs[shard];
    let is_complete = |listing: &Listing| {
        // Later stages are priced by the number of values, so an agent must not be able to inflate it. An uncompressed
        // file cannot have more values than bytes.
        let fits = |(contents, file): (&Contents, &Input)| {
            file.format == Format::Hdf5 || contents.samples * listing.grid.points() <= file.bytes
        };
        listing.files.len() == files.len()
            && listing.areas.is_some() == conversion.area_of(shard).is_some()
            && listing.files.iter().zip(files).all(fits)
            && listing.pieces.iter().map(|piece| &piece.blob).eq(&result[1..])
    };
    let Some(listing) = Listing::read(blobs, &result[0], 0)?.filter(is_complete) else { return Ok(CHECK_FORM) };
    for piece in &listing.pieces {
        if blobs.bytes(&piece.blob)? != piece.samples * listing.grid.points() * piece.dtype.bytes() {
            return Ok(CHECK_LENGTH);
        }
    }
    Ok(0)
}

/// Whether `claimed` is within `slack` of `Σ a·b`, apart from the rounding errors of summing in any order.
fn is_dot(claimed: f64, a: &[f64], b: &[f64], slack: f64) -> bool {
    let magnitude = a.iter().zip(b).map(|(a, b)| (a * b).abs()).sum::<f64>() + claimed.abs();
    (claimed - dot(a, b)).abs() <= slack + (a.len() + 8) as f64 * (2.0 * f64::EPSILON * magnitude + f64::MIN_POSITIVE)
}

struct Check<'a> {
    anomalies: Anomalies<'a>,
    blobs: &'a dyn Blobs,
    blob: Digest,
    rng: CheckRng,
}

impl Check<'_> {
    fn draw(&mut self, range: Range<u64>) -> u64 {
        range.start + self.rng.next_below((range.end - range.start) as usize) as u64
    }

    /// Reads the result if it has this many doubles.
    fn read_exactly(&self, count: u64) -> Result<Option<Vec<f64>>, Fault> {
        if self.blobs.bytes(&self.blob)? != 8 * count {
            return Ok(None);
        }
        doubles(self.blobs, &self.blob, 0, count).map(Some)
    }

    /// Checks the means of some points, and returns a bit mask of the failed checks.
    fn means(&mut self, points: Range<u64>) -> Result<u32, Fault> {
        let width = points.end - points.start;
        let Some(means) = self.read_exactly(self.anomalies.matrix.size.coefficients() * width)? else {
            return Ok(CHECK_LENGTH);
        };
        let random_start = self.draw(0..width) as usize;
        let width = width as usize;
        // Every coefficient must mask the same points as the first.
        let mut masks = means.iter().zip(means[..width].iter().cycle());
        let mut failed_checks =
            bit_unless(masks.all(|(mean, first)| mean.is_finite() == first.is_finite()), CHECK_FINITE);
        // Later stages ignore masked points, so recompute one valid, one missing and one partly missing point.
        for is_of_class in [f64::is_finite, f64::is_nan, |mean: f64| mean.abs() == PARTLY_MISSING] {
            let Some(offset) = (random_start..width).chain(0..random_start).find(|offset| is_of_class(means[*offset]))
            else {
                continue;
            };
            let point = points.start + offset as u64;
            let expected =
                self.anomalies.compute_means::<Fault, _>(point..point + 1, &mut self.blobs, |b, _| Ok(*b))?;
            let mut pairs = means[offset..].iter().step_by(width).zip(expected);
            failed_checks |=
                bit_unless(pairs.all(|(found, expected)| found.to_bits() == bits_of(expected)), CHECK_RECOMPUTED);
        }
        Ok(failed_checks)
    }

    /// Checks that a tile of the Gram matrix is finite, and recomputes one random entry. Returns the failed checks.
    fn tile(&mut self, [rows, columns]: &[Range<u64>; 2]) -> Result<u32, Fault> {
        let width = columns.end - columns.start;
        let Some(tile) = self.read_exactly((rows.end - rows.start) * width)? else { return Ok(CHECK_LENGTH) };
        let row = self.draw(rows.clone());
        let column = self.draw(columns.clone());
        // An entry is the dot product of two samples in the dual problem, and otherwise of two grid points.
        let line = |index| self.anomalies.line(self.blobs, self.anomalies.matrix.size.is_dual(), index);
        let entry = tile[((row - rows.start) * width + column - columns.start) as usize];
        Ok(bit_unless(tile.iter().all(|entry| entry.is_finite()), CHECK_FINITE)
            | bit_unless(is_dot(entry, &line(row)?, &line(column)?, 0.0), CHECK_RECOMPUTED))
    }

    /// Checks a solution against the anomaly matrix Y, and returns a bit mask of the failed checks. Each mode, with the
    /// EOF v and the eigenvalue λ, must satisfy `PC = Y v` at a random sample, and `Yᵀ PC = λ v` at a random point
    /// within the claimed residual. The modes must also leave no more variance unexplained than the leading ones would.
    fn solution(&mut self) -> Result<u32, Fault> {
        let size = self.anomalies.matrix.size;
        let solution = Solution::open(self.blobs, self.blob, size)?;
        if self.blobs.bytes(&self.blob)? != 8 * solution::length(size, solution.modes) {
            return Ok(CHECK_LENGTH);
        }
        let sample = self.draw(0..size.samples);
        let point = self.draw(0..size.points);
        let row = self.anomalies.line(self.blobs, true, sample)?;
        let column = self.anomalies.line(self.blobs, false, point)?;
        let total = solution.total()?;
        let mut previous_value = f64::INFINITY;
        let mut explained = 0.0;
        let mut earlier_eofs_sum = vec![0.0; row.len()];
        let mut failed_checks = bit_unless(total.is_finite(), CHECK_FINITE);
        // The variance that the modes do not explain, in the sample and at the point.
        let mut row_rest = dot(&row, &row);
        let mut column_rest = dot(&column, &column);
        let mut slack = NORM_TOLERANCE * total + VARIANCE_MIN;
        for mode in 0..solution.modes {
            let (eigenvalue, residual) = solution.eigenvalue(mode)?;
            let pc = solution.pc(mode)?;
            let eof = solution.eof(mode)?;
            failed_checks |=
                bit_unless(pc.iter().chain(&eof).chain([&eigenvalue, &residual]).all(|x| x.is_finite()), CHECK_FINITE);
            let is_orthonormal =
                is_dot(1.0, &eof, &eof, NORM_TOLERANCE) && is_dot(0.0, &eof, &earlier_eofs_sum, NORM_TOLERANCE);
            let is_variance = is_dot(eigenvalue, &pc, &pc, 0.0);
            failed_checks |= bit_unless(is_orthonormal && is_variance && eigenvalue <= previous_value, CHECK_MODES);
            let is_eigenvector =
                is_dot(eigenvalue * eof[point as usize], &column, &pc, residual * (1.0 + NORM_TOLERANCE));
            failed_checks |=
                bit_unless(is_dot(pc[sample as usize], &row, &eof, 0.0) && is_eigenvector, CHECK_RECOMPUTED);
            for (eof_sum, entry) in earlier_eofs_sum.iter_mut().zip(&eof) {
                *eof_sum += entry;
            }
            previous_value = eigenvalue;
            explained += eigenvalue;
            row_rest -= pc[sample as usize] * pc[sample as usize];
            column_rest -= eigenvalue * eof[point as usize] * eof[point as usize];
            slack += 2.0 * residual;
        }
        // Check that these are the leading modes. If so, no omitted eigenvalue exceeds the last reported one or, if
        // there are fewer modes than requested, a negligible level. That bounds the unexplained variance.
        let omitted_max = if solution.modes == size.modes { previous_value } else { 2.0 * NEGLIGIBLE * explained };
        let is_leading = total - explained <= (size.order() - solution.modes) as f64 * omitted_max + slack
            && row_rest.max(column_rest) <= omitted_max.min(total - explained) + slack;
        failed_checks |= bit_unless(is_leading, CHECK_MODES);
        // The eigenvalues must not add up to more than the total variance. `MIN_POSITIVE` allows for squares that
        // underflow, whose error the relative tolerance does not cover.
        Ok(failed_checks | bit_unless(explained <= total * (1.0 + NORM_TOLERANCE) + f64::MIN_POSITIVE, CHECK_MODES))
    }

    /// Checks the header of a member's reconstruction, and recomputes one random entry. Returns the failed checks.
    fn reconstruction(&mut self, solution: Digest, member: usize) -> Result<u32, Fault> {
        let size = self.anomalies.matrix.size;
        let span = self.anomalies.catalog.spans[member];
        let row = self.draw(0..span.samples);
        let point = self.draw(0..size.points);
        let catalog = &self.anomalies.catalog;
        let header = Header::c_order(Dtype::F64, &[vec![span.samples], catalog.grid.shape()].concat());
        if self.blobs.bytes(&self.blob)? != header.file_bytes() {
            return Ok(CHECK_LENGTH);
        }
        let mut stored_header = vec![0; header.data_start as usize];
        self.blobs.read(&self.blob, 0, &mut stored_header)?;
        let anomaly = Solution::open(self.blobs, solution, size)?.anomaly(span.first + row, point)?;
        let mean = self.anomalies.baseline(self.blobs, span.first + row, point..point + 1)?[0];
        let expected = restored(anomaly, mean, catalog.weights[point as usize]);
        let entry_index = header.data_start / 8 + row * size.points + u64::from(catalog.order[point as usize]);
        let found = doubles(self.blobs, &self.blob, entry_index, 1)?[0];
        Ok(bit_unless(stored_header == header.encode(), CHECK_FORM)
            | bit_unless(found.to_bits() == bits_of(expected), CHECK_RECOMPUTED))
    }
}

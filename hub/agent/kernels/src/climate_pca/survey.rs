//! The first pass over the data, which computes the means and trends, and looks for values that are wrong or missing.
//!
//! A mean is computed from the differences from the job's first sample, so a large offset costs no precision.

use super::block::{Block, BlockReader, with_values};
use super::dense::add;
use super::describe::blame;
use super::reader::Value;
use crate::host::{Host, Stop};
use crate::math::{Simd, vectorized};
use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_adapters::blas::gemm::{length, pieces};
use forge_adapters::climate_pca::attributes::Decoding;
use forge_adapters::climate_pca::blocks::Split;
use forge_adapters::climate_pca::design::Design;
use forge_adapters::climate_pca::findings::{Extremes, Findings, Gap};
use forge_adapters::climate_pca::memory::SUMS_HEAD_ROWS;
use forge_adapters::climate_pca::stage::Matrix;
use forge_adapters::climate_pca::trailer;
use forge_adapters::npy::{Dtype, bytes_of, doubles};
use forge_adapters::pairwise::Pairwise;
use forge_event::{Digest, FailureCode};

/// Maximum magnitude of an input value, chosen so that sums of squares stay finite.
const VALUE_MAX: f64 = 1e60;
/// This many points are summed at a time, so that their sums stay in the cache.
const STRIP_POINTS: usize = 8192;

/// Sums over some samples, for each of some points.
struct Sums {
    /// The values of the job's first sample.
    reference: Vec<f64>,
    /// The number of samples that have a value.
    present: Vec<f64>,
    /// The first sample that has none, or infinity.
    first_missing: Vec<f64>,
    /// For each mean or slope that the samples use, the sum of their differences from the reference. For a slope, each
    /// difference is multiplied by the sample's time.
    by_coefficient: BTreeMap<u32, Vec<f64>>,
}

/// Surveys the blocks of a shard. Returns the blob with their means, or with their sums if they are only some samples.
///
/// # Errors
/// If the shard is cancelled, a file cannot be read or a value is out of range.
pub fn run(reader: &BlockReader<'_>, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let design = &reader.design;
    let mut findings = Findings::default();
    let mut blob = Vec::new();
    let mut reference = Vec::new();
    if reader.matrix.blocks.split == Split::Samples {
        let mut total = Pairwise::new(Sums::add);
        if reader.lines.start > 0 {
            reference = first_row(&reader.read(0..1, 0..design.size.points, host)?, design);
        }
        reader.for_each(host, |block, host| {
            inspect(block, reader, &mut findings, host)?;
            if block.samples.start == 0 {
                reference = first_row(block, design);
            }
            total.push(with_values!(block, values => Sums::of(values, block, reference.clone(), design)));
            Ok(())
        })?;
        let sums = total.finish();
        for row in [&sums.reference, &sums.present, &sums.first_missing].into_iter().chain(sums.by_coefficient.values())
        {
            Dtype::F64.encode(row, &mut blob);
        }
    } else {
        let divisors = divisors(design);
        let mut means = vec![Vec::new(); divisors.len()];
        reader.for_each(host, |block, host| {
            inspect(block, reader, &mut findings, host)?;
            let sums = with_values!(block, values => Sums::of(values, block, first_row(block, design), design));
            for (all, row) in means.iter_mut().zip(sums.means(block.points.clone(), design, &divisors, &mut findings)) {
                all.extend(row);
            }
            Ok(())
        })?;
        means.into_iter().for_each(|row| Dtype::F64.encode(&row, &mut blob));
    }
    trailer::append(&mut blob, &findings);
    Ok(blob)
}

/// Returns the blob with the means of a shard's points. `parts` are the results of the survey.
///
/// # Errors
/// If the shard is cancelled, or a blob cannot be read.
pub fn means(matrix: &Matrix, parts: &[Digest], shard: u64, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let design = Design::load(host.blobs(), &matrix.design)?;
    let points = matrix.points_of(shard);
    let mut total = Pairwise::new(Sums::add);
    for (index, blob) in (0..).zip(parts) {
        host.progress(index, parts.len() as u64)?;
        let row = |row: u64| doubles(host.blobs(), blob, row * matrix.size.points + points.start, length(&points));
        let mut sums =
            Sums { reference: row(0)?, present: row(1)?, first_missing: row(2)?, by_coefficient: BTreeMap::new() };
        for (index, coefficient) in (SUMS_HEAD_ROWS..).zip(design.coefficients_of(matrix.lines_of(index))) {
            sums.by_coefficient.insert(coefficient, row(index)?);
        }
        total.push(sums);
    }
    let mut findings = Findings::default();
    let mut blob = bytes_of(&total.finish().means(points, &design, &divisors(&design), &mut findings).concat());
    trailer::append(&mut blob, &findings);
    Ok(blob)
}

/// Returns what each sum is divided by: the number of samples for a mean, and their squared times for a slope.
fn divisors(design: &Design) -> Vec<f64> {
    let mut divisors = vec![0.0; design.size.coefficients() as usize];
    for (sample, group) in (0..).zip(&design.groups) {
        divisors[*group as usize] += 1.0;
        if let Some((slope, time)) = design.trend_of(sample) {
            divisors[slope as usize] += time * time;
        }
    }
    divisors
}

/// Returns the values of the job's first sample, with which a block starts.
fn first_row(block: &Block, design: &Design) -> Vec<f64> {
    let span = design.spans[0];
    let width = length(&block.points) as usize;
    with_values!(block, values => values[..width].iter().map(|value| widened(*value) * span.scale + span.offset).collect())
}

#[inline(always)]
fn widened(value: impl Value) -> f64 {
    value.into()
}

impl Sums {
    /// Sums the `values` of a block, in the order of its samples.
    fn of<T: Value>(values: &[T], block: &Block, reference: Vec<f64>, design: &Design) -> Sums {
        let width = reference.len();
        let simd = Simd::detect();
        let coefficients = design.coefficients_of(block.samples.clone());
        let mut by_coefficient = BTreeMap::from_iter(coefficients.into_iter().map(|index| (index, vec![0.0; width])));
        let mut present = vec![0.0; width];
        for strip in pieces(0..width as u64, STRIP_POINTS as u64).map(|strip| strip.start as usize..strip.end as usize)
        {
            let reference = &reference[strip.clone()];
            let present = &mut present[strip.clone()];
            for (sample, row) in block.samples.clone().zip(values.chunks_exact(width)) {
                let span = design.spans[design.member_of(sample)];
                let row = &row[strip.clone()];
                let sums = by_coefficient.get_mut(&design.groups[sample as usize]).expect("the sample uses this mean");
                vectorized!(simd, {
                    for (((sum, present), value), reference) in
                        sums[strip.clone()].iter_mut().zip(&mut *present).zip(row).zip(reference)
                    {
                        *sum += widened(*value) * span.scale + span.offset - reference;
                        *present += if widened(*value).is_nan() { 0.0 } else { 1.0 };
                    }
                });
                let Some((slope, time)) = design.trend_of(sample) else { continue };
                let sums = by_coefficient.get_mut(&slope).expect("the sample uses this slope");
                vectorized!(simd, {
                    for ((sum, value), reference) in sums[strip.clone()].iter_mut().zip(row).zip(reference) {
                        *sum += time * (widened(*value) * span.scale + span.offset - reference);
                    }
                });
            }
        }
        let first_missing = |(point, present): (usize, &f64)| {
            if *present == length(&block.samples) as f64 {
                return f64::INFINITY;
            }
            let row = values[point..].iter().step_by(width).position(|value| widened(*value).is_nan());
            (block.samples.start + row.expect("a sample has no value") as u64) as f64
        };
        let first_missing = present.iter().enumerate().map(first_missing).collect();
        Sums { reference, present, first_missing, by_coefficient }
    }

    /// Adds the sums of later samples.
    fn add(&mut self, later: Sums) {
        add(&mut self.present, later.present);
        self.first_missing.iter_mut().zip(later.first_missing).for_each(|(first, other)| *first = first.min(other));
        for (coefficient, sums) in later.by_coefficient {
            match self.by_coefficient.entry(coefficient) {
                Entry::Occupied(mut earlier) => add(earlier.get_mut(), sums),
                Entry::Vacant(entry) => _ = entry.insert(sums),
            }
        }
    }

    /// Turns the sums of all samples into a row for each mean and each slope, and notes which points are masked.
    fn means(self, points: Range<u64>, design: &Design, divisors: &[f64], findings: &mut Findings) -> Vec<Vec<f64>> {
        let mut is_valid = Vec::with_capacity(self.present.len());
        for (index, weight) in design.weights(points.clone()).into_iter().enumerate() {
            let first_missing = self.first_missing[index];
            is_valid.push(first_missing == f64::INFINITY && !weight.is_nan());
            if is_valid[index] {
                findings.valid_points += 1;
            } else if self.present[index] > 0.0 {
                findings.gap_count += 1;
                let sample = first_missing.is_finite().then_some(first_missing as u64);
                findings.first_gap.get_or_insert(Gap { point: points.start + index as u64, sample });
            }
        }
        let finish = |(coefficient, mut sums): (u32, Vec<f64>)| {
            let is_mean = u64::from(coefficient) < design.size.groups;
            let divisor = divisors[coefficient as usize];
            for ((sum, reference), is_valid) in sums.iter_mut().zip(&self.reference).zip(&is_valid) {
                *sum = match (is_valid, is_mean) {
                    (false, _) => f64::NAN,
                    (true, true) => reference + *sum / divisor,
                    (true, false) => *sum / divisor,
                };
            }
            sums
        };
        self.by_coefficient.into_iter().map(finish).collect()
    }
}

/// Adds the range of each file's values in a block to `findings`, and the samples that seem unwritten.
fn inspect(block: &Block, reader: &BlockReader<'_>, findings: &mut Findings, host: &mut dyn Host) -> Result<(), Stop> {
    let width = length(&block.points);
    let mut found = Findings::default();
    for (file, decoding) in &block.files {
        let in_file = &reader.design.files[*file].samples;
        let samples = block.samples.start.max(in_file.start)..block.samples.end.min(in_file.end);
        let entries = ((samples.start - block.samples.start) * width) as usize
            ..((samples.end - block.samples.start) * width) as usize;
        let (low, high) = with_values!(block, values => extremes(&values[entries.clone()]));
        if high > VALUE_MAX || low < -VALUE_MAX {
            let is_invalid = |(_, value): &(usize, f64)| value.abs() > VALUE_MAX;
            let invalid = with_values!(block, values => values[entries].iter().map(|value| widened(*value)).enumerate().find(is_invalid));
            let (index, value) = invalid.expect("a value is out of range");
            let sample = samples.start - in_file.start + index as u64 / width;
            let position = reader.design.orders[0].position(block.points.start + index as u64 % width);
            return Err(blame(invalid_value(value, sample, &position), reader.design.manifest, *file, host.blobs()));
        }
        found.extremes.insert(*file, Extremes { low, high, resolution: decoding.resolution(high.max(-low)) });
        let unwritten = with_values!(block, values => unwritten_rows(&values[entries], width as usize, decoding));
        found.unwritten.extend(unwritten.into_iter().map(|row| (samples.start + row, width)));
    }
    findings.merge(found);
    Ok(())
}

/// Returns the smallest and the largest of 0 and `values`. NaN is ignored.
fn extremes<T: Value>(values: &[T]) -> (f64, f64) {
    // Independent lanes let the compiler vectorize the loop.
    const LANES: usize = 32;
    let mut lows = [0.0; LANES];
    let mut highs = [0.0; LANES];
    let (whole, rest) = values.as_chunks::<LANES>();
    vectorized!(Simd::detect(), {
        for values in whole {
            for lane in 0..LANES {
                let value = widened(values[lane]);
                lows[lane] = if value < lows[lane] { value } else { lows[lane] };
                highs[lane] = if value > highs[lane] { value } else { highs[lane] };
            }
        }
    });
    let rest = || rest.iter().map(|value| widened(*value));
    // Adding 0 turns −0 into +0, between which `min` and `max` may choose differently on different CPUs.
    (rest().chain(lows).fold(0.0, f64::min) + 0.0, rest().chain(highs).fold(0.0, f64::max) + 0.0)
}

/// Returns the indices of the rows that have nothing but the byte that NetCDF stores where nothing was written.
fn unwritten_rows<T: Value>(values: &[T], width: usize, decoding: &Decoding) -> Vec<u64> {
    let Some(byte) = decoding.unwritten_byte else { return Vec::new() };
    let mut fill = [0.0];
    decoding.decode(&[byte], f64::NAN, &mut fill);
    let rows = (0..).zip(values.chunks_exact(width));
    rows.filter(|(_, row)| row.iter().all(|value| widened(*value) == fill[0])).map(|(index, _)| index).collect()
}

/// Returns the failure for a value that is out of range. `sample` counts from the start of its file.
fn invalid_value(value: f64, sample: u64, position: &[u64]) -> Stop {
    let (code, what) = if value.is_infinite() {
        (FailureCode::InfiniteValue, "is infinite or a fill value")
    } else {
        (FailureCode::ValueTooLarge, "exceeds 1e60 in magnitude")
    };
    Stop::failed(code, format!("sample {sample}, grid point {position:?} {what}"))
}

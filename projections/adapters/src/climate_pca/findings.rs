//! What agents notice about the values when they first read them, and the warnings that follow from it.

use super::blocks::Split;
use super::describe::Inputs;
use super::problem::Problem;
use super::source::Contents;
use super::spec::Spec;
use super::stage::{Matrix, Size};
use super::trailer;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use forge_spec::results::format::counted;
use serde::{Deserialize, Serialize};

/// Values that often mark missing data without being declared, besides anything beyond [`SENTINEL_MAGNITUDE`].
const SENTINELS: [f32; 10] = [-99.9, -99.99, -999.0, -999.9, -9999.0, -99999.0, -32767.0, -32768.0, -9.99e8, 9999.0];
const SENTINEL_MAGNITUDE: f64 = 9.9e19;

/// The range of a file's values, widened to include 0.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Extremes {
    pub low: f64,
    pub high: f64,
    /// The spacing of the values that the file can represent in this range, or 0.
    pub resolution: f64,
}

/// A point that is excluded although it has values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Gap {
    pub point: u64,
    /// The first sample in which the point has no value, or `None` if it lacks only its weight.
    pub sample: Option<u64>,
}

/// What has been found in some blocks.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Findings {
    /// By the index of the file.
    pub extremes: BTreeMap<usize, Extremes>,
    /// The samples of bytes that have NetCDF's default fill value throughout, each with the number of points that were
    /// seen.
    pub unwritten: BTreeMap<u64, u64>,
    /// The number of points that are not masked.
    pub valid_points: u64,
    /// The number of points that are excluded although they have values, and the first of them.
    pub gap_count: u64,
    pub first_gap: Option<Gap>,
}

impl Findings {
    /// Returns an upper bound on the size of encoded findings.
    pub fn bytes_max(size: Size, file_count: u64) -> u64 {
        128 + 32 * file_count + 8 * size.samples
    }

    /// Reads the findings at the end of a shard's blob. Also returns the number of bytes before them. Returns `None` if
    /// they are malformed.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn read(matrix: &Matrix, blob: &Digest, blobs: &dyn Blobs) -> Result<Option<(Findings, u64)>, Fault> {
        let size = matrix.size;
        let is_valid = |(findings, _): &(Findings, u64)| {
            findings.extremes.keys().all(|file| (*file as u64) < matrix.file_count)
                && findings.unwritten.iter().all(|(sample, points)| *sample < size.samples && *points <= size.points)
                && findings.valid_points.max(findings.gap_count) <= size.points
                && findings.first_gap.is_none_or(|gap| gap.point < size.points && gap.sample < Some(size.samples))
        };
        Ok(trailer::read(blobs, blob, Findings::bytes_max(size, matrix.file_count))?.filter(is_valid))
    }

    /// Combines the findings of all shards. `sums` are the results of a survey whose blocks consist of samples.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn of_job(matrix: &Matrix, sums: &[Digest], blobs: &dyn Blobs) -> Result<Findings, Fault> {
        let sums = if matrix.blocks.split == Split::Samples { sums } else { &[] };
        let mut all = Findings::default();
        for blob in sums.iter().chain(&matrix.means) {
            let (findings, _) = Findings::read(matrix, blob, blobs)?.expect("stored results passed their checks");
            all.merge(findings);
        }
        Ok(all)
    }

    /// Adds what has been found in other blocks.
    pub fn merge(&mut self, other: Findings) {
        for (file, Extremes { low, high, resolution }) in other.extremes {
            let known = self.extremes.entry(file).or_default();
            *known = Extremes {
                low: known.low.min(low),
                high: known.high.max(high),
                resolution: known.resolution.max(resolution),
            };
        }
        for (sample, points) in other.unwritten {
            *self.unwritten.entry(sample).or_default() += points;
        }
        self.valid_points += other.valid_points;
        self.gap_count += other.gap_count;
        self.first_gap = self.first_gap.into_iter().chain(other.first_gap).min();
    }

    /// Completes the descriptions of the files, whose grid has this many points.
    pub fn annotate(&self, files: &mut [Contents], points: u64) {
        let mut first_sample = 0;
        for (index, file) in files.iter_mut().enumerate() {
            let Extremes { low, high, resolution } = self.extremes.get(&index).copied().unwrap_or_default();
            file.resolution = resolution;
            file.magnitude = high.max(-low);
            let mut unwritten = self.unwritten.range(first_sample..first_sample + file.samples);
            let unwritten = unwritten.find(|(_, seen)| **seen == points).map(|(sample, _)| sample - first_sample);
            file.warnings
                .extend([low, high].into_iter().find_map(sentinel_problem).or(unwritten.map(unwritten_problem)));
            first_sample += file.samples;
        }
    }

    /// Returns a warning if some grid points are excluded because they lack a value in some of the samples, or lack a
    /// weight. Points that are missing in every sample get no warning.
    ///
    /// # Errors
    /// If all points are masked, or there is a warning and the spec is `strict`.
    pub fn check_mask(&self, spec: &Spec, inputs: &Inputs) -> Result<Option<String>, Fault> {
        let Inputs { members, catalog, orders, .. } = inputs;
        let warning = self.first_gap.map(|gap| {
            let count = counted(self.gap_count, "grid point");
            let index = orders[0].position(gap.point);
            let Some(sample) = gap.sample else {
                let weight = if spec.has_areas() { "area" } else { "latitude" };
                return format!("excluded {count} with incomplete data, such as {index:?}, which has no {weight}");
            };
            let file = catalog.spans[catalog.spans.partition_point(|span| span.first <= sample) - 1].file;
            let first = catalog.spans[catalog.spans.partition_point(|span| span.file < file)].first;
            let place = format!("in sample {} of {}", sample - first, members.name(file));
            format!("excluded {count} with missing values in some samples, such as {index:?} {place}")
        });
        if self.valid_points == 0 {
            let cause = warning.unwrap_or_else(|| "all values are missing".into());
            return Err(Fault::new(FailureCode::AllMasked, format!("no grid point is left: {cause}")));
        }
        warning.map(|text| spec.tolerance().judge(Fault::new(FailureCode::MaskDiffers, text))).transpose()
    }
}

/// Returns a problem if a value looks like a marker for missing data.
fn sentinel_problem(value: f64) -> Option<Problem> {
    let is_sentinel = value.abs() >= SENTINEL_MAGNITUDE || SENTINELS.contains(&(value as f32));
    if !is_sentinel {
        return None;
    }
    let text =
        format!("the value {:?} counts as data; if it marks missing data, declare it as `_FillValue`", value as f32);
    Some(Problem::doubt(FailureCode::UndeclaredFillValue, text))
}

/// Returns the problem of a sample of bytes that has NetCDF's default fill value at every grid point.
fn unwritten_problem(sample: u64) -> Problem {
    let text =
        format!("sample {sample} has only NetCDF's default fill value, so it may never have been written; remove it");
    Problem::doubt(FailureCode::UndeclaredFillValue, text)
}

//! Passes over a whole matrix that look for unusual entries. They run on the hub, or as shards of the check stage.

use super::gemm::{length, pieces};
use super::view::MatrixView;
use crate::npy::Dtype;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::FailureCode;
use forge_spec::faults::FileFault;
use forge_spec::results::format::counted;
use serde::{Deserialize, Serialize};

/// The side of the square blocks in which the hub compares a matrix's upper and lower triangles.
const HUB_BLOCK_SIDE: u64 = 512;
/// Two blocks are compared in squares of this side. One of them is read across, and more of its rows would evict each
/// other from the cache.
const SQUARE_SIDE: u64 = 8;

/// The result of scanning an array for NaN and infinite entries, and for its largest entry.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct EntryStatistics {
    non_finite: u64,
    /// The matrix, row and column of the first non-finite entry, in row-major order.
    first: [u64; 3],
    /// The largest finite magnitude.
    pub largest: f64,
}

impl EntryStatistics {
    /// Scans every entry of an array.
    ///
    /// # Errors
    /// If the array cannot be read.
    pub fn of(view: MatrixView, blobs: &dyn Blobs) -> Result<EntryStatistics, Fault> {
        let [count, rows, cols] = view.shape();
        let mut reader = view.reader();
        let mut statistics = EntryStatistics { non_finite: 0, first: [u64::MAX; 3], largest: 0.0 };
        for matrix in 0..count {
            reader.scan(matrix, [&(0..rows), &(0..cols)], blobs, &mut |run| {
                for (offset, entry) in run.values.iter().enumerate() {
                    if entry.is_finite() {
                        statistics.largest = statistics.largest.max(entry.abs());
                        continue;
                    }
                    let (row, col) =
                        if run.is_column { (run.row + offset, run.col) } else { (run.row, run.col + offset) };
                    statistics.first = statistics.first.min([matrix, row as u64, col as u64]);
                    statistics.non_finite += 1;
                }
            })?;
        }
        Ok(statistics)
    }

    /// Describes the non-finite entries of the array `name`, if there are any.
    pub fn text(&self, name: &str, view: MatrixView) -> Option<String> {
        if self.non_finite == 0 {
            return None;
        }
        let [matrix, row, col] = self.first;
        let of_matrix = if view.shape()[0] > 1 { format!(" of matrix {matrix}") } else { String::new() };
        let count = counted(self.non_finite, "NaN or infinite value");
        Some(format!("{name} has {count} (the first at row {row}, column {col}{of_matrix})"))
    }
}

/// An entry below the diagonal that differs from its mirror image by more than rounding in the file's precision
/// explains.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Asymmetry {
    row: u64,
    col: u64,
    below: f64,
    above: f64,
}

impl Asymmetry {
    /// Returns the first such entry in some `rows` of a matrix that is viewed with both of its triangles.
    ///
    /// # Errors
    /// If the matrix cannot be read.
    pub fn find(view: MatrixView, rows: &Range<u64>, blobs: &dyn Blobs) -> Result<Option<Asymmetry>, Fault> {
        let tolerance = if Dtype::of(view.number) == Some(Dtype::F32) { 1e-4 } else { 1e-8 };
        let mut lower = view.reader();
        let mut upper = view.transpose().reader();
        let mut scales = Scales { view, blobs, by_start: BTreeMap::new() };
        let [mut lower_buffer, mut upper_buffer] = [Vec::new(), Vec::new()];
        let mut first: Option<Asymmetry> = None;
        for cols in pieces(0..rows.end, length(rows).max(HUB_BLOCK_SIDE)) {
            let below = lower.operand(0, [rows, &cols], blobs, &mut lower_buffer)?;
            let above = upper.operand(0, [rows, &cols], blobs, &mut upper_buffer)?;
            let squares = pieces(rows.clone(), SQUARE_SIDE)
                .flat_map(|rows| pieces(cols.clone(), SQUARE_SIDE).map(move |cols| (rows.clone(), cols)));
            for (square_rows, square_cols) in squares {
                for row in square_rows.clone() {
                    for col in square_cols.start..square_cols.end.min(row) {
                        let place = [(row - rows.start) as usize, (col - cols.start) as usize];
                        let below = below.at(place[0], place[1]);
                        let above = above.at(place[0], place[1]);
                        let difference = (below - above).abs();
                        if difference <= tolerance * below.abs()
                            || !below.is_finite()
                            || first.is_some_and(|first| (first.row, first.col) < (row, col))
                            || difference <= tolerance * scales.of(row)? * scales.of(col)?
                        {
                            continue;
                        }
                        first = Some(Asymmetry { row, col, below, above });
                    }
                }
            }
        }
        Ok(first)
    }
}

/// The square roots of a matrix's diagonal entries, which are read when they are first needed. They scale the tolerance
/// for an entry, whose own size is no guide to its rounding error because it may be the result of cancellation.
struct Scales<'a> {
    view: MatrixView,
    blobs: &'a dyn Blobs,
    by_start: BTreeMap<u64, Vec<f64>>,
}

impl Scales<'_> {
    fn of(&mut self, index: u64) -> Result<f64, Fault> {
        let start = index - index % HUB_BLOCK_SIDE;
        if !self.by_start.contains_key(&start) {
            let mut reader = self.view.reader();
            let read = |at: u64| Ok(libm::sqrt(reader.block(0, [&(at..at + 1); 2], self.blobs)?[0].abs()));
            let scales = (start..self.view.shape()[1].min(start + HUB_BLOCK_SIDE)).map(read);
            self.by_start.insert(start, scales.collect::<Result<_, Fault>>()?);
        }
        Ok(self.by_start[&start][(index - start) as usize])
    }
}

/// What is known about the operands' entries: what agents have reported, and otherwise what the hub can read itself.
pub struct Scans<'a> {
    pub statistics: Vec<(MatrixView, EntryStatistics)>,
    /// What each band of rows of the job's symmetric operand has, or `None` if no agent has looked.
    pub asymmetries: Option<Vec<Option<Asymmetry>>>,
    /// The operands, or `None` if they are on a volume. An operand that nobody has scanned then counts as ordinary.
    pub readable: Option<&'a dyn Blobs>,
}

impl<'a> Scans<'a> {
    /// Returns the scans of operands that the hub reads itself.
    pub fn on_hub(blobs: &'a dyn Blobs) -> Scans<'a> {
        Scans { statistics: Vec::new(), asymmetries: None, readable: Some(blobs) }
    }

    /// Returns the statistics of an operand.
    ///
    /// # Errors
    /// If the operand cannot be read.
    pub fn statistics(&self, view: MatrixView) -> Result<EntryStatistics, Fault> {
        match (self.statistics.iter().find(|(scanned, _)| *scanned == view), self.readable) {
            (Some((_, statistics)), _) => Ok(*statistics),
            (None, Some(blobs)) => EntryStatistics::of(view, blobs),
            (None, None) => Ok(EntryStatistics::default()),
        }
    }

    /// Returns the fault to report for an operand that has NaN or infinite entries.
    ///
    /// # Errors
    /// If the operand cannot be read.
    pub fn non_finite(&self, name: &str, view: MatrixView) -> Result<Option<FileFault>, Fault> {
        let fix = "replace them, for example with numpy.nan_to_num";
        Ok(self.statistics(view)?.text(name, view).map(|text| FileFault::new(FailureCode::NonFinite, text, fix)))
    }

    /// Returns a fault if only the lower triangle of an operand is read, and its upper triangle differs.
    ///
    /// # Errors
    /// If the operand cannot be read.
    pub fn asymmetry(&self, name: &str, view: MatrixView) -> Result<Option<FileFault>, Fault> {
        let Some(view) = view.both_triangles() else { return Ok(None) };
        let first = match (&self.asymmetries, self.readable) {
            (Some(bands), _) => bands.iter().find_map(|found| *found),
            (None, Some(blobs)) => {
                let mut bands = pieces(0..view.shape()[1], HUB_BLOCK_SIDE);
                bands.find_map(|rows| Asymmetry::find(view, &rows, blobs).transpose()).transpose()?
            }
            (None, None) => None,
        };
        Ok(first.map(|Asymmetry { row, col, below, above }| {
            let detail = format!(
                "{name} is not symmetric: {name}[{row}, {col}] is {below:?}, but {name}[{col}, {row}] is {above:?}; only \
                 the lower triangle is read"
            );
            FileFault::new(FailureCode::NotSymmetric, detail, "symmetrize it with (a + a.T) / 2")
        }))
    }
}

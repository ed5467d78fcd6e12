//! Reads matrices from blobs as doubles, whatever their element type, byte order and memory order.

use super::gemm::{Operand, length, pieces, transposed};
use crate::npy::{Dtype, Header};
use crate::number::Number;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Size of a sequential read. It stays in the L2 cache while it is decoded.
const WINDOW_BYTES: u64 = 256 << 10;
/// Reading across a gap of this size costs about as much as another system call.
const GAP_BYTES_MAX: u64 = 2048;
/// Maximum number of entries in a [`Panel`], which is decoded at a time.
const PANEL_ENTRIES_MAX: u64 = 4096;

/// The storage layout of a batch of matrices in a blob. Each matrix is a sequence of contiguous *lines*, which are its
/// rows or, in column-major order, its columns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MatrixView {
    pub blob: Digest,
    pub number: Number,
    /// Byte offset of the first entry.
    first: u64,
    /// Number of matrices.
    count: u64,
    lines: u64,
    /// Entries per line.
    line_length: u64,
    /// Whether the matrices are stored column by column. If not, they are stored row by row.
    is_column_major: bool,
    /// Whether the upper triangle is read from the lower one.
    is_symmetric: bool,
}

impl MatrixView {
    /// Views the last two dimensions of an array, treating a vector as a single column.
    ///
    /// The array must have one to three dimensions, or at most two in Fortran order.
    pub fn new(blob: Digest, header: &Header) -> MatrixView {
        let (count, rows, cols) = match *header.shape.as_slice() {
            [.., count, rows, cols] => (count, rows, cols),
            [rows, cols] => (1, rows, cols),
            _ => (1, header.count(), 1),
        };
        // A single row or column has the same bytes in C order and in Fortran order. Choose the order in which it is
        // one contiguous line.
        let is_column_major = cols == 1 || (header.fortran && rows > 1);
        let (lines, line_length) = if is_column_major { (cols, rows) } else { (rows, cols) };
        let number = header.number;
        let first = header.data_start;
        MatrixView { blob, number, first, count, lines, line_length, is_column_major, is_symmetric: false }
    }

    /// Views a tile that a shard stored: `count` row-major matrices without a header.
    pub fn tile(blob: Digest, dtype: Dtype, [count, rows, cols]: [u64; 3]) -> MatrixView {
        let shape = vec![count, rows, cols];
        MatrixView::new(blob, &Header { number: dtype.number(), shape, fortran: false, data_start: 0 })
    }

    /// Returns a view of the transposed matrix, without copying it.
    pub fn transpose(self) -> MatrixView {
        // Flip the order, unless the matrix is symmetric and so its own transpose.
        MatrixView { is_column_major: self.is_column_major == self.is_symmetric, ..self }
    }

    /// Returns the symmetric matrix that has this square matrix's lower triangle.
    pub fn symmetric(self) -> MatrixView {
        MatrixView { is_symmetric: true, ..self }
    }

    /// For a view that mirrors the lower triangle (see `symmetric`), returns a view of the whole matrix as it is
    /// stored. Returns `None` for any other view.
    pub fn both_triangles(self) -> Option<MatrixView> {
        if self.is_symmetric { Some(MatrixView { is_symmetric: false, ..self }) } else { None }
    }

    /// Returns the number of matrices, rows and columns.
    pub fn shape(&self) -> [u64; 3] {
        if self.is_column_major {
            [self.count, self.line_length, self.lines]
        } else {
            [self.count, self.lines, self.line_length]
        }
    }

    /// Returns whether the matrices are stored column by column.
    pub fn is_column_major(&self) -> bool {
        self.is_column_major
    }

    /// Returns the size of one stored row or column.
    pub fn line_bytes(&self) -> u64 {
        self.line_length * self.number.bytes()
    }

    /// Returns a buffered reader of the matrix's entries.
    pub fn reader(self) -> Reader {
        Reader { view: self, window: Vec::new(), held: 0..0, values: Vec::new() }
    }
}

/// Consecutive entries of a row or a column of a block.
#[derive(Clone, Copy, Debug)]
pub struct Run<'a> {
    /// Row and column of the first entry, relative to the block.
    pub row: usize,
    pub col: usize,
    pub is_column: bool,
    pub values: &'a [f64],
}

/// Consecutive [`Run`]s of equal length, which lie side by side in a block.
#[derive(Clone, Copy, Debug)]
pub struct Panel<'a> {
    /// Row and column of the first entry, relative to the block.
    pub row: usize,
    pub col: usize,
    pub is_column: bool,
    pub run_length: usize,
    pub values: &'a [f64],
}

impl<'a> Panel<'a> {
    /// Yields the panel's runs in order.
    pub fn runs(self) -> impl Iterator<Item = Run<'a>> {
        let Panel { row, col, is_column, run_length, values } = self;
        values.chunks_exact(run_length).enumerate().map(move |(index, values)| {
            let (row, col) = if is_column { (row, col + index) } else { (row + index, col) };
            Run { row, col, is_column, values }
        })
    }
}

/// Reads blocks of a view, with read-ahead where they are nearly contiguous.
#[derive(Debug)]
pub struct Reader {
    view: MatrixView,
    window: Vec<u8>,
    /// The range of the blob's bytes that the buffer `window` currently holds.
    held: Range<u64>,
    values: Vec<f64>,
}

impl Reader {
    /// Visits every entry of a block of matrix `index` once, in the order in which they are stored.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn scan(
        &mut self,
        index: u64,
        block: [&Range<u64>; 2],
        blobs: &dyn Blobs,
        visit: &mut dyn FnMut(Run<'_>),
    ) -> Result<(), Fault> {
        self.panels(index, block, blobs, &mut |panel| panel.runs().for_each(&mut *visit))
    }

    /// Like [`Reader::scan`], but visits short lines several at a time.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn panels(
        &mut self,
        index: u64,
        [rows, cols]: [&Range<u64>; 2],
        blobs: &dyn Blobs,
        visit: &mut dyn FnMut(Panel<'_>),
    ) -> Result<(), Fault> {
        let view = self.view;
        // The upper triangle of a symmetric matrix is a second pass, in which rows and columns swap roles.
        let passes: &[bool] = if view.is_symmetric { &[false, true] } else { &[false] };
        for &is_mirrored in passes {
            let is_column = view.is_column_major != is_mirrored;
            // A line is a row or a column, whichever is contiguous in the blob.
            let (lines, range_in_line) = if is_column { (cols, rows) } else { (rows, cols) };
            let are_lines_whole = !view.is_symmetric && length(range_in_line) == view.line_length;
            let lines_per_panel =
                if are_lines_whole { (PANEL_ENTRIES_MAX / view.line_length.max(1)).max(1) } else { 1 };
            // In a batch, the next matrix is usually read next.
            let dense_end = if view.count > 1 { view.count * view.lines } else { lines.end } * view.line_length;
            for group in pieces(lines.clone(), lines_per_panel) {
                let line = group.start;
                // Of a symmetric matrix, only the lower triangle is read. Its diagonal belongs to the first pass only.
                let stored = match (view.is_symmetric, view.is_column_major) {
                    (false, _) => range_in_line.clone(),
                    (true, false) => range_in_line.start..range_in_line.end.min(line + u64::from(!is_mirrored)),
                    (true, true) => range_in_line.start.max(line + u64::from(is_mirrored))..range_in_line.end,
                };
                let line_start = (index * view.lines + line) * view.line_length;
                let read_ahead_end = if self.is_dense(range_in_line) { dense_end } else { line_start + stored.end };
                for run in pieces(stored.clone(), PANEL_ENTRIES_MAX) {
                    let first = line_start + run.start;
                    let values = self.decode(first..first + length(&run) * length(&group), read_ahead_end, blobs)?;
                    let line = (line - lines.start) as usize;
                    let start = (run.start - range_in_line.start) as usize;
                    let (row, col) = if is_column { (start, line) } else { (line, start) };
                    visit(Panel { row, col, is_column, run_length: length(&run) as usize, values });
                }
            }
        }
        Ok(())
    }

    /// Returns whether a block leaves out so little of each line that reading across the gaps beats a read per line.
    fn is_dense(&self, range_in_line: &Range<u64>) -> bool {
        (self.view.line_length - length(range_in_line)) * self.view.number.bytes() <= GAP_BYTES_MAX
    }

    /// Decodes a range of the stored entries, reading ahead as far as entry `read_ahead_end`.
    fn decode(&mut self, entries: Range<u64>, read_ahead_end: u64, blobs: &dyn Blobs) -> Result<&[f64], Fault> {
        let offset = |entry: u64| self.view.first + entry * self.view.number.bytes();
        let start = offset(entries.start);
        let end = offset(entries.end);
        if start < self.held.start || end > self.held.end {
            let wanted = start..offset(read_ahead_end).min(start + WINDOW_BYTES);
            // Mark the window as empty first, because a failed read may leave it partly overwritten.
            self.held = 0..0;
            blobs.read(&self.view.blob, start, prefix(&mut self.window, length(&wanted)))?;
            self.held = wanted;
        }
        let values = prefix(&mut self.values, length(&entries));
        self.view.number.decode(&self.window[(start - self.held.start) as usize..], values);
        Ok(values)
    }

    /// Reads a block of matrix `index` into `buffer`, in the order in which it is stored.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn operand<'b>(
        &mut self,
        index: u64,
        block: [&Range<u64>; 2],
        blobs: &dyn Blobs,
        buffer: &'b mut Vec<f64>,
    ) -> Result<Operand<'b>, Fault> {
        let view = self.view;
        let [rows, cols] = block.map(|range| length(range) as usize);
        let is_column_major = view.is_column_major;
        let (lines, range_in_line) = if is_column_major { (block[1], block[0]) } else { (block[0], block[1]) };
        let stride = length(range_in_line) as usize;
        let values = prefix(buffer, (rows * cols) as u64);
        let are_lines_whole = stride as u64 == view.line_length;
        let is_native = view.number == Number::F64 && cfg!(target_endian = "little") && !view.is_symmetric;
        let is_read_large = if are_lines_whole { view.count == 1 } else { !self.is_dense(range_in_line) };
        if is_native && is_read_large && !values.is_empty() {
            // The stored bytes are the doubles themselves, so they are read straight into their place.
            let entries_per_read = if are_lines_whole { values.len() } else { stride };
            for (line, part) in lines.clone().zip(values.chunks_exact_mut(entries_per_read)) {
                let first = (index * view.lines + line) * view.line_length + range_in_line.start;
                blobs.read(&view.blob, view.first + 8 * first, bytemuck::cast_slice_mut(part))?;
            }
        } else {
            self.panels(index, block, blobs, &mut |panel| {
                let (line, start) = if is_column_major { (panel.col, panel.row) } else { (panel.row, panel.col) };
                let places = &mut values[line * stride + start..];
                if panel.is_column == is_column_major {
                    places[..panel.values.len()].copy_from_slice(panel.values);
                } else {
                    // This is a mirrored run of a symmetric matrix.
                    places.iter_mut().step_by(stride).zip(panel.values).for_each(|(place, value)| *place = *value);
                }
            })?;
        }
        Ok(Operand { values, rows, cols, stride, is_column_major })
    }

    /// Returns a block of matrix `index` in row-major order.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn block(&mut self, index: u64, block: [&Range<u64>; 2], blobs: &dyn Blobs) -> Result<Vec<f64>, Fault> {
        let mut entries = Vec::new();
        let Operand { rows, is_column_major, .. } = self.operand(index, block, blobs, &mut entries)?;
        Ok(if is_column_major { transposed(&entries, rows) } else { entries })
    }
}

/// Returns the first `count` items of a buffer, which grows as needed.
fn prefix<T: Copy + Default>(buffer: &mut Vec<T>, count: u64) -> &mut [T] {
    buffer.resize(buffer.len().max(count as usize), T::default());
    &mut buffer[..count as usize]
}

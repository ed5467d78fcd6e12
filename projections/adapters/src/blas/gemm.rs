//! The operands of a matrix multiplication, and the order of its operations.

use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

/// A matrix in memory. It consists of contiguous *lines*, which are its rows or its columns.
#[derive(Clone, Copy, Debug)]
pub struct Operand<'a> {
    pub values: &'a [f64],
    pub rows: usize,
    pub cols: usize,
    /// The distance from the start of one line to the start of the next.
    pub stride: usize,
    pub is_column_major: bool,
}

impl<'a> Operand<'a> {
    /// Views `values` as rows of `cols` entries, of which there must be at least one.
    #[inline]
    pub fn of_rows(values: &'a [f64], cols: usize) -> Operand<'a> {
        Operand { values, rows: values.len() / cols, cols, stride: cols, is_column_major: false }
    }

    /// Returns the transpose, without copying anything.
    #[inline]
    pub fn transpose(self) -> Operand<'a> {
        Operand { rows: self.cols, cols: self.rows, is_column_major: !self.is_column_major, ..self }
    }

    /// Returns a block of this matrix, which must not be empty.
    #[inline]
    pub fn block(self, rows: Range<usize>, cols: Range<usize>) -> Operand<'a> {
        Operand {
            values: &self.values[self.index(rows.start, cols.start)..],
            rows: rows.len(),
            cols: cols.len(),
            ..self
        }
    }

    /// Returns one entry.
    #[inline]
    pub fn at(&self, row: usize, col: usize) -> f64 {
        self.values[self.index(row, col)]
    }

    #[inline]
    fn index(&self, row: usize, col: usize) -> usize {
        if self.is_column_major { col * self.stride + row } else { row * self.stride + col }
    }
}

/// Adds `a·b` to the row-major matrix `sums`, with the naive triple loop.
///
/// This defines the bits of every product: `sums[r][c] = RN(sums[r][c] + a[r][l]·b[l][c])` for ascending `l`, with one
/// fused multiply-add per term. The result is then the same regardless of blocking and SIMD width.
pub fn reference(a: Operand<'_>, b: Operand<'_>, sums: &mut [f64]) {
    for (index, sum) in sums.iter_mut().enumerate() {
        let row = index / b.cols;
        let col = index % b.cols;
        *sum = (0..a.cols).fold(*sum, |sum, term| libm::fma(a.at(row, term), b.at(term, col), sum));
    }
}

/// Transposes a row-major matrix that has `cols` columns.
#[inline]
pub fn transposed(matrix: &[f64], cols: usize) -> Vec<f64> {
    /// The number of rows that are transposed together. Their entries in one column fill a cache line of the output.
    const BAND: usize = 8;
    /// This many rows of the transpose are written at a time, so that they stay in the cache.
    const STRIP: usize = 32;
    if matrix.is_empty() {
        return Vec::new();
    }
    let rows = matrix.len() / cols;
    let mut out = vec![0.0; matrix.len()];
    let bands = matrix.chunks_exact(BAND * cols);
    // The rows that do not fill a band are copied entry by entry.
    for (row, entries) in (rows - rows % BAND..).zip(bands.remainder().chunks_exact(cols)) {
        out.chunks_exact_mut(rows).zip(entries).for_each(|(line, entry)| line[row] = *entry);
    }
    for start in (0..cols).step_by(STRIP) {
        let width = STRIP.min(cols - start);
        for (index, band) in bands.clone().enumerate() {
            let band: [&[f64]; BAND] = core::array::from_fn(|row| &band[row * cols + start..][..width]);
            for col in 0..width {
                let line: [f64; BAND] = core::array::from_fn(|row| band[row][col]);
                out[(start + col) * rows + index * BAND..][..BAND].copy_from_slice(&line);
            }
        }
    }
    out
}

/// Returns the entries on and below the diagonal of a square, row-major matrix, row by row.
#[inline]
pub fn lower_triangle(matrix: &[f64], order: usize) -> Vec<f64> {
    let mut lower = Vec::with_capacity(order * (order + 1) / 2);
    for (index, row) in matrix.chunks_exact(order).enumerate() {
        lower.extend_from_slice(&row[..=index]);
    }
    lower
}

/// Returns the symmetric matrix that has this [`lower_triangle`].
#[inline]
pub fn symmetric(mut lower: &[f64], order: usize) -> Vec<f64> {
    let mut matrix = vec![0.0; order * order];
    for (index, row) in matrix.chunks_exact_mut(order).enumerate() {
        let (entries, rest) = lower.split_at(index + 1);
        row[..=index].copy_from_slice(entries);
        lower = rest;
    }
    mirror(&mut matrix, order);
    matrix
}

/// Copies the lower triangle of a square, row-major matrix into its upper one.
#[inline]
pub fn mirror(matrix: &mut [f64], order: usize) {
    /// This many columns are written together, so that the rows that they come from stay in the cache.
    const STRIP: usize = 32;
    for start in (0..order).step_by(STRIP) {
        let end = order.min(start + STRIP);
        for row in 0..end {
            for col in start.max(row + 1)..end {
                matrix[row * order + col] = matrix[col * order + row];
            }
        }
    }
}

/// Splits a range into consecutive ranges of at most `length`.
pub fn pieces(range: Range<u64>, length: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(length as usize).map(move |start| start..end.min(start + length))
}

/// Returns the number of indices in a range.
pub fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}

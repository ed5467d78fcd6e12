//! A view of a matrix stored in a blob, possibly transposed or part of a batch.

use super::real::{Real, numbers};
use crate::npy::Header;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// The storage layout of `op(X)`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MatrixView {
    pub blob: Digest,
    /// Byte offset of the first entry.
    first: u64,
    /// Batch stride, in entries.
    stride: u64,
    /// Leading dimension: the stride between stored rows, in entries.
    row: u64,
    /// Whether the stored rows are the columns of `op(X)`.
    transposed: bool,
}

/// Fills a buffer from an offset in a blob.
pub type Read<'a, E> = &'a mut dyn FnMut(&Digest, u64, &mut [u8]) -> Result<(), E>;

impl MatrixView {
    /// Views the last two dimensions of an array, treating a vector as a single column.
    ///
    /// The array must have one to three dimensions, or at most two in Fortran order.
    pub fn new(blob: Digest, header: &Header, transposed: bool) -> MatrixView {
        let (stored, row) = match (header.shape.as_slice(), header.fortran) {
            (&[n], _) => (n, 1),
            (&[rows, cols], true) => (rows * cols, rows),
            (&[.., rows, cols], _) => (rows * cols, cols),
            ([], _) => (1, 1),
        };
        // A matrix in Fortran order is its transpose in C order.
        let transposed = transposed != (header.fortran && header.shape.len() == 2);
        MatrixView { blob, first: header.data_start, stride: stored, row, transposed }
    }

    /// Views a headerless tile stored by an earlier shard.
    pub fn tile(blob: Digest, cols: u64, transposed: bool) -> MatrixView {
        MatrixView { blob, first: 0, stride: 0, row: cols, transposed }
    }

    pub fn transpose(&self) -> MatrixView {
        MatrixView { transposed: !self.transposed, ..self.clone() }
    }

    /// Reads a block of `op(X)` in row-major order.
    ///
    /// # Errors
    /// Propagates errors from `read`.
    pub fn block<T: Real, E>(
        &self,
        product: u64,
        rows: Range<u64>,
        cols: Range<u64>,
        read: Read<'_, E>,
    ) -> Result<Vec<T>, E> {
        let (height, width) = ((rows.end - rows.start) as usize, (cols.end - cols.start) as usize);
        let (lines, along) = if self.transposed { (cols, rows) } else { (rows, cols) };
        let length = (along.end - along.start) as usize;
        let count = (lines.end - lines.start) as usize;
        let mut bytes = vec![0; length * count * T::BYTES];
        let at = |line: u64| self.first + (product * self.stride + line * self.row + along.start) * T::BYTES as u64;
        if bytes.is_empty() {
            return Ok(Vec::new());
        }
        if length as u64 == self.row {
            read(&self.blob, at(lines.start), &mut bytes)?;
        } else {
            for (line, result) in (lines.start..).zip(bytes.chunks_exact_mut(length * T::BYTES)) {
                read(&self.blob, at(line), result)?;
            }
        }
        let stored: Vec<T> = numbers(&bytes);
        if !self.transposed {
            return Ok(stored);
        }
        let mut transposed = vec![T::ZERO; stored.len()];
        for (c, column) in stored.chunks_exact(height).enumerate() {
            for (r, entry) in column.iter().enumerate() {
                transposed[r * width + c] = *entry;
            }
        }
        Ok(transposed)
    }

    /// Reads a block of a symmetric matrix from its lower triangle.
    ///
    /// # Errors
    /// Propagates errors from `read`.
    pub fn symmetric<T: Real, E>(
        &self,
        product: u64,
        rows: Range<u64>,
        cols: Range<u64>,
        read: Read<'_, E>,
    ) -> Result<Vec<T>, E> {
        let width = (cols.end - cols.start) as usize;
        let mut block = self.block(product, rows.clone(), cols.clone(), read)?;
        if cols.end > rows.start + 1 {
            let mirrored: Vec<T> = self.transpose().block(product, rows.clone(), cols.clone(), read)?;
            for (at, entry) in mirrored.into_iter().enumerate() {
                if cols.start + (at % width) as u64 > rows.start + (at / width) as u64 {
                    block[at] = entry;
                }
            }
        }
        Ok(block)
    }
}

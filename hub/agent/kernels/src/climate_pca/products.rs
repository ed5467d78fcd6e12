//! Products with Y, the samples × points matrix of weighted anomalies, which is read block by block.
//!
//! Each entry of a product is a single sum in ascending order, so the bits do not depend on the blocks or the tiles.

use super::dense::{transpose, transposed};
use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::blas::gemm::Gemm;
use forge_adapters::climate_pca::anomalies::{Anomalies, dot};
use forge_adapters::climate_pca::memory::BLOCK_ENTRIES;

/// The number of terms of each dot product that are read and added at a time when a tile of the Gram matrix is
/// computed. The divisor is the largest number of rows in a tile.
const TILE_TERMS: u64 = BLOCK_ENTRIES / 512;
/// The number of samples (rows) and grid points (columns) in each block when the whole data matrix Y is read block by
/// block.
const BLOCK_SAMPLES: u64 = 32;
const BLOCK_POINTS: u64 = 4096;

/// Splits `0..end` into ranges of length `step`. The last one may be shorter.
fn split(end: u64, step: u64) -> impl Iterator<Item = Range<u64>> {
    (0..end).step_by(step as usize).map(move |start| start..end.min(start + step))
}

fn len(range: &Range<u64>) -> usize {
    (range.end - range.start) as usize
}

/// Computes one tile of the Gram matrix of the data matrix Y. The Gram matrix is Y Yᵀ or Yᵀ Y, whichever is smaller.
///
/// # Errors
/// If the shard is cancelled, or a blob is unavailable.
pub fn gram_tile(
    y: &Anomalies<'_>,
    [rows, columns]: &[Range<u64>; 2],
    host: &mut dyn Host,
    gemm: &dyn Gemm,
) -> Result<Vec<f64>, Stop> {
    let size = y.matrix.size;
    let mut tile = vec![0.0; len(rows) * len(columns)];
    let mut block = Vec::new();
    let mut transposed_block = Vec::new();
    for terms in split(size.terms(), TILE_TERMS) {
        host.progress(terms.start, size.terms())?;
        let read = |lines: &Range<u64>, out: &mut Vec<f64>| {
            if size.is_dual() {
                y.block(host.blobs(), lines.clone(), terms.clone(), out)
            } else {
                y.block(host.blobs(), terms.clone(), lines.clone(), out)
            }
        };
        // `first` is the operand to transpose: the right one of Y Yᵀ, or the left one of Yᵀ Y.
        let (first, second, width) =
            if size.is_dual() { (columns, rows, len(&terms)) } else { (rows, columns, len(rows)) };
        read(first, &mut block)?;
        transpose(&block, width, &mut transposed_block);
        // On the diagonal, both operands are the block that has just been read.
        if first != second {
            read(second, &mut block)?;
        }
        let (left, right) = if size.is_dual() { (&block, &transposed_block) } else { (&transposed_block, &block) };
        gemm.f64([len(rows), len(&terms), len(columns)], left, right, &mut tile);
    }
    Ok(tile)
}

/// Multiplies sets of vectors by Y, the samples × grid points matrix of weighted anomalies. Each product reads Y once,
/// in the order in which it is stored.
pub struct Products<'a> {
    pub y: &'a Anomalies<'a>,
    pub gemm: &'a dyn Gemm,
}

impl Products<'_> {
    /// Reads the whole data matrix block by block. Calls `visit` with each block's range of samples (rows), its
    /// horizontal position counted in blocks, and its entries.
    fn scan(&self, host: &mut dyn Host, mut visit: impl FnMut(Range<usize>, usize, &[f64])) -> Result<(), Stop> {
        let size = self.y.matrix.size;
        let mut block = Vec::new();
        for samples in split(size.samples, BLOCK_SAMPLES) {
            for (panel, points) in split(size.points, BLOCK_POINTS).enumerate() {
                host.progress(0, 1)?;
                self.y.block(host.blobs(), samples.clone(), points, &mut block)?;
                visit(samples.start as usize..samples.end as usize, panel, &block);
            }
        }
        Ok(())
    }

    /// Multiplies the data matrix Y by each vector in `patterns`, which has one entry per grid point. Returns the
    /// products, which have one entry per sample, and the sum of the squares of all entries of Y.
    ///
    /// # Errors
    /// If the shard is cancelled, or a blob is unavailable.
    pub fn series(&self, patterns: &[f64], host: &mut dyn Host) -> Result<(Vec<f64>, f64), Stop> {
        let size = self.y.matrix.size;
        let count = patterns.len() / size.points as usize;
        let right = transposed(patterns, size.points as usize);
        let panels: Vec<&[f64]> = right.chunks(BLOCK_POINTS as usize * count).collect();
        let mut out = vec![0.0; size.samples as usize * count];
        let mut sum_of_squares = 0.0;
        self.scan(host, |samples, panel, block| {
            let shape = [samples.len(), block.len() / samples.len(), count];
            self.gemm.f64(shape, block, panels[panel], &mut out[samples.start * count..samples.end * count]);
            sum_of_squares += dot(block, block);
        })?;
        Ok((transposed(&out, count), sum_of_squares))
    }

    /// Multiplies the transposed data matrix Yᵀ by each vector in `series`, which has one entry per sample. Returns the
    /// products, which have one entry per grid point.
    ///
    /// # Errors
    /// If the shard is cancelled, or a blob is unavailable.
    pub fn patterns(&self, series: &[f64], host: &mut dyn Host) -> Result<Vec<f64>, Stop> {
        let size = self.y.matrix.size;
        let count = series.len() / size.samples as usize;
        let mut panels: Vec<Vec<f64>> =
            split(size.points, BLOCK_POINTS).map(|points| vec![0.0; count * len(&points)]).collect();
        self.scan(host, |samples, panel, block| {
            let rows = series.chunks_exact(size.samples as usize);
            let left: Vec<f64> = rows.flat_map(|row| &row[samples.clone()]).copied().collect();
            self.gemm.f64([count, samples.len(), block.len() / samples.len()], &left, block, &mut panels[panel]);
        })?;

        // Join the panels side by side.
        let mut out = Vec::with_capacity(count * size.points as usize);
        for row in 0..count {
            panels.iter().for_each(|panel| out.extend(&panel[row * (panel.len() / count)..][..panel.len() / count]));
        }
        Ok(out)
    }
}

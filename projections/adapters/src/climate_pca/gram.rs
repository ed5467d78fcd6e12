//! Stage 2: tiles of the Gram matrix (samples × samples) or of the scatter matrix (points × points).
//!
//! Each entry is a single sum in ascending index order, without fused multiply-add. Partial sums are never merged, so
//! the bits do not depend on the tiling.

use super::blob_reader::{BlobReader, doubles};
use super::centering::PointBlock;
use super::certificate::exceeds;
use super::ensemble::Ensemble;
use crate::blas::factor::transposed;
use crate::blas::gemm::Gemm;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Number of tile rows computed between progress reports.
const ROWS: usize = 32;
/// Number of summation terms read at a time.
pub(super) const BLOCK_TERMS: u64 = 1024;
/// Number of means read at a time when scanning the mask.
const MASK_POINTS: u64 = 1 << 16;

/// Which matrix to decompose. The planner picks the smaller one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Basis {
    /// Gram matrix: entry (s, t) sums over points.
    Samples,
    /// Scatter matrix: entry (i, j) sums over samples. Masked points have no row.
    Points,
}

/// Returns the unmasked grid points in ascending order.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn valid_points<S: BlobReader>(
    reader: &mut S,
    centering: &Digest,
    ensemble: &Ensemble,
) -> Result<Vec<u64>, S::Error> {
    let mut valid = Vec::new();
    for_each_mean(reader, centering, ensemble, |point, mean| valid.extend(mean.is_finite().then_some(point)))?;
    Ok(valid)
}

/// Counts of the grid points by how often they are missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MaskSummary {
    /// Points that are present in every sample.
    pub valid: u64,
    /// Points that are missing in some samples but not all, and the first of them.
    pub gaps: u64,
    pub first_gap: Option<u64>,
}

/// Counts the grid points without listing them.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn mask_summary<S: BlobReader>(
    reader: &mut S,
    centering: &Digest,
    ensemble: &Ensemble,
) -> Result<MaskSummary, S::Error> {
    let mut mask = MaskSummary::default();
    for_each_mean(reader, centering, ensemble, |point, mean| {
        mask.valid += u64::from(mean.is_finite());
        mask.gaps += u64::from(mean.is_infinite());
        mask.first_gap = mask.first_gap.or(mean.is_infinite().then_some(point));
    })?;
    Ok(mask)
}

/// Calls `on_mean` with each grid point and its mean, in ascending order.
fn for_each_mean<S: BlobReader>(
    reader: &mut S,
    centering: &Digest,
    ensemble: &Ensemble,
    mut on_mean: impl FnMut(u64, f64),
) -> Result<(), S::Error> {
    let all = ensemble.points();
    for start in (0..all).step_by(MASK_POINTS as usize) {
        let means = doubles(reader, centering, all + start, MASK_POINTS.min(all - start))?;
        (start..).zip(means).for_each(|(point, mean)| on_mean(point, mean));
    }
    Ok(())
}

/// Computes a tile in row-major order.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn tile<S: BlobReader>(
    reader: &mut S,
    ensemble: &Ensemble,
    centering: &Digest,
    basis: Basis,
    rows: Range<u64>,
    columns: Range<u64>,
    gemm: &dyn Gemm,
) -> Result<Vec<f64>, S::Error> {
    let (height, width) = ((rows.end - rows.start) as usize, (columns.end - columns.start) as usize);
    let mut sums = vec![0.0; height * width];
    let (all, _) = ensemble.axes(basis);
    for_each_block(reader, ensemble, centering, basis, rows, columns, &mut |reader, lines, terms, done| {
        let (left, right) = lines.split_at(height * terms);
        let right = transposed(right, terms);
        for (left, sums) in left.chunks(ROWS * terms).zip(sums.chunks_mut(ROWS * width)) {
            reader.progress(done, all)?;
            gemm.f64([left.len() / terms, terms, width], left, &right, sums);
        }
        Ok(())
    })?;
    Ok(sums)
}

/// Runs Freivalds' check: compares `tile · signs` with the product of the tile's factors and `signs`.
///
/// A single entry that is off by more than the rounding bound is always detected.
///
/// Source: R. Freivalds, "Probabilistic machines can use less running time", 1977.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn is_product<S: BlobReader>(
    reader: &mut S,
    ensemble: &Ensemble,
    centering: &Digest,
    basis: Basis,
    (rows, columns): (Range<u64>, Range<u64>),
    tile: &[f64],
    signs: &[f64],
) -> Result<bool, S::Error> {
    let height = (rows.end - rows.start) as usize;
    let (mut products, mut sizes, mut count) = (vec![0.0; height], vec![0.0; height], 0);
    for_each_block(reader, ensemble, centering, basis, rows, columns, &mut |_, lines, terms, _| {
        let (left, right) = lines.split_at(height * terms);
        let (mut signed, mut sized) = (vec![0.0; terms], vec![0.0; terms]);
        for (column, sign) in right.chunks_exact(terms).zip(signs) {
            signed.iter_mut().zip(column).for_each(|(sum, x)| *sum += sign * x);
            sized.iter_mut().zip(column).for_each(|(sum, x)| *sum += x.abs());
        }
        for (row, left) in left.chunks_exact(terms).enumerate() {
            products[row] = left.iter().zip(&signed).fold(products[row], |sum, (a, b)| sum + a * b);
            sizes[row] = left.iter().zip(&sized).fold(sizes[row], |sum, (a, b)| sum + a.abs() * b);
        }
        count += terms;
        Ok(())
    })?;
    // Each side's rounding error is at most (terms + columns)·u times the sum of magnitudes. `tiny` covers underflow.
    let slack = 4.0 * (count + signs.len() + 8) as f64 * f64::EPSILON;
    let tiny = (count * signs.len()) as f64 * f64::MIN_POSITIVE;
    let rows = tile.chunks_exact(signs.len()).zip(products.iter().zip(&sizes));
    let off = rows.map(|(row, (product, size))| {
        let found = row.iter().zip(signs).fold(0.0, |sum, (entry, sign)| sum + entry * sign);
        exceeds((found - product).abs(), slack * size + tiny)
    });
    Ok(!off.into_iter().any(|off| off))
}

/// Receives a block's anomalies (one line per tile row, then per column), its term count and the terms done so far.
type BlockHandler<'a, S> = &'a mut dyn FnMut(&mut S, &[f64], usize, u64) -> Result<(), <S as BlobReader>::Error>;

/// Calls `on_block` with the anomalies for a tile's rows and columns, in ascending blocks of [`BLOCK_TERMS`] terms.
fn for_each_block<S: BlobReader>(
    reader: &mut S,
    ensemble: &Ensemble,
    centering: &Digest,
    basis: Basis,
    rows: Range<u64>,
    columns: Range<u64>,
    on_block: BlockHandler<'_, S>,
) -> Result<(), S::Error> {
    let (mut lines, mut bytes) = (Vec::new(), Vec::new());
    let (all, _) = ensemble.axes(basis);
    let starts = (0..all).step_by(BLOCK_TERMS as usize).map(|start| (start..all.min(start + BLOCK_TERMS), start));
    match basis {
        Basis::Samples => {
            let chosen: Vec<u64> = rows.chain(columns).collect();
            for (points, done) in starts {
                let block = PointBlock::read(reader, centering, ensemble, points)?;
                let terms = block.len();
                lines.resize(chosen.len() * terms, 0.0);
                for (sample, line) in chosen.iter().zip(lines.chunks_exact_mut(terms)) {
                    reader.progress(done, all)?;
                    block.anomalies(reader, ensemble, *sample, &mut bytes, line)?;
                }
                on_block(reader, &lines, terms, done)?;
            }
        }
        Basis::Points => {
            let valid = valid_points(reader, centering, ensemble)?;
            let chosen: Vec<u64> = rows.chain(columns).map(|i| valid[i as usize]).collect();
            let (low, high) = (chosen.iter().min(), chosen.iter().max());
            let (low, high) = (*low.expect("a tile has rows"), *high.expect("a tile has rows"));
            let block = PointBlock::read(reader, centering, ensemble, low..high + 1)?;
            let mut row = vec![0.0; block.len()];
            for (samples, done) in starts {
                let terms = (samples.end - samples.start) as usize;
                lines.resize(chosen.len() * terms, 0.0);
                for (term, sample) in samples.enumerate() {
                    reader.progress(done, all)?;
                    block.anomalies(reader, ensemble, sample, &mut bytes, &mut row)?;
                    for (line, point) in chosen.iter().enumerate() {
                        lines[line * terms + term] = row[(point - low) as usize];
                    }
                }
                on_block(reader, &lines, terms, done)?;
            }
        }
    }
    Ok(())
}

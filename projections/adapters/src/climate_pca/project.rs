//! Stage 4: computes EOFs, principal components (PCs) and reconstructions from the eigenvectors.
//!
//! Let Y be the weighted anomalies. With [`Basis::Samples`](super::gram::Basis), an eigenpair (g, u) yields the EOF
//! v = Yᵀu / √g and the PC √g · u. With `Basis::Points`, the eigenvector is the EOF v and the PC is Y v. Sums run in
//! ascending order, so they do not depend on the sharding.

use super::blob_reader::{BlobReader, doubles};
use super::centering::PointBlock;
use super::eigen::EigenPairs;
use super::ensemble::Ensemble;
use super::gram::valid_points;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;

/// Projects a range of grid points, for `Basis::Samples`.
///
/// Returns the EOFs as `[mode][point]`, followed by the reconstruction as `[sample][point]` if requested. Masked
/// points are NaN.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn points<S: BlobReader>(
    reader: &mut S,
    ensemble: &Ensemble,
    centering: &Digest,
    pairs: &EigenPairs,
    points: Range<u64>,
    reconstruct: bool,
) -> Result<Vec<f64>, S::Error> {
    let block = PointBlock::read(reader, centering, ensemble, points)?;
    let (width, modes) = (block.len(), pairs.values.len());
    let mut eofs = vec![0.0; modes * width];
    let (mut row, mut bytes) = (vec![0.0; width], Vec::new());
    let all = ensemble.samples();
    let steps = if reconstruct { 2 * all } else { all };
    for sample in 0..all {
        reader.progress(sample, steps)?;
        block.anomalies(reader, ensemble, sample, &mut bytes, &mut row)?;
        for (sums, u) in eofs.chunks_exact_mut(width).zip(&pairs.vectors) {
            let factor = u[sample as usize];
            sums.iter_mut().zip(&row).for_each(|(sum, y)| *sum += y * factor);
        }
    }
    for (eof, value) in eofs.chunks_exact_mut(width).zip(&pairs.values) {
        let root = libm::sqrt(*value);
        for (index, entry) in eof.iter_mut().enumerate() {
            *entry = if block.is_masked(index) { f64::NAN } else { *entry / root };
        }
    }
    if !reconstruct {
        return Ok(eofs);
    }
    let mut out = Vec::with_capacity((modes + all as usize) * width);
    out.extend_from_slice(&eofs);
    for sample in 0..all {
        reader.progress(all + sample, steps)?;
        let (member, _) = ensemble.locate(sample);
        row.fill(0.0);
        for (k, eof) in eofs.chunks_exact(width).enumerate() {
            let factor = series(pairs, k, sample);
            row.iter_mut().zip(eof).for_each(|(sum, v)| *sum += factor * v);
        }
        out.extend(row.iter().enumerate().map(|(index, sum)| reconstructed(&block, member, index, *sum)));
    }
    Ok(out)
}

/// Returns a mode's PC at one sample, for `Basis::Samples`.
pub fn series(pairs: &EigenPairs, mode: usize, sample: u64) -> f64 {
    libm::sqrt(pairs.values[mode]) * pairs.vectors[mode][sample as usize]
}

/// Projects a range of samples, for `Basis::Points`.
///
/// Returns the PCs as `[sample][mode]`, followed by the reconstruction as `[sample][point]` if requested.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn samples<S: BlobReader>(
    reader: &mut S,
    ensemble: &Ensemble,
    centering: &Digest,
    pairs: &EigenPairs,
    samples: Range<u64>,
    reconstruct: bool,
) -> Result<Vec<f64>, S::Error> {
    let block = PointBlock::read(reader, centering, ensemble, 0..ensemble.points())?;
    let valid = valid_points(reader, centering, ensemble)?;
    let modes = pairs.values.len();
    let (mut row, mut bytes) = (vec![0.0; block.len()], Vec::new());
    let (mut out, mut fields) = (Vec::new(), Vec::new());
    // Transposed to `[point][mode]`.
    let eofs: Vec<f64> = (0..valid.len()).flat_map(|i| pairs.vectors.iter().map(move |v| v[i])).collect();
    for (done, sample) in (0..).zip(samples.clone()) {
        reader.progress(done, samples.end - samples.start)?;
        block.anomalies(reader, ensemble, sample, &mut bytes, &mut row)?;
        let mut series = vec![0.0; modes];
        for (point, eof) in valid.iter().zip(eofs.chunks_exact(modes)) {
            let y = row[*point as usize];
            series.iter_mut().zip(eof).for_each(|(sum, v)| *sum += y * v);
        }
        if reconstruct {
            let (member, _) = ensemble.locate(sample);
            let start = fields.len();
            fields.resize(start + block.len(), f64::NAN);
            for (point, eof) in valid.iter().zip(eofs.chunks_exact(modes)) {
                let index = *point as usize;
                let sum = series.iter().zip(eof).fold(0.0, |sum, (factor, v)| sum + factor * v);
                fields[start + index] = reconstructed(&block, member, index, sum);
            }
        }
        out.extend(series);
    }
    out.extend(fields);
    Ok(out)
}

/// Returns `mean + sum / weight`, where `sum` is Σ PC · EOF. A zero weight yields the mean, and a masked point NaN.
fn reconstructed(block: &PointBlock, member: usize, index: usize, sum: f64) -> f64 {
    if block.is_masked(index) {
        return f64::NAN;
    }
    let (mean, weight) = (block.means_of(member)[index], block.weights[index]);
    if weight == 0.0 { mean } else { mean + sum / weight }
}

/// Reads eigenpairs from a blob.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn read_pairs<S: BlobReader>(
    reader: &mut S,
    blob: &Digest,
    order: u64,
    modes: u64,
) -> Result<EigenPairs, S::Error> {
    let flat = doubles(reader, blob, 0, modes * (order + 1))?;
    Ok(EigenPairs::of(&flat, order as usize, modes as usize))
}

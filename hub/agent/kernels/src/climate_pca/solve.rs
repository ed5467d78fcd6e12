//! Computes the modes and stores them as a [`solution`](forge_adapters::climate_pca::solution).

use super::dense::{add_scaled, norm, orthonormalize, product};
use super::krylov::{self, Stopping};
use super::products::Products;
use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::blas::gemm::Gemm;
use forge_adapters::climate_pca::anomalies::{Anomalies, bytes_of, dot, doubles};
use forge_event::Digest;

/// The stopping criteria with and without a Gram matrix. An iteration on the Gram matrix takes milliseconds, so it can
/// afford a tighter tolerance than an iteration on Y, which reads all of the data twice.
const WITH_GRAM: Stopping = Stopping { tolerance: 1e-12, iterations_max: 500 };
const WITHOUT_GRAM: Stopping = Stopping { tolerance: 1e-7, iterations_max: 100 };
/// The precision, in bits, at which an eigenvector's entries are compared when the largest is chosen to determine the
/// vector's sign. Entries that differ only by rounding errors then count as equal.
const SIGN_BITS: u32 = 30;

/// Computes the leading principal components of the data `y`, stores them as a blob and returns its digest. `gram` has
/// the tile size and the tiles of the Gram matrix, if an earlier stage computed one.
///
/// # Errors
/// If the shard is cancelled, or a blob is unavailable.
pub fn run(
    y: &Anomalies<'_>,
    gram: Option<&(u64, Vec<Digest>)>,
    host: &mut dyn Host,
    gemm: &dyn Gemm,
) -> Result<Digest, Stop> {
    let size = y.matrix.size;
    let products = Products { y, gemm };
    let samples = size.samples as usize;
    let points = size.points as usize;
    let vectors = if let Some((edge, tiles)) = gram {
        let matrix = assemble(y, *edge, tiles, host)?;
        let multiply = |vectors: &[f64], _: &mut dyn Host| Ok(product(gemm, vectors, size.order() as usize, &matrix));
        krylov::leading(size, &multiply, WITH_GRAM, host, gemm)?
    } else {
        let multiply = |vectors: &[f64], host: &mut dyn Host| {
            if size.is_dual() {
                let (series, _) = products.series(&products.patterns(vectors, host)?, host)?;
                Ok(series)
            } else {
                let (series, _) = products.series(vectors, host)?;
                products.patterns(&series, host)
            }
        };
        krylov::leading(size, &multiply, WITHOUT_GRAM, host, gemm)?
    };
    // The spatial patterns (EOFs) are always computed as combinations of the rows of Y, the weighted data, even if the
    // solver has returned patterns. Their error at a grid point is then proportional to that point's weight, so
    // dividing by the weight stays accurate even near the poles, where it is tiny.
    let mut series = vectors;
    if !size.is_dual() && !series.is_empty() {
        (series, _) = products.series(&series, host)?;
        orthonormalize(gemm, &mut series, samples, &[]);
    }
    let mut eofs = if series.is_empty() { series } else { products.patterns(&series, host)? };
    orthonormalize(gemm, &mut eofs, points, &[]);
    if eofs.is_empty() {
        // There are no modes, so store only the header, a total sum of squares of 0.
        return host.put(&bytes_of(&[0.0]));
    }
    eofs.chunks_exact_mut(points).for_each(fix_sign);
    let (pcs, total) = products.series(&eofs, host)?;
    let mut images = products.patterns(&pcs, host)?;
    let modes = pcs.chunks_exact(samples).zip(eofs.chunks_exact(points)).zip(images.chunks_exact_mut(points));
    let mut modes: Vec<_> = modes.map(|((pc, eof), image)| (dot(pc, pc), pc, eof, image)).collect();
    // Sort the modes by eigenvalue again. The eigenvalues were just recomputed from the principal components, more
    // accurately than by the solver, so nearly equal ones may be out of order.
    modes.sort_by(|(one, ..), (other, ..)| other.total_cmp(one));
    let modes = modes.into_iter().map(|(eigenvalue, pc, eof, residual)| {
        add_scaled(residual, -eigenvalue, eof);
        // Scale the residual before taking its norm, so that the squares cannot underflow.
        let scale = eigenvalue.max(f64::MIN_POSITIVE);
        residual.iter_mut().for_each(|entry| *entry /= scale);
        Ok([&[eigenvalue, norm(residual) * scale], pc, eof].map(bytes_of).concat())
    });
    let header = core::iter::once(Ok(bytes_of(&[total])));
    let (digest, _) = host.blobs().put(&mut header.chain(modes))?;
    Ok(digest)
}

/// Assembles the Gram matrix from the tiles of its lower triangle.
fn assemble(y: &Anomalies<'_>, edge: u64, tiles: &[Digest], host: &mut dyn Host) -> Result<Vec<f64>, Stop> {
    let order = y.matrix.size.order();
    let mut matrix = vec![0.0; (order * order) as usize];
    for ([rows, columns], blob) in y.matrix.tiles(edge).into_iter().zip(tiles) {
        host.progress(0, 1)?;
        let tile = doubles(host.blobs(), blob, 0, (rows.end - rows.start) * (columns.end - columns.start))?;
        for ((row, column), entry) in rows.flat_map(|row| columns.clone().map(move |column| (row, column))).zip(tile) {
            matrix[(row * order + column) as usize] = entry;
            matrix[(column * order + row) as usize] = entry;
        }
    }
    Ok(matrix)
}

/// Negates an eigenvector, whose sign is arbitrary, if that is needed to make its entry of the largest magnitude
/// positive. If several entries tie, the first one decides.
fn fix_sign(eof: &mut [f64]) {
    let dropped_bits = f64::MANTISSA_DIGITS - SIGN_BITS;
    let magnitude = |entry: &&f64| (entry.abs().to_bits() + (1 << (dropped_bits - 1))) >> dropped_bits;
    // `max_by_key` returns the last of equal entries, so the search runs backwards.
    if eof.iter().rev().max_by_key(magnitude).is_some_and(|largest| *largest < 0.0) {
        eof.iter_mut().for_each(|entry| *entry = -*entry);
    }
}

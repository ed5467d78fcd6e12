//! Computes the modes from the projections, and stores them as a [`solution`](forge_adapters::climate_pca::solution).
//!
//! A is the matrix that has a row for each line of Y, and U has the eigenvectors of G = AᵀA as its columns. The
//! projection has computed Z = A U and H = G U from the data. No further pass over the data is needed:
//!
//! * If A is Y, then U has the EOFs and Z the principal components. A residual is a column of H − λ U.
//! * If A is Yᵀ, then Z spans the EOFs. With Z = V R, where V is orthonormal, V has the EOFs and H R⁻¹ the principal
//!   components.

use super::dense::{add_scaled, dot, norm, product, remove_components, scaled_norm, sum_of};
use crate::blas::Gemm;
use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::blas::gemm::{Operand, length, transposed};
use forge_adapters::climate_pca::blocks::Split;
use forge_adapters::climate_pca::stage::Matrix;
use forge_adapters::npy::{bytes_of, doubles};
use forge_event::Digest;

/// The precision, in bits, at which an eigenvector's entries are compared when the largest is chosen to determine the
/// vector's sign. Entries that differ only by rounding errors then count as equal.
const SIGN_BITS: u32 = 30;
/// A column of Z is dropped, with all after it, unless this fraction of its square is independent of those before it.
const PIVOT_MIN: f64 = 1e-4;

/// The modes, as rows.
struct Modes {
    eofs: Vec<f64>,
    pcs: Vec<f64>,
    residuals: Vec<f64>,
}

/// Computes the modes from the `parts` of the projection onto `modes` eigenvectors, and returns their blob.
///
/// # Errors
/// If the shard is cancelled, or a blob is unavailable.
pub fn run(
    matrix: &Matrix,
    eigenvectors: &Digest,
    modes: u64,
    parts: &[Digest],
    host: &mut dyn Host,
) -> Result<Digest, Stop> {
    let count = modes as usize;
    let order = matrix.blocks.order as usize;
    let head_length = (modes + 2) * matrix.blocks.order + 1;
    let mut images = sum_of(parts, head_length, host)?;
    let total = images.pop().expect("the sum of squares follows the products");
    let images = transposed(&images, count + 2);
    let mut scores = Vec::with_capacity(matrix.blocks.lines as usize * (count + 1));
    for (shard, part) in (0..).zip(parts) {
        host.progress(0, 1)?;
        scores.extend_from_slice(&doubles(
            host.blobs(),
            part,
            head_length,
            length(&matrix.lines_of(shard)) * (modes + 1),
        )?);
    }
    let claimed = doubles(host.blobs(), eigenvectors, 0, (modes + 2) * matrix.blocks.order)?;
    let (vectors, probe_and_image) = claimed.split_at(count * order);
    let (probe, claimed_image) = probe_and_image.split_at(order);
    let mut difference = claimed_image.to_vec();
    add_scaled(&mut difference, -1.0, &images[(count + 1) * order..]);
    let probe_error = scaled_norm(difference, total) / norm(probe).max(f64::MIN_POSITIVE);
    let head =
        Vec::from_iter([total, probe_error].into_iter().chain(scores[count..].iter().step_by(count + 1).copied()));

    let images = &images[..count * order];
    let Modes { mut eofs, mut pcs, residuals } = match matrix.blocks.split {
        Split::Samples => of_samples(vectors, images, transposed(&scores, count + 1), matrix),
        Split::Points => {
            of_points(vectors, images, Operand { cols: count, ..Operand::of_rows(&scores, count + 1) }, order)
        }
    };
    drop(scores);
    let rows =
        eofs.chunks_exact_mut(matrix.size.points as usize).zip(pcs.chunks_exact_mut(matrix.size.samples as usize));
    let mut modes = Vec::from_iter(rows.zip(residuals).map(|((eof, pc), residual)| (dot(pc, pc), residual, pc, eof)));
    // The eigenvalues were just recomputed from the principal components, more accurately than by the solver, so nearly
    // equal ones may be out of order.
    modes.sort_by(|(one, ..), (other, ..)| other.total_cmp(one));
    let modes = modes.into_iter().flat_map(|(eigenvalue, residual, pc, eof)| {
        if is_negative(eof) {
            pc.iter_mut().chain(&mut *eof).for_each(|entry| *entry = 0.0 - *entry);
        }
        [&[eigenvalue, residual], &*pc, &*eof].map(bytes_of)
    });
    let (digest, _) = host.blobs().put(&mut core::iter::once(bytes_of(&head)).chain(modes).map(Ok))?;
    Ok(digest)
}

/// Returns the modes if A is Y. All arguments are rows, and `pcs` may have further ones.
fn of_samples(vectors: &[f64], images: &[f64], pcs: Vec<f64>, matrix: &Matrix) -> Modes {
    let order = matrix.blocks.order as usize;
    let residual = |((eof, image), pc): ((&[f64], &[f64]), &[f64])| {
        let eigenvalue = dot(pc, pc);
        let mut residual = image.to_vec();
        add_scaled(&mut residual, -eigenvalue, eof);
        scaled_norm(residual, eigenvalue)
    };
    let modes =
        vectors.chunks_exact(order).zip(images.chunks_exact(order)).zip(pcs.chunks_exact(matrix.size.samples as usize));
    Modes { residuals: modes.map(residual).collect(), eofs: vectors.to_vec(), pcs }
}

/// Returns the modes if A is Yᵀ. `vectors` and `images` are rows.
///
/// The columns of Z are nearly orthogonal, so R can be taken from the Cholesky factor of ZᵀZ. For the residual of a mode,
/// write its principal component as U c + d, with d orthogonal to U. Then Yᵀ PC − λ v = V (R c − λ e) + Yᵀ d. The norm of
/// Yᵀ d is at most that of d times the square root of the last eigenvalue, because U has the leading eigenvectors.
fn of_points(vectors: &[f64], images: &[f64], scores: Operand<'_>, order: usize) -> Modes {
    let gemm = &mut Gemm::default();
    let lower = cholesky(&product(gemm, scores.transpose(), scores), scores.cols);
    let count = lower.len();
    if count == 0 {
        return Modes { eofs: Vec::new(), pcs: Vec::new(), residuals: Vec::new() };
    }
    let inverse = inverse(&lower);
    let inverse = Operand::of_rows(&inverse, count);
    let eofs = product(gemm, inverse, Operand { cols: count, ..scores }.transpose());
    let pcs = product(gemm, inverse, Operand::of_rows(&images[..count * order], order));
    let mut outside = pcs.clone();
    let along = remove_components(gemm, &mut outside, order, &vectors[..count * order]);
    let eigenvalues = Vec::from_iter(pcs.chunks_exact(order).map(|pc| dot(pc, pc)));
    let omitted_max = libm::sqrt(eigenvalues[count - 1]);
    let residual = |(mode, outside): (usize, &[f64])| {
        let mut inside = vec![0.0; count];
        for (index, row) in lower.iter().enumerate() {
            add_scaled(&mut inside, along[index * count + mode], row);
        }
        inside[mode] -= eigenvalues[mode];
        scaled_norm(inside, eigenvalues[mode]) + omitted_max * scaled_norm(outside.to_vec(), omitted_max)
    };
    Modes { residuals: outside.chunks_exact(order).enumerate().map(residual).collect(), eofs, pcs }
}

/// Returns the rows of the lower triangular Cholesky factor of a matrix, up to the first one that has no proper pivot.
fn cholesky(matrix: &[f64], order: usize) -> Vec<Vec<f64>> {
    let mut lower: Vec<Vec<f64>> = Vec::new();
    for index in 0..order {
        let entries = &matrix[index * order..][..=index];
        let mut row = Vec::new();
        for (earlier, entry) in lower.iter().zip(entries) {
            let (diagonal, before) = earlier.split_last().expect("a row has its diagonal entry");
            row.push((entry - dot(&row, before)) / diagonal);
        }
        let pivot = entries[index] - dot(&row, &row);
        if pivot.is_nan() || pivot <= (PIVOT_MIN * entries[index]).max(f64::MIN_POSITIVE) {
            break;
        }
        row.push(libm::sqrt(pivot));
        lower.push(row);
    }
    lower
}

/// Returns the inverse of a lower triangular matrix, as a full square.
fn inverse(lower: &[Vec<f64>]) -> Vec<f64> {
    let order = lower.len();
    let mut inverse = vec![0.0; order * order];
    for (index, factors) in lower.iter().enumerate() {
        let (earlier, rest) = inverse.split_at_mut(index * order);
        let row = &mut rest[..order];
        row[index] = 1.0;
        for (factor, other) in factors.iter().zip(earlier.chunks_exact(order)) {
            add_scaled(row, -factor, other);
        }
        row.iter_mut().for_each(|entry| *entry /= factors[index]);
    }
    inverse
}

/// Returns whether an eigenvector's entry of the largest magnitude is negative. If several tie, the first one decides.
fn is_negative(eof: &[f64]) -> bool {
    let dropped_bits = f64::MANTISSA_DIGITS - SIGN_BITS;
    let magnitude = |entry: &&f64| (entry.abs().to_bits() + (1 << (dropped_bits - 1))) >> dropped_bits;
    // `max_by_key` returns the last of equal entries, so the search runs backwards.
    eof.iter().rev().max_by_key(magnitude).is_some_and(|largest| *largest < 0.0)
}

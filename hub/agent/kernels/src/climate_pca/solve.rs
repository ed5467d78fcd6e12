//! Finds the leading eigenvectors of the Gram matrix G, either from G itself or from one product with it per stage.
//!
//! Both ways end with a blob of rows: the eigenvectors, a random vector (the *probe*), and the product of the probe with
//! G as it was claimed. The probe is derived from the digests of the claimed terms, so their agents cannot know it.
//!
//! If G is Yᵀ Y, its eigenvectors are the EOFs. They are then built from products with G alone. Their error at a grid
//! point is thus proportional to that point's weight, and dividing by the weight stays accurate even near the poles.

use super::dense::{add_scaled, sum_of};
use super::krylov::{Lanczos, Progress, noise};
use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::blas::gemm::{symmetric, transposed};
use forge_adapters::climate_pca::blocks::{ORDER_MAX, Split};
use forge_adapters::climate_pca::stage::{Iteration, Matrix};
use forge_adapters::climate_pca::verify::ITERATIONS_MAX;
use forge_adapters::npy::{bytes_of, doubles};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::encoding::encode;

/// The most iterations on a Gram matrix that is in memory.
const GRAM_ITERATIONS_MAX: u64 = 500;

/// Returns the solver for a matrix. If G is too large to be formed, every iteration reads all of the data, and the
/// tolerance is looser.
fn solver(matrix: &Matrix) -> Lanczos {
    Lanczos::new(matrix.size, matrix.blocks.order as usize, if matrix.blocks.order <= ORDER_MAX { 1e-12 } else { 1e-7 })
}

/// Returns random numbers that depend on all of `parts`.
fn noise_of(parts: &[Digest], count: usize) -> Vec<f64> {
    let seed = Digest::of(&encode(&parts));
    noise(u64::from_le_bytes(*seed.0.first_chunk().expect("a digest has 32 bytes")), count as u64)
}

fn whole(blobs: &dyn Blobs, blob: &Digest) -> Result<Vec<f64>, Fault> {
    doubles(blobs, blob, 0, blobs.bytes(blob)? / 8)
}

/// Adds up G from its `parts`, and returns the blob with its eigenvectors.
///
/// # Errors
/// If the shard is cancelled, or a blob is unavailable.
pub fn with_gram(matrix: &Matrix, parts: &[Digest], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let order = matrix.blocks.order;
    let gram = symmetric(&sum_of(parts, order * (order + 1) / 2, host)?, order as usize);
    let mut solver = solver(matrix);
    let mut eigenvectors = solver.solve(&gram, GRAM_ITERATIONS_MAX, host)?;
    if matrix.blocks.split == Split::Samples {
        let products = solver.multiply(&gram, &eigenvectors);
        eigenvectors = solver.span_of(products);
    }
    let probe = noise_of(parts, order as usize);
    let image = solver.multiply(&gram, &probe);
    Ok(bytes_of(&[eigenvectors, probe, image].concat()))
}

/// Returns the vectors that an iteration multiplies.
///
/// # Errors
/// If their blob is unavailable.
pub fn vectors_of(matrix: &Matrix, iteration: &Iteration, blobs: &dyn Blobs) -> Result<Vec<f64>, Fault> {
    match &iteration.vectors_and_state {
        Some((vectors, _)) => whole(blobs, vectors),
        None => Ok(noise(0, matrix.size.block() * matrix.blocks.order)),
    }
}

/// Adds up an iteration's product from its `parts`, and returns the blobs that
/// [`Step::Advance`](forge_adapters::climate_pca::stage::Step::Advance) lists.
///
/// The state has the probe, its product, the solver's scale and its projected matrix. The probe is a random combination
/// of all vectors so far.
///
/// # Errors
/// If the shard is cancelled, or a blob is unavailable.
pub fn advance(
    matrix: &Matrix,
    iteration: &Iteration,
    parts: &[Digest],
    host: &mut dyn Host,
) -> Result<Vec<Digest>, Stop> {
    let order = matrix.blocks.order as usize;
    let vectors = vectors_of(matrix, iteration, host.blobs())?;
    let count = vectors.len() / order;
    let products = transposed(&sum_of(parts, vectors.len() as u64, host)?, count);
    let mut solver = solver(matrix);
    let mut probe_and_image = vec![0.0; 2 * order];
    if let Some((_, state)) = &iteration.vectors_and_state {
        let state = whole(host.blobs(), state)?;
        let basis = iteration.basis.iter().map(|blob| whole(host.blobs(), blob));
        solver.basis.reserve_exact(matrix.size.basis_max() as usize * order);
        for part in basis {
            solver.basis.extend_from_slice(&part?);
        }
        let basis_size = solver.basis.len() / order;
        let Some((probe, [scale, projected @ ..])) = state.split_at_checked(2 * order) else {
            return Err(Stop::BadPayload);
        };
        if projected.len() != basis_size * (basis_size + 1) / 2 {
            return Err(Stop::BadPayload);
        }
        probe_and_image.copy_from_slice(probe);
        solver.scale = *scale;
        solver.projected = projected.to_vec();
    }
    let (probe, image) = probe_and_image.split_at_mut(order);
    for ((factor, vector), product) in
        noise_of(parts, count).into_iter().zip(vectors.chunks(order)).zip(products.chunks(order))
    {
        add_scaled(probe, factor, vector);
        add_scaled(image, factor, product);
    }
    let progress = if iteration.vectors_and_state.is_some() {
        solver.advance(&vectors, products, iteration.number == ITERATIONS_MAX, host)?
    } else {
        // The pseudorandom start itself stays out of the basis.
        match solver.span_of(products) {
            vectors if vectors.is_empty() => Progress::Done(vectors),
            vectors => Progress::Next { vectors, has_restarted: false },
        }
    };
    let blobs = match progress {
        Progress::Done(eigenvectors) => vec![[eigenvectors, probe_and_image].concat()],
        Progress::Next { vectors, has_restarted } => {
            let state = [probe_and_image, vec![solver.scale], solver.projected].concat();
            [vectors, state].into_iter().chain(has_restarted.then_some(solver.basis)).collect()
        }
    };
    blobs.into_iter().map(|values| host.store(bytes_of(&values))).collect()
}

//! The `blas` kernel: reads panels of the operands, multiplies them and stores the tile.

mod factor;
mod simd;

pub use simd::SimdGemm;

use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::blas::gemm::{Gemm, ReferenceGemm, inner_blocks};
use forge_adapters::blas::payload::{Payload, ProductTile, TileResult};
use forge_adapters::blas::real::{Real, bytes};
use forge_adapters::encoding::{decode, encode};
use forge_adapters::npy::Dtype;
use forge_event::Digest;

/// Runs a shard with [`ReferenceGemm`].
///
/// # Errors
/// See [`run_with`].
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    run_with(payload, host, &ReferenceGemm)
}

/// Runs a shard with the given matrix multiplication.
///
/// # Errors
/// `not-positive-definite` if a Cholesky factorization fails, [`Stop::BadPayload`], or any [`Stop`] from the host.
pub fn run_with(payload: &[u8], host: &mut dyn Host, gemm: &dyn Gemm) -> Result<Vec<u8>, Stop> {
    let result = match decode(payload).ok_or(Stop::BadPayload)? {
        Payload::Product(work) => match work.dtype {
            Dtype::F32 => product::<f32>(&work, host, gemm)?,
            Dtype::F64 => product::<f64>(&work, host, gemm)?,
        },
        Payload::Factor(work) => match work.dtype {
            Dtype::F32 => factor::run::<f32>(&work, host, gemm)?,
            Dtype::F64 => factor::run::<f64>(&work, host, gemm)?,
        },
    };
    Ok(encode(&result))
}

fn product<T: Real>(work: &ProductTile, host: &mut dyn Host, gemm: &dyn Gemm) -> Result<TileResult, Stop> {
    let scaling = work.scaling::<T>();
    let (rows, cols) = (work.rows.end - work.rows.start, work.cols.end - work.cols.start);
    let mut out = Vec::new();
    for (done, product) in work.products.clone().enumerate() {
        let mut acc = vec![T::ZERO; (rows * cols) as usize];
        for inner in inner_blocks(rows, cols, if scaling.uses_product() { work.inner } else { 0 }) {
            let read = &mut |blob: &Digest, first: u64, buffer: &mut [u8]| host.read(blob, first, buffer);
            let a = work.a.block::<T, Stop>(product, work.rows.clone(), inner.clone(), read)?;
            let b = work.b.block::<T, Stop>(product, inner.clone(), work.cols.clone(), read)?;
            T::multiply(gemm, [rows as usize, (inner.end - inner.start) as usize, cols as usize], &a, &b, &mut acc);
            host.progress(
                done as u64 * work.inner + inner.end,
                (work.products.end - work.products.start) * work.inner,
            )?;
        }
        let read = &mut |blob: &Digest, first: u64, buffer: &mut [u8]| host.read(blob, first, buffer);
        for (sum, c) in acc.iter_mut().zip(work.c_entries::<T, Stop>(product, read)?) {
            *sum = scaling.finish(*sum, c);
        }
        out.extend(bytes(&acc));
    }
    let (blob, bytes) = (host.put(&out)?, out.len() as u64);
    Ok(TileResult { tile: work.tile, rows: (work.products.end - work.products.start) * rows, cols, blob, bytes })
}

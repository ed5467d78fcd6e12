//! The `blas` kernel: computes one tile (a rectangular block) of a matrix product or of a Cholesky factor, and stores
//! it as a blob.

mod factor;
mod simd;

pub use simd::SimdGemm;

use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::blas::gemm::{Gemm, length, pieces};
use forge_adapters::blas::memory::panel_length;
use forge_adapters::blas::payload::{Payload, ProductTile, SUM_TERMS, TileResult};
use forge_adapters::blas::view::MatrixView;
use forge_spec::encoding::{decode, encode};

/// Runs a shard.
///
/// # Errors
/// `not_positive_definite` or `pivot_out_of_range` if a Cholesky factorization fails, [`Stop::BadPayload`], or any
/// [`Stop`] from the host.
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let (index, tile) = match decode(payload).ok_or(Stop::BadPayload)? {
        Payload::Product(work) => (work.index, product(&work, host)?),
        Payload::Factor(work) => (work.index, factor::run(&work, host)?),
    };
    let (blob, _) = host.blobs().put(&mut core::iter::once(Ok(tile)))?;
    Ok(encode(&TileResult { index, blob }))
}

/// Computes and encodes a tile of a product.
fn product(ProductTile { product, tile, .. }: &ProductTile, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let [count, height, width] = tile.shape();
    let gemm = SimdGemm::default();
    let mut a = product.a.reader();
    let mut b = product.b.reader();
    let mut c = product.c.map(MatrixView::reader);
    let mut out = Vec::with_capacity((count * height * width * product.dtype.bytes()) as usize);
    for (done, matrix) in (0..).zip(tile.matrices.clone()) {
        let mut sum_of = |terms| {
            let mut sums = vec![0.0; (height * width) as usize];
            for panel in pieces(terms, panel_length(height, width)) {
                let a = a.block(matrix, [&tile.rows, &panel], host.blobs())?;
                let b = b.block(matrix, [&panel, &tile.cols], host.blobs())?;
                gemm.f64([height, length(&panel), width].map(|side| side as usize), &a, &b, &mut sums);
                host.progress(done * product.inner + panel.end, count * product.inner)?;
            }
            Ok::<_, Stop>(sums)
        };
        // Each block of `SUM_TERMS` terms is summed on its own, and then added to the total.
        let mut sums = sum_of(0..SUM_TERMS.min(product.inner))?;
        for terms in pieces(SUM_TERMS..product.inner, SUM_TERMS) {
            sums.iter_mut().zip(sum_of(terms)?).for_each(|(sum, block)| *sum += block);
        }
        let c = match &mut c {
            Some(c) => Some(c.block(matrix, [&tile.rows, &tile.cols], host.blobs())?),
            None => None,
        };
        product.scale(&mut sums, c);
        product.dtype.encode(&sums, &mut out);
    }
    Ok(out)
}

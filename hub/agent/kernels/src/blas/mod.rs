//! The `blas` kernel: computes a tile or a slice of a matrix product, a tile of a Cholesky factor or a part of the final
//! check, and stores it as a blob.

mod factor;
mod simd;

pub use simd::{Gemm, Region};

use crate::host::{Host, Stop};
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::blas::gemm::{lower_triangle, mirror, pieces};
use forge_adapters::blas::memory::panel_length;
use forge_adapters::blas::payload::{Payload, Product, ProductSlice, ProductTile, SUM_TERMS, Tile, TileResult};
use forge_adapters::blas::view::{MatrixView, Reader};
use forge_adapters::npy::Dtype;
use forge_spec::encoding::{decode, encode};

/// Runs a shard.
///
/// # Errors
/// `not_positive_definite` or `pivot_out_of_range` if a Cholesky factorization fails, [`Stop::BadPayload`], or any
/// [`Stop`] from the host.
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let (index, bytes) = match decode(payload).ok_or(Stop::BadPayload)? {
        Payload::Product(work) => (work.index, tile(&work, host)?),
        Payload::Slice(work) => (work.index, slice(&work, host)?),
        Payload::Factor(work) => return Ok(encode(&factor::run(&work, host)?)),
        Payload::Check(check) => (check.index, encode(&check.run(host.blobs())?)),
    };
    Ok(encode(&TileResult { index, blob: host.store(bytes)?, next_diagonal: None }))
}

/// Multiplies the operands of one tile, a panel of terms at a time.
struct Multiplier<'a> {
    product: &'a Product,
    tile: &'a Tile,
    /// Whether B is the transpose of A, and only the lower triangle of the tile is wanted.
    is_symmetric: bool,
    gemm: Gemm,
    readers: [Reader; 2],
    panels: [Vec<f64>; 2],
}

impl<'a> Multiplier<'a> {
    fn new(product: &'a Product, tile: &'a Tile, is_symmetric: bool) -> Multiplier<'a> {
        let readers = [product.a, product.b].map(MatrixView::reader);
        Multiplier { product, tile, is_symmetric, gemm: Gemm::default(), readers, panels: Default::default() }
    }

    /// Sets `sums` to the sums of some `terms`, for one matrix of the batch.
    fn sum(&mut self, matrix: u64, terms: Range<u64>, sums: &mut Vec<f64>, host: &mut dyn Host) -> Result<(), Stop> {
        let [_, height, width] = self.tile.shape();
        sums.clear();
        sums.resize((height * width) as usize, 0.0);
        let [a_reader, b_reader] = &mut self.readers;
        let [a_panel, b_panel] = &mut self.panels;
        for panel in pieces(terms, panel_length(self.product, height, width)) {
            host.progress(0, 1)?;
            let a = a_reader.operand(matrix, [&self.tile.rows, &panel], host.blobs(), a_panel)?;
            if self.is_symmetric {
                self.gemm.add_to(Region::Lower, a, a.transpose(), sums);
            } else {
                self.gemm.add(a, b_reader.operand(matrix, [&panel, &self.tile.cols], host.blobs(), b_panel)?, sums);
            }
        }
        Ok(())
    }
}

/// Computes and encodes a tile of a product.
fn tile(ProductTile { product, tile, is_symmetric, .. }: &ProductTile, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let [count, height, width] = tile.shape();
    let mut multiplier = Multiplier::new(product, tile, *is_symmetric);
    let mut c = product.c.map(MatrixView::reader);
    let mut out = Vec::with_capacity((count * height * width * product.dtype.bytes()) as usize);
    let mut sums = Vec::new();
    let mut block_sums = Vec::new();
    for (done, matrix) in (0..).zip(tile.matrices.clone()) {
        // Each block of `SUM_TERMS` terms is summed on its own, and then added to the total.
        multiplier.sum(matrix, 0..SUM_TERMS.min(product.inner), &mut sums, host)?;
        for terms in pieces(SUM_TERMS..product.inner, SUM_TERMS) {
            host.progress(done * product.inner + terms.start, count * product.inner)?;
            multiplier.sum(matrix, terms, &mut block_sums, host)?;
            sums.iter_mut().zip(&block_sums).for_each(|(sum, block)| *sum += block);
        }
        if *is_symmetric {
            mirror(&mut sums, height as usize);
        }
        let c = match &mut c {
            Some(c) => Some(c.block(matrix, [&tile.rows, &tile.cols], host.blobs())?),
            None => None,
        };
        product.scale(&mut sums, c);
        product.dtype.encode(&sums, &mut out);
        host.progress(done + 1, count)?;
    }
    Ok(out)
}

/// Computes and encodes the sums of each block of terms in a slice of a product.
fn slice(work: &ProductSlice, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let whole = work.product.whole();
    let mut multiplier = Multiplier::new(&work.product, &whole, work.is_symmetric);
    let mut out = Vec::with_capacity((8 * work.block_count() * work.block_entries()) as usize);
    let mut sums = Vec::new();
    for (done, terms) in (1..).zip(pieces(work.terms.clone(), SUM_TERMS)) {
        multiplier.sum(0, terms, &mut sums, host)?;
        if work.is_symmetric {
            Dtype::F64.encode(&lower_triangle(&sums, whole.rows.end as usize), &mut out);
        } else {
            Dtype::F64.encode(&sums, &mut out);
        }
        host.progress(done, work.block_count())?;
    }
    Ok(out)
}

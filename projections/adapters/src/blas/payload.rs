//! Shard payloads and results.

use super::gemm::length;
use super::view::MatrixView;
use crate::npy::Dtype;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// The terms of each output entry are summed in blocks of this many, and the blocks are then added in order. The
/// rounding error of a sum of `k` terms therefore grows with `SUM_TERMS + k / SUM_TERMS` instead of `k`.
pub const SUM_TERMS: u64 = 4096;

/// The work of one shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Payload {
    Product(ProductTile),
    Factor(FactorTile),
}

impl Payload {
    /// Returns the blobs that the shard reads, sorted and deduplicated.
    pub fn blobs(&self) -> Vec<Digest> {
        let mut blobs: Vec<Digest> = match self {
            Payload::Product(ProductTile { product, .. }) => {
                let mut views = Vec::from_iter(&product.c);
                // With an empty inner dimension, A and B are never read.
                if product.inner > 0 {
                    views.extend([&product.a, &product.b]);
                }
                views.iter().map(|view| view.blob).collect()
            }
            Payload::Factor(work) => {
                work.left.iter().chain(&work.above).chain(&work.diagonal).chain([&work.a.blob]).copied().collect()
            }
        };
        blobs.sort_unstable();
        blobs.dedup();
        blobs
    }

    /// Returns the size of the tile that the shard stores.
    pub fn tile_bytes(&self) -> u64 {
        let (shape, dtype) = match self {
            Payload::Product(work) => (work.tile.shape(), work.product.dtype),
            Payload::Factor(work) => (work.shape(), work.dtype),
        };
        shape.iter().product::<u64>() * dtype.bytes()
    }
}

/// A matrix product to compute, `alpha·A·B + beta·C`, or a batch of such products.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Product {
    /// The type of the output.
    pub dtype: Dtype,
    /// The scalar α in α·A·B + β·C.
    pub alpha: f64,
    /// The scalar β in α·A·B + β·C.
    pub beta: f64,
    /// The inner dimension, which is the number of terms per entry. It is 0 if `alpha` is 0, so that A and B are not
    /// read and their NaNs do not propagate.
    pub inner: u64,
    pub a: MatrixView,
    pub b: MatrixView,
    /// The matrix C, or `None` if `beta` is 0, so that C is not read and its NaNs do not propagate.
    pub c: Option<MatrixView>,
}

impl Product {
    /// Returns the number of matrices, rows and columns of the output.
    pub fn shape(&self) -> [u64; 3] {
        let [count, rows, _] = self.a.shape();
        let [_, _, cols] = self.b.shape();
        [count, rows, cols]
    }

    /// Replaces each of `sums` with `alpha·sum + beta·c`, rounding to nearest after each operation. `c` has the
    /// corresponding entries of C, if C is used.
    pub fn scale(&self, sums: &mut [f64], c: Option<Vec<f64>>) {
        match c {
            None => sums.iter_mut().for_each(|sum| *sum *= self.alpha),
            Some(c) if self.alpha == 0.0 => sums.iter_mut().zip(c).for_each(|(sum, c)| *sum = self.beta * c),
            Some(c) => sums.iter_mut().zip(c).for_each(|(sum, c)| *sum = self.alpha * *sum + self.beta * c),
        }
    }
}

/// Position of a tile in the output: a block of one matrix, or several whole matrices.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tile {
    pub matrices: Range<u64>,
    pub rows: Range<u64>,
    pub cols: Range<u64>,
}

impl Tile {
    /// Returns the number of matrices, rows and columns.
    pub fn shape(&self) -> [u64; 3] {
        [&self.matrices, &self.rows, &self.cols].map(length)
    }
}

/// A tile of a product.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ProductTile {
    /// Index of the shard in its stage.
    pub index: u64,
    pub product: Product,
    pub tile: Tile,
}

/// A tile of a Cholesky factor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FactorTile {
    /// Index of the shard in its stage.
    pub index: u64,
    pub dtype: Dtype,
    pub a: MatrixView,
    /// The tile's rows in the matrix. Likewise `cols`.
    pub rows: Range<u64>,
    pub cols: Range<u64>,
    /// Finished tiles to the left of this one, which are all equally wide.
    pub left: Vec<Digest>,
    /// Finished tiles to the left of the column's diagonal tile.
    pub above: Vec<Digest>,
    /// The column's diagonal tile. `None` for the diagonal tile itself.
    pub diagonal: Option<Digest>,
}

impl FactorTile {
    /// Returns the number of matrices, rows and columns.
    pub fn shape(&self) -> [u64; 3] {
        [1, length(&self.rows), length(&self.cols)]
    }

    /// Yields the tiles of `left` and `above` in pairs, from left to right.
    pub fn finished(&self) -> impl Iterator<Item = [MatrixView; 2]> + '_ {
        self.left.iter().zip(&self.above).map(|(left, above)| {
            let side = self.cols.start / self.left.len() as u64;
            let view = |blob: &Digest, rows| MatrixView::tile(*blob, self.dtype, [1, length(rows), side]);
            [view(left, &self.rows), view(above, &self.cols)]
        })
    }

    /// Returns a view of the column's diagonal tile, or `None` if this tile is itself on the diagonal.
    pub fn diagonal(&self) -> Option<MatrixView> {
        self.diagonal.map(|blob| MatrixView::tile(blob, self.dtype, [1, length(&self.cols), length(&self.cols)]))
    }
}

/// A computed tile. Its blob holds little-endian entries in row-major order, without a header.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TileResult {
    /// Index of the shard in its stage.
    pub index: u64,
    pub blob: Digest,
}

impl TileResult {
    /// Maximum size of the encoding.
    pub const BYTES_MAX: u64 = 10 + 32;
}

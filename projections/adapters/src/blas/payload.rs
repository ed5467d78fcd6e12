//! Shard payloads and results.

use super::checks::Check;
use super::gemm::length;
use super::view::MatrixView;
use crate::npy::Dtype;
use alloc::vec;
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
    Slice(ProductSlice),
    /// A tile of a Cholesky factor, and the [next diagonal tile](FactorTile::next_diagonal) if there is one.
    Factor(FactorTile),
    Check(Check),
}

impl Payload {
    /// Returns the blobs that the shard reads, sorted and deduplicated.
    pub fn blobs(&self) -> Vec<Digest> {
        let mut blobs: Vec<Digest> = match self {
            Payload::Product(ProductTile { product, .. }) | Payload::Slice(ProductSlice { product, .. }) => {
                product.blobs()
            }
            Payload::Factor(work) => {
                work.left.iter().chain(&work.above).chain(&work.diagonal).chain([&work.a.blob]).copied().collect()
            }
            Payload::Check(check) => check.blobs(),
        };
        blobs.sort_unstable();
        blobs.dedup();
        blobs
    }

    /// Returns the size of each blob that the shard stores. For a check, that is an upper bound.
    pub fn result_bytes(&self) -> Vec<u64> {
        match self {
            Payload::Product(work) => vec![work.tile.shape().iter().product::<u64>() * work.product.dtype.bytes()],
            Payload::Slice(work) => vec![8 * work.block_count() * work.block_entries()],
            Payload::Factor(work) => {
                let tiles = [work.clone()].into_iter().chain(work.next_diagonal(Digest::default()));
                tiles.map(|tile| tile.shape().iter().product::<u64>() * work.dtype.bytes()).collect()
            }
            Payload::Check(check) => vec![check.result_bytes_max()],
        }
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

    /// Returns the position of the whole output.
    pub fn whole(&self) -> Tile {
        let [matrices, rows, cols] = self.shape().map(|end| 0..end);
        Tile { matrices, rows, cols }
    }

    /// Returns the blobs of the operands. With an empty inner dimension, A and B are never read.
    pub fn blobs(&self) -> Vec<Digest> {
        let factors = if self.inner > 0 { &[self.a, self.b][..] } else { &[] };
        factors.iter().chain(&self.c).map(|view| view.blob).collect()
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
    /// Whether the tile equals its transpose, so that half of it need not be computed.
    pub is_symmetric: bool,
}

/// A slice of the inner dimension of a product with a small output.
///
/// The shard stores the sums of each block of [`SUM_TERMS`] terms separately, as doubles. The hub adds all blocks in
/// order, so the output has the same bits as if one shard had computed it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ProductSlice {
    /// Index of the shard in its stage.
    pub index: u64,
    pub product: Product,
    /// Starts at a multiple of [`SUM_TERMS`].
    pub terms: Range<u64>,
    /// Whether the output equals its transpose, so that only the lower triangle of each block is stored.
    pub is_symmetric: bool,
}

impl ProductSlice {
    /// Returns the number of blocks of terms.
    pub fn block_count(&self) -> u64 {
        length(&self.terms).div_ceil(SUM_TERMS)
    }

    /// Returns the number of sums that are stored for each block of terms.
    pub fn block_entries(&self) -> u64 {
        let [_, rows, cols] = self.product.shape();
        if self.is_symmetric { rows * (rows + 1) / 2 } else { rows * cols }
    }
}

/// A tile of a Cholesky factor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FactorTile {
    /// Index of the shard in its stage.
    pub index: u64,
    pub dtype: Dtype,
    pub a: MatrixView,
    /// The side of a full tile.
    pub side: u64,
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
            let view = |blob: &Digest, rows| MatrixView::tile(*blob, self.dtype, [1, length(rows), self.side]);
            [view(left, &self.rows), view(above, &self.cols)]
        })
    }

    /// If this tile is directly below the diagonal, returns the diagonal tile to its right. That one needs only this
    /// tile, whose digest is `blob`, and those to its left, so the same shard computes it.
    pub fn next_diagonal(&self, blob: Digest) -> Option<FactorTile> {
        if self.rows.start != self.cols.end {
            return None;
        }
        let left = [&self.left[..], &[blob]].concat();
        let cols = self.rows.clone();
        Some(FactorTile { rows: self.rows.clone(), cols, above: left.clone(), left, diagonal: None, ..*self })
    }

    /// Returns a view of the column's diagonal tile, or `None` if this tile is itself on the diagonal.
    pub fn diagonal(&self) -> Option<MatrixView> {
        self.diagonal.map(|blob| MatrixView::tile(blob, self.dtype, [1, length(&self.cols), length(&self.cols)]))
    }
}

/// What a shard has stored. The blob of a tile holds little-endian entries in row-major order, without a header.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TileResult {
    /// Index of the shard in its stage.
    pub index: u64,
    pub blob: Digest,
    /// See [`FactorTile::next_diagonal`].
    pub next_diagonal: Option<Digest>,
}

impl TileResult {
    /// Maximum size of the encoding without a next diagonal tile, which only one shard of a stage has.
    pub const BYTES_MAX: u64 = 10 + 32;

    /// Returns the blobs in the order of [`Payload::result_bytes`].
    pub fn blobs(&self) -> Vec<Digest> {
        [self.blob].into_iter().chain(self.next_diagonal).collect()
    }
}

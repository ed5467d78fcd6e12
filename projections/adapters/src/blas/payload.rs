//! Shard payloads and results.

use super::real::Real;
use super::view::{MatrixView, Read};
use crate::npy::Dtype;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Maximum size of an encoded [`TileResult`].
pub const TILE_RESULT_BYTES_MAX: u64 = 32 + 4 * 10;

/// The work of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Payload {
    Product(ProductTile),
    Factor(FactorTile),
}

/// A tile of `alpha·A·B + beta·C`, or several whole products stacked vertically.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProductTile {
    pub tile: u64,
    pub dtype: Dtype,
    /// The bit pattern of an f64, rounded to `dtype` before use. Likewise `beta`.
    pub alpha: u64,
    pub beta: u64,
    pub inner: u64,
    pub a: MatrixView,
    pub b: MatrixView,
    pub c: Option<MatrixView>,
    /// Whether C is symmetric, in which case only its lower triangle is read.
    pub symmetric: bool,
    pub products: Range<u64>,
    pub rows: Range<u64>,
    pub cols: Range<u64>,
}

/// A tile of a Cholesky factor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FactorTile {
    pub tile: u64,
    pub dtype: Dtype,
    pub a: MatrixView,
    /// Order of the matrix.
    pub order: u64,
    pub side: u64,
    /// Row index of the tile, in tiles. Likewise `col`.
    pub row: u64,
    pub col: u64,
    /// Finished tiles to the left of this one.
    pub left: Vec<Digest>,
    /// Finished tiles to the left of the column's diagonal tile. Empty for the diagonal tile itself.
    pub above: Vec<Digest>,
    /// The column's diagonal tile. `None` for the diagonal tile itself.
    pub diagonal: Option<Digest>,
}

/// A computed tile. Its blob holds little-endian entries in row-major order, without a header.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TileResult {
    pub tile: u64,
    /// Total rows across all products in the shard.
    pub rows: u64,
    pub cols: u64,
    pub blob: Digest,
    pub bytes: u64,
}

impl TileResult {
    /// Returns whether the index, shape and size match the plan.
    pub fn fits(&self, tile: u64, rows: u64, cols: u64, dtype: Dtype) -> bool {
        (self.tile, self.rows, self.cols) == (tile, rows, cols) && self.bytes == rows * cols * dtype.bytes()
    }
}

impl ProductTile {
    /// Reads this tile of C, or returns zeros if C is unused.
    ///
    /// # Errors
    /// Propagates errors from `read`.
    pub fn c_entries<T: Real, E>(&self, product: u64, read: Read<'_, E>) -> Result<Vec<T>, E> {
        let (rows, cols) = (self.rows.clone(), self.cols.clone());
        match &self.c {
            Some(c) if self.symmetric => c.symmetric(product, rows, cols, read),
            Some(c) => c.block(product, rows, cols, read),
            None => Ok(vec![T::ZERO; ((rows.end - rows.start) * (cols.end - cols.start)) as usize]),
        }
    }
}

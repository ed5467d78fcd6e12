//! Upper bounds on the memory for computing a shard on an agent.

use super::payload::{Product, ProductSlice, SUM_TERMS};

/// Maximum number of entries of the operands A and B that a shard holds in memory at a time.
const PANEL_ENTRIES_MAX: u64 = 3 << 22;
/// How many terms are read at a time if they are whole rows of the files, so that a short panel needs no more reads than
/// a long one. Such a panel of a small tile stays in the cache.
const TALL_PANEL_LENGTH: u64 = 512;

/// Returns how much of the inner dimension a shard reads at a time, for a tile of `rows` × `cols` entries.
pub fn panel_length(product: &Product, rows: u64, cols: u64) -> u64 {
    let is_tall = product.a.is_column_major() && !product.b.is_column_major();
    let length: u64 = 1 << (PANEL_ENTRIES_MAX / (rows + cols)).max(1).ilog2();
    length.min(if is_tall { TALL_PANEL_LENGTH } else { SUM_TERMS })
}

/// Returns the memory for a tile of a product.
pub fn product_bytes(product: &Product, [count, rows, cols]: [u64; 3]) -> u64 {
    let panels = (rows + cols) * panel_length(product, rows, cols).min(product.inner);
    // Besides the running sums, a shard holds those of one block of terms, and a tile of C and its transpose.
    let tiles = 1 + u64::from(product.inner > SUM_TERMS) + 2 * u64::from(product.c.is_some());
    product.dtype.bytes() * count * rows * cols + 8 * (tiles * rows * cols + panels)
}

/// Returns the memory for a slice of a product's inner dimension.
pub fn slice_bytes(work: &ProductSlice) -> u64 {
    product_bytes(&work.product, work.product.shape()) + 8 * work.block_count() * work.block_entries()
}

/// Returns the memory for a tile of a Cholesky factor: the tile, the one before it, and two finished tiles or copies.
pub fn factor_bytes(side: u64) -> u64 {
    5 * 8 * side * side
}

//! Upper bounds on the memory for computing a tile on an agent.

use crate::npy::Dtype;

/// Maximum number of entries of the operands A and B that a shard holds in memory at a time.
pub const PANEL_ENTRIES_MAX: u64 = 1 << 21;

/// Returns how much of the inner dimension a shard reads at a time, for a tile of `rows` × `cols` entries.
pub fn panel_length(rows: u64, cols: u64) -> u64 {
    1 << (PANEL_ENTRIES_MAX / (rows + cols)).max(1).ilog2()
}

/// Returns the memory for a tile of a product.
pub fn product_bytes(dtype: Dtype, [count, rows, cols]: [u64; 3], inner: u64) -> u64 {
    let panels = (rows + cols) * panel_length(rows, cols).min(inner);
    // The first term is the encoded output. The second counts 8-byte doubles: the running sums and working copies of
    // the tile, and the slices of A and B, twice because transposing them takes a copy.
    dtype.bytes() * count * rows * cols + 8 * (3 * rows * cols + 2 * panels)
}

/// Returns the memory for a tile of a Cholesky factor: the tile, two finished tiles and a transposed copy.
pub fn factor_bytes(side: u64) -> u64 {
    4 * 8 * side * side
}

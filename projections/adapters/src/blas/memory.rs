//! Upper bounds on the memory for computing a tile on an agent and for checking it on the hub.

use super::gemm::inner_block_length;
use super::recompute::PLACES_MAX;
use crate::npy::Dtype;
use core::ops::Range;
use forge_projections::adapter::MemoryCause;

pub const TILE: MemoryCause = MemoryCause { pointer: "/spec/tile", fix: "set `tile` to a smaller size" };

/// Maximum height and width of the blocks in which the hub checks a product, because Freivalds' check needs
/// [`LINE_BYTES`] for each row and column.
pub const BLOCK_SIDE_MAX: u64 = 2048;
/// Maximum number of entries in the two panels that a check holds at a time.
const PANEL_ENTRIES_MAX: u64 = 1 << 21;
/// Memory of Freivalds' check for each row, column and inner index: up to three sums for each trial.
const LINE_BYTES: u64 = 1024;
/// Memory for each of up to [`PLACES_MAX`] recomputed entries, in all three lists.
const PLACE_BYTES: u64 = 200;

/// Returns the inner length of the panels with which a check of `rows` × `cols` entries reads the factors.
fn panel_length(rows: u64, cols: u64) -> u64 {
    inner_block_length(rows, cols).min(PANEL_ENTRIES_MAX / (rows + cols)).clamp(1, BLOCK_SIDE_MAX)
}

/// Partitions `0..inner` into the ascending panels of a check.
pub fn check_panels(rows: u64, cols: u64, inner: u64) -> impl Iterator<Item = Range<u64>> {
    pieces(0..inner, panel_length(rows, cols))
}

/// Splits a range into consecutive ranges of at most `length`.
pub fn pieces(range: Range<u64>, length: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(length as usize).map(move |start| start..end.min(start + length))
}

/// Returns the memory for checking `rows` × `cols` entries, not counting copies of the entries themselves.
fn equation_bytes(rows: u64, cols: u64, inner: u64) -> u64 {
    let length = panel_length(rows, cols).min(inner);
    // A panel is read, decoded, transposed, joined and widened.
    let panels = 5 * 8 * (rows + cols) * length;
    panels + LINE_BYTES * (rows + cols + length) + PLACE_BYTES * (rows * cols).min(PLACES_MAX as u64)
}

/// Returns the memory for checking a tile of `products` products.
pub fn product_check_bytes(products: u64, rows: u64, cols: u64, inner: u64, has_c: bool) -> u64 {
    let tile = 8 * products * rows * cols;
    let (rows, cols) = (rows.min(BLOCK_SIDE_MAX), cols.min(BLOCK_SIDE_MAX));
    // The block, C and a widened copy. Reading a symmetric C takes two more.
    let block = (if has_c { 5 } else { 3 }) * 8 * rows * cols;
    tile + tile.max(block + equation_bytes(rows, cols, inner))
}

/// Returns the memory for checking a tile of a Cholesky factor: the tile, A, the diagonal tile, its transpose and a
/// widened copy.
pub fn factor_check_bytes(side: u64, inner: u64) -> u64 {
    5 * 8 * side * side + equation_bytes(side, side, inner + side)
}

/// Returns the memory with which an agent computes a tile of either kind.
pub fn kernel_bytes(dtype: Dtype, products: u64, [rows, cols]: [u64; 2], inner: u64) -> u64 {
    let panels = (rows + cols) * inner_block_length(rows, cols).min(inner);
    // The output grows by doubling and is copied for the upload. An operand is read, decoded and transposed.
    dtype.bytes() * (3 * products * rows * cols + 3 * rows * cols + 4 * panels)
}

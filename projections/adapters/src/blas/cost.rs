//! The cost model: CPU time for arithmetic, for fetching every operand once, and for storing the output.

use super::payload::Product;
use crate::npy::Dtype;
use crate::number::Number;

/// Picoseconds per multiply-add.
const TERM_PS: u64 = 60;
/// Picoseconds to download, verify and decode a byte, or to encode and upload it.
const BYTE_PS: u64 = 2000;
/// Picoseconds to set up the multiplication of one matrix of a batch.
const MATRIX_PS: u64 = 1_000_000;

/// Returns the estimated CPU time per entry of a product, in picoseconds. The cost of reading the operands is spread
/// evenly over all entries, so that the total does not depend on the tile size.
pub fn product_entry_ps(product: &Product) -> u64 {
    let [_, rows, cols] = product.shape();
    let for_all_terms = |ps: u64| product.inner.saturating_mul(ps);
    let read_ps = |number: Number| number.bytes() * BYTE_PS;
    // In order: the arithmetic, reading A, B and C, writing the entry, and its share of the overhead per matrix.
    let parts = [
        for_all_terms(TERM_PS),
        for_all_terms(read_ps(product.a.number)) / cols,
        for_all_terms(read_ps(product.b.number)) / rows,
        product.c.map_or(0, |c| read_ps(c.number)),
        product.dtype.bytes() * BYTE_PS,
        MATRIX_PS / (rows * cols),
    ];
    parts.into_iter().fold(0, u64::saturating_add)
}

/// Returns the picoseconds per entry in column `col` of a Cholesky factor, which is a sum of `col` terms.
pub fn factor_entry_ps(input: Number, dtype: Dtype, col: u64) -> u64 {
    // The output's size counts twice, because the entry is stored once and then fetched by later stages.
    col * TERM_PS + (input.bytes() + 2 * dtype.bytes()) * BYTE_PS
}

/// Converts picoseconds to nanoseconds.
pub fn nanoseconds(picoseconds: u128) -> u64 {
    u64::try_from(picoseconds / 1000).unwrap_or(u64::MAX)
}

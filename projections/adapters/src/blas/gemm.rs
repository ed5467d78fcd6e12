//! Matrix multiplication with a fixed order of operations.

use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

/// Matrix multiplication, `acc += a·b`.
///
/// Implementations must compute `acc[r][c] = RN(acc[r][c] + a[r][l]·b[l][c])` for ascending `l`, with one fused
/// multiply-add per term. The result is then bit-identical regardless of blocking and SIMD width.
pub trait Gemm {
    /// Adds the product of `a` and `b` to `acc`. `shape` is `[rows, inner, cols]`. `a` is rows × inner, `b` is inner ×
    /// cols and `acc` is rows × cols, all row-major.
    fn f64(&self, shape: [usize; 3], a: &[f64], b: &[f64], acc: &mut [f64]);
}

/// The naive triple loop. Optimized implementations must match it bit for bit.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReferenceGemm;

impl Gemm for ReferenceGemm {
    fn f64(&self, [_, inner, cols]: [usize; 3], a: &[f64], b: &[f64], acc: &mut [f64]) {
        if inner == 0 || cols == 0 {
            return;
        }
        for (a_row, acc_row) in a.chunks_exact(inner).zip(acc.chunks_exact_mut(cols)) {
            for (factor, b_row) in a_row.iter().zip(b.chunks_exact(cols)) {
                for (sum, entry) in acc_row.iter_mut().zip(b_row) {
                    *sum = libm::fma(*factor, *entry, *sum);
                }
            }
        }
    }
}

/// Transposes a row-major matrix that has `cols` columns.
pub fn transposed(matrix: &[f64], cols: usize) -> Vec<f64> {
    // Eight rows at a time, so that whole cache lines are written.
    const BAND: usize = 8;
    if matrix.is_empty() {
        return Vec::new();
    }
    let rows = matrix.len() / cols;
    let mut out = vec![0.0; matrix.len()];
    for (band_index, band) in matrix.chunks(BAND * cols).enumerate() {
        for (col, out_row) in out.chunks_exact_mut(rows).enumerate() {
            for (entry, row) in out_row[band_index * BAND..].iter_mut().zip(band.chunks(cols)) {
                *entry = row[col];
            }
        }
    }
    out
}

/// Splits a range into consecutive ranges of at most `length`.
pub fn pieces(range: Range<u64>, length: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(length as usize).map(move |start| start..end.min(start + length))
}

/// Returns the number of indices in a range.
pub fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}

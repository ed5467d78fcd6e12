//! Matrix multiplication with a fixed order of operations.

use super::real::Real;
use core::ops::Range;

/// Matrix multiplication, `acc += a·b`.
///
/// Implementations must compute `acc[r][c] = RN(acc[r][c] + a[r][l]·b[l][c])` for ascending `l`, with one fused
/// multiply-add per term. The result is then bit-identical regardless of blocking and SIMD width.
pub trait Gemm {
    /// `shape` is `[rows, inner, cols]`. `a` is rows × inner, `b` is inner × cols and `acc` is rows × cols, all
    /// row-major.
    fn f64(&self, shape: [usize; 3], a: &[f64], b: &[f64], acc: &mut [f64]);
    /// See [`Gemm::f64`].
    fn f32(&self, shape: [usize; 3], a: &[f32], b: &[f32], acc: &mut [f32]) {
        naive(shape, a, b, acc, libm::fmaf);
    }
}

/// The naive triple loop. Optimized implementations must match it bit for bit.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReferenceGemm;

impl Gemm for ReferenceGemm {
    fn f64(&self, shape: [usize; 3], a: &[f64], b: &[f64], acc: &mut [f64]) {
        naive(shape, a, b, acc, libm::fma);
    }
}

fn naive<T: Real>([_, inner, cols]: [usize; 3], a: &[T], b: &[T], acc: &mut [T], fma: impl Fn(T, T, T) -> T) {
    if inner == 0 || cols == 0 {
        return;
    }
    for (a, acc) in a.chunks_exact(inner).zip(acc.chunks_exact_mut(cols)) {
        for (factor, b) in a.iter().zip(b.chunks_exact(cols)) {
            for (sum, entry) in acc.iter_mut().zip(b) {
                *sum = fma(*factor, *entry, *sum);
            }
        }
    }
}

/// Partitions `0..inner` into ascending blocks that take milliseconds to multiply and have panels of a few megabytes.
pub fn inner_blocks(rows: u64, cols: u64, inner: u64) -> impl Iterator<Item = Range<u64>> {
    let length = inner_block_length(rows, cols);
    (0..inner.div_ceil(length)).map(move |at| at * length..((at + 1) * length).min(inner))
}

/// Returns the length of all [`inner_blocks`] but the last.
pub fn inner_block_length(rows: u64, cols: u64) -> u64 {
    const PRODUCTS: u64 = 1 << 27;
    const PANEL_ENTRIES: u64 = 1 << 23;
    let few = (PRODUCTS / (rows * cols).max(1)).max(64);
    few.min(PANEL_ENTRIES / (rows + cols)).max(1)
}

//! A SIMD matrix multiplication that is bit-identical to the reference.
//!
//! It vectorizes across columns, never across the terms of a sum, and IEEE 754 defines the result of a fused
//! multiply-add. BLAS libraries and the `gemm` and `matrixmultiply` crates reorder sums depending on the CPU, so agents
//! using them would disagree.
//!
//! Source: K. Goto and R. van de Geijn, *Anatomy of High-Performance Matrix Multiplication*, 2008.

use alloc::vec;
use core::ops::Range;
use forge_adapters::blas::gemm::Gemm;
use pulp::{Arch, Simd, WithSimd};

/// The number of rows in a register block: the small block of the result whose running sums stay in CPU registers.
const HEIGHT: usize = 6;
/// The number of terms of each sum that are handled in one pass. It is chosen so that a packed panel of A (a contiguous
/// copy of `HEIGHT` rows of this length) stays in the L1 cache.
const DEPTH: usize = 256;
/// Rows of A packed at a time. A multiple of `HEIGHT`.
const ROWS: usize = 2112;
/// Panels of B packed at a time, such that they stay in the L2 cache.
const PANELS: usize = 8;
/// The number of `f64` values in a cache line.
const LINE: usize = 8;

/// A [`Gemm`] that uses the widest SIMD instructions available. It is very slow on a CPU without fused multiply-add.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimdGemm(Arch);

impl Gemm for SimdGemm {
    fn f64(&self, shape: [usize; 3], a: &[f64], b: &[f64], acc: &mut [f64]) {
        self.0.dispatch(Product { shape, a, b, acc });
    }
}

/// The operands of one matrix multiplication, `acc += a·b`. See [`Gemm`].
struct Product<'a> {
    shape: [usize; 3],
    a: &'a [f64],
    b: &'a [f64],
    acc: &'a mut [f64],
}

impl WithSimd for Product<'_> {
    type Output = ();

    // `pulp` compiles this function once for each instruction set. Only inlined code gets those instructions, so the
    // functions that it calls are `#[inline(always)]` too.
    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        // A register block is 4 vectors wide on a CPU with 32 vector registers, and otherwise 2. Its running sums, a
        // row of B and an entry of A then all fit in the registers.
        if S::REGISTER_COUNT >= 32 { self.run::<S, 4>(simd) } else { self.run::<S, 2>(simd) }
    }
}

impl Product<'_> {
    /// Multiplies in register blocks of `HEIGHT` rows of `VECTORS` vectors.
    #[inline(always)]
    fn run<S: Simd, const VECTORS: usize>(mut self, simd: S) {
        let [rows, inner, cols] = self.shape;
        let width = VECTORS * S::F64_LANES;
        let depth = DEPTH.min(inner);
        let a_entries = ROWS.min(rows.next_multiple_of(HEIGHT)) * depth;
        let b_entries = (PANELS * width).min(cols.next_multiple_of(width)) * depth;
        let mut buffer = vec![0.0; LINE + b_entries + HEIGHT * width + a_entries];
        // The buffer has one spare cache line, so that the panels of B can start at a line's boundary.
        let misalignment = buffer.as_ptr().addr() / size_of::<f64>() % LINE;
        let (b_panels, rest) = buffer[LINE - misalignment..].split_at_mut(b_entries);
        let (edge, a_panels) = rest.split_at_mut(HEIGHT * width);
        for a_rows in pieces(0..rows, ROWS) {
            // Visit the inner dimension in ascending order. Each block continues the sums of the previous one, so
            // another order would round differently from the reference implementation.
            for terms in pieces(0..inner, DEPTH) {
                self.pack_a(a_panels, a_rows.clone(), terms.clone());
                for b_cols in pieces(0..cols, PANELS * width) {
                    self.pack_b(b_panels, terms.clone(), b_cols.clone(), width);
                    for (rows, a) in pieces(a_rows.clone(), HEIGHT).zip(a_panels.chunks_exact(terms.len() * HEIGHT)) {
                        for (cols, b) in pieces(b_cols.clone(), width).zip(b_panels.chunks_exact(terms.len() * width)) {
                            self.block::<S, VECTORS>(simd, a, b, rows.clone(), cols, edge);
                        }
                    }
                }
            }
        }
    }

    /// Copies a block of A into contiguous panels of `HEIGHT` rows, each stored column by column. If the last panel has
    /// fewer rows, it is padded by repeating the last row.
    #[inline(always)]
    fn pack_a(&self, panels: &mut [f64], a_rows: Range<usize>, terms: Range<usize>) {
        for (rows, panel) in pieces(a_rows, HEIGHT).zip(panels.chunks_exact_mut(terms.len() * HEIGHT)) {
            let mut lines = [self.a; HEIGHT];
            for (row, line) in (rows.start..).zip(&mut lines) {
                *line = &self.a[row.min(rows.end - 1) * self.shape[1]..][terms.clone()];
            }
            for (term, column) in panel.as_chunks_mut::<HEIGHT>().0.iter_mut().enumerate() {
                for (entry, line) in column.iter_mut().zip(&lines) {
                    *entry = line[term];
                }
            }
        }
    }

    /// Copies a block of B into contiguous panels of `width` columns, each stored row by row. If the last panel is
    /// narrower, its unused columns keep stale values, whose products are discarded.
    #[inline(always)]
    fn pack_b(&self, panels: &mut [f64], terms: Range<usize>, b_cols: Range<usize>, width: usize) {
        let panel_entries = terms.len() * width;
        for (line, row) in terms.enumerate() {
            let mut full_chunks = self.b[row * self.shape[2]..][b_cols.clone()].chunks_exact(width);
            let mut offset = line * width;
            for entries in &mut full_chunks {
                panels[offset..][..width].copy_from_slice(entries);
                offset += panel_entries;
            }
            if let rest @ [_, ..] = full_chunks.remainder() {
                panels[offset..][..rest.len()].copy_from_slice(rest);
            }
        }
    }

    /// Adds the product of the packed panels `a` and `b` to the block of the result at `rows` and `cols`. The
    /// microkernel handles only blocks of full size, so a smaller block is copied into the `edge` buffer, computed
    /// there, and copied back.
    #[inline(always)]
    fn block<S: Simd, const VECTORS: usize>(
        &mut self,
        simd: S,
        a: &[f64],
        b: &[f64],
        rows: Range<usize>,
        cols: Range<usize>,
        edge: &mut [f64],
    ) {
        let stride = self.shape[2];
        let width = VECTORS * S::F64_LANES;
        let acc = &mut self.acc[rows.start * stride + cols.start..];
        if rows.len() == HEIGHT && cols.len() == width {
            return microkernel::<S, VECTORS>(simd, a, b, acc, stride);
        }
        for (row, edge_row) in edge.chunks_exact_mut(width).take(rows.len()).enumerate() {
            edge_row[..cols.len()].copy_from_slice(&acc[row * stride..][..cols.len()]);
        }
        microkernel::<S, VECTORS>(simd, a, b, edge, width);
        for (row, edge_row) in edge.chunks_exact(width).take(rows.len()).enumerate() {
            acc[row * stride..][..cols.len()].copy_from_slice(&edge_row[..cols.len()]);
        }
    }
}

/// Adds the product of two packed panels to a full register block of `acc`, whose rows are `stride` entries apart.
#[inline(always)]
fn microkernel<S: Simd, const VECTORS: usize>(simd: S, a: &[f64], b: &[f64], acc: &mut [f64], stride: usize) {
    let width = VECTORS * S::F64_LANES;
    let mut sums = [[simd.splat_f64s(0.0); VECTORS]; HEIGHT];
    for (row, sums) in sums.iter_mut().enumerate() {
        sums.copy_from_slice(S::as_simd_f64s(&acc[row * stride..][..width]).0);
    }

    // For each term, add the outer product of a column of A and a row of B.
    for (column, row) in a.as_chunks::<HEIGHT>().0.iter().zip(S::as_simd_f64s(b).0.as_chunks::<VECTORS>().0) {
        for (sums, entry) in sums.iter_mut().zip(column) {
            let entry = simd.splat_f64s(*entry);
            for (sum, vector) in sums.iter_mut().zip(row) {
                *sum = simd.mul_add_f64s(entry, *vector, *sum);
            }
        }
    }
    for (row, sums) in sums.iter().enumerate() {
        S::as_mut_simd_f64s(&mut acc[row * stride..][..width]).0.copy_from_slice(sums);
    }
}

/// Splits a range into ranges of `length`. The last one may be shorter.
#[inline(always)]
fn pieces(range: Range<usize>, length: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(length).map(move |start| start..end.min(start + length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;
    use forge_adapters::blas::gemm::ReferenceGemm;
    use pulp::{Scalar, Scalar128b, Scalar256b};

    const SHAPES: [[usize; 3]; 8] =
        [[1, 1, 1], [6, 8, 32], [5, 0, 7], [7, 3, 17], [13, 257, 9], [25, 513, 49], [3, 260, 259], [2115, 2, 33]];

    /// Returns signed numbers of varying magnitude, including zeros of both signs.
    fn noise(count: usize, state: &mut u64) -> Vec<f64> {
        let mut one = || {
            *state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let x = (*state >> 12) as f64 / (1u64 << 51) as f64 - 1.0;
            if *state >> 60 == 0 { 0.0f64.copysign(x) } else { x * f64::from(1 << (*state >> 40 & 15)) }
        };
        (0..count).map(|_| one()).collect()
    }

    #[test]
    fn every_instruction_set_matches_the_reference() {
        let levels: [fn(Product<'_>); _] = [
            |product| Arch::new().dispatch(product),
            |product| Arch::Scalar.dispatch(product),
            |product| product.run::<_, 4>(Scalar),
            |product| product.run::<_, 4>(Scalar128b),
            |product| product.run::<_, 2>(Scalar256b),
            #[cfg(target_arch = "x86_64")]
            |product| pulp::x86::V3::try_new().map_or(Arch::Scalar, Arch::V3).dispatch(product),
        ];
        for (mut state, shape @ [rows, inner, cols]) in (0..).zip(SHAPES) {
            let [a, b, start] = [rows * inner, inner * cols, rows * cols].map(|count| noise(count, &mut state));
            let mut expected = start.clone();
            ReferenceGemm.f64(shape, &a, &b, &mut expected);
            for (level, multiply) in levels.iter().enumerate() {
                let mut acc = start.clone();
                multiply(Product { shape, a: &a, b: &b, acc: &mut acc });
                let wrong = acc.iter().zip(&expected).position(|(x, y)| x.to_bits() != y.to_bits());
                assert_eq!(wrong, None, "level {level}, {shape:?}");
            }
        }
    }
}

//! A SIMD matrix multiplication that is bit-identical to the reference.
//!
//! It vectorizes across columns, never across the terms of a sum, and IEEE 754 defines the result of a fused
//! multiply-add. BLAS libraries and the `gemm` and `matrixmultiply` crates reorder sums depending on the CPU, so agents
//! using them would disagree.
//!
//! Source: K. Goto and R. van de Geijn, *Anatomy of High-Performance Matrix Multiplication*, 2008.

use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::blas::gemm::Operand;
use pulp::{Arch, Simd, WithSimd};

/// The number of rows in a register block: the small block of the result whose running sums stay in CPU registers.
const HEIGHT: usize = 6;
/// The number of terms of each sum that are handled in one pass. It is chosen so that a packed panel of A (a contiguous
/// copy of `HEIGHT` rows of this length) stays in the L1 cache.
const DEPTH: usize = 256;
/// Rows of A packed at a time. A multiple of `HEIGHT`.
const ROWS: usize = 2592;
/// Panels of B packed at a time, such that they stay in the L2 cache.
const PANELS: usize = 8;
/// A is used where it is unless B has more panels than this, because packing it would cost more than it saves.
const UNPACKED_PANELS_MAX: usize = 4;
/// The number of `f64` values in a cache line.
const LINE: usize = 8;

/// The entries of a square result that are wanted. The others may or may not be computed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Region {
    All,
    /// The entries on and below the diagonal.
    Lower,
    Upper,
}

/// Multiplies matrices with the widest SIMD instructions available, with the bits of
/// [`reference`](forge_adapters::blas::gemm::reference). It is very slow on a CPU without fused multiply-add.
#[derive(Debug, Default)]
pub struct Gemm {
    arch: Arch,
    /// Space for packed copies of the operands.
    buffer: Vec<f64>,
}

impl Gemm {
    /// Adds `a·b` to the row-major matrix `sums`.
    pub fn add(&mut self, a: Operand<'_>, b: Operand<'_>, sums: &mut [f64]) {
        self.add_to(Region::All, a, b, sums);
    }

    /// Adds `a·b` to a region of the row-major matrix `sums`.
    pub fn add_to(&mut self, region: Region, a: Operand<'_>, b: Operand<'_>, sums: &mut [f64]) {
        self.run(Product { a, b, sign: 1.0, region, sums });
    }

    /// Subtracts `a·b` from a region of the row-major matrix `sums`.
    pub fn subtract_from(&mut self, region: Region, a: Operand<'_>, b: Operand<'_>, sums: &mut [f64]) {
        self.run(Product { a, b, sign: -1.0, region, sums });
    }

    fn run(&mut self, product: Product<'_>) {
        assert!(
            product.a.cols == product.b.rows && product.sums.len() == product.a.rows * product.b.cols,
            "the shapes fit"
        );
        self.arch.dispatch(Call(product, &mut self.buffer));
    }
}

/// One matrix multiplication, `sums += a·(sign·b)`.
struct Product<'a> {
    a: Operand<'a>,
    b: Operand<'a>,
    sign: f64,
    region: Region,
    sums: &'a mut [f64],
}

/// A product and the buffer for its packed operands.
struct Call<'a, 'b>(Product<'a>, &'b mut Vec<f64>);

impl WithSimd for Call<'_, '_> {
    type Output = ();

    // `pulp` compiles this function once for each instruction set. Only inlined code gets those instructions, so the
    // functions that it calls are `#[inline(always)]` too.
    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        let Call(product, buffer) = self;
        // A register block is 4 vectors wide on a CPU with 32 vector registers, and otherwise 2. Its running sums, a
        // row of B and an entry of A then all fit in the registers.
        if product.a.rows < HEIGHT / 2 && !product.b.is_column_major {
            product.add_rows(simd);
        } else if S::REGISTER_COUNT >= 32 && product.b.cols > 2 * S::F64_LANES {
            product.run::<S, 4>(simd, buffer);
        } else {
            product.run::<S, 2>(simd, buffer);
        }
    }
}

impl Product<'_> {
    /// Multiplies by adding multiples of the rows of B, which is faster than register blocks if A has very few rows.
    #[inline(always)]
    fn add_rows<S: Simd>(self, simd: S) {
        let Product { a, b, sign, sums, .. } = self;
        for row in 0..a.rows {
            let (vectors, rest) = S::as_mut_simd_f64s(&mut sums[row * b.cols..][..b.cols]);
            for term in 0..a.cols {
                let factor = simd.splat_f64s(sign * a.at(row, term));
                let (b_vectors, b_rest) = S::as_simd_f64s(&b.values[term * b.stride..][..b.cols]);
                for (sum, vector) in vectors.iter_mut().zip(b_vectors) {
                    *sum = simd.mul_add_f64s(factor, *vector, *sum);
                }
                if !rest.is_empty() {
                    let sum = simd.mul_add_f64s(factor, simd.partial_load_f64s(b_rest), simd.partial_load_f64s(rest));
                    simd.partial_store_f64s(rest, sum);
                }
            }
        }
    }

    /// Multiplies in register blocks of `HEIGHT` rows of `VECTORS` vectors.
    #[inline(always)]
    fn run<S: Simd, const VECTORS: usize>(mut self, simd: S, buffer: &mut Vec<f64>) {
        let Operand { rows, cols: inner, .. } = self.a;
        let cols = self.b.cols;
        let width = VECTORS * S::F64_LANES;
        let packs_a = cols > UNPACKED_PANELS_MAX * width;
        let depth = DEPTH.min(inner);
        let a_entries = if packs_a { ROWS.min(rows.next_multiple_of(HEIGHT)) } else { HEIGHT } * depth;
        let b_entries = (PANELS * width).min(cols.next_multiple_of(width)) * depth;
        buffer.resize(buffer.len().max(LINE + b_entries + HEIGHT * width + a_entries), 0.0);
        // The buffer has one spare cache line, so that the panels of B can start at a line's boundary.
        let misalignment = buffer.as_ptr().addr() / size_of::<f64>() % LINE;
        let (b_panels, rest) = buffer[LINE - misalignment..].split_at_mut(b_entries);
        let (edge, a_panels) = rest.split_at_mut(HEIGHT * width);
        for a_rows in pieces(0..rows, if packs_a { ROWS } else { rows.max(1) }) {
            // Visit the inner dimension in ascending order. Each block continues the sums of the previous one, so
            // another order would round differently from the reference implementation.
            for terms in pieces(0..inner, DEPTH) {
                let panel_entries = terms.len() * HEIGHT;
                if packs_a {
                    pack_a(self.a.block(a_rows.clone(), terms.clone()), a_panels);
                }
                for b_cols in pieces(0..cols, PANELS * width) {
                    pack_b(self.b.block(terms.clone(), b_cols.clone()), self.sign, width, b_panels);
                    for (index, rows) in pieces(a_rows.clone(), HEIGHT).enumerate() {
                        let in_place = self.a.block(rows.clone(), terms.clone());
                        let a = if packs_a {
                            Panel::Packed(&a_panels[index * panel_entries..][..panel_entries])
                        } else if rows.len() == HEIGHT {
                            Panel::InPlace(in_place)
                        } else {
                            pack_a(in_place, a_panels);
                            Panel::Packed(&a_panels[..panel_entries])
                        };
                        for (cols, b) in pieces(b_cols.clone(), width).zip(b_panels.chunks_exact(terms.len() * width)) {
                            self.block::<S, VECTORS>(simd, a, b, rows.clone(), cols, edge);
                        }
                    }
                }
            }
        }
    }

    /// Adds the product of the panels `a` and `b` to the block of the result at `rows` and `cols`. The microkernel
    /// handles only blocks of full size, so a smaller block is copied into the `edge` buffer, computed there, and copied
    /// back.
    #[inline(always)]
    fn block<S: Simd, const VECTORS: usize>(
        &mut self,
        simd: S,
        a: Panel<'_>,
        b: &[f64],
        rows: Range<usize>,
        cols: Range<usize>,
        edge: &mut [f64],
    ) {
        match self.region {
            Region::Lower if cols.start >= rows.end => return,
            Region::Upper if cols.end <= rows.start => return,
            _ => {}
        }
        let stride = self.b.cols;
        let width = VECTORS * S::F64_LANES;
        let sums = &mut self.sums[rows.start * stride + cols.start..];
        if rows.len() == HEIGHT && cols.len() == width {
            return microkernel::<S, VECTORS>(simd, a, b, sums, stride);
        }
        for (row, edge_row) in edge.chunks_exact_mut(width).take(rows.len()).enumerate() {
            edge_row[..cols.len()].copy_from_slice(&sums[row * stride..][..cols.len()]);
        }
        microkernel::<S, VECTORS>(simd, a, b, edge, width);
        for (row, edge_row) in edge.chunks_exact(width).take(rows.len()).enumerate() {
            sums[row * stride..][..cols.len()].copy_from_slice(&edge_row[..cols.len()]);
        }
    }
}

/// `HEIGHT` rows of A.
#[derive(Clone, Copy)]
enum Panel<'a> {
    /// A contiguous copy, column by column.
    Packed(&'a [f64]),
    InPlace(Operand<'a>),
}

/// Copies a block of A into contiguous panels of `HEIGHT` rows, each stored column by column. If the last panel has
/// fewer rows, it is padded by repeating the last row.
#[inline(always)]
fn pack_a(a: Operand<'_>, panels: &mut [f64]) {
    for (rows, panel) in pieces(0..a.rows, HEIGHT).zip(panels.chunks_exact_mut(a.cols * HEIGHT)) {
        let columns = panel.as_chunks_mut::<HEIGHT>().0;
        let row = |offset: usize| (rows.start + offset).min(rows.end - 1);
        if !a.is_column_major {
            let lines: [&[f64]; HEIGHT] = core::array::from_fn(|offset| &a.values[row(offset) * a.stride..][..a.cols]);
            for (term, column) in (0..a.cols).zip(columns) {
                for (entry, line) in column.iter_mut().zip(&lines) {
                    *entry = line[term];
                }
            }
        } else if rows.len() == HEIGHT {
            for (term, column) in columns.iter_mut().enumerate() {
                column.copy_from_slice(&a.values[term * a.stride + rows.start..][..HEIGHT]);
            }
        } else {
            for (term, column) in columns.iter_mut().enumerate() {
                *column = core::array::from_fn(|offset| a.at(row(offset), term));
            }
        }
    }
}

/// Copies `sign·b` into contiguous panels of `width` columns, each stored row by row. The unused columns of a narrower
/// last panel are set to zero, because stale values could be subnormal, which is slow.
#[inline(always)]
fn pack_b(b: Operand<'_>, sign: f64, width: usize, panels: &mut [f64]) {
    /// The number of columns that are transposed together.
    const BAND: usize = 4;
    let panel_entries = b.rows * width;
    if !b.cols.is_multiple_of(width) {
        panels[b.cols / width * panel_entries..][..panel_entries].fill(0.0);
    }
    if !b.is_column_major {
        for term in 0..b.rows {
            let mut chunks = b.values[term * b.stride..][..b.cols].chunks_exact(width);
            let mut offset = term * width;
            for entries in &mut chunks {
                panels[offset..][..width].iter_mut().zip(entries).for_each(|(to, entry)| *to = sign * entry);
                offset += panel_entries;
            }
            if let rest @ [_, ..] = chunks.remainder() {
                panels[offset..].iter_mut().zip(rest).for_each(|(to, entry)| *to = sign * entry);
            }
        }
        return;
    }
    for (cols, panel) in pieces(0..b.cols, width).zip(panels.chunks_exact_mut(panel_entries)) {
        let line = |col: usize| &b.values[col * b.stride..][..b.rows];
        for band in pieces(cols.clone(), BAND) {
            let first = band.start - cols.start;
            if band.len() == BAND {
                let lines: [&[f64]; BAND] = core::array::from_fn(|offset| line(band.start + offset));
                for (term, row) in (0..b.rows).zip(panel.chunks_exact_mut(width)) {
                    row[first..][..BAND].iter_mut().zip(&lines).for_each(|(to, line)| *to = sign * line[term]);
                }
                continue;
            }
            for (offset, col) in (first..).zip(band) {
                panel.chunks_exact_mut(width).zip(line(col)).for_each(|(row, entry)| row[offset] = sign * entry);
            }
        }
    }
}

/// Adds the product of two panels to a full register block of `sums`, whose rows are `stride` entries apart.
#[inline(always)]
fn microkernel<S: Simd, const VECTORS: usize>(simd: S, a: Panel<'_>, b: &[f64], sums: &mut [f64], stride: usize) {
    let width = VECTORS * S::F64_LANES;
    let mut block = [[simd.splat_f64s(0.0); VECTORS]; HEIGHT];
    for (row, block_row) in block.iter_mut().enumerate() {
        block_row.copy_from_slice(S::as_simd_f64s(&sums[row * stride..][..width]).0);
    }
    let b_rows = S::as_simd_f64s(b).0.as_chunks::<VECTORS>().0;
    match a {
        Panel::Packed(a) => {
            for (column, row) in a.as_chunks::<HEIGHT>().0.iter().zip(b_rows) {
                add_outer_product(simd, column, row, &mut block);
            }
        }
        Panel::InPlace(a) if a.is_column_major => {
            for (term, row) in b_rows.iter().enumerate() {
                let column = a.values[term * a.stride..].first_chunk().expect("the panel has all of its rows");
                add_outer_product(simd, column, row, &mut block);
            }
        }
        Panel::InPlace(a) => {
            let mut lines = [a.values; HEIGHT];
            for (index, line) in lines.iter_mut().enumerate() {
                *line = &a.values[index * a.stride..][..b_rows.len()];
            }
            for (term, row) in b_rows.iter().enumerate() {
                let mut column = [0.0; HEIGHT];
                column.iter_mut().zip(&lines).for_each(|(entry, line)| *entry = line[term]);
                add_outer_product(simd, &column, row, &mut block);
            }
        }
    }
    for (row, block_row) in block.iter().enumerate() {
        S::as_mut_simd_f64s(&mut sums[row * stride..][..width]).0.copy_from_slice(block_row);
    }
}

/// Adds the outer product of a column of A and a row of B to a register block.
#[inline(always)]
fn add_outer_product<S: Simd, const VECTORS: usize>(
    simd: S,
    column: &[f64; HEIGHT],
    row: &[S::f64s; VECTORS],
    block: &mut [[S::f64s; VECTORS]; HEIGHT],
) {
    for (sums, entry) in block.iter_mut().zip(column) {
        let entry = simd.splat_f64s(*entry);
        for (sum, vector) in sums.iter_mut().zip(row) {
            *sum = simd.mul_add_f64s(entry, *vector, *sum);
        }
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
    use forge_adapters::blas::gemm::reference;
    use pulp::{Scalar, Scalar128b, Scalar256b};

    const SHAPES: [[usize; 3]; 11] = [
        [1, 1, 1],
        [2, 9, 19],
        [40, 5, 40],
        [140, 3, 140],
        [6, 8, 32],
        [5, 0, 7],
        [7, 3, 17],
        [13, 257, 9],
        [25, 513, 49],
        [3, 260, 259],
        [2595, 2, 133],
    ];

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
        let levels: [fn(Call<'_, '_>); _] = [
            |call| Arch::new().dispatch(call),
            |call| Arch::Scalar.dispatch(call),
            |Call(product, buffer)| product.run::<_, 4>(Scalar, buffer),
            |Call(product, buffer)| product.run::<_, 4>(Scalar128b, buffer),
            |Call(product, buffer)| product.run::<_, 2>(Scalar256b, buffer),
            #[cfg(target_arch = "x86_64")]
            |call| pulp::x86::V3::try_new().map_or(Arch::Scalar, Arch::V3).dispatch(call),
        ];
        // The same buffer serves every call, so that stale values in it would show.
        let mut buffer = Vec::new();
        for (mut state, [rows, inner, cols]) in (0..).zip(SHAPES) {
            let [a, b, start] = [rows * inner, inner * cols, rows * cols].map(|count| noise(count, &mut state));
            for variant in 0..8 {
                let operand = |values, rows, cols, is_column_major| Operand {
                    values,
                    rows,
                    cols,
                    stride: if is_column_major { rows } else { cols },
                    is_column_major,
                };
                let a = operand(&a[..], rows, inner, variant & 1 != 0);
                let b = operand(&b[..], inner, cols, variant & 2 != 0);
                let sign = if variant & 4 == 0 { 1.0 } else { -1.0 };
                let region =
                    if rows == cols { [Region::All, Region::Lower, Region::Upper][variant % 3] } else { Region::All };
                let signed = Vec::from_iter(a.values.iter().map(|entry| sign * entry));
                let mut expected = start.clone();
                reference(Operand { values: &signed, ..a }, b, &mut expected);
                for (level, multiply) in levels.iter().enumerate() {
                    let mut sums = start.clone();
                    multiply(Call(Product { a, b, sign, region, sums: &mut sums }, &mut buffer));
                    let is_wanted = |at: &usize| match region {
                        Region::All => true,
                        Region::Lower => at % cols <= at / cols,
                        Region::Upper => at % cols >= at / cols,
                    };
                    let wrong =
                        (0..sums.len()).filter(is_wanted).find(|at| sums[*at].to_bits() != expected[*at].to_bits());
                    assert_eq!(wrong, None, "level {level}, variant {variant}, {rows} × {inner} × {cols}");
                }
            }
        }
    }
}

//! Freivalds' check of a tile or of a whole product: `C·x` is compared with `A·(B·x)`, row by row.
//!
//! The check has two halves. [`OperandReaders::expect`] reads the operands and never the output, so an agent can run it. A [`Comparison`]
//! reads the output and never the operands, and always runs on the hub. `A·(B·x)` is a sum over the inner dimension, so
//! several agents can each compute a part of it.
//!
//! The tolerance of a row grows with its largest entry, so a column of huge entries would hide errors in all other
//! columns. A second, *balanced* pass therefore scales such columns down, by using smaller entries of `x` for them. Both
//! halves choose that vector from the magnitudes of the output's columns.

use super::gemm::{length, pieces};
use super::payload::{Product, Tile};
use super::probe::{CEILING, FLOOR, Probe, agree, columns, gamma, smallest};
use super::view::{MatrixView, Reader};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};

/// Maximum side of a [`Block`], which bounds the memory.
pub const SIDE_MAX: u64 = 1 << 15;
/// If the magnitudes of a product's columns differ by more than this factor, the product gets a balanced pass.
const IMBALANCE_MAX: f64 = 16.0;
/// The size of the pieces in which short rows of B are read. In `AᵀA` the same bytes are read again as A, and are then
/// still in the cache.
const PIECE_BYTES: u64 = 256 << 10;
const PIECE_TERMS_MIN: u64 = 64;

/// What the check of a product noticed about its values. It tells whether a full scan for NaN, overflow or rounding is
/// worthwhile.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Findings {
    /// Whether some row or column could not be checked, because it involves NaN, an infinity or a possible overflow.
    pub is_incomplete: bool,
    /// Whether a nonzero row of the output lies in or below the subnormal range.
    pub has_underflow: bool,
    /// Whether the output has any nonzero entry.
    pub is_nonzero: bool,
    /// An upper bound on the magnitude of the entries and of their partial sums.
    pub magnitude: f64,
}

/// A part of one matrix of the output, which is checked by itself.
#[derive(Clone, Debug)]
pub struct Block {
    pub matrix: u64,
    pub rows: Range<u64>,
    pub cols: Range<u64>,
}

impl Tile {
    /// Returns the number of [`Block`]s in which the tile is checked.
    pub fn block_count(&self) -> u64 {
        let [count, rows, cols] = self.shape();
        count * rows.div_ceil(SIDE_MAX) * cols.div_ceil(SIDE_MAX)
    }

    /// Returns one of those blocks, and the number of columns in all blocks before it.
    pub fn block(&self, index: u64) -> (Block, u64) {
        let [_, rows, cols] = self.shape();
        let down = rows.div_ceil(SIDE_MAX);
        let across = cols.div_ceil(SIDE_MAX);
        let cut = |whole: &Range<u64>, at: u64| {
            let start = whole.start + at * SIDE_MAX;
            start..whole.end.min(start + SIDE_MAX)
        };
        let band = index / across;
        let matrix = self.matrices.start + band / down;
        let block = Block { matrix, rows: cut(&self.rows, band % down), cols: cut(&self.cols, index % across) };
        (block, band * cols + index % across * SIDE_MAX)
    }
}

/// The right side of the equation for one block, or a part of its sum.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Expected {
    /// The columns that the first pass leaves out, because they are not finite in B and would spoil every row. Empty if
    /// there are none.
    skipped: Vec<bool>,
    /// For each pass, `A·(B·x)` and, if this part includes it, `C·x`.
    passes: Vec<(Probe, Option<Probe>)>,
}

impl Expected {
    /// Returns whether these values, which an agent has sent, have the shape that an honest agent gives them.
    pub fn fits(&self, block: &Block, magnitudes: &[f64], has_c: bool) -> bool {
        let rows = length(&block.rows);
        let fits = |(sum, added): &(Probe, Option<Probe>)| {
            sum.has_length(rows) && added.as_ref().map(|added| added.has_length(rows)) == has_c.then_some(true)
        };
        (self.skipped.is_empty() || self.skipped.len() == magnitudes.len())
            && self.passes.len() == 1 + usize::from(is_unbalanced(magnitudes))
            && self.passes.iter().all(fits)
    }

    /// Adds the part for later terms of the inner dimension.
    pub fn add(&mut self, other: &Expected) {
        for ((sum, _), (other, _)) in self.passes.iter_mut().zip(&other.passes) {
            sum.add_vector(other);
        }
    }
}

fn is_unbalanced(magnitudes: &[f64]) -> bool {
    let limit = IMBALANCE_MAX * smallest(magnitudes);
    magnitudes.iter().any(|magnitude| *magnitude > limit)
}

/// Returns the vector of the balanced pass and the columns that it skips, if there is such a pass. It skips columns with
/// a non-finite entry, which may be a legitimate overflow and cannot be scaled.
fn balanced_pass(x: &Probe, magnitudes: &[f64]) -> Option<(Probe, Vec<bool>)> {
    if !is_unbalanced(magnitudes) {
        return None;
    }
    let mut skipped: Vec<bool> = magnitudes.iter().map(|magnitude| !magnitude.is_finite()).collect();
    if !skipped.contains(&true) {
        skipped.clear();
    }
    Some((x.balanced(magnitudes), skipped))
}

/// Returns the random vector with which `output` is checked.
pub fn random_vector(output: MatrixView) -> Probe {
    Probe::random(&output.blob, output.shape()[2].min(SIDE_MAX))
}

/// Reads the operands of a product for [`OperandReaders::expect`].
pub struct OperandReaders {
    product: Product,
    a: Reader,
    b: Reader,
    c: Option<Reader>,
}

impl OperandReaders {
    pub fn new(product: &Product) -> OperandReaders {
        let c = product.c.map(MatrixView::reader);
        OperandReaders { product: *product, a: product.a.reader(), b: product.b.reader(), c }
    }

    /// Multiplies the operands by the random vector `x`, for some `terms` of the inner dimension. The part with the
    /// first term includes C.
    ///
    /// # Errors
    /// If an operand cannot be read.
    pub fn expect(
        &mut self,
        block: &Block,
        terms: &Range<u64>,
        (x, magnitudes): (&Probe, &[f64]),
        blobs: &dyn Blobs,
    ) -> Result<Expected, Fault> {
        let mut skipped = Vec::new();
        let (mut first_pass, is_finite) = self.pass(block, terms, (x, &skipped), blobs)?;
        if !is_finite {
            skipped.resize(magnitudes.len(), false);
            self.b.scan(block.matrix, [terms, &block.cols], blobs, &mut |run| {
                for (col, entry) in columns(run) {
                    skipped[col] |= !entry.is_finite();
                }
            })?;
            (first_pass, _) = self.pass(block, terms, (x, &skipped), blobs)?;
        }
        let mut passes = vec![first_pass];
        if let Some((x, skipped)) = balanced_pass(x, magnitudes) {
            passes.push(self.pass(block, terms, (&x, &skipped), blobs)?.0);
        }
        Ok(Expected { skipped, passes })
    }

    /// Returns `A·(B·x)` and `C·x`, and whether `B·x` is finite.
    fn pass(
        &mut self,
        Block { matrix, rows, cols }: &Block,
        terms: &Range<u64>,
        x: (&Probe, &[bool]),
        blobs: &dyn Blobs,
    ) -> Result<((Probe, Option<Probe>), bool), Fault> {
        let Product { a, b, .. } = self.product;
        let is_tall = a.is_column_major() && !b.is_column_major();
        let piece_terms = if is_tall { (PIECE_BYTES / b.line_bytes()).max(PIECE_TERMS_MIN) } else { SIDE_MAX };
        let mut is_finite = true;
        let mut sum = Probe::zero(rows, FLOOR);
        for piece in pieces(terms.clone(), piece_terms.min(SIDE_MAX)) {
            let mut right = Probe::zero(&piece, FLOOR);
            right.add(&mut self.b, (*matrix, [&piece, cols]), x, blobs)?;
            is_finite &= right.sizes.iter().all(|size| size.is_finite());
            sum.add(&mut self.a, (*matrix, [rows, &piece]), (&right, &[]), blobs)?;
        }
        sum.canonicalize();
        let Some(c) = self.c.as_mut().filter(|_| terms.start == 0) else { return Ok(((sum, None), is_finite)) };
        let mut added = Probe::zero(rows, FLOOR);
        added.add(c, (*matrix, [rows, cols]), x, blobs)?;
        added.canonicalize();
        Ok(((sum, Some(added)), is_finite))
    }
}

/// Reads an output, which holds the part `tile` of a product, and compares it with what the operands say.
pub struct Comparison<'a> {
    product: &'a Product,
    tile: &'a Tile,
    output: Reader,
    pub x: Probe,
    pub findings: Findings,
}

impl<'a> Comparison<'a> {
    pub fn new(product: &'a Product, tile: &'a Tile, output: MatrixView) -> Comparison<'a> {
        Comparison { product, tile, output: output.reader(), x: random_vector(output), findings: Findings::default() }
    }

    /// Returns the position of a block within the output.
    fn place_of(&self, block: &Block) -> (u64, [Range<u64>; 2]) {
        let within = |range: &Range<u64>, whole: &Range<u64>| range.start - whole.start..range.end - whole.start;
        let ranges = [within(&block.rows, &self.tile.rows), within(&block.cols, &self.tile.cols)];
        (block.matrix - self.tile.matrices.start, ranges)
    }

    /// Returns the sum of the absolute values in each column of a block, or infinity if one of them is not finite.
    ///
    /// # Errors
    /// If the output cannot be read.
    pub fn magnitudes(&mut self, block: &Block, blobs: &dyn Blobs) -> Result<Vec<f64>, Fault> {
        let (matrix, [rows, cols]) = self.place_of(block);
        let mut sums = vec![0.0; length(&cols) as usize];
        self.output.scan(matrix, [&rows, &cols], blobs, &mut |run| {
            if run.is_column {
                sums[run.col] += run.values.iter().map(|entry| entry.abs()).sum::<f64>();
            } else {
                for (sum, entry) in sums[run.col..].iter_mut().zip(run.values) {
                    *sum += entry.abs();
                }
            }
        })?;
        // `min` turns NaN into infinity.
        Ok(sums.into_iter().map(|sum: f64| sum.min(f64::INFINITY)).collect())
    }

    /// Compares a block with the right side of the equation. Calls `report_wrong` with each row that is wrong.
    ///
    /// # Errors
    /// If the output cannot be read.
    pub fn compare(
        &mut self,
        block: &Block,
        magnitudes: &[f64],
        expected: &Expected,
        blobs: &dyn Blobs,
        report_wrong: &mut dyn FnMut(u64),
    ) -> Result<(), Fault> {
        let Product { alpha, beta, inner, dtype, .. } = *self.product;
        let (matrix, [rows, cols]) = self.place_of(block);
        let balanced = balanced_pass(&self.x, magnitudes);
        let balanced = balanced.as_ref().map(|(x, skipped)| (x, skipped.as_slice()));
        let vectors = [(&self.x, expected.skipped.as_slice())].into_iter().chain(balanced);
        let findings = &mut self.findings;
        findings.is_incomplete |= !expected.skipped.is_empty();
        findings.is_nonzero |= !expected.skipped.is_empty();
        for (pass, (x, (sum, added))) in vectors.zip(&expected.passes).enumerate() {
            let mut found = Probe::zero(&rows, 0.0);
            found.add(&mut self.output, (matrix, [&rows, &cols]), x, blobs)?;
            for (at, row) in block.rows.clone().enumerate() {
                let (c, c_size) = added.as_ref().map_or((0.0, FLOOR), |added| (added.values[at], added.sizes[at]));
                let value = alpha * sum.values[at] + beta * c;
                let size = alpha.abs() * sum.sizes[at] + beta.abs() * c_size;
                let found_size = found.sizes[at];
                // A row whose sums come close to overflowing cannot be judged.
                let is_checked = sum.sizes[at] < CEILING && size < CEILING.min(dtype.max_finite() / 2.0);
                let rounding = gamma(inner, length(&cols)) * size;
                let output_rounding = dtype.epsilon() * (found_size + 4.0 * length(&cols) as f64 * dtype.min_normal());
                if is_checked && !agree(value, found.values[at], rounding + output_rounding) {
                    report_wrong(row);
                }
                // The balanced pass rescales the columns, so its magnitudes must not enter the findings.
                if pass > 0 {
                    continue;
                }
                let is_tiny = found_size < dtype.min_normal();
                findings.has_underflow |= is_tiny && (found_size > 0.0 || value.abs() > rounding);
                findings.is_nonzero |= found_size != 0.0;
                findings.magnitude = findings.magnitude.max(sum.sizes[at].max(size));
                findings.is_incomplete |= !is_checked;
            }
        }
        Ok(())
    }
}

/// Runs both halves of the check, that `output` equals the part `tile` of `product`. For each row that is wrong, calls
/// `report_wrong` with the index of its matrix in the batch and the index of the row.
///
/// # Errors
/// If a blob cannot be read.
pub fn check(
    product: &Product,
    tile: &Tile,
    output: MatrixView,
    blobs: &dyn Blobs,
    report_wrong: &mut dyn FnMut(u64, u64),
) -> Result<Findings, Fault> {
    let mut operands = OperandReaders::new(product);
    let mut comparison = Comparison::new(product, tile, output);
    for index in 0..tile.block_count() {
        let (block, _) = tile.block(index);
        let magnitudes = comparison.magnitudes(&block, blobs)?;
        let expected = operands.expect(&block, &(0..product.inner), (&comparison.x, &magnitudes), blobs)?;
        comparison.compare(&block, &magnitudes, &expected, blobs, &mut |row| report_wrong(block.matrix, row))?;
    }
    Ok(comparison.findings)
}

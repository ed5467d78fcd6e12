//! The final check of a product or a Cholesky factor.
//!
//! A full check of a tile reads its rows of A and its columns of B, so checking every tile of a large product would
//! take a pass over the operands for each row and column of tiles. Instead, the assembled output is checked once. If the
//! fleet has independent agents, they read the operands in a stage of their own, and the hub only compares.

use super::checks::{self, Check, Part, Values, block_of};
use super::cholesky::{Tiles, Tiling};
use super::freivalds::{self, Comparison, Expected, Findings, SIDE_MAX};
use super::gemm::pieces;
use super::payload::Product;
use super::scans::Scans;
use super::view::MatrixView;
use crate::npy::{Dtype, bytes_of};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, ShardCosts};
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// The most rows and columns that the blocks of one shard have together, which bounds the size of its result.
const SHARD_LINES_MAX: u64 = 1 << 16;
/// The inner dimension is split only into parts of at least this many terms, and this many nanoseconds.
const PART_TERMS_MIN: u64 = 2048;
const PART_NS_MIN: u64 = 20_000_000;
const TERM_PARTS_MAX: u64 = 64;
/// The number of rows that a shard checks for symmetry.
const SYMMETRY_ROWS: u64 = 2048;

/// The rows of an output that have failed the check, each with the index of its matrix. Only the last ones are kept,
/// because a symmetric output mirrors each error into an earlier row.
#[derive(Default)]
pub struct WrongRows(pub BTreeSet<(u64, u64)>);

impl WrongRows {
    /// A few rows are enough, because once one tile is proven wrong, all tiles from the same agent are recomputed.
    const KEPT_MAX: usize = 16;

    /// Adds a row, which stands for the band of `height` rows that it is in.
    fn add(&mut self, matrix: u64, row: u64, height: u64) {
        self.0.insert((matrix, row - row % height));
        if self.0.len() > WrongRows::KEPT_MAX {
            self.0.pop_first();
        }
    }
}

/// Checks a whole product on the hub. `height` is that of its tiles.
///
/// # Errors
/// If a blob cannot be read.
pub fn check_on_hub(
    product: &Product,
    output: MatrixView,
    height: u64,
    blobs: &dyn Blobs,
) -> Result<(Findings, WrongRows), Fault> {
    let mut wrong = WrongRows::default();
    let findings =
        freivalds::check(product, &product.whole(), output, blobs, &mut |matrix, row| wrong.add(matrix, row, height))?;
    Ok((findings, wrong))
}

/// The subject of a stage that checks the output.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Subject {
    Product(ProductCheck),
    /// A factor, with one shard for each column of tiles.
    Factor(Tiling, Tiles),
}

/// The check of a product, whose shards each take some blocks of the output and a part of the inner dimension.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ProductCheck {
    pub product: Product,
    pub output: MatrixView,
    magnitudes: Digest,
    shard_blocks: u64,
    part_terms: u64,
}

impl ProductCheck {
    fn part_count(&self) -> u64 {
        self.product.inner.div_ceil(self.part_terms).max(1)
    }

    fn shard_count(&self) -> u64 {
        self.product.whole().block_count().div_ceil(self.shard_blocks) * self.part_count()
    }

    /// Returns the blocks and the terms of a shard.
    fn ranges(&self, shard: u64) -> [Range<u64>; 2] {
        let cut = |index: u64, step: u64, end: u64| index * step..end.min((index + 1) * step);
        let blocks = cut(shard / self.part_count(), self.shard_blocks, self.product.whole().block_count());
        [blocks, cut(shard % self.part_count(), self.part_terms, self.product.inner)]
    }
}

/// Returns the cost of multiplying a product's operands by the random vector.
pub fn product_ns(product: &Product) -> u64 {
    let [count, rows, cols] = product.shape().map(u128::from);
    let times_read = |side: u128| side.div_ceil(SIDE_MAX.into());
    let terms = count * u128::from(product.inner);
    checks::cost_ns(product.a, terms * rows * times_read(cols))
        .saturating_add(checks::cost_ns(product.b, terms * cols * times_read(rows)))
        .saturating_add(product.c.map_or(0, |c| checks::cost_ns(c, count * rows * cols)))
}

/// Returns the cost of checking a factor and the symmetry of its operand. It is that of reading the operand three times.
pub fn factor_ns(tiling: &Tiling) -> u64 {
    checks::cost_ns(tiling.a, 3 * u128::from(tiling.order).pow(2))
}

/// The plan of the stage in which agents check an output.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CheckStage {
    pub subject: Subject,
    /// Further shards, which scan the operands for what the job has to warn of.
    pub scans: Vec<Part>,
}

impl CheckStage {
    /// Plans the check of a product. `operands` are the matrices that it has read.
    ///
    /// # Errors
    /// If the output cannot be read, or the magnitudes of its columns cannot be stored.
    pub fn of_product(
        product: &Product,
        operands: &[MatrixView],
        output: MatrixView,
        cpus: u32,
        blobs: &dyn Blobs,
    ) -> Result<CheckStage, Fault> {
        let whole = product.whole();
        let mut comparison = Comparison::new(product, &whole, output);
        let mut is_finite = true;
        let mut is_zero = true;
        let mut of_blocks = (0..whole.block_count()).map(|index| {
            let magnitudes = comparison.magnitudes(&whole.block(index).0, blobs)?;
            is_finite &= magnitudes.iter().all(|magnitude| magnitude.is_finite());
            is_zero &= magnitudes.iter().all(|magnitude| *magnitude == 0.0);
            Ok(bytes_of(&magnitudes))
        });
        let (magnitudes, _) = blobs.put(&mut of_blocks)?;

        let [_, rows, cols] = product.shape().map(|side| side.min(SIDE_MAX));
        let shard_blocks = (SHARD_LINES_MAX / (rows + cols)).max(1);
        let group_count = whole.block_count().div_ceil(shard_blocks);
        // A column that is not finite in B has to be left out of every part, so such a product is not split by terms.
        let shard_count = u64::from(cpus).min(TERM_PARTS_MAX).min(product_ns(product) / PART_NS_MIN);
        let part_count = if is_finite { (shard_count / group_count).max(1) } else { 1 };
        let part_terms = product.inner.div_ceil(part_count).max(PART_TERMS_MIN);

        // These are the cases in which `caveats` asks for the statistics of the operands.
        let are_integers = operands.iter().all(|view| Dtype::of(view.number).is_none());
        let scanned = if !is_finite || is_zero || are_integers { operands } else { &[] };
        let scans = scanned.iter().copied().map(Part::Statistics).chain(operands.iter().flat_map(symmetry_scans));
        let check = ProductCheck { product: *product, output, magnitudes, shard_blocks, part_terms };
        Ok(CheckStage { subject: Subject::Product(check), scans: scans.collect() })
    }

    /// Plans the check of a factor.
    pub fn of_factor(tiling: Tiling, tiles: Tiles) -> CheckStage {
        CheckStage { scans: symmetry_scans(&tiling.a), subject: Subject::Factor(tiling, tiles) }
    }

    fn subject_shard_count(&self) -> u64 {
        match &self.subject {
            Subject::Product(check) => check.shard_count(),
            Subject::Factor(tiling, _) => tiling.across(),
        }
    }

    /// Returns the number of shards.
    pub fn shard_count(&self) -> u64 {
        self.subject_shard_count() + self.scans.len() as u64
    }

    /// Returns the description of the work that an agent gets for shard `index`.
    pub fn work(&self, index: u64) -> Check {
        let part = match (&self.subject, index.checked_sub(self.subject_shard_count())) {
            (_, Some(scan)) => self.scans[scan as usize].clone(),
            (Subject::Product(check @ ProductCheck { product, output, magnitudes, .. }), None) => {
                let [blocks, terms] = check.ranges(index);
                Part::Product { product: *product, output: *output, magnitudes: *magnitudes, blocks, terms }
            }
            (Subject::Factor(tiling, tiles), None) => {
                Part::Factor { tiling: *tiling, tiles: tiles.clone(), col: index }
            }
        };
        Check { index, part }
    }

    /// Returns an upper bound on the memory of any shard.
    pub fn memory_bytes(&self) -> u64 {
        let shards = [0].into_iter().chain(self.subject_shard_count()..self.shard_count());
        shards.map(|index| self.work(index).memory_bytes()).max().unwrap_or(0)
    }

    /// Returns the cost of each shard. They share the price of the whole check evenly.
    pub fn costs(&self) -> ShardCosts {
        let total_ns = match &self.subject {
            Subject::Product(check) => product_ns(&check.product),
            Subject::Factor(tiling, _) => factor_ns(tiling),
        };
        ShardCosts::even(self.shard_count(), 1, total_ns / self.shard_count())
    }

    fn values(&self, index: u64, results: &[Digest], blobs: &dyn Blobs) -> Result<Values, Fault> {
        Ok(self.work(index).read(&results[index as usize], blobs)?.expect("stored results passed their checks"))
    }

    /// Returns what the stage's `results` say about the operands. `readable` has the operands if they were uploaded.
    ///
    /// # Errors
    /// If a result cannot be read.
    pub fn scans<'a>(
        &self,
        results: &[Digest],
        readable: Option<&'a dyn Blobs>,
        blobs: &dyn Blobs,
    ) -> Result<Scans<'a>, Fault> {
        let mut statistics = Vec::new();
        let mut asymmetries = Vec::new();
        for (index, part) in (self.subject_shard_count()..).zip(&self.scans) {
            match (part, self.values(index, results, blobs)?) {
                (Part::Statistics(view), Values::Statistics(found)) => statistics.push((*view, found)),
                (_, Values::Symmetry(found)) => asymmetries.push(found),
                _ => unreachable!("the values fit their check"),
            }
        }
        Ok(Scans { statistics, asymmetries: Some(asymmetries), readable })
    }

    /// Compares a product's output with the stage's `results`. `height` is that of the product's tiles.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn compare_product(
        &self,
        check: &ProductCheck,
        results: &[Digest],
        height: u64,
        blobs: &dyn Blobs,
    ) -> Result<(Findings, WrongRows), Fault> {
        let whole = check.product.whole();
        let mut comparison = Comparison::new(&check.product, &whole, check.output);
        let mut wrong = WrongRows::default();
        let part = |shard: u64| -> Result<Vec<Expected>, Fault> {
            let Values::Product(part) = self.values(shard, results, blobs)? else { unreachable!("a product's values") };
            Ok(part)
        };
        for shards in pieces(0..check.shard_count(), check.part_count()) {
            let mut sums = part(shards.start)?;
            for shard in shards.start + 1..shards.end {
                sums.iter_mut().zip(&part(shard)?).for_each(|(sum, part)| sum.add(part));
            }
            let [blocks, _] = check.ranges(shards.start);
            for (index, expected) in blocks.zip(&sums) {
                let (block, magnitudes) = block_of(&check.product, index, &check.magnitudes, blobs)?;
                comparison
                    .compare(&block, &magnitudes, expected, blobs, &mut |row| wrong.add(block.matrix, row, height))?;
            }
        }
        Ok((comparison.findings, wrong))
    }

    /// Returns the shards whose tiles of a factor do not agree with the stage's `results`.
    ///
    /// # Errors
    /// If a result cannot be read.
    pub fn wrong_factor_shards(
        &self,
        (tiling, tiles): (&Tiling, &Tiles),
        results: &[Digest],
        blobs: &dyn Blobs,
    ) -> Result<BTreeSet<u64>, Fault> {
        let mut shards = BTreeSet::new();
        for col in 0..tiling.across() {
            let Values::Factor(column) = self.values(col, results, blobs)? else { unreachable!("a factor's values") };
            for (row, measured) in (col..).zip(column) {
                if measured.failed_checks(&tiling.tile(row, col, |row, col| tiles.get(row, col))) != 0 {
                    shards.insert(tiles.shard_of(row, col));
                }
            }
        }
        Ok(shards)
    }
}

/// Returns the shards that compare the triangles of an operand, if only its lower one is read.
fn symmetry_scans(view: &MatrixView) -> Vec<Part> {
    let Some(view) = view.both_triangles() else { return Vec::new() };
    pieces(0..view.shape()[1], SYMMETRY_ROWS).map(|rows| Part::Symmetry(view, rows)).collect()
}

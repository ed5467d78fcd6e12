//! The shards of the check stage, in which agents do the parts of the final check that read whole operands.
//!
//! Such a shard returns numbers, never a verdict, and [the hub compares them](super::output) with the output. A checker
//! that had computed a wrong tile could make its numbers match, so every result of this stage is *decisive*: it has to
//! come from an anchor, or be confirmed by another provider.

use super::cholesky::{Tiles, Tiling};
use super::factor_check::{ColumnCheck, Measurement};
use super::freivalds::{Block, Expected, OperandReaders, SIDE_MAX, random_vector};
use super::gemm::length;
use super::payload::Product;
use super::scans::{Asymmetry, EntryStatistics};
use super::view::MatrixView;
use crate::npy::doubles;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::encoding::{decode, encode};
use serde::{Deserialize, Serialize};

/// Picoseconds to read a byte of a matrix and use it in a check.
const BYTE_PS: u64 = 400;
/// An upper bound on the encoding of a small value, such as the fixed part of a measurement.
const SMALL_BYTES: u64 = 256;

/// The work of one shard of the check stage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Check {
    /// Index of the shard in its stage.
    pub index: u64,
    pub part: Part,
}

/// A part of the final check.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Part {
    /// `A·(B·x)` for some blocks of the output and some terms. The shard cannot read the `output`, whose digest only
    /// seeds x. The blob `magnitudes` has those of each block's columns, as doubles.
    Product {
        product: Product,
        output: MatrixView,
        magnitudes: Digest,
        blocks: Range<u64>,
        terms: Range<u64>,
    },
    /// Both sides of `A = L·Lᵀ` for each tile in a column.
    Factor {
        tiling: Tiling,
        tiles: Tiles,
        col: u64,
    },
    Statistics(MatrixView),
    /// The first asymmetry in some rows of a matrix.
    Symmetry(MatrixView, Range<u64>),
}

/// The numbers that a shard returns for each kind of [`Part`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Values {
    Product(Vec<Expected>),
    Factor(Vec<Measurement>),
    Statistics(EntryStatistics),
    Symmetry(Option<Asymmetry>),
}

/// Returns a block of a product's output, and the magnitudes of its columns from the blob `magnitudes`.
///
/// # Errors
/// If the blob cannot be read.
pub fn block_of(
    product: &Product,
    index: u64,
    magnitudes: &Digest,
    blobs: &dyn Blobs,
) -> Result<(Block, Vec<f64>), Fault> {
    let (block, earlier_cols) = product.whole().block(index);
    let magnitudes = doubles(blobs, magnitudes, earlier_cols, length(&block.cols))?;
    Ok((block, magnitudes))
}

impl Check {
    /// Returns the blobs that the shard reads.
    pub fn blobs(&self) -> Vec<Digest> {
        match &self.part {
            Part::Product { product, magnitudes, .. } => [product.blobs(), vec![*magnitudes]].concat(),
            Part::Factor { tiling, tiles, col } => tiles.read_for(*col).chain([tiling.a.blob]).collect(),
            Part::Statistics(view) | Part::Symmetry(view, _) => vec![view.blob],
        }
    }

    /// Returns an upper bound on the size of the encoded [`Values`].
    pub fn result_bytes_max(&self) -> u64 {
        SMALL_BYTES
            + match &self.part {
                Part::Product { product, blocks, .. } => {
                    let [_, rows, cols] = product.shape().map(|side| side.min(SIDE_MAX));
                    // Each of two passes has two vectors of values and sizes.
                    length(blocks) * (64 + 8 * 8 * rows + cols)
                }
                Part::Factor { tiling, .. } => 4 * 8 * tiling.order + SMALL_BYTES * tiling.across(),
                Part::Statistics(_) | Part::Symmetry(..) => 0,
            }
    }

    /// Returns an upper bound on the memory of the shard.
    pub fn memory_bytes(&self) -> u64 {
        match &self.part {
            Part::Symmetry(_, rows) => 2 * 8 * length(rows).pow(2),
            _ => 8 * self.result_bytes_max(),
        }
    }

    /// Computes the shard's values.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn run(&self, blobs: &dyn Blobs) -> Result<Values, Fault> {
        Ok(match &self.part {
            Part::Product { product, output, magnitudes, blocks, terms } => {
                let x = random_vector(*output);
                let mut operands = OperandReaders::new(product);
                let expect = |index| {
                    let (block, magnitudes) = block_of(product, index, magnitudes, blobs)?;
                    operands.expect(&block, terms, (&x, &magnitudes), blobs)
                };
                Values::Product(blocks.clone().map(expect).collect::<Result<_, _>>()?)
            }
            Part::Factor { tiling, tiles, col } => {
                let work = |row| tiling.tile(row, *col, |row, col| tiles.get(row, col));
                let check = ColumnCheck::new(&work(*col), tiles.get(*col, *col), &Digest::of(&encode(tiles)), blobs)?;
                let measure = |row| check.measure(&work(row), tiles.get(row, *col), blobs);
                Values::Factor((*col..tiling.across()).map(measure).collect::<Result<_, _>>()?)
            }
            Part::Statistics(view) => Values::Statistics(EntryStatistics::of(*view, blobs)?),
            Part::Symmetry(view, rows) => Values::Symmetry(Asymmetry::find(*view, rows, blobs)?),
        })
    }

    /// Reads the values that a shard has stored in `blob`, or returns `None` if they do not fit this check.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn read(&self, blob: &Digest, blobs: &dyn Blobs) -> Result<Option<Values>, Fault> {
        let bytes_max = self.result_bytes_max();
        if blobs.bytes(blob)? > bytes_max {
            return Ok(None);
        }
        if bytes_max > 1 << 18 {
            blobs.reserve(16 * bytes_max, super::assemble::OUTPUT)?;
        }
        let Some(values) = decode::<Values>(&blobs.whole(blob, bytes_max)?) else { return Ok(None) };
        let fits = match (&self.part, &values) {
            (Part::Product { product, magnitudes, blocks, terms, .. }, Values::Product(all)) => {
                let mut fits = all.len() as u64 == length(blocks);
                for (index, expected) in blocks.clone().zip(all) {
                    let (block, magnitudes) = block_of(product, index, magnitudes, blobs)?;
                    fits &= expected.fits(&block, &magnitudes, product.c.is_some() && terms.start == 0);
                }
                fits
            }
            (Part::Factor { tiling, col, .. }, Values::Factor(all)) => {
                let fits = |(row, measured): (u64, &Measurement)| measured.fits(length(&tiling.range(row)));
                all.len() as u64 == tiling.across() - col && (*col..).zip(all).all(fits)
            }
            (Part::Statistics(_), Values::Statistics(_)) | (Part::Symmetry(..), Values::Symmetry(_)) => true,
            _ => false,
        };
        Ok(fits.then_some(values))
    }
}

/// Returns the cost of reading and checking this many entries of a matrix.
pub fn cost_ns(view: MatrixView, entries: u128) -> u64 {
    super::cost::nanoseconds(entries * u128::from(view.number.bytes() * BYTE_PS))
}

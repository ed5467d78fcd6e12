//! Checks a computed tile against its input blobs.

use super::freivalds::{self, Equation};
use super::grid::length;
use super::memory::{self, BLOCK_SIDE_MAX, pieces};
use super::payload::{ProductTile, TileResult};
use super::real::{Real, numbers};
use super::recompute::EntriesToRecompute;
use crate::check_rng::CheckRng;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

/// The result is malformed, or its index or shape does not match the plan.
pub const CHECK_FORM: u32 = 1 << 0;
/// The blob's size differs from the size reported in the result.
pub const CHECK_LENGTH: u32 = 1 << 1;
/// A residual exceeds the worst-case rounding error.
pub const CHECK_RESIDUAL: u32 = 1 << 2;
/// A recomputed entry is not bit-identical.
pub const CHECK_BITS: u32 = 1 << 3;
/// A factor has a nonzero entry above the diagonal, or a diagonal entry that is not positive and finite.
pub const CHECK_TRIANGLE: u32 = 1 << 4;

/// Number of entries that are encoded at a time to compare them with their stored form.
const COMPARED_ENTRIES: usize = 4096;

/// Reads a tile. Returns `None` if it has the wrong size or contains a non-canonical NaN.
///
/// # Errors
/// If the blob cannot be read.
pub fn tile<T: Real>(result: &TileResult, blobs: &dyn Blobs) -> Result<Option<Vec<T>>, Fault> {
    if blobs.bytes(&result.blob)? != result.bytes {
        return Ok(None);
    }
    let mut raw = vec![0; result.bytes as usize];
    blobs.read(&result.blob, 0, &mut raw)?;
    let tile: Vec<T> = numbers(&raw);
    let mut chunks = tile.chunks(COMPARED_ENTRIES).zip(raw.chunks(COMPARED_ENTRIES * T::BYTES));
    let is_canonical = chunks.all(|(entries, raw)| super::real::bytes(entries) == raw);
    Ok(is_canonical.then_some(tile))
}

/// Checks a product tile and returns a bit mask of the failed checks.
///
/// # Errors
/// If a blob cannot be read, which does not imply that the result is wrong.
pub fn product<T: Real>(work: &ProductTile, result: &TileResult, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let (rows, cols) = (length(&work.rows), length(&work.cols));
    let bytes = memory::product_check_bytes(length(&work.products), rows, cols, work.inner, work.c.is_some());
    blobs.reserve(bytes, memory::TILE)?;
    let Some(all) = tile::<T>(result, blobs)? else { return Ok(CHECK_LENGTH) };
    let mut bits = 0;
    let mut block = work.clone();
    for (product, tile) in work.products.clone().zip(all.chunks_exact((rows * cols) as usize)) {
        let mut rng = CheckRng::new(&result.blob, work.tile, product);
        for down in pieces(0..rows, BLOCK_SIDE_MAX) {
            for across in pieces(0..cols, BLOCK_SIDE_MAX) {
                blobs.ensure_wanted()?;
                let mut entries = Vec::with_capacity((length(&down) * length(&across)) as usize);
                for start in down.clone().map(|row| row * cols) {
                    entries.extend_from_slice(&tile[(start + across.start) as usize..(start + across.end) as usize]);
                }
                block.rows = work.rows.start + down.start..work.rows.start + down.end;
                block.cols = work.cols.start + across.start..work.cols.start + across.end;
                bits |= check_block(&block, product, &entries, &mut rng, blobs)?;
            }
        }
    }
    Ok(bits)
}

/// Checks the entries at `work`'s rows and columns of one product.
fn check_block<T: Real>(
    work: &ProductTile,
    product: u64,
    entries: &[T],
    rng: &mut CheckRng,
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    let (rows, cols) = (length(&work.rows) as usize, length(&work.cols) as usize);
    let scaling = work.scaling::<T>();
    let inner = if scaling.uses_product() { work.inner } else { 0 };
    let read = |blob: &Digest, first: u64, buffer: &mut [u8]| blobs.read(blob, first, buffer);
    let c: Vec<T> = work.c_entries(product, &mut { read })?;
    if inner == 0 {
        // With nothing to sum, recomputing every entry is the cheapest check.
        let agrees = entries.iter().zip(&c).all(|(entry, c)| entry.same_bits(scaling.finish(T::ZERO, *c)));
        return Ok(if agrees { 0 } else { CHECK_BITS });
    }
    let left = |inner: Range<u64>| work.a.block(product, work.rows.clone(), inner, &mut { read });
    let right = |inner: Range<u64>| work.b.block(product, inner, work.cols.clone(), &mut { read });
    let mut equation = Equation {
        rows,
        cols,
        inner,
        left: &mut { left },
        right: &mut { right },
        alpha: scaling.alpha.to_f64(),
        beta: scaling.beta.to_f64(),
        c: &c,
        target: entries,
        underflow_factor: scaling.alpha.to_f64().abs().max(1.0),
    };
    let found = freivalds::run(&mut equation, rng)?;
    if found.wrong {
        return Ok(CHECK_RESIDUAL);
    }
    let chosen = EntriesToRecompute::new(&found, entries, cols, inner, rng);
    let finish = |row: usize, col: usize, sum: T| scaling.finish(sum, c[row * cols + col]);
    let agrees = chosen.matches(entries, cols, inner, &mut { left }, &mut { right }, &|_, _| T::ZERO, &finish)?;
    Ok(if agrees { 0 } else { CHECK_BITS })
}

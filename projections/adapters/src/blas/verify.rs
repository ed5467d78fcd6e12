//! Checks a computed tile against its input blobs.

use super::freivalds::{self, Equation};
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
    Ok((super::real::bytes(&tile) == raw).then_some(tile))
}

/// Checks a product tile and returns a bit mask of the failed checks.
///
/// # Errors
/// If a blob cannot be read, which does not imply that the result is wrong.
pub fn product<T: Real>(work: &ProductTile, result: &TileResult, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let Some(all) = tile::<T>(result, blobs)? else { return Ok(CHECK_LENGTH) };
    let (rows, cols) = (work.rows.end - work.rows.start, (work.cols.end - work.cols.start) as usize);
    let scaling = work.scaling::<T>();
    let inner = if scaling.uses_product() { work.inner } else { 0 };
    let mut bits = 0;
    for (product, tile) in work.products.clone().zip(all.chunks_exact(rows as usize * cols)) {
        let read = |blob: &Digest, first: u64, buffer: &mut [u8]| blobs.read(blob, first, buffer);
        let c: Vec<T> = work.c_entries(product, &mut { read })?;
        let left = |inner: Range<u64>| work.a.block(product, work.rows.clone(), inner, &mut { read });
        let right = |inner: Range<u64>| work.b.block(product, inner, work.cols.clone(), &mut { read });
        let mut rng = CheckRng::new(&result.blob, work.tile, product);
        let mut equation = Equation {
            rows: rows as usize,
            cols,
            inner,
            left: &mut { left },
            right: &mut { right },
            alpha: scaling.alpha.to_f64(),
            beta: scaling.beta.to_f64(),
            c: &c,
            target: tile,
            underflow_factor: scaling.alpha.to_f64().abs().max(1.0),
        };
        let found = freivalds::run(&mut equation, &mut rng)?;
        if found.wrong {
            bits |= CHECK_RESIDUAL;
            continue;
        }
        let chosen = EntriesToRecompute::new(&found, tile, cols, inner, &mut rng);
        let finish = |row: usize, col: usize, sum: T| scaling.finish(sum, c[row * cols + col]);
        if !chosen.matches(tile, cols, inner, &mut { left }, &mut { right }, &|_, _| T::ZERO, &finish)? {
            bits |= CHECK_BITS;
        }
    }
    Ok(bits)
}

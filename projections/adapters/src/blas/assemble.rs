//! Streams tiles into one output array.

use super::grid::{Grid, length};
use super::payload::TileResult;
use crate::npy::{Dtype, Header};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

/// Rows held in memory at a time. Units: bytes.
const HELD_BYTES: u64 = 8 << 20;

/// Tiles side by side.
pub struct Band {
    pub height: u64,
    /// The blob and the columns of each tile.
    pub tiles: Vec<(Digest, Range<u64>)>,
}

/// Stores bands below each other as `numpy.save` would write them. `complete` gets some rows and the index of the first.
///
/// # Errors
/// A blob cannot be read or stored.
pub fn store(
    dtype: Dtype,
    shape: &[u64],
    cols: u64,
    bands: impl Iterator<Item = Band>,
    complete: impl Fn(u64, &mut [u8]) -> Result<(), Fault>,
    blobs: &dyn Blobs,
) -> Result<(Digest, u64), Fault> {
    let (entry, line) = (dtype.bytes(), (cols * dtype.bytes()) as usize);
    let held = (HELD_BYTES / line as u64).max(1);
    let mut above = 0;
    let complete = &complete;
    let rows = bands.flat_map(|Band { height, tiles }| {
        let top = above;
        above += height;
        (0..height).step_by(held as usize).map(move |from| {
            let count = held.min(height - from) as usize;
            let mut out = vec![0; count * line];
            for (blob, cols) in &tiles {
                let width = (length(cols) * entry) as usize;
                let mut rows = vec![0; count * width];
                blobs.read(blob, from * width as u64, &mut rows)?;
                let start = (cols.start * entry) as usize;
                for (line, row) in out.chunks_exact_mut(line).zip(rows.chunks_exact(width)) {
                    line[start..start + width].copy_from_slice(row);
                }
            }
            complete(top + from, &mut out)?;
            Ok(out)
        })
    });
    Header::c_order(dtype, shape).store(rows, blobs)
}

/// Stores a product.
///
/// Shape: `parts` in the order of the tiles.
///
/// # Errors
/// See [`store`].
pub fn product(grid: &Grid, parts: &[TileResult], shape: &[u64], blobs: &dyn Blobs) -> Result<(Digest, u64), Fault> {
    let bands = grid.tile_bands().map(|(first, across)| {
        let tile = grid.tile(first);
        let tiles = (first..first + across).map(|index| (parts[index as usize].blob, grid.tile(index).cols));
        Band { height: length(&tile.products) * length(&tile.rows), tiles: tiles.collect() }
    });
    let complete =
        |from: u64, rows: &mut [u8]| if grid.lower_only { mirror(grid, parts, from, rows, blobs) } else { Ok(()) };
    store(grid.dtype, shape, grid.cols, bands, complete, blobs)
}

/// Fills the entries above the diagonal in the rows from `from` on with their mirror images.
fn mirror(grid: &Grid, parts: &[TileResult], from: u64, out: &mut [u8], blobs: &dyn Blobs) -> Result<(), Fault> {
    let entry = grid.dtype.bytes() as usize;
    let line = grid.cols as usize * entry;
    let to = from + (out.len() / line) as u64;
    for below in from + 1..grid.rows {
        // Entries (below, from..to) left of the diagonal, tile by tile.
        let mut at = from;
        let end = to.min(below);
        while at < end {
            let index = grid.lower_tile(below, at);
            let tile = grid.tile(index);
            let stop = tile.cols.end.min(end);
            let width = tile.cols.end - tile.cols.start;
            let mut row = vec![0; (stop - at) as usize * entry];
            let place = (below - tile.rows.start) * width + (at - tile.cols.start);
            blobs.read(&parts[index as usize].blob, place * entry as u64, &mut row)?;
            for (above, bytes) in (at..stop).zip(row.chunks_exact(entry)) {
                let place = (above - from) as usize * line + below as usize * entry;
                out[place..place + entry].copy_from_slice(bytes);
            }
            at = stop;
        }
    }
    Ok(())
}

//! Streams computed tiles into a single output array.

use super::grid::{Grid, length};
use super::memory::{TILE, pieces};
use super::payload::TileResult;
use crate::npy::{Dtype, Header};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

/// Buffer size for output rows.
const BUFFER_BYTES: u64 = 8 << 20;

/// A row of tiles.
pub struct Band {
    pub height: u64,
    /// Each tile's blob and column range.
    pub tiles: Vec<(Digest, Range<u64>)>,
}

/// Stacks `bands` vertically and stores them as a `.npy` blob, returning its digest and size.
///
/// `complete` post-processes each chunk of rows, given the index of its first row. Rows that exceed the buffer are
/// copied piece by piece instead, which the limits on tiles rule out for a square output.
///
/// # Errors
/// If a blob cannot be read or stored.
pub fn store(
    dtype: Dtype,
    shape: &[u64],
    cols: u64,
    bands: impl Iterator<Item = Band>,
    complete: impl Fn(u64, &mut [u8]) -> Result<(), Fault>,
    blobs: &dyn Blobs,
) -> Result<(Digest, u64), Fault> {
    let (entry, line) = (dtype.bytes(), (cols * dtype.bytes()) as usize);
    let bytes = shape.iter().product::<u64>() * entry;
    blobs.reserve(2 * bytes.min(BUFFER_BYTES), TILE)?;
    if line as u64 > BUFFER_BYTES {
        return Header::c_order(dtype, shape).store(wide_rows(entry, bands, blobs), blobs);
    }
    let held = BUFFER_BYTES / line as u64;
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

/// Reads the rows of `bands` in pieces of at most one buffer. `entry` is the size of an entry.
fn wide_rows(
    entry: u64,
    bands: impl Iterator<Item = Band>,
    blobs: &dyn Blobs,
) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
    let rows = bands.flat_map(|Band { height, tiles }| (0..height).map(move |row| (row, tiles.clone())));
    let ranges = rows.flat_map(move |(row, tiles)| {
        tiles.into_iter().flat_map(move |(blob, cols)| {
            let width = length(&cols) * entry;
            pieces(row * width..(row + 1) * width, BUFFER_BYTES).map(move |range| (blob, range))
        })
    });
    ranges.map(move |(blob, range)| {
        let mut piece = vec![0; length(&range) as usize];
        blobs.read(&blob, range.start, &mut piece)?;
        Ok(piece)
    })
}

/// Stores a matrix product. `parts` must be in tile order.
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

/// Fills the upper triangle of the rows starting at `from` by mirroring the lower triangle.
fn mirror(grid: &Grid, parts: &[TileResult], from: u64, out: &mut [u8], blobs: &dyn Blobs) -> Result<(), Fault> {
    let entry = grid.dtype.bytes() as usize;
    let line = grid.cols as usize * entry;
    let to = from + (out.len() / line) as u64;
    for below in from + 1..grid.rows {
        // Copy entries (below, from..to) of the strict lower triangle, one tile at a time.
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

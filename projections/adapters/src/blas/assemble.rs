//! Streams computed tiles into a single output array.

use super::gemm::{length, pieces};
use super::grid::Grid;
use super::payload::TileResult;
use crate::npy::{Dtype, Header};
use crate::shard_results::ShardResults;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, FinishedStage, MemoryCause};
use forge_event::Digest;
use forge_spec::encoding::decode;

/// Buffer size for output rows.
const BUFFER_BYTES: u64 = 8 << 20;
/// Buffer size for the rows of a symmetric output. More buffered rows allow longer reads when the lower triangle is
/// mirrored.
const SYMMETRIC_BUFFER_BYTES: u64 = 64 << 20;
/// Estimated memory for keeping track of one tile while the output is assembled.
const TILE_BYTES: u64 = 256;
pub const OUTPUT: MemoryCause = MemoryCause { pointer: "/spec/A", fix: "split the matrices across several jobs" };

/// How to fill the part of a matrix to the right of its computed tiles, if only the lower triangle was computed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpperTriangle {
    /// The matrix is symmetric, so the entries are copied from the lower triangle.
    Mirrored,
    Zero,
}

/// A row of tiles.
pub struct Band {
    pub height: u64,
    /// Each tile's blob and column range.
    pub tiles: Vec<(Digest, Range<u64>)>,
}

/// Returns the results of a finished stage, in shard order.
pub fn results_of(stage: &FinishedStage<'_>) -> Vec<TileResult> {
    ShardResults::of(stage).parts().map(|result| decode(result).expect("stored results passed their checks")).collect()
}

/// Returns the blob that each shard of a finished stage has stored first.
pub fn blobs_of(stage: &FinishedStage<'_>) -> Vec<Digest> {
    results_of(stage).into_iter().map(|result| result.blob).collect()
}

/// Assembles the tiles of a matrix product into one `.npy` blob, and returns its digest and size. `tiles` must be in
/// shard order.
///
/// # Errors
/// See [`store`].
pub fn product(grid: &Grid, tiles: Vec<Digest>, shape: &[u64], blobs: &dyn Blobs) -> Result<(Digest, u64), Fault> {
    let mut tiles = tiles.into_iter();
    // A band is one horizontal row of tiles.
    let mut bands = Vec::new();
    for (band, tile_count) in (0..).zip(grid.band_lengths()) {
        let [matrices, rows, _] = grid.tile(band, 0).shape();
        let band_tiles =
            (0..tile_count).zip(&mut tiles).map(|(tile_column, blob)| (blob, grid.tile(band, tile_column).cols));
        bands.push(Band { height: matrices * rows, tiles: band_tiles.collect() });
    }
    let upper = if grid.lower_only { UpperTriangle::Mirrored } else { UpperTriangle::Zero };
    store(grid.product.dtype, shape, grid.product.shape()[2], &bands, upper, blobs)
}

/// Stacks `bands` (rows of tiles) vertically and stores them as a `.npy` blob, returning its digest and size. The
/// entries to the right of a band's tiles are mirrored or left as zeros, as `upper` says.
///
/// Rows that exceed the buffer are copied piece by piece, without mirroring. That is safe because the limits on tiles
/// keep the rows of a square output within the buffer.
///
/// # Errors
/// If a blob cannot be read or stored.
pub fn store(
    dtype: Dtype,
    shape: &[u64],
    cols: u64,
    bands: &[Band],
    upper: UpperTriangle,
    blobs: &dyn Blobs,
) -> Result<(Digest, u64), Fault> {
    let entry_bytes = dtype.bytes();
    let header = Header::c_order(dtype, shape);
    let row_bytes = cols * entry_bytes;
    let buffer_bytes = if upper == UpperTriangle::Mirrored { SYMMETRIC_BUFFER_BYTES } else { BUFFER_BYTES };
    let tile_count: u64 = bands.iter().map(|band| band.tiles.len() as u64).sum();
    blobs.reserve(2 * buffer_bytes.min(header.file_bytes()) + TILE_BYTES * tile_count, OUTPUT)?;
    if row_bytes > buffer_bytes {
        return header.store(wide_rows(entry_bytes, bands, blobs), blobs);
    }
    // Split each band into runs of rows that fit in the buffer. `top` is the band's first row in the output.
    let row_runs = with_tops(bands)
        .flat_map(|(top, band)| pieces(0..band.height, buffer_bytes / row_bytes).map(move |rows| (top, band, rows)));
    let mut tile_rows = Vec::new();
    let chunks = row_runs.map(|(top, band, rows)| {
        let mut out = vec![0; (length(&rows) * row_bytes) as usize];
        for (blob, cols) in &band.tiles {
            let tile_row_bytes = length(cols) * entry_bytes;
            // A tile that spans the full width can be read straight into the output.
            if tile_row_bytes == row_bytes {
                blobs.read(blob, rows.start * tile_row_bytes, &mut out)?;
                continue;
            }
            tile_rows.resize((length(&rows) * tile_row_bytes) as usize, 0);
            blobs.read(blob, rows.start * tile_row_bytes, &mut tile_rows)?;
            for (out_row, row) in
                out.chunks_exact_mut(row_bytes as usize).zip(tile_rows.chunks_exact(tile_row_bytes as usize))
            {
                out_row[(cols.start * entry_bytes) as usize..][..row.len()].copy_from_slice(row);
            }
        }
        let rows = top + rows.start..top + rows.end;
        let filled_cols = band.tiles.last().map_or(0, |(_, cols)| cols.end);
        match dtype {
            _ if upper == UpperTriangle::Zero => {}
            Dtype::F32 => mirror::<4>(bands, rows, filled_cols, out.as_chunks_mut().0, blobs)?,
            Dtype::F64 => mirror::<8>(bands, rows, filled_cols, out.as_chunks_mut().0, blobs)?,
        }
        Ok(out)
    });
    header.store(chunks, blobs)
}

/// Pairs each band (row of tiles) with the index of its first row in the matrix.
fn with_tops(bands: &[Band]) -> impl Iterator<Item = (u64, &Band)> {
    bands.iter().scan(0, |top, band| Some((core::mem::replace(top, *top + band.height), band)))
}

/// Reads the matrix rows in `bands` in pieces of at most one buffer, for rows that are too wide to be buffered whole.
/// `entry_bytes` is the size of an entry.
fn wide_rows(entry_bytes: u64, bands: &[Band], blobs: &dyn Blobs) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
    let rows = bands.iter().flat_map(|band| (0..band.height).map(move |row| (row, &band.tiles)));
    let byte_ranges = rows.flat_map(move |(row, tiles)| {
        tiles.iter().flat_map(move |(blob, cols)| {
            let tile_row_bytes = length(cols) * entry_bytes;
            pieces(row * tile_row_bytes..(row + 1) * tile_row_bytes, BUFFER_BYTES).map(move |range| (blob, range))
        })
    });
    byte_ranges.map(move |(blob, range)| {
        let mut piece = vec![0; length(&range) as usize];
        blobs.read(blob, range.start, &mut piece)?;
        Ok(piece)
    })
}

/// Fills in `rows` of a symmetric matrix from column `first_col` on, by copying the mirrored entries from the lower
/// triangle. `out` holds those rows, and an entry has `N` bytes.
fn mirror<const N: usize>(
    bands: &[Band],
    rows: Range<u64>,
    first_col: u64,
    out: &mut [[u8; N]],
    blobs: &dyn Blobs,
) -> Result<(), Fault> {
    /// Rows that are transposed together, so that whole cache lines are written.
    const GROUP: u64 = 32;
    let order = out.len() / length(&rows) as usize;
    // Entry (i, j) is copied from (j, i). So the sources are the tiles that have rows from `first_col` on, and whose
    // columns overlap `rows`.
    for (top, band) in with_tops(bands).filter(|(top, band)| top + band.height > first_col) {
        for (blob, cols) in band.tiles.iter().filter(|(_, cols)| cols.start < rows.end && rows.start < cols.end) {
            let source_cols = cols.start.max(rows.start)..cols.end.min(rows.end);
            let width = length(&source_cols) as usize;
            for group in pieces(top.max(first_col)..top + band.height, GROUP) {
                let mut source_rows = vec![[0; N]; length(&group) as usize * width];
                // If all of the tile's columns are needed, the rows of the group are contiguous in the blob, and one
                // read fetches them all. Otherwise each row takes its own read.
                let entries_per_read = if source_cols == *cols { source_rows.len() } else { width };
                for (source_row, part) in group.clone().zip(source_rows.chunks_exact_mut(entries_per_read)) {
                    let first = (source_row - top) * length(cols) + source_cols.start - cols.start;
                    blobs.read(blob, first * N as u64, part.as_flattened_mut())?;
                }
                let out_rows = out.chunks_exact_mut(order).skip((source_cols.start - rows.start) as usize);
                for (source_col, out_row) in out_rows.take(width).enumerate() {
                    let places = out_row[group.start as usize..].iter_mut();
                    for (entry, row) in places.zip(source_rows.chunks(width)) {
                        *entry = row[source_col];
                    }
                }
            }
        }
    }
    Ok(())
}

//! A shard's terms of G = AᵀA and of products with G. A is the matrix that has a row for each line of Y.
//!
//! Within a block, each entry of a product is a single sum in ascending order, so the tiles do not affect its bits.
//! Vectors are passed as the columns of a row-major matrix.

use super::anomalies::Anomalies;
use super::block::BlockReader;
use super::dense::{add, dot};
use crate::blas::{Gemm, Region};
use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::blas::gemm::{Operand, length, lower_triangle, transposed};
use forge_adapters::climate_pca::blocks::Split;
use forge_adapters::climate_pca::memory::{GRAM_TILE_LINES, projection_length};
use forge_adapters::npy::{Dtype, bytes_of, doubles};
use forge_adapters::pairwise::Pairwise;
use forge_event::Digest;

/// The samples and the points of a tile that is multiplied by a few vectors. It fits the L2 cache.
const TILE: [usize; 2] = [96, 504];

fn pieces(end: usize, step: usize) -> impl Iterator<Item = Range<usize>> + Clone {
    (0..end).step_by(step).map(move |start| start..end.min(start + step))
}

/// Returns the lower triangle of the shard's term of G.
///
/// # Errors
/// If the shard is cancelled, or a blob or a file cannot be read.
pub fn gram(reader: &BlockReader<'_>, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let order = reader.matrix.blocks.order as usize;
    let mut gemm = Gemm::default();
    let mut total = Pairwise::new(add);
    let mut term = vec![0.0; order * order];
    reader.for_each(host, |block, host| {
        let mut anomalies = Anomalies::of(block, reader, host.blobs())?;
        term.fill(0.0);
        for lines in pieces(anomalies.lines(), GRAM_TILE_LINES as usize) {
            host.progress(0, 1)?;
            let tile = anomalies.tile(lines, 0..order);
            gemm.add_to(Region::Lower, tile.transpose(), tile, &mut term);
        }
        total.push(lower_triangle(&term, order));
        Ok(())
    })?;
    drop(term);
    Ok(bytes_of(&total.finish()))
}

/// Returns the shard's term of G V, given the vectors V as rows.
///
/// # Errors
/// If the shard is cancelled, or a blob or a file cannot be read.
pub fn multiply(reader: &BlockReader<'_>, vectors: &[f64], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let order = reader.matrix.blocks.order as usize;
    let mut multiplier = Multiplier::new(reader, &transposed(vectors, order), false);
    let mut total = Pairwise::new(add);
    reader.for_each(host, |block, host| {
        total.push(multiplier.term(&mut Anomalies::of(block, reader, host.blobs())?, host)?);
        Ok(())
    })?;
    Ok(bytes_of(&total.finish()))
}

/// Projects the shard's lines onto the eigenvectors U, and returns what [`finish`](super::finish) needs.
///
/// Two more vectors are multiplied along with U: the unit vector that picks the witness, and the probe. The result has
/// the shard's term of G times all of those vectors, the sum of the squares of its anomalies, and then each line's
/// products with all of them but the probe.
///
/// # Errors
/// If the shard is cancelled, or a blob or a file cannot be read.
pub fn project(
    reader: &BlockReader<'_>,
    eigenvectors: &Digest,
    modes: u64,
    host: &mut dyn Host,
) -> Result<Vec<u8>, Stop> {
    let blocks = reader.matrix.blocks;
    let order = blocks.order as usize;
    let mut vectors = doubles(host.blobs(), eigenvectors, 0, (modes + 1) * blocks.order)?;
    let probe = vectors.split_off(modes as usize * order);
    vectors.extend((0..blocks.order).map(|index| if index == reader.matrix.witness() { 1.0 } else { 0.0 }));
    vectors.extend(probe);
    let mut multiplier = Multiplier::new(reader, &transposed(&vectors, order), true);
    let mut total = Pairwise::new(add);
    let mut blob = Vec::with_capacity(8 * projection_length(blocks, modes, length(&reader.lines)) as usize);
    blob.resize(8 * (vectors.len() + 1), 0);
    reader.for_each(host, |block, host| {
        total.push(multiplier.term(&mut Anomalies::of(block, reader, host.blobs())?, host)?);
        for line in multiplier.scores.chunks_exact(multiplier.count) {
            Dtype::F64.encode(&line[..line.len() - 1], &mut blob);
        }
        Ok(())
    })?;
    let head = bytes_of(&total.finish());
    blob[..head.len()].copy_from_slice(&head);
    Ok(blob)
}

/// Multiplies some vectors by one block after another.
struct Multiplier {
    vectors: Vec<f64>,
    count: usize,
    /// The number of lines and of their entries in a tile.
    tile: [usize; 2],
    sums_squares: bool,
    gemm: Gemm,
    /// The product A V of the last block.
    scores: Vec<f64>,
}

impl Multiplier {
    fn new(reader: &BlockReader<'_>, vectors: &[f64], sums_squares: bool) -> Multiplier {
        let blocks = reader.matrix.blocks;
        let [samples, points] = TILE;
        Multiplier {
            vectors: vectors.to_vec(),
            count: vectors.len() / blocks.order as usize,
            tile: if blocks.split == Split::Points { [points, samples] } else { [samples, points] },
            sums_squares,
            gemm: Gemm::default(),
            scores: Vec::new(),
        }
    }

    /// Returns a block's term Aᵀ A V, followed by the sum of its squares if that is wanted.
    fn term(&mut self, anomalies: &mut Anomalies<'_>, host: &mut dyn Host) -> Result<Vec<f64>, Stop> {
        let count = self.count;
        let rows = |range: &Range<usize>| range.start * count..range.end * count;
        let mut term = Vec::with_capacity(self.vectors.len() + 1);
        term.resize(self.vectors.len(), 0.0);
        let mut squares = 0.0;
        self.scores.clear();
        self.scores.resize(anomalies.lines() * count, 0.0);
        let parts = pieces(self.vectors.len() / count, self.tile[1]);
        // The second product of some lines follows the first at once, while their values are still in a cache.
        for lines in pieces(anomalies.lines(), self.tile[0]) {
            host.progress(0, 1)?;
            let scores = &mut self.scores[rows(&lines)];
            for entries in parts.clone() {
                let tile = anomalies.tile(lines.clone(), entries.clone());
                self.gemm.add(tile, Operand::of_rows(&self.vectors[rows(&entries)], count), scores);
                if self.sums_squares {
                    squares += dot(tile.values, tile.values);
                }
            }
            for entries in parts.clone() {
                let tile = anomalies.tile(lines.clone(), entries.clone());
                self.gemm.add(tile.transpose(), Operand::of_rows(scores, count), &mut term[rows(&entries)]);
            }
        }
        if self.sums_squares {
            term.push(squares);
        }
        Ok(term)
    }
}

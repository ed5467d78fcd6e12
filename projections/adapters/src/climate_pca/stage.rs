//! Plans, payloads and results for each stage.

use super::ensemble::{Ensemble, InvalidValue};
use super::gram::Basis;
use super::grid::Grid;
use crate::encoding::{decode, encode};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, ShardIndex};
use serde::{Deserialize, Serialize};

/// Format version of plans, payloads and results.
pub const FORMAT: u8 = 1;
/// Maximum size of an encoded [`ShardResult`].
pub const SHARD_RESULT_BYTES_MAX: u64 = 64;

/// Failure code for eigenpairs that fail their own certificate. The solver is deterministic, so retrying cannot help.
pub const NOT_CONVERGED: &str = "not-converged";

/// The parameters of a stage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// Converts NetCDF-4 members to classic files, if there are any. One shard per `(file, size)` entry.
    Convert { var: String, files: Vec<(Digest, u64)> },
    /// Computes the means and the mask. A shard covers `block` grid points.
    Mean { block: u64 },
    /// Computes the lower triangle of the matrix. A shard is a tile of `edge` × `edge` entries.
    Gram { centering: Digest, basis: Basis, order: u64, edge: u64 },
    /// Computes the leading eigenpairs, in a single shard.
    Eigen {
        centering: Digest,
        basis: Basis,
        order: u64,
        modes: u64,
        matrix: Digest,
        trace: f64,
        /// Smaller eigenvalues are indistinguishable from rounding error.
        eigenvalue_min: f64,
    },
    /// Computes EOFs, PCs and reconstructions. A shard covers `block` points, or `block` samples for [`Basis::Points`].
    Project { centering: Digest, basis: Basis, order: u64, modes: u64, pairs: Digest, block: u64, reconstruct: bool },
}

impl Stage {
    pub fn name(&self) -> &'static str {
        match self {
            Stage::Mean { .. } => "mean",
            Stage::Gram { .. } => "gram",
            Stage::Eigen { .. } => "eigen",
            Stage::Project { .. } => "project",
            Stage::Convert { .. } => "convert",
        }
    }

    /// Returns `dual` for a samples × samples matrix, `primal` for points × points, or `None` if not yet decided.
    pub fn route(&self) -> Option<&'static str> {
        match self {
            Stage::Mean { .. } | Stage::Convert { .. } => None,
            Stage::Gram { basis, .. } | Stage::Eigen { basis, .. } | Stage::Project { basis, .. } => match basis {
                Basis::Samples => Some("dual"),
                Basis::Points => Some("primal"),
            },
        }
    }
}

/// Body of a plan.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct PlanBody {
    pub format: u8,
    pub ensemble: Ensemble,
    pub stage: Stage,
}

/// The work of one shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Payload {
    pub body: PlanBody,
    pub shard: ShardIndex,
}

/// Result of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardResult {
    pub format: u8,
    /// In the mean stage, the first invalid input value. If set, `blob` holds only that value.
    pub invalid: Option<InvalidValue>,
    /// The computed values, as little-endian doubles.
    pub blob: Digest,
}

impl PlanBody {
    pub fn new(ensemble: Ensemble, stage: Stage) -> PlanBody {
        PlanBody { format: FORMAT, ensemble, stage }
    }

    /// Encodes a plan without a grid.
    pub fn encode(&self) -> Vec<u8> {
        encode(&(self, None::<Grid>))
    }

    /// Encodes a plan with its grid, unless that would exceed the inline size limit.
    pub fn encode_with_grid(&self, grid: &Grid) -> Vec<u8> {
        let bytes = encode(&(self, Some(grid)));
        if bytes.len() <= INLINE_BYTES_MAX { bytes } else { self.encode() }
    }

    /// Decodes a plan, ignoring its grid.
    ///
    /// # Panics
    /// Panics if the plan is malformed.
    pub fn decode(bytes: &[u8]) -> PlanBody {
        PlanBody::decode_with_grid(bytes).0
    }

    /// Like [`PlanBody::decode`], but also returns the grid if the plan has one.
    pub fn decode_with_grid(bytes: &[u8]) -> (PlanBody, Option<Grid>) {
        let plan = postcard::from_bytes::<(PlanBody, Option<Grid>)>(bytes).ok();
        plan.filter(|(body, _)| body.format == FORMAT).expect("a well-formed climate_pca plan")
    }

    /// Number of shards.
    pub fn shards(&self) -> u64 {
        match &self.stage {
            Stage::Mean { block } => self.ensemble.points().div_ceil(*block),
            Stage::Gram { order, edge, .. } => super::eigen::packed_len(order.div_ceil(*edge)),
            Stage::Eigen { .. } => 1,
            Stage::Project { basis, block, .. } => self.ensemble.axes(*basis).0.div_ceil(*block),
            Stage::Convert { files, .. } => files.len() as u64,
        }
    }

    /// Returns the points or samples that a mean or projection shard covers. Empty if `shard` is out of range.
    pub fn run(&self, shard: ShardIndex) -> Range<u64> {
        let (block, all) = match &self.stage {
            Stage::Mean { block } => (*block, self.ensemble.points()),
            Stage::Project { basis, block, .. } => (*block, self.ensemble.axes(*basis).0),
            Stage::Gram { .. } | Stage::Eigen { .. } | Stage::Convert { .. } => (1, 1),
        };
        let start = (u64::from(shard) * block).min(all);
        start..all.min(start + block)
    }

    /// Returns the blobs that a shard reads, sorted.
    pub fn blobs(&self, shard: ShardIndex) -> Vec<Digest> {
        let all = 0..self.ensemble.samples();
        let (samples, mut blobs) = match &self.stage {
            Stage::Mean { .. } => (alloc::vec![all], Vec::new()),
            Stage::Gram { centering, basis, order, edge } => {
                let (rows, columns) = tile_of(shard, *order, *edge);
                let samples = if *basis == Basis::Samples { alloc::vec![rows, columns] } else { alloc::vec![all] };
                (samples, alloc::vec![*centering])
            }
            Stage::Eigen { matrix, .. } => (Vec::new(), alloc::vec![*matrix]),
            Stage::Project { centering, pairs, basis, .. } => {
                let samples = if *basis == Basis::Samples { all } else { self.run(shard) };
                (alloc::vec![samples], alloc::vec![*centering, *pairs])
            }
            Stage::Convert { files, .. } => (Vec::new(), alloc::vec![files[shard as usize].0]),
        };
        blobs.extend(self.ensemble.blobs(&samples));
        blobs.sort_unstable();
        blobs.dedup();
        blobs
    }

    /// Returns the number of doubles in a shard's result.
    pub fn result_len(&self, shard: ShardIndex) -> u64 {
        let run = self.run(shard);
        let length = run.end - run.start;
        match &self.stage {
            Stage::Mean { .. } => length * self.ensemble.means_per_point() as u64,
            Stage::Gram { order, edge, .. } => {
                let (rows, columns) = tile_of(shard, *order, *edge);
                (rows.end - rows.start) * (columns.end - columns.start)
            }
            Stage::Eigen { order, modes, .. } => modes * (order + 1),
            Stage::Project { basis, modes, reconstruct, .. } => {
                let (_, other) = self.ensemble.axes(*basis);
                length * (modes + if *reconstruct { other } else { 0 })
            }
            Stage::Convert { .. } => 0,
        }
    }
}

/// Returns a tile's rows and columns. Tiles are numbered in row-major order over the lower triangle.
pub fn tile_of(shard: ShardIndex, order: u64, edge: u64) -> (Range<u64>, Range<u64>) {
    let (mut row, mut column) = (0, u64::from(shard));
    while column > row {
        row += 1;
        column -= row;
    }
    let range = |block: u64| (block * edge).min(order)..((block + 1) * edge).min(order);
    (range(row), range(column))
}

impl Payload {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a payload, or returns `None` if it is malformed or has another format version.
    pub fn decode(bytes: &[u8]) -> Option<Payload> {
        decode(bytes).filter(|payload: &Payload| payload.body.format == FORMAT)
    }
}

impl ShardResult {
    /// Decodes a result, or returns `None` if it is malformed or has another format version.
    pub fn decode(bytes: &[u8]) -> Option<ShardResult> {
        decode(bytes).filter(|result: &ShardResult| result.format == FORMAT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiles_cover_the_lower_triangle_once() {
        for (order, edge) in [(1, 1), (7, 3), (9, 3), (5, 8), (20, 1)] {
            let mut seen = alloc::vec![0; (order * order) as usize];
            for shard in 0..super::super::eigen::packed_len(u64::div_ceil(order, edge)) {
                let (rows, columns) = tile_of(shard as ShardIndex, order, edge);
                assert!(!rows.is_empty() && !columns.is_empty());
                rows.for_each(|r| columns.clone().for_each(|c| seen[(r * order + c) as usize] += 1));
            }
            for row in 0..order {
                for column in 0..=row {
                    assert_eq!(seen[(row * order + column) as usize], 1, "{order} {edge}: ({row}, {column})");
                }
            }
        }
    }
}

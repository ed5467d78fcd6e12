//! Data of each stage: plans, payloads sent to agents, and results.

use super::ensemble::{Ensemble, InvalidValue, ValueRules};
use super::gram::Basis;
use super::grid::Grid;
use crate::encoding::{decode, encode};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, ShardIndex};
use serde::{Deserialize, Serialize};

/// Version of plans, payloads and results.
pub const FORMAT: u8 = 1;
/// Version of plans and payloads that end with the [`ValueRules`] of each member.
const FORMAT_WITH_RULES: u8 = 2;
/// Longest result. Units: bytes.
pub const SHARD_RESULT_BYTES_MAX: u64 = 64;

/// Failure code if the eigenvectors fail their own checks. Every machine would compute the same ones.
pub const NOT_CONVERGED: &str = "not-converged";

/// A stage. Its shards compute disjoint parts.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// Means and mask. A shard covers `block` points.
    Mean { block: u64 },
    /// Lower triangle of the matrix. A shard is a tile of `edge` × `edge` entries.
    Gram { centering: Digest, basis: Basis, order: u64, edge: u64 },
    /// The largest eigenpairs. One shard.
    Eigen {
        centering: Digest,
        basis: Basis,
        order: u64,
        modes: u64,
        matrix: Digest,
        /// Sum of the diagonal.
        trace: f64,
        /// Smaller eigenvalues cannot be distinguished from rounding errors.
        eigenvalue_min: f64,
    },
    /// Patterns, series and reconstructions. A shard covers `block` points, or `block` samples for [`Basis::Points`].
    Project { centering: Digest, basis: Basis, order: u64, modes: u64, pairs: Digest, block: u64, reconstruct: bool },
    /// Only with NetCDF-4 members, before all other stages: conversion to classic files. One shard per file, with its
    /// length in bytes.
    Convert { var: String, files: Vec<(Digest, u64)> },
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

    /// `dual` for a matrix of samples, `primal` for a matrix of points; `None` if not yet known.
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
    /// First stage only: the first invalid value. `blob` then holds just this value.
    pub invalid: Option<InvalidValue>,
    /// The computed numbers as little-endian doubles.
    pub blob: Digest,
}

impl PlanBody {
    pub fn new(ensemble: Ensemble, stage: Stage) -> PlanBody {
        let plain = ensemble.members.iter().all(|member| member.rules == ValueRules::default());
        PlanBody { format: if plain { FORMAT } else { FORMAT_WITH_RULES }, ensemble, stage }
    }

    pub fn encode(&self) -> Vec<u8> {
        self.with_rules(encode(self))
    }

    /// As [`PlanBody::encode`], followed by the grid if it has coordinates and a plan has room for them. Payloads do not have the grid.
    pub fn encode_with_grid(&self, grid: &Grid) -> Vec<u8> {
        let both = [self.encode(), encode(grid)].concat();
        let has_coordinates = grid.latitudes.is_some() || grid.longitudes.is_some();
        if has_coordinates && both.len() <= INLINE_BYTES_MAX { both } else { self.encode() }
    }

    /// Decodes the output of [`PlanBody::encode`] or [`PlanBody::encode_with_grid`].
    ///
    /// # Panics
    /// On any other input.
    pub fn decode(bytes: &[u8]) -> PlanBody {
        PlanBody::split(bytes).0
    }

    /// As [`PlanBody::decode`], and the grid if the plan has one.
    pub fn decode_with_grid(bytes: &[u8]) -> (PlanBody, Option<Grid>) {
        let (body, rest) = PlanBody::split(bytes);
        (body, decode(rest))
    }

    fn split(bytes: &[u8]) -> (PlanBody, &[u8]) {
        let (mut body, rest) = postcard::take_from_bytes::<PlanBody>(bytes).expect("the body of a plan");
        let rest = body.take_rules(rest).expect("a plan of this version");
        (body, rest)
    }

    /// Appends the members' value rules, if there are any.
    fn with_rules(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        if self.format == FORMAT_WITH_RULES {
            let rules: Vec<ValueRules> = self.ensemble.members.iter().map(|member| member.rules).collect();
            bytes.extend(encode(&rules));
        }
        bytes
    }

    /// Decodes the value rules after a plan; gives the bytes behind them, or `None` if they are invalid.
    fn take_rules<'b>(&mut self, rest: &'b [u8]) -> Option<&'b [u8]> {
        match self.format {
            FORMAT => Some(rest),
            FORMAT_WITH_RULES => match postcard::take_from_bytes::<Vec<ValueRules>>(rest) {
                Ok((rules, rest)) if rules.len() == self.ensemble.members.len() => {
                    self.ensemble.members.iter_mut().zip(rules).for_each(|(member, rules)| member.rules = rules);
                    Some(rest)
                }
                _ => None,
            },
            _ => None,
        }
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

    /// The points or samples of a shard in the first or last stage; empty for too large indices.
    pub fn run(&self, shard: ShardIndex) -> Range<u64> {
        let (block, all) = match &self.stage {
            Stage::Mean { block } => (*block, self.ensemble.points()),
            Stage::Project { basis, block, .. } => (*block, self.ensemble.axes(*basis).0),
            Stage::Gram { .. } | Stage::Eigen { .. } | Stage::Convert { .. } => (1, 1),
        };
        let start = (u64::from(shard) * block).min(all);
        start..all.min(start + block)
    }

    /// Blobs that a shard reads, ascending.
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

    /// Length of a shard's result. Units: doubles.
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

/// Rows and columns of a tile. Tiles of the lower triangle are numbered row by row.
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
        self.body.with_rules(encode(self))
    }

    /// Decodes a payload of this version.
    pub fn decode(bytes: &[u8]) -> Option<Payload> {
        let (mut payload, rest) = postcard::take_from_bytes::<Payload>(bytes).ok()?;
        payload.body.take_rules(rest)?.is_empty().then_some(payload)
    }
}

impl ShardResult {
    /// Accepts results of this version only.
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

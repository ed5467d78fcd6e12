//! The released plans of `climate_pca` jobs.

use crate::blas::grid::lower_entries;
use crate::climate_pca::Overview;
use crate::climate_pca::map::Outline;
use crate::climate_pca::source::Format;
use crate::climate_pca::stage::{Files, Input, Size};
use crate::npy::Dtype;
use alloc::vec::Vec;
use forge_contract::adapter::ShardCosts;
use forge_event::{Digest, Resources};
use serde::Deserialize;

/// A stage that converted the input files, or one that computed with the converted data.
#[derive(Deserialize)]
pub enum Plan {
    Convert(Files),
    Compute(Matrix, Step),
}

#[derive(Deserialize)]
pub struct Matrix {
    size: Size,
    _catalog: Digest,
    _pieces: Vec<(Digest, u64, Dtype)>,
    _means: Vec<Digest>,
    mean_points: u64,
    decompression_ns: u64,
}

#[derive(Deserialize)]
pub enum Step {
    Mean,
    Gram { edge: u64 },
    Solve { gram: Option<(u64, Vec<Digest>)>, outline: Outline },
    Reconstruct { _solution: Digest, samples: Vec<u64> },
}

impl super::Released for Plan {}

impl Plan {
    /// Stands in for what a shard reserved, since none runs again.
    pub const RESOURCES: Resources = Resources::one_cpu(64 << 20);

    /// Returns what the plan contributes to the job's metadata.
    pub fn overview(self) -> Overview {
        let Plan::Compute(Matrix { size, .. }, step) = self else {
            return Overview { stage: "convert", problem: None, outline: None };
        };
        let route = match size.samples.min(size.points) {
            4097.. => "krylov",
            _ if size.samples <= size.points => "dual",
            _ => "primal",
        };
        let (stage, outline) = match step {
            Step::Mean => ("mean", None),
            Step::Gram { .. } => ("gram", None),
            Step::Solve { outline, .. } => ("solve", Some(outline)),
            Step::Reconstruct { .. } => ("reconstruct", None),
        };
        Overview { stage, problem: Some((size, route)), outline }
    }

    /// Returns the most blobs that a result has.
    pub fn result_blobs_max(&self) -> u64 {
        if matches!(self, Plan::Convert(_)) { 513 } else { 1 }
    }

    /// Returns the cost of each shard.
    pub fn costs(&self) -> ShardCosts {
        let file_ns = |input: &Input| match input.format {
            Format::Hdf5 => 10_000_000 + 10 * input.bytes,
            Format::Classic => 10_000_000 + 4 * input.bytes,
            Format::Npy => 4 * input.bytes,
        };
        let (matrix, step) = match self {
            Plan::Convert(files) => {
                return (0..files.runs.len()).map(|shard| files.inputs(shard).map(file_ns).sum::<u64>()).collect();
            }
            Plan::Compute(matrix, step) => (matrix, step),
        };
        let size = matrix.size;
        let order = size.samples.min(size.points);
        let entries = size.samples * size.points;
        match step {
            Step::Mean => ShardCosts::even(size.points, matrix.mean_points, 2 * size.samples + matrix.decompression_ns),
            Step::Gram { edge } => {
                let side = |index: u64| index * edge..((index + 1) * edge).min(order);
                let tiles = (0..order.div_ceil(*edge)).flat_map(|row| (0..=row).map(move |column| (row, column)));
                tiles
                    .map(|(row, column)| lower_entries(&side(row), &side(column)) * (entries / order).div_ceil(12))
                    .collect()
            }
            Step::Solve { gram, .. } => {
                let product_ns = |entries: u64, vectors: u64| entries * (2 + vectors.div_ceil(12));
                let multiplied = if gram.is_some() { order * order } else { 2 * entries };
                let iteration_ns = product_ns(multiplied, size.block()) + size.basis_max().min(order).pow(3);
                ShardCosts::even(1, 1, 12 * iteration_ns + 3 * product_ns(entries, size.modes))
            }
            Step::Reconstruct { samples, .. } => {
                samples.iter().map(|samples| samples * size.points * (16 + size.modes / 2)).collect()
            }
        }
    }
}

//! Plans, payloads and results for each stage.

use super::area::AreaFile;
use super::map::Outline;
use super::source::Format;
use super::spec::Selection;
use crate::npy::Dtype;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::{Digest, ShardIndex};
use forge_spec::encoding::{decode, encode};
use serde::{Deserialize, Serialize};

/// Maximum order of a Gram matrix. A larger one is never formed.
pub const ORDER_MAX: u64 = 4096;

/// The dimensions of the problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Size {
    pub samples: u64,
    /// The number of grid points, including masked ones.
    pub points: u64,
    /// The number of means per point.
    pub groups: u64,
    /// The number of linear trends per point: none, one, or one per member.
    pub trends: u64,
    pub modes: u64,
}

impl Size {
    /// Returns the number of values that the mean stage fits at each point: the means, then the slopes.
    pub fn coefficients(self) -> u64 {
        self.groups + self.trends
    }

    /// Whether the eigenproblem is that of Y Yᵀ (samples × samples) rather than Yᵀ Y (points × points).
    pub fn is_dual(self) -> bool {
        self.samples <= self.points
    }

    /// Returns the order of the eigenproblem.
    pub fn order(self) -> u64 {
        self.samples.min(self.points)
    }

    /// Returns the number of terms in an entry of the Gram matrix.
    pub fn terms(self) -> u64 {
        self.samples.max(self.points)
    }

    /// Returns the number of vectors that the eigensolver multiplies at a time. The extra ones speed up convergence.
    pub fn block(self) -> u64 {
        (self.modes + (self.modes / 4).max(6)).next_multiple_of(8)
    }

    /// Returns the number of basis vectors at which the eigensolver restarts.
    pub fn basis_max(self) -> u64 {
        (8 * self.block()).min(192).max(3 * self.block())
    }
}

/// An input file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Input {
    pub blob: Digest,
    pub bytes: u64,
    pub format: Format,
}

/// The files of one conversion stage.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Conversion {
    pub selection: Selection,
    /// The manifest of input files. It is read only to name a file in an error.
    pub manifest: Option<Digest>,
    /// For each shard, the index of its first member and its files.
    pub runs: Vec<(usize, Vec<Input>)>,
    /// The number of conversion stages of the job.
    pub stages: u32,
    pub area: Option<AreaFile>,
}

impl Conversion {
    /// Returns the file of the cell areas if this shard reads it.
    pub fn area_of(&self, shard: usize) -> Option<&AreaFile> {
        let area = self.area.as_ref()?;
        let (first_member, _) = self.runs[shard];
        if first_member == 0 { Some(area) } else { None }
    }

    /// Returns the files that a shard parses.
    pub fn inputs(&self, shard: usize) -> impl Iterator<Item = &Input> {
        let (_, files) = &self.runs[shard];
        files.iter().chain(self.area_of(shard).map(|area| &area.input))
    }
}

/// Consecutive samples as little-endian floats: one row each, in canonical order, with NaN for missing values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Piece {
    pub blob: Digest,
    pub samples: u64,
    pub dtype: Dtype,
}

/// The blobs that define Y, the samples × points matrix of weighted anomalies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Matrix {
    pub size: Size,
    pub catalog: Digest,
    pub pieces: Vec<Piece>,
    /// The results of the mean stage: coefficients × `mean_points` doubles each, and fewer in the last.
    pub means: Vec<Digest>,
    pub mean_points: u64,
    /// The decompression time per grid point that the conversion's price, which is based on file size, did not cover.
    /// The mean stage charges for it.
    pub decompression_ns: u64,
}

impl Matrix {
    /// Returns the points that a shard of the mean stage covers.
    pub fn points_of(&self, shard: u64) -> Range<u64> {
        shard * self.mean_points..((shard + 1) * self.mean_points).min(self.size.points)
    }

    /// Returns the rows and columns of each tile of the Gram matrix's lower triangle, in row-major order.
    pub fn tiles(&self, edge: u64) -> Vec<[Range<u64>; 2]> {
        let order = self.size.order();
        let range = |index: u64| index * edge..((index + 1) * edge).min(order);
        let mut tiles = Vec::new();
        for row in 0..order.div_ceil(edge) {
            for column in 0..=row {
                tiles.push([range(row), range(column)]);
            }
        }
        tiles
    }
}

/// What a stage after the conversion computes.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Step {
    /// The means and trends, and with them the mask.
    Mean,
    /// The Gram matrix, in tiles of `edge` × `edge` entries.
    Gram { edge: u64 },
    /// The modes, in one shard: from the Gram matrix's edge and tiles if there is one, and otherwise from Y itself.
    Solve { gram: Option<(u64, Vec<Digest>)>, outline: Outline },
    /// One reconstructed file per member. `samples` has the length of each.
    Reconstruct { solution: Digest, samples: Vec<u64> },
}

/// The body of a plan.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Stage {
    Convert(Conversion),
    Compute(Matrix, Step),
}

impl Stage {
    /// Decodes a plan.
    ///
    /// # Panics
    /// If the plan is malformed.
    pub fn decode(bytes: &[u8]) -> Stage {
        postcard::from_bytes(bytes).expect("a well-formed climate_pca plan")
    }

    /// Returns the stage's name, for display.
    pub fn name(&self) -> &'static str {
        match self {
            Stage::Convert(_) => "convert",
            Stage::Compute(_, Step::Mean) => "mean",
            Stage::Compute(_, Step::Gram { .. }) => "gram",
            Stage::Compute(_, Step::Solve { .. }) => "solve",
            Stage::Compute(_, Step::Reconstruct { .. }) => "reconstruct",
        }
    }

    /// Returns the number of shards.
    pub fn shards(&self) -> u64 {
        match self {
            Stage::Convert(conversion) => conversion.runs.len() as u64,
            Stage::Compute(matrix, Step::Mean) => matrix.size.points.div_ceil(matrix.mean_points),
            Stage::Compute(matrix, Step::Gram { edge }) => matrix.tiles(*edge).len() as u64,
            Stage::Compute(_, Step::Solve { .. }) => 1,
            Stage::Compute(_, Step::Reconstruct { samples, .. }) => samples.len() as u64,
        }
    }

    /// Returns the blobs that a shard may read, sorted.
    pub fn blobs(&self, shard: ShardIndex) -> Vec<Digest> {
        let mut blobs: Vec<Digest> = match self {
            Stage::Convert(conversion) => {
                conversion.inputs(shard as usize).map(|input| input.blob).chain(conversion.manifest).collect()
            }
            Stage::Compute(matrix, step) => {
                let mut blobs = vec![matrix.catalog];
                blobs.extend(matrix.pieces.iter().map(|piece| piece.blob).chain(matrix.means.iter().copied()));
                match step {
                    Step::Solve { gram: Some((_, tiles)), .. } => blobs.extend(tiles),
                    Step::Reconstruct { solution, .. } => blobs.push(*solution),
                    _ => {}
                }
                blobs
            }
        };
        blobs.sort_unstable();
        blobs.dedup();
        blobs
    }
}

/// The work of one shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Payload {
    pub stage: Stage,
    pub shard: ShardIndex,
}

/// The result of a shard: a [`Listing`](super::convert::Listing) followed by its pieces for a conversion, and otherwise
/// a single blob.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardResult(pub Vec<Digest>);

impl ShardResult {
    /// Encodes the result for the hub.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a result, or returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<ShardResult> {
        decode(bytes).filter(|result: &ShardResult| !result.0.is_empty())
    }
}

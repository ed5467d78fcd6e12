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

/// Maximum number of rows (and columns) of a Gram matrix. For a larger problem, the solver works on the anomaly matrix
/// directly.
pub const ORDER_MAX: u64 = 4096;

/// The dimensions of the problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Size {
    pub samples: u64,
    /// The number of grid points, including masked ones.
    pub points: u64,
    /// The number of means per grid point. Each group of samples, such as a calendar month or an ensemble member, has
    /// its own mean.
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

    /// Whether there are at most as many samples as grid points. If so, the solver uses the samples × samples Gram
    /// matrix Y Yᵀ of the anomaly matrix Y, and otherwise the points × points matrix Yᵀ Y.
    pub fn is_dual(self) -> bool {
        self.samples <= self.points
    }

    /// Returns the number of rows (and columns) of the eigenproblem, which is the smaller of the numbers of samples and
    /// of grid points.
    pub fn order(self) -> u64 {
        self.samples.min(self.points)
    }

    /// Returns the length of the dot product that gives one entry of the Gram matrix.
    pub fn terms(self) -> u64 {
        self.samples.max(self.points)
    }

    /// Returns the number of vectors that the eigensolver multiplies at a time. It exceeds the number of modes, because
    /// extra vectors speed up convergence.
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
    /// For each shard, the index of its first input file within the job, and the files that it converts.
    pub runs: Vec<(usize, Vec<Input>)>,
    /// The number of conversion stages of the job.
    pub stages: u32,
    pub area: Option<AreaFile>,
}

impl Conversion {
    /// Returns the file of the grid cell areas if this shard has to read it. Only the shard that converts the job's
    /// first input file does.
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

/// A blob of converted input data. It holds consecutive samples as rows of little-endian floats, with NaN for missing
/// values. The grid points of a row are in canonical order (latitude and longitude last, and every coordinate
/// ascending).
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
    /// The blobs that the shards of the mean stage produced. Each holds the means and trend slopes of `mean_points`
    /// grid points as doubles, and the last may cover fewer points.
    pub means: Vec<Digest>,
    pub mean_points: u64,
    /// The time, per grid point, that agents spent decompressing the input and were not paid for, because the
    /// conversion is priced by file size. It is added to the price of the mean stage.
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
    /// Computes the means and trends at each grid point, which also shows which points have missing values.
    Mean,
    /// The Gram matrix, in tiles of `edge` × `edge` entries.
    Gram { edge: u64 },
    /// Computes the modes, in one shard. `gram` has the tile size and the tiles of the Gram matrix. If it is `None`,
    /// the solver works on the anomaly matrix directly.
    Solve { gram: Option<(u64, Vec<Digest>)>, outline: Outline },
    /// Reconstructs the data from the modes, with one file per member. `samples` has each member's number of samples.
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

/// The blobs that a shard produced. For a conversion, they are a [`Listing`](super::convert::Listing) that describes
/// the input files, followed by the blobs of converted data. Any other shard has a single blob.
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

//! Plans, payloads and results for each stage.

use super::area::AreaFile;
use super::blocks::{Blocks, Split};
use super::map::Outline;
use super::source::Format;
use super::spec::Selection;
use crate::released;
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::{Digest, ShardIndex};
use forge_spec::encoding::{decode, encode};
use serde::{Deserialize, Serialize};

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
    /// Returns the number of values that are fitted at each point: the means, then the slopes.
    pub fn coefficients(self) -> u64 {
        self.groups + self.trends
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

/// The files that one stage describes. Released plans contain this type too, so its encoding must not change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Files {
    pub selection: Selection,
    /// The manifest of input files. It is read only to name a file in an error.
    pub manifest: Option<Digest>,
    /// For each shard, the index of its first input file within the job, and the files that it describes.
    pub runs: Vec<(usize, Vec<Input>)>,
    /// The number of stages that describe files.
    pub stages: u32,
    pub area: Option<AreaFile>,
}

impl Files {
    /// Returns the file of the grid cell areas if this shard has to read it. Only the shard that describes the job's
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

/// Y, the samples × points matrix of weighted anomalies, and how it is shared out. It is never stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Matrix {
    pub size: Size,
    pub blocks: Blocks,
    /// The number of lines in every shard but the last. It is the same in all stages, so that an agent can keep a
    /// shard's blocks from one stage to the next.
    pub shard_lines: u64,
    /// The blob with the [`Design`](super::design::Design).
    pub design: Digest,
    pub file_count: u64,
    /// The size of a value in an agent's memory: 4 if every file's values are exact in single precision, and else 8.
    pub value_bytes: u64,
    /// The memory for the design, and for reading any one file.
    pub reader_bytes: u64,
    /// The blobs with the [`means`](super::means), once they are known.
    pub means: Vec<Digest>,
    pub mean_points: u64,
}

impl Matrix {
    /// Returns the number of shards of a stage that reads the blocks.
    pub fn shards(&self) -> u64 {
        self.blocks.lines.div_ceil(self.shard_lines)
    }

    /// Returns the lines of a shard that reads blocks.
    pub fn lines_of(&self, shard: u64) -> Range<u64> {
        shard * self.shard_lines..((shard + 1) * self.shard_lines).min(self.blocks.lines)
    }

    /// Returns the points that one of the blobs of means covers.
    pub fn points_of(&self, part: u64) -> Range<u64> {
        part * self.mean_points..((part + 1) * self.mean_points).min(self.size.points)
    }

    /// Returns the indices of the blobs that have the means of some points.
    pub fn means_of(&self, points: &Range<u64>) -> Range<usize> {
        (points.start / self.mean_points) as usize..points.end.div_ceil(self.mean_points) as usize
    }

    /// Returns this matrix as a single shard sees it that computes all steps.
    pub fn unshared(self) -> Matrix {
        Matrix { shard_lines: self.blocks.lines, mean_points: self.size.points, ..self }
    }

    /// Returns the position, within each line, of the entry that is returned for the hub's final check.
    pub fn witness(&self) -> u64 {
        u64::from_le_bytes(*self.design.0.first_chunk().expect("a digest has 32 bytes")) % self.blocks.order
    }
}

/// The state of an eigensolver that iterates on the blocks. The blobs hold vectors as rows of doubles.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Iteration {
    /// Counts from 0.
    pub number: u64,
    /// The vectors to multiply next, and the solver's other data. In the first iteration, the vectors are pseudorandom.
    pub vectors_and_state: Option<(Digest, Digest)>,
    /// The basis so far.
    pub basis: Vec<Digest>,
}

/// What a stage computes once the files are described. `parts` are the results of the stage before it. The module
/// [`climate_pca`](super) has an overview.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Step {
    /// Does everything up to [`Step::Finish`] in one shard, and returns the solution and the means.
    Whole { outline: Outline },
    /// Reads the blocks for the first time. Returns the means of its points, or the sums of its samples.
    Survey,
    /// Computes the means of some points from the sums of all samples.
    Means { parts: Vec<Digest> },
    /// Returns the lower triangle of a term of G.
    Gram,
    /// Adds up G, and returns its leading eigenvectors.
    Solve { parts: Vec<Digest> },
    /// Returns a term of the product of G and the iteration's vectors.
    Multiply(Iteration),
    /// Adds up that product. Returns the eigenvectors if they have converged. Otherwise, it returns the next vectors and
    /// state and, if it has restarted, the new basis.
    Advance { iteration: Iteration, parts: Vec<Digest> },
    /// Projects the lines onto the eigenvectors, of which there are `modes`.
    Project { eigenvectors: Digest, modes: u64 },
    /// Computes the [`solution`](super::solution) from the projections.
    Finish { eigenvectors: Digest, modes: u64, parts: Vec<Digest>, outline: Outline },
    /// Reconstructs the data from the modes, with one file per member. `samples` has each member's number of samples.
    Reconstruct { solution: Digest, samples: Vec<u64> },
}

impl Step {
    /// Returns whether each shard reads its own blocks of the input files.
    pub fn reads_blocks(&self) -> bool {
        matches!(self, Step::Survey | Step::Gram | Step::Multiply(_) | Step::Project { .. })
    }
}

/// The body of a plan.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Stage {
    Describe(Files),
    Compute(Box<Matrix>, Step),
}

impl Stage {
    /// Decodes a plan of this version.
    pub fn decode(plan: &[u8]) -> Stage {
        released::decode_current(plan)
    }

    /// Encodes the stage as a plan.
    pub fn encode(&self) -> Vec<u8> {
        released::encode_current(self)
    }

    /// Returns the stage's name, for display.
    pub fn name(&self) -> &'static str {
        let Stage::Compute(_, step) = self else { return "describe" };
        match step {
            Step::Survey | Step::Means { .. } => "mean",
            Step::Gram => "gram",
            Step::Multiply(_) | Step::Advance { .. } => "iterate",
            Step::Project { .. } => "project",
            Step::Whole { .. } | Step::Solve { .. } | Step::Finish { .. } => "solve",
            Step::Reconstruct { .. } => "reconstruct",
        }
    }

    /// Returns the number of shards.
    pub fn shards(&self) -> u64 {
        match self {
            Stage::Describe(files) => files.runs.len() as u64,
            Stage::Compute(matrix, step) if step.reads_blocks() => matrix.shards(),
            Stage::Compute(matrix, Step::Means { .. }) => matrix.size.points.div_ceil(matrix.mean_points),
            Stage::Compute(_, Step::Reconstruct { samples, .. }) => samples.len() as u64,
            Stage::Compute(..) => 1,
        }
    }

    /// Returns the blobs that a shard may read, sorted. Shards that read blocks may read the input files too.
    pub fn blobs(&self, shard: ShardIndex) -> Vec<Digest> {
        let mut blobs: Vec<Digest> = match self {
            Stage::Describe(files) => {
                files.inputs(shard as usize).map(|input| input.blob).chain(files.manifest).collect()
            }
            Stage::Compute(matrix, step) => {
                let means = || match matrix.blocks.split {
                    Split::Points if step.reads_blocks() => &matrix.means[shard as usize..][..1],
                    _ => &matrix.means[..],
                };
                let with_means =
                    |blob: Option<&Digest>| [&matrix.design].into_iter().chain(means()).chain(blob).copied().collect();
                match step {
                    Step::Whole { .. } | Step::Survey => vec![matrix.design],
                    Step::Means { parts } => [&[matrix.design], &parts[..]].concat(),
                    Step::Gram => with_means(None),
                    Step::Solve { parts } => parts.clone(),
                    Step::Multiply(iteration) => {
                        with_means(iteration.vectors_and_state.as_ref().map(|(vectors, _)| vectors))
                    }
                    Step::Advance { iteration: Iteration { vectors_and_state, basis, .. }, parts } => {
                        let own = vectors_and_state.iter().flat_map(|(vectors, state)| [vectors, state]);
                        own.chain(basis).chain(parts).copied().collect()
                    }
                    Step::Project { eigenvectors, .. } => with_means(Some(eigenvectors)),
                    Step::Finish { eigenvectors, parts, .. } => [&[*eigenvectors], &parts[..]].concat(),
                    Step::Reconstruct { solution, .. } => with_means(Some(solution)),
                }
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

/// The blobs that a shard produced. There is just one, unless its [`Step`] says otherwise.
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

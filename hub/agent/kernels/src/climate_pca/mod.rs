//! The `climate_pca` kernel. [`forge_adapters::climate_pca`] describes the steps.

mod anomalies;
mod block;
mod dense;
mod describe;
mod eigen;
mod finish;
mod krylov;
mod products;
mod reader;
mod solve;
mod survey;
mod whole;

use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use block::BlockReader;
use forge_adapters::climate_pca::catalog::arranged;
use forge_adapters::climate_pca::design::Design;
use forge_adapters::climate_pca::means::{self, restored};
use forge_adapters::climate_pca::solution::Solution;
use forge_adapters::climate_pca::source::Source;
use forge_adapters::climate_pca::spec::Selection;
use forge_adapters::climate_pca::stage::{Input, Matrix, Payload, ShardResult, Stage, Step};
use forge_adapters::climate_pca::storage::{Filter, Storage};
use forge_adapters::npy::{Dtype, Header, bytes_of};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::encoding::decode;

/// What the kernel needs from its agent in order to read NetCDF files.
pub trait Netcdf {
    /// Parses a file. Returns the description of the selected variable, and how the file stores it.
    ///
    /// # Errors
    /// If the shard is cancelled, or the file is unreadable or has no such variable.
    fn describe(&self, input: &Input, selection: &Selection, host: &mut dyn Host) -> Result<(Source, Storage), Stop>;

    /// Sets `out` to what a chunk was before `filter` was applied. That is at most `bytes_max` bytes, of values that have
    /// `value_bytes` each.
    ///
    /// # Errors
    /// If the filter is unknown, or the chunk is corrupt.
    fn unfilter(
        &self,
        filter: &Filter,
        chunk: &[u8],
        value_bytes: usize,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), Fault>;
}

/// Runs a shard.
///
/// # Errors
/// If the shard is cancelled, the payload is malformed, a blob is unavailable or an input file is invalid.
pub fn run(payload: &[u8], host: &mut dyn Host, netcdf: &dyn Netcdf) -> Result<Vec<u8>, Stop> {
    let is_valid = |payload: &Payload| u64::from(payload.shard) < payload.stage.shards();
    let Payload { stage, shard } = decode(payload).filter(is_valid).ok_or(Stop::BadPayload)?;
    let blobs = match &stage {
        Stage::Describe(files) => vec![describe::run(files, shard as usize, host, netcdf)?],
        Stage::Compute(matrix, step) => compute(matrix, step, shard.into(), host, netcdf)?,
    };
    Ok(ShardResult(blobs).encode())
}

/// Runs a shard of a step, and returns the blobs that it has stored.
fn compute(
    matrix: &Matrix,
    step: &Step,
    shard: u64,
    host: &mut dyn Host,
    netcdf: &dyn Netcdf,
) -> Result<Vec<Digest>, Stop> {
    let reader = |host: &dyn Host| BlockReader::new(matrix, shard, netcdf, host.blobs());
    let bytes = match step {
        Step::Whole { .. } => return whole::run(matrix, host, netcdf),
        Step::Survey => survey::run(&reader(host)?, host)?,
        Step::Means { parts } => survey::means(matrix, parts, shard, host)?,
        Step::Gram => products::gram(&reader(host)?, host)?,
        Step::Solve { parts } => solve::with_gram(matrix, parts, host)?,
        Step::Multiply(iteration) => {
            let vectors = solve::vectors_of(matrix, iteration, host.blobs())?;
            products::multiply(&reader(host)?, &vectors, host)?
        }
        Step::Advance { iteration, parts } => return solve::advance(matrix, iteration, parts, host),
        Step::Project { eigenvectors, modes } => products::project(&reader(host)?, eigenvectors, *modes, host)?,
        Step::Finish { eigenvectors, modes, parts, .. } => {
            return Ok(vec![finish::run(matrix, eigenvectors, *modes, parts, host)?]);
        }
        Step::Reconstruct { solution, .. } => {
            return Ok(vec![reconstruct(matrix, *solution, shard as usize, host.blobs())?]);
        }
    };
    Ok(vec![host.store(bytes)?])
}

/// Reconstructs the data of one input file (an ensemble member) from the computed principal components, and stores it
/// as a `.npy` file of shape (samples, grid…). Returns the digest of that blob.
fn reconstruct(matrix: &Matrix, solution: Digest, member: usize, blobs: &dyn Blobs) -> Result<Digest, Fault> {
    let points = matrix.size.points;
    let design = Design::load(blobs, &matrix.design)?;
    let order = design.orders[0].file_indices();
    let weights = design.weights(0..points);
    let solution = Solution::open(blobs, solution, matrix)?;
    let span = design.spans[member];
    let mut modes = Vec::new();
    for mode in 0..solution.modes {
        modes.push((solution.pc(mode)?, solution.eof(mode)?));
    }
    let rows = (span.first..span.first + span.samples).map(|sample| {
        let mut sums = vec![0.0; points as usize];
        for (pc, eof) in &modes {
            dense::add_scaled(&mut sums, pc[sample as usize], eof);
        }
        let means = means::baseline(matrix, &design, sample, 0..points, blobs)?;
        let values = sums.iter().zip(means).zip(&weights).map(|((sum, mean), weight)| restored(*sum, mean, *weight));
        Ok(bytes_of(&arranged(&order, values)))
    });
    let header = Header::c_order(Dtype::F64, &[vec![span.samples], design.orders[0].shape()].concat());
    let (digest, _) = header.store(rows, blobs)?;
    Ok(digest)
}

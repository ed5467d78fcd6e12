//! The `climate_pca` kernel. [`forge_adapters::climate_pca`] describes the stages.

mod convert;
mod dense;
mod eigen;
mod krylov;
mod products;
mod solve;

use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
pub use convert::NetcdfReader;
use forge_adapters::blas::gemm::{Gemm, ReferenceGemm};
use forge_adapters::climate_pca::anomalies::{Anomalies, bytes_of, restored};
use forge_adapters::climate_pca::solution::Solution;
use forge_adapters::climate_pca::stage::{Payload, ShardResult, Stage, Step};
use forge_adapters::npy::{Dtype, Header};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::encoding::decode;

/// Runs a shard with [`ReferenceGemm`] and without a NetCDF reader.
///
/// # Errors
/// See [`run_with`].
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    run_with(payload, host, &ReferenceGemm, &mut |_, _, _, _| Err(Stop::BadPayload))
}

/// Runs a shard with the given matrix multiplication and NetCDF reader.
///
/// # Errors
/// If the shard is cancelled, the payload is malformed, a blob is unavailable or an input file is invalid.
pub fn run_with(
    payload: &[u8],
    host: &mut dyn Host,
    gemm: &dyn Gemm,
    netcdf: NetcdfReader<'_>,
) -> Result<Vec<u8>, Stop> {
    let is_valid = |payload: &Payload| u64::from(payload.shard) < payload.stage.shards();
    let Payload { stage, shard } = decode(payload).filter(is_valid).ok_or(Stop::BadPayload)?;
    let (matrix, step) = match &stage {
        Stage::Convert(conversion) => return Ok(convert::run(conversion, shard as usize, host, netcdf)?.encode()),
        Stage::Compute(matrix, step) => (matrix, step),
    };
    let anomalies = Anomalies::open(matrix, host.blobs())?;
    let blob = match step {
        Step::Mean => {
            let means = anomalies.compute_means(matrix.points_of(shard.into()), host, |host, sample| {
                host.progress(sample, matrix.size.samples).map(|()| host.blobs())
            })?;
            host.put(&bytes_of(&means))?
        }
        Step::Gram { edge } => {
            let tile = products::gram_tile(&anomalies, &matrix.tiles(*edge)[shard as usize], host, gemm)?;
            host.put(&bytes_of(&tile))?
        }
        Step::Solve { gram, .. } => solve::run(&anomalies, gram.as_ref(), host, gemm)?,
        Step::Reconstruct { solution, .. } => reconstruct(&anomalies, *solution, shard as usize, host.blobs())?,
    };
    Ok(ShardResult(vec![blob]).encode())
}

/// Reconstructs the data of one input file (an ensemble member) from the computed principal components, and stores it
/// as a `.npy` file of shape (samples, grid…). Returns the digest of that blob.
fn reconstruct(anomalies: &Anomalies<'_>, solution: Digest, member: usize, blobs: &dyn Blobs) -> Result<Digest, Fault> {
    let catalog = &anomalies.catalog;
    let size = anomalies.matrix.size;
    let solution = Solution::open(blobs, solution, size)?;
    let span = catalog.spans[member];
    let mut modes = Vec::new();
    for mode in 0..solution.modes {
        modes.push((solution.pc(mode)?, solution.eof(mode)?));
    }
    let rows = (span.first as usize..(span.first + span.samples) as usize).map(|sample| {
        let mut sums = vec![0.0; size.points as usize];
        for (pc, eof) in &modes {
            dense::add_scaled(&mut sums, pc[sample], eof);
        }
        let means = anomalies.baseline(blobs, sample as u64, 0..size.points)?;
        let values =
            sums.iter().zip(means).zip(&catalog.weights).map(|((sum, mean), weight)| restored(*sum, mean, *weight));
        Ok(bytes_of(&catalog.in_output_order(values)))
    });
    let header = Header::c_order(Dtype::F64, &[vec![span.samples], catalog.grid.shape()].concat());
    let (digest, _) = header.store(rows, blobs)?;
    Ok(digest)
}

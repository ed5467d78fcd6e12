//! The `climate_pca` kernel. The numerical code is in `forge-adapters`, because the hub also uses it to check results.

use crate::host::{Host, Stop};
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::blas::gemm::{Gemm, ReferenceGemm};
use forge_adapters::climate_pca::blob_reader::{BlobReader, bytes_of, doubles};
use forge_adapters::climate_pca::eigen::{Symmetric, packed_len};
use forge_adapters::climate_pca::ensemble::InvalidValue;
use forge_adapters::climate_pca::gram::{self, Basis};
use forge_adapters::climate_pca::mean::{self, Means};
use forge_adapters::climate_pca::stage::{FORMAT, NOT_CONVERGED, Payload, PlanBody, ShardResult, Stage, tile_of};
use forge_adapters::climate_pca::{certificate, project};
use forge_adapters::encoding::encode;
use forge_event::{Digest, ShardIndex};

/// Runs a shard with [`ReferenceGemm`].
///
/// # Errors
/// See [`run_with`].
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    run_with(payload, host, &ReferenceGemm)
}

/// Runs a shard with the given matrix multiplication routine.
///
/// # Errors
/// Fails if the shard is cancelled, the payload is malformed or a blob is unavailable.
pub fn run_with(payload: &[u8], host: &mut dyn Host, gemm: &dyn Gemm) -> Result<Vec<u8>, Stop> {
    let Payload { body, shard } = Payload::decode(payload).ok_or(Stop::BadPayload)?;
    let (invalid, part) = part(&body, shard, host, gemm)?;
    let blob = host.put(&bytes_of(&part))?;
    Ok(encode(&ShardResult { format: FORMAT, invalid, blob }))
}

fn part(
    body: &PlanBody,
    shard: ShardIndex,
    host: &mut dyn Host,
    gemm: &dyn Gemm,
) -> Result<(Option<InvalidValue>, Vec<f64>), Stop> {
    let (ensemble, reader) = (&body.ensemble, &mut HostBlobs(host));
    let part = match &body.stage {
        // Conversion needs `std`, so the agent's executor handles it.
        Stage::Convert { .. } => return Err(Stop::BadPayload),
        Stage::Mean { .. } => match mean::means(reader, ensemble, body.run(shard))? {
            Means::Found(means) => means,
            Means::Invalid(invalid, value) => return Ok((Some(invalid), vec![value])),
        },
        Stage::Gram { centering, basis, order, edge } => {
            let (rows, columns) = tile_of(shard, *order, *edge);
            gram::tile(reader, ensemble, centering, *basis, rows, columns, gemm)?
        }
        Stage::Eigen { order, modes, matrix, .. } => {
            let packed = doubles(reader, matrix, 0, packed_len(*order))?;
            let matrix = Symmetric { order: *order as usize, packed };
            let pairs = matrix.largest(*modes as usize, &mut |steps| reader.progress(steps as u64, 3 * order))?;
            let valid = pairs.filter(|pairs| certificate::violations(&matrix, pairs) == 0);
            valid.ok_or_else(|| Stop::failed(NOT_CONVERGED, "the computed eigenpairs failed verification"))?.flat()
        }
        Stage::Project { centering, basis, order, modes, pairs, reconstruct, .. } => {
            let pairs = project::read_pairs(reader, pairs, *order, *modes)?;
            match basis {
                Basis::Samples => project::points(reader, ensemble, centering, &pairs, body.run(shard), *reconstruct)?,
                Basis::Points => project::samples(reader, ensemble, centering, &pairs, body.run(shard), *reconstruct)?,
            }
        }
    };
    Ok((None, part))
}

/// Reads blobs through the host.
struct HostBlobs<'a>(&'a mut dyn Host);

impl BlobReader for HostBlobs<'_> {
    type Error = Stop;

    fn read(&mut self, blob: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Stop> {
        self.0.read(blob, first, buffer)
    }

    fn progress(&mut self, done: u64, total: u64) -> Result<(), Stop> {
        self.0.progress(done, total)
    }
}

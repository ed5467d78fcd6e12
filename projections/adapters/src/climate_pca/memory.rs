//! Upper bounds on the memory for computing a shard on an agent, checking it on the hub, and reducing a job.
//!
//! Doubles that are read from a blob are held twice, as bytes and as numbers. A list that grows by doubling takes up to
//! three times its final size.

use super::eigen::packed_len;
use super::ensemble::Ensemble;
use super::gram::Basis;
use super::stage::{PlanBody, Stage};
use forge_projections::adapter::MemoryCause;

pub const MEMBERS: MemoryCause =
    MemoryCause { pointer: "/spec/members", fix: "use a coarser grid, a smaller region or fewer members" };

const DOUBLE: u64 = 8;
/// A grid point's exact sum, its count of gaps, and its values in the samples that are summed at a time.
const MEAN_POINT_BYTES: u64 = 1280;
/// The anomalies of a tile's rows and columns, and their copies for the matrix product.
const TILE_BYTES: u64 = 12 << 20;

/// Returns the memory for the weights, means and anomalies of `points` grid points.
fn block_bytes(ensemble: &Ensemble, points: u64) -> u64 {
    points * DOUBLE * (ensemble.means_per_point() as u64 + 4)
}

/// Returns the memory for the eigenpairs: as they are read, split into vectors and transposed.
pub fn pairs_bytes(order: u64, modes: u64) -> u64 {
    4 * DOUBLE * modes * (order + 1)
}

/// Returns the memory for reading the inputs of a shard, which the hub does too when it recomputes some values.
fn input_bytes(body: &PlanBody) -> u64 {
    let ensemble = &body.ensemble;
    // The few unmasked points of `Basis::Points` may be spread over the whole grid.
    let block = |basis: &Basis, points: u64| {
        block_bytes(ensemble, if *basis == Basis::Points { ensemble.points() } else { points })
    };
    match &body.stage {
        Stage::Convert { .. } | Stage::Mean { .. } => 0,
        Stage::Gram { basis, .. } => block(basis, ensemble.points().min(super::gram::BLOCK_TERMS)),
        Stage::Eigen { order, .. } => 2 * DOUBLE * packed_len(*order),
        Stage::Project { basis, order, modes, block: points, .. } => {
            block(basis, *points) + pairs_bytes(*order, *modes)
        }
    }
}

/// Returns the memory with which an agent computes a shard of any stage but the conversion. No shard is larger than the
/// first.
pub fn kernel_bytes(body: &PlanBody) -> u64 {
    let working = match &body.stage {
        Stage::Mean { .. } => MEAN_POINT_BYTES * body.run(0).end,
        Stage::Gram { .. } => TILE_BYTES,
        // The dense matrix or the eigenvectors, and the reflections.
        Stage::Eigen { order, .. } => DOUBLE * order * order * 3 / 2,
        Stage::Project { .. } | Stage::Convert { .. } => 0,
    };
    // The output grows by doubling, and is encoded and copied for the upload.
    input_bytes(body) + working + 5 * DOUBLE * body.result_len(0)
}

/// Returns the memory for checking a shard's result.
pub fn check_bytes(body: &PlanBody) -> u64 {
    // One recomputed field, and the positions of its values.
    let recomputed = match &body.stage {
        Stage::Project { basis: Basis::Points, reconstruct: true, .. } => 3 * DOUBLE * body.ensemble.points(),
        _ => 0,
    };
    input_bytes(body) + recomputed + 2 * DOUBLE * body.result_len(0)
}

/// Returns the memory for writing the output arrays from the results of the projection.
pub fn document_bytes(body: &PlanBody) -> u64 {
    let Stage::Project { basis, order, modes, .. } = body.stage else { return 0 };
    let cells = body.run(0).end;
    let piece = match basis {
        Basis::Samples => cells.max(order * modes),
        Basis::Points => body.ensemble.points().max(cells * modes),
    };
    pairs_bytes(order, modes) + 3 * DOUBLE * piece
}

//! Plans the four stages: means, covariance matrix, eigenpairs and projection. Each reads the previous one's blobs.
//!
//! A cell is one output value: a mean, a matrix entry, or a value at a grid point.

use super::blob_reader::{HubBlobs, bytes_of, doubles};
use super::centering;
use super::eigen::{EigenPairs, Symmetric, packed_len};
use super::ensemble::Ensemble;
use super::gram::Basis;
use super::grid::Grid;
use super::inputs::{Inputs, check_modes};
use super::spec::{Output, Spec};
use super::stage::{PlanBody, ShardResult, Stage, tile_of};
use super::{certificate, convert, mean, memory};
use crate::blas::grid::lower_entries;
use crate::canonical::parse_checked;
use crate::faults::Faults;
use crate::shard_results::ShardResults;
use crate::shard_size::cells_per_shard;
use alloc::format;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, FinishedStage, JobProgress, Plan, PlanHints, ShardCosts, SpecFault};

/// Maximum order of the matrix to decompose.
pub const ORDER_MAX: u64 = 4096;
/// Maximum number of grid points per shard. Each needs a 0.5 KiB exact accumulator.
const BLOCK_MAX: u64 = 16_384;
/// Maximum number of shards in the first stage.
const BLOCKS_MAX: u64 = 4096;
/// Maximum number of shards in the last stage, unless their results would be too large.
const PROJECTIONS_MAX: u64 = 65_536;
/// Maximum tile side length.
const EDGE_MAX: u64 = 256;
/// Maximum number of tiles along one side of the matrix.
const TILES_MAX: u64 = 64;
/// Maximum number of doubles in a shard's result.
const PART_LEN_MAX: u64 = 1 << 23;

/// Plans the next stage.
///
/// # Errors
/// Fails if the inputs or the previous stage's results are unusable.
pub fn plan(past: &JobProgress<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let spec: Spec = parse_checked(past.spec);
    if past.stages.is_empty()
        && let Some(body) = convert::stage(&spec, blobs)?
    {
        return Ok(Plan { shard_count: body.shards(), body: body.encode(), last: false });
    }
    let (converted, stages) = convert::split_conversion(past);
    let body = match stages {
        [] => means(&spec, &convert::members(&spec, converted, blobs)?, hints, blobs)?,
        [done] => gram(&spec, done, hints, blobs)?,
        [_, done] => eigen(&spec, done, blobs)?,
        [_, _, done] => project(&spec, done, hints, blobs)?,
        _ => unreachable!("projection is the last stage"),
    };
    let last =
        matches!(body.stage, Stage::Project { .. }) || (matches!(body.stage, Stage::Eigen { .. }) && !spec.projects());
    let bytes = match last && spec.wants(Output::Eofs) {
        true => body.encode_with_grid(&Grid::read(&spec, &body.ensemble, blobs)),
        false => body.encode(),
    };
    Ok(Plan { shard_count: body.shards(), body: bytes, last })
}

/// Estimates the run time of a shard.
pub fn shard_cost_ns(body: &PlanBody) -> u64 {
    match &body.stage {
        Stage::Gram { basis, edge, .. } => edge * edge * body.ensemble.axes(*basis).0,
        Stage::Convert { files, .. } => {
            let bytes = files.iter().map(|(_, bytes)| bytes).sum::<u64>() / files.len() as u64;
            bytes.saturating_mul(CONVERTED_BYTE_NS)
        }
        _ => {
            let (_, block, cell_ns) = equal_cells(body);
            block * cell_ns
        }
    }
}

/// Estimates the cost of each shard.
pub fn costs(body: &PlanBody) -> ShardCosts {
    match &body.stage {
        Stage::Gram { basis, order, edge, .. } => {
            let (length, _) = body.ensemble.axes(*basis);
            let tiles = (0..body.shards() as ShardIndex).map(|shard| tile_of(shard, *order, *edge));
            tiles.map(|(rows, columns)| lower_entries(&rows, &columns).saturating_mul(length)).collect()
        }
        Stage::Convert { files, .. } => {
            files.iter().map(|(_, bytes)| bytes.saturating_mul(CONVERTED_BYTE_NS)).collect()
        }
        _ => {
            let (cells, block, cell_ns) = equal_cells(body);
            ShardCosts::even(cells, block, cell_ns)
        }
    }
}

/// Returns the cell count, cells per shard and time per cell of a stage whose cells all cost the same.
fn equal_cells(body: &PlanBody) -> (u64, u64, u64) {
    match &body.stage {
        Stage::Mean { block } => (body.ensemble.points(), *block, body.ensemble.samples() * MEAN_NS),
        Stage::Eigen { order, .. } => (1, 1, 10 * order * order * order),
        Stage::Project { basis, modes, block, reconstruct, .. } => {
            let (cells, length) = body.ensemble.axes(*basis);
            (cells, *block, projection_ns(length, *modes, *reconstruct))
        }
        Stage::Gram { .. } | Stage::Convert { .. } => unreachable!("these stages have unequal shards"),
    }
}

/// Conversion time per compressed byte of a NetCDF-4 file.
const CONVERTED_BYTE_NS: u64 = 20;

/// Time to add one value to an exact sum.
const MEAN_NS: u64 = 12;

/// Cost of one point over `length` samples, or of one sample over `length` points.
fn projection_ns(length: u64, modes: u64, reconstruct: bool) -> u64 {
    length * (modes + 8) * if reconstruct { 3 } else { 1 }
}

fn first_fault(faults: Vec<SpecFault>) -> Fault {
    let SpecFault { pointer, code, detail, fix } =
        faults.into_iter().next().expect("a rejection has at least one fault");
    Fault::new(code, fix.map_or_else(|| format!("{pointer}: {detail}"), |fix| format!("{pointer}: {detail}; {fix}")))
}

fn means(spec: &Spec, members: &[Digest], hints: PlanHints, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
    let ensemble = Inputs::read(spec, members, blobs).map_err(first_fault)?.ensemble;
    let points = ensemble.points();
    let block =
        cells_per_shard(points, ensemble.samples() * MEAN_NS, hints).clamp(points.div_ceil(BLOCKS_MAX), BLOCK_MAX);
    Ok(PlanBody::new(ensemble, Stage::Mean { block }))
}

/// Decodes a finished stage's results, in shard order.
pub fn results(done: &FinishedStage<'_>) -> Vec<ShardResult> {
    let decode = |part: &[u8]| ShardResult::decode(part).expect("stored results passed their checks");
    ShardResults::of(done).parts().map(decode).collect()
}

/// Checks the number of unmasked grid points against the limits and the requested modes.
pub fn check_valid(spec: &Spec, ensemble: &Ensemble, valid: u64) -> Result<(), Vec<SpecFault>> {
    let mut faults = Faults::default();
    let samples = ensemble.samples();
    if valid == 0 {
        let detail = "every grid point is missing in at least one sample";
        let fix = "check `mask` and the fill values, and remove samples that are entirely missing";
        faults.add("/spec/members", "all-masked", detail, fix);
    } else if samples.min(valid) > ORDER_MAX {
        let detail = format!(
            "got {samples} samples and {valid} unmasked grid points, but one of the two must be at most {ORDER_MAX}"
        );
        faults.add("/spec/members", "too-large", detail, "use fewer samples, a coarser grid or a smaller region");
    } else {
        check_modes(spec, samples, valid, &mut faults);
    }
    faults.finish(Some(()))
}

fn gram(spec: &Spec, done: &FinishedStage<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
    let before = PlanBody::decode(done.plan);
    let results = results(done);
    if let Some(invalid) = results.iter().filter_map(|result| result.invalid).min() {
        return Err(invalid.fault(&before.ensemble));
    }
    let ensemble = before.ensemble.clone();
    let latitudes = Inputs::read(spec, &ensemble.blobs_in_order(), blobs).map_err(first_fault)?.latitudes;
    // The weights of the grid points, and the latitudes with theirs.
    let doubles_held = ensemble.points() + 2 * latitudes.as_ref().map_or(0, |found| found.values.len() as u64);
    blobs.reserve(8 * doubles_held, memory::MEMBERS)?;
    let weights = centering::weights(spec.weights, latitudes.as_ref(), &ensemble.space);
    let (mut valid, mut gap) = (0, None);
    let runs = |group: u64| results.iter().enumerate().map(move |(shard, result)| (group, shard, result));
    let mut parts = weights.chunks(BLOCK_MAX as usize).map(|chunk| Ok(bytes_of(chunk))).chain(
        (0..ensemble.means_per_point() as u64).flat_map(runs).map(|(group, shard, result)| {
            let run = before.run(shard as ShardIndex);
            let count = run.end - run.start;
            let means = doubles(&mut HubBlobs(blobs), &result.blob, group * count, count)?;
            if group == 0 {
                valid += means.iter().filter(|mean| mean.is_finite()).count() as u64;
                let index = means.iter().position(|mean| mean.is_infinite());
                gap = gap.or(index.map(|index| run.start + index as u64));
            }
            Ok(bytes_of(&means))
        }),
    );
    let (centering, _) = blobs.put(&mut parts)?;
    drop(parts);
    if let Some(point) = gap.filter(|_| spec.strict) {
        return Err(mean::first_gap(&mut HubBlobs(blobs), &ensemble, point)?.fault(&ensemble));
    }
    check_valid(spec, &ensemble, valid).map_err(first_fault)?;
    let samples = ensemble.samples();
    let (basis, order, length) =
        if samples <= valid { (Basis::Samples, samples, ensemble.points()) } else { (Basis::Points, valid, samples) };
    let edge = cells_per_shard(packed_len(order), length, hints).isqrt();
    let edge = edge.clamp(order.div_ceil(TILES_MAX), EDGE_MAX);
    Ok(PlanBody::new(ensemble, Stage::Gram { centering, basis, order, edge }))
}

fn eigen(spec: &Spec, done: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
    let before = PlanBody::decode(done.plan);
    let Stage::Gram { centering, basis, order, edge } = before.stage else {
        unreachable!("the second stage computes the matrix");
    };
    blobs.reserve(8 * packed_len(order), memory::MEMBERS)?;
    let matrix = assemble(&results(done), order, edge, blobs)?;
    bounded_by_diagonal(&matrix, before.ensemble.axes(basis).0)?;
    let trace = matrix.diagonal().fold(0.0, |sum, x| sum + x);
    let eigenvalue_min = certificate::tolerance(&matrix);
    let mut rows = (0..matrix.order).map(|row| Ok(bytes_of(matrix.row(row))));
    let (matrix, _) = blobs.put(&mut rows)?;
    let stage = Stage::Eigen { centering, basis, order, modes: spec.modes, matrix, trace, eigenvalue_min };
    Ok(PlanBody::new(before.ensemble, stage))
}

/// Assembles the matrix from its tiles.
fn assemble(results: &[ShardResult], order: u64, edge: u64, blobs: &dyn Blobs) -> Result<Symmetric, Fault> {
    let mut packed = alloc::vec![0.0; packed_len(order) as usize];
    for (shard, result) in results.iter().enumerate() {
        let (rows, columns) = tile_of(shard as ShardIndex, order, edge);
        let width = columns.end - columns.start;
        let tile = doubles(&mut HubBlobs(blobs), &result.blob, 0, (rows.end - rows.start) * width)?;
        for (row, entries) in rows.zip(tile.chunks_exact(width as usize)) {
            let below = (row + 1).saturating_sub(columns.start).min(width) as usize;
            let start = (packed_len(row) + columns.start) as usize;
            packed[start..start + below].copy_from_slice(&entries[..below]);
        }
    }
    Ok(Symmetric { order: order as usize, packed })
}

/// Checks the Cauchy-Schwarz bound on every entry. This needs the whole diagonal, so it cannot be done per tile.
fn bounded_by_diagonal(matrix: &Symmetric, terms: u64) -> Result<(), Fault> {
    let diagonal: Vec<f64> = matrix.diagonal().collect();
    // The relative rounding error of a sum is at most its length times u. `tiny` covers underflow.
    let slack = 1.0 + 4.0 * (terms as f64 + 8.0) * f64::EPSILON;
    let tiny = terms as f64 * f64::MIN_POSITIVE;
    for row in 0..matrix.order {
        for (column, entry) in matrix.row(row).iter().enumerate() {
            let bound = libm::sqrt(diagonal[row]) * libm::sqrt(diagonal[column]) * slack + tiny;
            if certificate::exceeds(entry.abs(), bound) {
                let detail = format!("covariance entry ({row}, {column}) violates the Cauchy-Schwarz bound");
                return Err(Fault::new("matrix-inconsistent", detail));
            }
        }
    }
    Ok(())
}

/// Reads the eigenpairs that the third stage computed.
///
/// # Errors
/// Fails with `rank-deficient` if a requested eigenvalue is indistinguishable from rounding error.
pub fn pairs(done: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<(PlanBody, EigenPairs, Digest), Fault> {
    let body = PlanBody::decode(done.plan);
    let Stage::Eigen { order, modes, eigenvalue_min, .. } = body.stage else {
        unreachable!("the third stage computes the eigenpairs");
    };
    blobs.reserve(memory::pairs_bytes(order, modes), memory::MEMBERS)?;
    let blob = results(done)[0].blob;
    let flat = doubles(&mut HubBlobs(blobs), &blob, 0, body.result_len(0))?;
    let pairs = EigenPairs::of(&flat, order as usize, modes as usize);
    let rank = pairs.values.iter().filter(|value| **value > eigenvalue_min).count();
    if rank < pairs.values.len() {
        let detail = format!("the anomalies have numerical rank {rank}, but {modes} modes were requested");
        return Err(Fault::new("rank-deficient", detail));
    }
    Ok((body, pairs, blob))
}

fn project(spec: &Spec, done: &FinishedStage<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
    let (before, _, pairs) = pairs(done, blobs)?;
    let Stage::Eigen { centering, basis, order, modes, .. } = before.stage else {
        unreachable!("the third stage computes the eigenpairs");
    };
    let ensemble = before.ensemble;
    let (all, length) = ensemble.axes(basis);
    let reconstruct = spec.wants(Output::Reconstruction);
    let each = modes + if reconstruct { length } else { 0 };
    let block = cells_per_shard(all, projection_ns(length, modes, reconstruct), hints)
        .max(all.div_ceil(PROJECTIONS_MAX))
        .clamp(1, (PART_LEN_MAX / each).clamp(1, BLOCK_MAX));
    Ok(PlanBody::new(ensemble, Stage::Project { centering, basis, order, modes, pairs, block, reconstruct }))
}

/// Scans small inputs for invalid values before the job is accepted.
///
/// # Errors
/// Fails if a value is invalid or the mask leaves too few or too many grid points.
pub fn check_contents(spec: &Spec, ensemble: &Ensemble, blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
    let mut faults = Faults::default();
    match mean::scan(&mut HubBlobs(blobs), ensemble) {
        Err(fault) => faults.add("/spec/members", fault.code, fault.detail, "upload the complete files"),
        Ok(mean::Scan { invalid: Some(invalid), .. }) => {
            let (member, _) = ensemble.locate(invalid.sample);
            let fault = invalid.fault(ensemble);
            let fix = "mark missing data with NaN or a declared fill value";
            faults.add(format!("/spec/members/{member}"), fault.code, fault.detail, fix);
        }
        Ok(mean::Scan { gap: Some(point), .. }) if spec.strict => {
            let gap = mean::first_gap(&mut HubBlobs(blobs), ensemble, point);
            let fault = gap.map_or_else(|fault| fault, |gap| gap.fault(ensemble));
            let fix = "turn off `strict` to mask these grid points";
            faults.add("/spec/members", fault.code, fault.detail, fix);
        }
        Ok(mean::Scan { valid, .. }) => return check_valid(spec, ensemble, valid),
    }
    Err(faults.into_vec())
}

//! Plans the stages: means, matrix, eigenpairs, projection. Each uses blobs stored by the one before.
//!
//! A cell is one output number: a mean, a matrix entry, or a value at a point.

use super::blob_reader::{HubBlobs, bytes_of, doubles};
use super::centering;
use super::eigen::{EigenPairs, Symmetric, packed_len};
use super::ensemble::Ensemble;
use super::gram::Basis;
use super::grid::Grid;
use super::inputs::{Inputs, check_modes};
use super::spec::{Output, Spec};
use super::stage::{PlanBody, ShardResult, Stage, tile_of};
use super::{certificate, convert, mean};
use crate::blas::grid::lower_entries;
use crate::canonical::parse_checked;
use crate::faults::Faults;
use crate::shard_results::ShardResults;
use crate::shard_size::cells_per_shard;
use alloc::format;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, FinishedStage, JobProgress, Plan, PlanHints, SpecFault};
use forge_projections::price::ShardCosts;

/// Largest order of the matrix that is decomposed.
pub const ORDER_MAX: u64 = 4096;
/// Most points of a shard. Each needs an exact sum of half a kilobyte.
const BLOCK_MAX: u64 = 16_384;
/// Most shards of the first stage.
const BLOCKS_MAX: u64 = 4096;
/// Longest side of a tile.
const EDGE_MAX: u64 = 256;
/// Most tiles along a side of the matrix.
const TILES_MAX: u64 = 64;
/// Longest result of a shard. Units: doubles.
const PART_LEN_MAX: u64 = 1 << 23;

/// Plans the next stage.
///
/// # Errors
/// The inputs or earlier results do not allow it.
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
        _ => unreachable!("the stage after this one is not planned"),
    };
    let last =
        matches!(body.stage, Stage::Project { .. }) || (matches!(body.stage, Stage::Eigen { .. }) && !spec.projects());
    let bytes = match last && spec.wants(Output::Eofs) {
        true => body.encode_with_grid(&Grid::read(&spec, &body.ensemble, blobs)),
        false => body.encode(),
    };
    Ok(Plan { shard_count: body.shards(), body: bytes, last })
}

/// Estimated time of a shard. Units: nanoseconds.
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

/// Cost of each shard.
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

/// Number of cells, cells per shard, and time per cell, for stages whose cells all take the same time.
fn equal_cells(body: &PlanBody) -> (u64, u64, u64) {
    match &body.stage {
        Stage::Mean { block } => (body.ensemble.points(), *block, body.ensemble.samples() * MEAN_NS),
        Stage::Eigen { order, .. } => (1, 1, 10 * order * order * order),
        Stage::Project { basis, modes, block, reconstruct, .. } => {
            let (cells, length) = body.ensemble.axes(*basis);
            (cells, *block, projection_ns(length, *modes, *reconstruct))
        }
        Stage::Gram { .. } | Stage::Convert { .. } => unreachable!("their shards differ"),
    }
}

/// Time to convert a compressed byte of a NetCDF-4 file.
const CONVERTED_BYTE_NS: u64 = 20;

/// Time to add one number to an exact sum.
const MEAN_NS: u64 = 12;

/// Cost of one point over `length` samples, or of one sample over `length` points.
fn projection_ns(length: u64, modes: u64, reconstruct: bool) -> u64 {
    length * (modes + 8) * if reconstruct { 3 } else { 1 }
}

fn first_fault(faults: Vec<SpecFault>) -> Fault {
    let SpecFault { pointer, code, detail, fix } = faults.into_iter().next().expect("faults are at least one");
    Fault::new(code, fix.map_or_else(|| format!("{pointer}: {detail}"), |fix| format!("{pointer}: {detail}; {fix}")))
}

fn means(spec: &Spec, members: &[Digest], hints: PlanHints, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
    let ensemble = Inputs::read(spec, members, blobs).map_err(first_fault)?.ensemble;
    let points = ensemble.points();
    let block =
        cells_per_shard(points, ensemble.samples() * MEAN_NS, hints).clamp(points.div_ceil(BLOCKS_MAX), BLOCK_MAX);
    Ok(PlanBody::new(ensemble, Stage::Mean { block }))
}

/// Results of a finished stage, shard 0 first.
pub fn results(done: &FinishedStage<'_>) -> Vec<ShardResult> {
    let decode = |part: &[u8]| ShardResult::decode(part).expect("stored results passed their checks");
    ShardResults::of(done).parts().map(decode).collect()
}

/// Fails if the valid points do not allow the requested modes.
pub fn check_valid(spec: &Spec, ensemble: &Ensemble, valid: u64) -> Result<(), Vec<SpecFault>> {
    let mut faults = Faults::default();
    let samples = ensemble.samples();
    if valid == 0 {
        let detail = "no point is there in every sample";
        let fix = "check `mask` and the files' fill values, and leave out samples that are missing everywhere";
        faults.add("/spec/members", "all-masked", detail, fix);
    } else if samples.min(valid) > ORDER_MAX {
        let detail = format!(
            "{samples} samples at {valid} points: one of both must be at most {ORDER_MAX} (a randomised \
             decomposition is not part of this version)"
        );
        faults.add("/spec/members", "too-large", detail, "take fewer samples, a coarser grid or a region");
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
                let place = means.iter().position(|mean| mean.is_infinite());
                gap = gap.or(place.map(|place| run.start + place as u64));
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
        unreachable!("the second stage is the matrix");
    };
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

/// Checks every entry against its diagonal entries (Cauchy-Schwarz). No tile has all of these, so only the whole
/// matrix can be checked.
fn bounded_by_diagonal(matrix: &Symmetric, terms: u64) -> Result<(), Fault> {
    let diagonal: Vec<f64> = matrix.diagonal().collect();
    // Rounding error of a sum is at most its length times u; `tiny` covers underflow.
    let slack = 1.0 + 4.0 * (terms as f64 + 8.0) * f64::EPSILON;
    let tiny = terms as f64 * f64::MIN_POSITIVE;
    for row in 0..matrix.order {
        for (column, entry) in matrix.row(row).iter().enumerate() {
            let bound = libm::sqrt(diagonal[row]) * libm::sqrt(diagonal[column]) * slack + tiny;
            if certificate::exceeds(entry.abs(), bound) {
                let detail = format!("entry ({row}, {column}) of the matrix is larger than its diagonal allows");
                return Err(Fault::new("matrix-inconsistent", detail));
            }
        }
    }
    Ok(())
}

/// Eigenpairs found by the third stage.
///
/// # Errors
/// `rank-deficient` if an eigenvalue is not above the rounding error.
pub fn pairs(done: &FinishedStage<'_>, blobs: &dyn Blobs) -> Result<(PlanBody, EigenPairs, Digest), Fault> {
    let body = PlanBody::decode(done.plan);
    let Stage::Eigen { order, modes, eigenvalue_min, .. } = body.stage else {
        unreachable!("the third stage is the eigenvectors");
    };
    let blob = results(done)[0].blob;
    let flat = doubles(&mut HubBlobs(blobs), &blob, 0, body.result_len(0))?;
    let pairs = EigenPairs::of(&flat, order as usize, modes as usize);
    let rank = pairs.values.iter().filter(|value| **value > eigenvalue_min).count();
    if rank < pairs.values.len() {
        let detail = format!("the members have {rank} modes above rounding, {modes} are asked for");
        return Err(Fault::new("rank-deficient", detail));
    }
    Ok((body, pairs, blob))
}

fn project(spec: &Spec, done: &FinishedStage<'_>, hints: PlanHints, blobs: &dyn Blobs) -> Result<PlanBody, Fault> {
    let (before, _, pairs) = pairs(done, blobs)?;
    let Stage::Eigen { centering, basis, order, modes, .. } = before.stage else {
        unreachable!("the third stage is the eigenvectors");
    };
    let ensemble = before.ensemble;
    let (all, length) = ensemble.axes(basis);
    let reconstruct = spec.wants(Output::Reconstruction);
    let each = modes + if reconstruct { length } else { 0 };
    let block = cells_per_shard(all, projection_ns(length, modes, reconstruct), hints)
        .clamp(1, (PART_LEN_MAX / each).clamp(1, BLOCK_MAX));
    Ok(PlanBody::new(ensemble, Stage::Project { centering, basis, order, modes, pairs, block, reconstruct }))
}

/// Scans small inputs for invalid values before the job is accepted.
///
/// # Errors
/// All faults.
pub fn check_contents(spec: &Spec, ensemble: &Ensemble, blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
    let mut faults = Faults::default();
    match mean::scan(&mut HubBlobs(blobs), ensemble) {
        Err(fault) => faults.add("/spec/members", fault.code, fault.detail, "upload the files again, whole"),
        Ok(mean::Scan { invalid: Some(invalid), .. }) => {
            let (member, _) = ensemble.locate(invalid.sample);
            let fault = invalid.fault(ensemble);
            let fix = "mark what is missing by NaN or the fill value";
            faults.add(format!("/spec/members/{member}"), fault.code, fault.detail, fix);
        }
        Ok(mean::Scan { gap: Some(point), .. }) if spec.strict => {
            let gap = mean::first_gap(&mut HubBlobs(blobs), ensemble, point);
            let fault = gap.map_or_else(|fault| fault, |gap| gap.fault(ensemble));
            let fix = "set `strict` to false to leave such points out";
            faults.add("/spec/members", fault.code, fault.detail, fix);
        }
        Ok(mean::Scan { valid, .. }) => return check_valid(spec, ensemble, valid),
    }
    Err(faults.into_vec())
}

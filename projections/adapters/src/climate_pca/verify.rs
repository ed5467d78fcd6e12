//! Result checks: the encoding first, then the values in the blob, a random sample of which is recomputed.

use super::blob_reader::{HubBlobs, canonical, doubles};
use super::convert::ConvertedMember;
use super::eigen::{EigenPairs, Symmetric, packed_len};
use super::ensemble::{InvalidKind, VALUE_MAX};
use super::gram::{self, Basis};
use super::mean::{self, Means};
use super::stage::{PlanBody, ShardResult, Stage, tile_of};
use super::{certificate, memory, project};
use crate::blas::gemm::ReferenceGemm;
use crate::check_rng::CheckRng;
use alloc::vec::Vec;
use forge_event::ShardIndex;
use forge_projections::adapter::{Blobs, Fault};

/// The result cannot be decoded.
pub const CHECK_FORM: u32 = 1 << 0;
/// The reported invalid value is outside the shard.
pub const CHECK_POSITION: u32 = 1 << 1;
/// The blob has the wrong length.
pub const CHECK_LENGTH: u32 = 1 << 8;
/// A value is unexpectedly non-finite, or is a non-canonical NaN.
pub const CHECK_FINITE: u32 = 1 << 9;
/// A diagonal tile is not symmetric or violates the Cauchy-Schwarz bound.
pub const CHECK_SYMMETRIC: u32 = 1 << 10;
/// A recomputed value does not match bit for bit.
pub const CHECK_RECOMPUTED: u32 = 1 << 11;
/// The value reported as invalid is valid.
pub const CHECK_FALSE_REPORT: u32 = 1 << 12;
/// Freivalds' check failed.
pub const CHECK_PRODUCT: u32 = 1 << 13;
/// Left shift applied to the bits from [`certificate`].
pub const CHECK_CERTIFICATE_SHIFT: u32 = 16;

/// Number of random positions recomputed per result.
const DRAWS: u64 = 4;

/// Runs the checks that need no blobs.
pub fn check_result(body: &PlanBody, shard: ShardIndex, result: &[u8]) -> u32 {
    if matches!(body.stage, Stage::Convert { .. }) {
        return if ConvertedMember::decode(result).is_some() { 0 } else { CHECK_FORM };
    }
    let Some(result) = ShardResult::decode(result) else { return CHECK_FORM };
    match result.invalid {
        None => 0,
        Some(invalid) => {
            let (run, stage) = (body.run(shard), matches!(body.stage, Stage::Mean { .. }));
            let in_shard = run.contains(&invalid.point) && invalid.sample < body.ensemble.samples();
            if stage && in_shard && invalid.kind != InvalidKind::MaskDiffers { 0 } else { CHECK_POSITION }
        }
    }
}

/// Runs the checks that read blobs.
///
/// # Errors
/// Fails if a blob cannot be read.
pub fn check_blobs(body: &PlanBody, shard: ShardIndex, result: &[u8], blobs: &dyn Blobs) -> Result<u32, Fault> {
    if matches!(body.stage, Stage::Convert { .. }) {
        return check_pieces(result, blobs);
    }
    let result = ShardResult::decode(result).expect("check_result accepted it");
    let (ensemble, reader) = (&body.ensemble, &mut HubBlobs(blobs));
    let length = if result.invalid.is_some() { 1 } else { body.result_len(shard) };
    if blobs.bytes(&result.blob)? != length * 8 {
        return Ok(CHECK_LENGTH);
    }
    blobs.reserve(memory::check_bytes(body), memory::MEMBERS)?;
    let part = doubles(reader, &result.blob, 0, length)?;
    if part.iter().any(|x| x.is_nan() && x.to_bits() != canonical(*x).to_bits()) {
        return Ok(CHECK_FINITE);
    }
    if let Some(invalid) = result.invalid {
        return Ok(if mean::is_confirmed(reader, ensemble, &invalid, part[0])? { 0 } else { CHECK_FALSE_REPORT });
    }
    let mut rng = CheckRng::new(&result.blob, shard.into(), 0);
    match &body.stage {
        Stage::Mean { .. } => check_means(body, shard, &part, &mut rng, blobs),
        Stage::Gram { centering, basis, order, edge } => {
            let (rows, columns) = tile_of(shard, *order, *edge);
            let mut bits = check_tile(&part, (columns.end - columns.start) as usize, rows == columns);
            let width = columns.end - columns.start;
            for _ in 0..DRAWS {
                let at = rng.next_below(length as usize) as u64;
                let (row, column) = (rows.start + at / width, columns.start + at % width);
                let (row, column) = (row..row + 1, column..column + 1);
                let entry = gram::tile(reader, ensemble, centering, *basis, row, column, &ReferenceGemm)?;
                bits |= differs(&part, at, entry[0]);
            }
            let signs: Vec<f64> =
                (0..width).map(|_| if rng.next_u32().is_multiple_of(2) { 1.0 } else { -1.0 }).collect();
            if bits == 0 && !gram::is_product(reader, ensemble, centering, *basis, (rows, columns), &part, &signs)? {
                bits |= CHECK_PRODUCT;
            }
            Ok(bits)
        }
        Stage::Eigen { order, modes, matrix, .. } => {
            let packed = doubles(reader, matrix, 0, packed_len(*order))?;
            let matrix = Symmetric { order: *order as usize, packed };
            let pairs = EigenPairs::of(&part, *order as usize, *modes as usize);
            Ok(certificate::violations(&matrix, &pairs) << CHECK_CERTIFICATE_SHIFT)
        }
        Stage::Project { .. } => check_projection(body, shard, &part, &mut rng, blobs),
        Stage::Convert { .. } => unreachable!("handled above"),
    }
}

/// Checks only the sizes. The hub does not parse HDF5, so only a spot check can verify the contents.
fn check_pieces(result: &[u8], blobs: &dyn Blobs) -> Result<u32, Fault> {
    let ConvertedMember { pieces, .. } = ConvertedMember::decode(result).expect("check_result accepted it");
    for (blob, bytes) in pieces {
        if bytes == 0 || blobs.bytes(&blob)? != bytes {
            return Ok(CHECK_LENGTH);
        }
    }
    Ok(0)
}

/// Picks a random position below `count`. Odd-numbered draws skip ahead to a value that is not NaN.
fn pick(rng: &mut CheckRng, draw: u64, part: &[f64], count: u64) -> u64 {
    let first = rng.next_below(count as usize) as u64;
    let mut from_there = (first..count).chain(0..first);
    let holds = |at: &u64| draw.is_multiple_of(2) || !part[*at as usize].is_nan();
    from_there.find(holds).unwrap_or(first)
}

fn differs(part: &[f64], at: u64, expected: f64) -> u32 {
    let same = part[at as usize].to_bits() == canonical(expected).to_bits();
    if same { 0 } else { CHECK_RECOMPUTED }
}

fn check_means(
    body: &PlanBody,
    shard: ShardIndex,
    part: &[f64],
    rng: &mut CheckRng,
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    let run = body.run(shard);
    let count = run.end - run.start;
    let mask = &part[..count as usize];
    let is_masked = |x: f64| x.is_nan() || x == f64::INFINITY;
    let agrees = |group: &[f64]| {
        group.iter().zip(mask).all(|(x, first)| x.is_nan() == first.is_nan() && is_masked(*x) == is_masked(*first))
    };
    let sized = part.iter().all(|x| is_masked(*x) || x.abs() <= VALUE_MAX);
    let mut bits = if sized && part.chunks_exact(count as usize).all(agrees) { 0 } else { CHECK_FINITE };
    // Later stages ignore points reported as partly missing, so always recompute one of them.
    let first = rng.next_below(count as usize) as u64;
    let gap = (first..count).chain(0..first).find(|at| part[*at as usize].is_infinite());
    for index in (0..DRAWS).map(|draw| pick(rng, draw, part, count)).chain(gap) {
        let point = run.start + index;
        match mean::means(&mut HubBlobs(blobs), &body.ensemble, point..point + 1)? {
            Means::Invalid(..) => bits |= CHECK_RECOMPUTED,
            Means::Found(means) => {
                let groups = (0..).zip(means);
                bits |= groups.fold(0, |bits, (group, mean)| bits | differs(part, group * count + index, mean));
            }
        }
    }
    Ok(bits)
}

fn check_tile(part: &[f64], width: usize, diagonal: bool) -> u32 {
    if part.iter().any(|x| !x.is_finite()) {
        return CHECK_FINITE;
    }
    let entry = |row: usize, column: usize| part[row * width + column];
    let valid = |row: usize, column: usize| {
        let bound = libm::sqrt(entry(row, row)) * libm::sqrt(entry(column, column));
        // The slack is far above the rounding error of long sums.
        entry(row, column).to_bits() == entry(column, row).to_bits()
            && entry(row, column).abs() <= bound * (1.0 + 1e-6) + f64::MIN_POSITIVE * 1e9
    };
    let all = !diagonal || (0..width).all(|row| entry(row, row) >= 0.0 && (0..row).all(|column| valid(row, column)));
    if all { 0 } else { CHECK_SYMMETRIC }
}

fn check_projection(
    body: &PlanBody,
    shard: ShardIndex,
    part: &[f64],
    rng: &mut CheckRng,
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    let Stage::Project { centering, basis, order, modes, pairs, reconstruct, .. } = &body.stage else {
        unreachable!("called for the last stage only");
    };
    let (ensemble, reader) = (&body.ensemble, &mut HubBlobs(blobs));
    let pairs = project::read_pairs(reader, pairs, *order, *modes)?;
    let run = body.run(shard);
    let count = run.end - run.start;
    let mut bits = if part.iter().any(|x| x.is_infinite()) { CHECK_FINITE } else { 0 };
    for draw in 0..DRAWS {
        let index = pick(rng, draw, part, count);
        let one = run.start + index..run.start + index + 1;
        let (found, at): (Vec<f64>, Vec<u64>) = match basis {
            // The point's EOF loadings, then its reconstructed values.
            Basis::Samples => {
                let column = project::points(reader, ensemble, centering, &pairs, one, *reconstruct)?;
                let at = (0..column.len() as u64).map(|row| row * count + index).collect();
                (column, at)
            }
            // The sample's PCs, then its reconstructed field.
            Basis::Points => {
                let row = project::samples(reader, ensemble, centering, &pairs, one, *reconstruct)?;
                let values = row.len() as u64 - modes;
                let series = index * modes..(index + 1) * modes;
                let at = series.chain((0..values).map(|i| count * modes + index * values + i)).collect();
                (row, at)
            }
        };
        bits |= found.into_iter().zip(at).fold(0, |bits, (x, at)| bits | differs(part, at, x));
    }
    Ok(bits)
}

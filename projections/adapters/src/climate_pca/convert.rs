//! Members that must be converted before they are read: NetCDF-4 files and arrays in Fortran order.
//!
//! NetCDF-4 files are HDF5, with compressed chunks all over the file. In an additional first stage, agents convert
//! each to a classic file with the job's variable and its coordinates, as `nccopy -k cdf5 -V` would. The hub never
//! parses HDF5, because a malicious file could then affect all jobs.

use super::ensemble::Ensemble;
use super::inputs::Inputs;
use super::spec::Spec;
use super::stage::{PlanBody, Stage};
use crate::encoding::decode;
use crate::npy::Header;
use crate::shard_results::ShardResults;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault, FinishedStage, JobProgress, SpecFault};
use serde::{Deserialize, Serialize};

/// Most blobs of a converted member.
pub const PIECES_MAX: usize = 128;
/// Longest result of a shard. Units: bytes.
pub const RESULT_BYTES_MAX: u64 = 8 + PIECES_MAX as u64 * (32 + 10);
/// First byte of a result; differs from that of a [`ShardResult`](super::stage::ShardResult).
const FORMAT: u8 = 2;
/// Signature of HDF5 files. It may come after a user block of 512 bytes, or any power of two times that.
const SIGNATURE: [u8; 8] = *b"\x89HDF\r\n\x1a\n";
const USER_BLOCKS: [u64; 5] = [0, 512, 1024, 2048, 4096];
/// Units: bytes.
const COPIED_BYTES: u64 = 4 << 20;

/// Failure codes caused by the file or the spec, with advice. Another agent would fail as well.
pub const PERMANENT: [(&str, &str); 4] = [
    (
        "netcdf-unreadable",
        "write the file again, deflated or not at all (`ncks -4 -L 1 in.nc out.nc`), and upload it whole",
    ),
    ("not-numeric", "name a variable of numbers"),
    ("unknown-variable", "name a variable as `ncdump -h` shows it"),
    ("variable-too-large", "cut the file along time into several members"),
];

/// A member as a classic file: the concatenation of these blobs, with their lengths in bytes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConvertedMember {
    format: u8,
    pub pieces: Vec<(Digest, u64)>,
}

impl ConvertedMember {
    pub fn new(pieces: Vec<(Digest, u64)>) -> ConvertedMember {
        ConvertedMember { format: FORMAT, pieces }
    }

    /// Accepts results of this version only.
    pub fn decode(bytes: &[u8]) -> Option<ConvertedMember> {
        let is_sound =
            |member: &ConvertedMember| member.format == FORMAT && (1..=PIECES_MAX).contains(&member.pieces.len());
        decode(bytes).filter(is_sound)
    }
}

/// Whether this is an HDF5 file, as NetCDF-4 files are.
///
/// # Errors
/// The blob cannot be read.
pub fn is_hdf5(blobs: &dyn Blobs, blob: &Digest) -> Result<bool, Fault> {
    let bytes = blobs.bytes(blob)?;
    let mut found = [0; SIGNATURE.len()];
    for first in USER_BLOCKS.into_iter().take_while(|first| first + SIGNATURE.len() as u64 <= bytes) {
        blobs.read(blob, first, &mut found)?;
        if found == SIGNATURE {
            return Ok(true);
        }
        // Classic files have no user block.
        if found.starts_with(b"CDF") {
            return Ok(false);
        }
    }
    Ok(false)
}

/// Describes the members if the hub can read them as they are; `None` if some must be converted.
///
/// # Errors
/// All faults that the headers show.
pub fn read_in_place(spec: &Spec, blobs: &dyn Blobs) -> Result<Option<Ensemble>, Vec<SpecFault>> {
    let netcdf = spec.var.is_some();
    if netcdf && spec.members.iter().any(|blob| is_hdf5(blobs, blob) == Ok(true)) {
        return Ok(None);
    }
    let ensemble = Inputs::read(spec, &spec.members, blobs)?.ensemble;
    let turned = |blob: &Digest| Header::of_blob(blobs, blob).is_ok_and(|header| header.fortran);
    Ok(Some(ensemble).filter(|_| netcdf || !spec.members.iter().any(turned)))
}

/// Plans the conversion stage; `None` if no member is a NetCDF-4 file.
///
/// # Errors
/// A blob cannot be read.
pub fn stage(spec: &Spec, blobs: &dyn Blobs) -> Result<Option<PlanBody>, Fault> {
    let Some(var) = &spec.var else { return Ok(None) };
    let mut files = Vec::new();
    for blob in &spec.members {
        if is_hdf5(blobs, blob)? && !files.iter().any(|(known, _)| known == blob) {
            files.push((*blob, blobs.bytes(blob)?));
        }
    }
    let ensemble = Ensemble { members: Vec::new(), space: Vec::new(), center_member: false };
    Ok((!files.is_empty()).then(|| PlanBody::new(ensemble, Stage::Convert { var: var.clone(), files })))
}

/// Separates the conversion stage, if there was one, from the later stages.
pub fn split_conversion<'a>(past: &JobProgress<'a>) -> (Option<&'a FinishedStage<'a>>, &'a [FinishedStage<'a>]) {
    match past.stages {
        [first, later @ ..] if matches!(PlanBody::decode(first.plan).stage, Stage::Convert { .. }) => {
            (Some(first), later)
        }
        all => (None, all),
    }
}

/// The members in readable form: unchanged, converted, or rewritten in C order.
///
/// # Errors
/// A blob cannot be read or stored.
pub fn members(spec: &Spec, converted: Option<&FinishedStage<'_>>, blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
    let mut whole: Vec<(Digest, Digest)> = Vec::new();
    if let Some(done) = converted {
        let Stage::Convert { files, .. } = PlanBody::decode(done.plan).stage else {
            unreachable!("the stage was found by its kind");
        };
        for ((file, _), part) in files.into_iter().zip(ShardResults::of(done).parts()) {
            let ConvertedMember { pieces, .. } =
                ConvertedMember::decode(part).expect("stored results passed their checks");
            whole.push((file, join(&pieces, blobs)?));
        }
    }
    let read = |blob: &Digest| match spec.var {
        None => in_c_order(blob, blobs),
        Some(_) => Ok(whole.iter().find(|(file, _)| file == blob).map_or(*blob, |(_, whole)| *whole)),
    };
    spec.members.iter().map(read).collect()
}

/// Concatenates blobs.
fn join(pieces: &[(Digest, u64)], blobs: &dyn Blobs) -> Result<Digest, Fault> {
    if let [(whole, _)] = pieces {
        return Ok(*whole);
    }
    let runs = pieces.iter().flat_map(|(blob, bytes)| {
        (0..*bytes).step_by(COPIED_BYTES as usize).map(move |first| (blob, first, COPIED_BYTES.min(bytes - first)))
    });
    let mut parts = runs.map(|(blob, first, count)| {
        let mut part = vec![0; count as usize];
        blobs.read(blob, first, &mut part)?;
        Ok(part)
    });
    Ok(blobs.put(&mut parts)?.0)
}

/// Rewrites an array in C order, unless it already is.
fn in_c_order(blob: &Digest, blobs: &dyn Blobs) -> Result<Digest, Fault> {
    const BLOCK_BYTES: u64 = 64 << 20;
    let header = Header::of_blob(blobs, blob)?;
    let Some((samples, space)) = header.shape.split_first().filter(|(_, space)| header.fortran && !space.is_empty())
    else {
        return Ok(*blob);
    };
    let (points, width) = (space.iter().product::<u64>(), header.number.bytes());
    let block = (BLOCK_BYTES / (points * width).max(1)).clamp(1, (*samples).max(1));
    let rows = (0..*samples).step_by(block as usize).map(|first| {
        let count = block.min(samples - first);
        let (mut rows, mut column) = (vec![0; (count * points * width) as usize], vec![0; (count * width) as usize]);
        for stored in 0..points {
            blobs.read(blob, header.data_start + (stored * samples + first) * width, &mut column)?;
            // In Fortran order the first axis varies fastest.
            let (mut rest, mut place) = (stored, 0);
            for (axis, length) in space.iter().enumerate() {
                place += rest % length * space[axis + 1..].iter().product::<u64>();
                rest /= length;
            }
            for (row, number) in column.chunks_exact(width as usize).enumerate() {
                let at = ((row as u64 * points + place) * width) as usize;
                rows[at..at + width as usize].copy_from_slice(number);
            }
        }
        Ok(rows)
    });
    Ok(Header { fortran: false, ..header.clone() }.store(rows, blobs)?.0)
}

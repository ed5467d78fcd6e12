//! Converts members that cannot be read in place: NetCDF-4 files and Fortran-order arrays.
//!
//! NetCDF-4 is HDF5, with compressed chunks scattered across the file. In an extra first stage, agents extract the
//! variable and its coordinates into a classic file, like `nccopy -k cdf5 -V`. The hub never parses HDF5, so a
//! malicious file cannot affect other jobs.

use super::ensemble::Ensemble;
use super::inputs::Inputs;
use super::spec::Spec;
use super::stage::{PlanBody, Stage};
use crate::encoding::decode;
use crate::npy::Header;
use crate::shard_results::ShardResults;
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::{Digest, Resources};
use forge_projections::adapter::{Blobs, Fault, FinishedStage, JobProgress, SpecFault, UploadLimit};
use serde::{Deserialize, Serialize};

/// Maximum number of blobs per converted member.
pub const PIECES_MAX: usize = 128;
/// The largest converted member. It can far exceed its source, because HDF5 does not store unwritten chunks.
pub const UPLOAD_LIMIT: UploadLimit = UploadLimit { bytes: 32 << 30, blobs: PIECES_MAX as u64 };
/// Target and maximum size of a piece. An agent converts one piece at a time.
pub const PIECE_BYTES: u64 = 32 << 20;
pub const PIECE_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of a conversion result.
pub const RESULT_BYTES_MAX: u64 = 8 + PIECES_MAX as u64 * (32 + 10);
/// Leading byte that distinguishes a conversion result from a [`ShardResult`](super::stage::ShardResult).
const FORMAT: u8 = 2;
/// The HDF5 signature. It may follow a user block, whose size is a power of two starting at 512.
const SIGNATURE: [u8; 8] = *b"\x89HDF\r\n\x1a\n";
const USER_BLOCKS: [u64; 5] = [0, 512, 1024, 2048, 4096];
const COPIED_BYTES: u64 = 4 << 20;

/// Failures caused by the file or the spec, which another agent would hit too, each with advice for the user.
pub const PERMANENT: [(&str, &str); 8] = [
    ("crashed", "the file is corrupt or its groups form a cycle; rewrite it with `nccopy` and upload it again"),
    (
        "netcdf-unreadable",
        "the file is truncated or corrupt, or uses an unsupported filter; if `ncdump` can read it, rewrite it with `nccopy -d 1`",
    ),
    ("not-numeric", "choose a numeric variable"),
    (
        "out-of-memory",
        "the file is corrupt, or its chunks or time steps are very large for its size; rewrite the variable without compression (`nccopy -d 0 -V NAME`)",
    ),
    (
        "scratch-limit",
        "a time step is very large for the size of the file; rewrite it without compression (`nccopy -d 0`)",
    ),
    ("time-limit", "the file is corrupt or has very many groups; extract the variable with `nccopy -V NAME`"),
    ("unknown-variable", "use a variable name listed by `ncdump -h`"),
    ("variable-too-large", "split the file along the time axis into several members"),
];

/// A member converted to a classic file, stored as a sequence of `(blob, size)` pieces.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConvertedMember {
    format: u8,
    pub pieces: Vec<(Digest, u64)>,
}

impl ConvertedMember {
    pub fn new(pieces: Vec<(Digest, u64)>) -> ConvertedMember {
        ConvertedMember { format: FORMAT, pieces }
    }

    /// Decodes a conversion result, or returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<ConvertedMember> {
        let is_valid =
            |member: &ConvertedMember| member.format == FORMAT && (1..=PIECES_MAX).contains(&member.pieces.len());
        decode(bytes).filter(is_valid)
    }
}

/// Whether the blob is an HDF5 file, which includes NetCDF-4.
///
/// # Errors
/// Fails if the blob cannot be read.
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

/// Describes the members if they can all be read in place, or returns `None` if any needs conversion.
///
/// # Errors
/// Returns every error found in the file headers.
pub fn read_in_place(spec: &Spec, blobs: &dyn Blobs) -> Result<Option<Ensemble>, Vec<SpecFault>> {
    let netcdf = spec.var.is_some();
    if netcdf && spec.members.iter().any(|blob| is_hdf5(blobs, blob) == Ok(true)) {
        return Ok(None);
    }
    let ensemble = Inputs::read(spec, &spec.members, blobs)?.ensemble;
    let fortran = |blob: &Digest| Header::of_blob(blobs, blob).is_ok_and(|header| header.fortran);
    Ok(Some(ensemble).filter(|_| netcdf || !spec.members.iter().any(fortran)))
}

/// Plans the conversion stage, or returns `None` if no member is a NetCDF-4 file.
///
/// # Errors
/// Fails if a blob cannot be read.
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

/// Returns an upper bound on what an agent needs to convert any one of these `(file, size)` entries.
///
/// The hub does not parse the files, so it assumes that no chunk or time step is larger than 48 MiB or 16 times its
/// whole file.
pub fn resources(files: &[(Digest, u64)]) -> Resources {
    /// The file's metadata, the coordinates and the reader's caches.
    const BASE_BYTES: u64 = 96 << 20;
    let file_bytes = files.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
    let unit = file_bytes.saturating_mul(16).clamp(3 * PIECE_BYTES / 2, PIECE_BYTES_MAX);
    // A piece is in memory raw and decoded, and a chunk compressed, decompressed and unshuffled. A piece is on disk
    // twice while it is uploaded.
    Resources { scratch_bytes: BASE_BYTES + 2 * unit, ..Resources::one_core(BASE_BYTES + 5 * unit) }
}

/// Splits the finished stages into the conversion stage, if any, and the rest.
pub fn split_conversion<'a>(past: &JobProgress<'a>) -> (Option<&'a FinishedStage<'a>>, &'a [FinishedStage<'a>]) {
    match past.stages {
        [first, later @ ..] if matches!(PlanBody::decode(first.plan).stage, Stage::Convert { .. }) => {
            (Some(first), later)
        }
        all => (None, all),
    }
}

/// Returns a directly readable blob for each member: the original, its conversion, or a C-order copy.
///
/// # Errors
/// Fails if a blob cannot be read or stored.
pub fn members(spec: &Spec, converted: Option<&FinishedStage<'_>>, blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
    let mut whole: Vec<(Digest, Digest)> = Vec::new();
    if let Some(done) = converted {
        let Stage::Convert { files, .. } = PlanBody::decode(done.plan).stage else {
            unreachable!("`converted` is the conversion stage");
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
    // A file that is named many times is copied once.
    let mut readable = BTreeMap::new();
    for blob in &spec.members {
        if !readable.contains_key(blob) {
            readable.insert(*blob, read(blob)?);
        }
    }
    Ok(spec.members.iter().map(|blob| readable[blob]).collect())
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

/// Returns a C-order copy of a Fortran-order array, or the blob itself otherwise.
fn in_c_order(blob: &Digest, blobs: &dyn Blobs) -> Result<Digest, Fault> {
    const BLOCK_BYTES: u64 = 64 << 20;
    let header = Header::of_blob(blobs, blob)?;
    let Some((samples, space)) = header.shape.split_first().filter(|(_, space)| header.fortran && !space.is_empty())
    else {
        return Ok(*blob);
    };
    let (points, width) = (space.iter().product::<u64>(), header.number.bytes());
    let block = (BLOCK_BYTES / (points * width).max(1)).clamp(1, (*samples).max(1));
    blobs.reserve(block * (points + 1) * width, super::memory::MEMBERS)?;
    let rows = (0..*samples).step_by(block as usize).map(|first| {
        let count = block.min(samples - first);
        let (mut rows, mut column) = (vec![0; (count * points * width) as usize], vec![0; (count * width) as usize]);
        for stored in 0..points {
            blobs.read(blob, header.data_start + (stored * samples + first) * width, &mut column)?;
            // In Fortran order the first axis varies fastest.
            let (mut rest, mut index) = (stored, 0);
            for (axis, length) in space.iter().enumerate() {
                index += rest % length * space[axis + 1..].iter().product::<u64>();
                rest /= length;
            }
            for (row, number) in column.chunks_exact(width as usize).enumerate() {
                let at = ((row as u64 * points + index) * width) as usize;
                rows[at..at + width as usize].copy_from_slice(number);
            }
        }
        Ok(rows)
    });
    Ok(Header { fortran: false, ..header.clone() }.store(rows, blobs)?.0)
}

//! The hub's side of the conversion stages, in which agents rewrite the input files as [`Piece`]s: blobs of plain
//! floats with one row per sample.
//!
//! A shard converts a *run* of consecutive files. The files alone determine how they are split into runs, so the same
//! files always produce the same errors.

use super::annotations::Annotations;
use super::area::{self, AreaFile};
use super::catalog::Catalog;
use super::grid::Grid;
use super::members::{FILES_MAX, Members, field_fault, job_fault};
use super::source::{Contents, Format, SAMPLES_MAX};
use super::spec::Spec;
use super::stage::{Conversion, Input, Piece, ShardResult};
use super::{array, memory};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, SpecFault, UploadLimit};
use forge_event::{Digest, FailureCode};
use forge_spec::encoding::{at_most, decode};
use forge_spec::faults::FileFault;
use serde::{Deserialize, Serialize};

/// Maximum size of a piece, which is a blob of samples that have been converted to plain floats. An agent holds a whole
/// piece in memory.
pub const PIECE_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of pieces (blobs of converted samples) per job. The plans of the later stages list them all.
pub const PIECES_MAX: usize = 1400;
/// Maximum number of pieces (blobs of converted samples) that one shard may produce from its input files.
pub const RUN_PIECES_MAX: usize = 512;
/// Maximum total size of the input files.
pub const INPUT_BYTES_MAX: u64 = 48 << 30;
/// The values in an input file are read in blocks of about this size.
pub const SLAB_BYTES: u64 = 32 << 20;
const LISTING_BYTES_MAX: u64 = 192 << 20;
/// What one conversion shard may upload. This can far exceed the size of its input files, because HDF5 compresses and
/// does not store unwritten chunks.
pub const UPLOAD_LIMIT: UploadLimit = UploadLimit {
    bytes: RUN_PIECES_MAX as u64 * PIECE_BYTES_MAX + LISTING_BYTES_MAX,
    blobs: 1 + RUN_PIECES_MAX as u64,
};

/// A run (the files that one shard converts) ends once it has `RUN_FILES` files or `RUN_BYTES` bytes. For a large
/// input, each limit is raised to the total divided by [`RUN_SHARES`].
const RUN_FILES: usize = 32;
const RUN_BYTES: u64 = 32 << 20;
const RUN_SHARES: usize = 128;
const RUN_FILES_MAX: usize = FILES_MAX / RUN_SHARES;
/// Maximum number of input files that one stage converts. The stage's plan lists them all.
const STAGE_FILES_MAX: usize = 1024;
/// Maximum number of files that the hub opens at submission.
const CHECKED_FILES_MAX: usize = 512;

/// What a shard reports about the input files that it converted: their grid, their contents, and the blobs that hold
/// the converted data.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// The grid of the first file, which the others match.
    pub grid: Grid,
    #[serde(deserialize_with = "at_most::<_, _, RUN_FILES_MAX>")]
    pub files: Vec<Contents>,
    #[serde(deserialize_with = "at_most::<_, _, RUN_PIECES_MAX>")]
    pub pieces: Vec<Piece>,
    /// The user's cell area for each grid point, in the order of the converted data, or `None` if this shard did not
    /// read any areas.
    pub areas: Option<Vec<f64>>,
    /// The combined metadata of the files, to be copied to the NetCDF output.
    pub annotations: Annotations,
}

impl Listing {
    /// Reads a shard's report about the files that it converted, or returns `None` if the report is malformed.
    /// `held_bytes` is the memory that the caller already uses, which is included in the memory that this reserves.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn read(blobs: &dyn Blobs, blob: &Digest, held_bytes: u64) -> Result<Option<Listing>, Fault> {
        let bytes = blobs.bytes(blob)?;
        if bytes > LISTING_BYTES_MAX {
            return Ok(None);
        }
        memory::reserve(blobs, held_bytes + memory::listing_bytes(bytes))?;
        let Some(listing) = decode::<Listing>(&blobs.whole(blob, LISTING_BYTES_MAX)?) else { return Ok(None) };
        let Listing { grid, areas, files, pieces, annotations, .. } = &listing;
        // This is a closure so that the sum is taken only after each piece has been checked, and cannot overflow.
        let sample_count = || pieces.iter().map(|piece| piece.samples).sum::<u64>();
        let is_valid = grid.is_consistent()
            && areas.as_ref().is_none_or(|areas| areas.len() as u64 == grid.points() && area::check(areas).is_ok())
            && files.iter().all(Contents::is_consistent)
            && pieces.iter().all(|piece| (1..=SAMPLES_MAX).contains(&piece.samples))
            && files.iter().map(|file| file.samples).sum::<u64>() == sample_count()
            && annotations.is_consistent(grid, sample_count());
        Ok(if is_valid { Some(listing) } else { None })
    }
}

/// Returns the maximum number of bytes that are read at a time from a NetCDF-4 file of this size. That is also the
/// largest HDF5 chunk that the file may have.
pub fn hdf5_slab_bytes_max(file_bytes: u64) -> u64 {
    file_bytes.saturating_mul(16).clamp(48 << 20, 256 << 20)
}

fn unreadable(members: &Members, index: usize) -> impl Fn(Fault) -> SpecFault {
    move |fault| members.blame(index, FileFault::from(fault).at(""))
}

/// Returns the size of each input file, and checks that the total is within the limit.
fn sizes(members: &Members, blobs: &dyn Blobs) -> Result<Vec<u64>, SpecFault> {
    let sizes = members
        .files
        .iter()
        .enumerate()
        .map(|(index, (blob, _))| blobs.bytes(blob).map_err(unreadable(members, index)));
    let sizes: Vec<u64> = sizes.collect::<Result<_, _>>()?;
    let total: u64 = sizes.iter().sum();
    if total > INPUT_BYTES_MAX {
        let detail = format!("the input files have {total} bytes in total; the limit is {INPUT_BYTES_MAX}");
        return Err(field_fault(
            members.pointer(),
            FailureCode::TooLarge,
            detail,
            "extract the variable, or use a coarser grid",
        ));
    }
    Ok(sizes)
}

/// Returns the format of the input file with this index.
fn format_of(spec: &Spec, members: &Members, index: usize, blobs: &dyn Blobs) -> Result<Format, SpecFault> {
    let (blob, _) = &members.files[index];
    Format::of(blobs, blob, spec.layout).map_err(|fault| members.blame(index, fault.at("")))
}

/// Checks at submission what the headers of `.npy` files reveal. NetCDF files, and all but the first files of a long
/// list, are only checked when they are converted.
///
/// # Errors
/// The first error found.
pub fn check_headers(spec: &Spec, blobs: &dyn Blobs) -> Result<(), SpecFault> {
    let members = Members::of(spec, blobs)?;
    // Called only to check the limit on the total size.
    sizes(&members, blobs)?;
    let area_file = AreaFile::of(spec, &members, blobs).map_err(|fault| fault.at(area::POINTER))?;
    let mut first_grid: Option<Grid> = None;
    let mut files: Vec<Contents> = Vec::new();
    let mut held_bytes = memory::members_bytes(&members);
    for (index, (blob, _)) in members.files.iter().enumerate() {
        if index == CHECKED_FILES_MAX || format_of(spec, &members, index, blobs)? != Format::Npy {
            return Ok(());
        }
        let (_, source) = array::open(blobs, blob).map_err(|fault| members.blame(index, fault))?;
        held_bytes += source.contents.memory_bytes();
        let grid_bytes = memory::POINT_BYTES * source.grid.points();
        memory::reserve(blobs, held_bytes + grid_bytes).map_err(unreadable(&members, index))?;
        match &first_grid {
            Some(first_grid) => first_grid.check_matches(&source.grid).map_err(|fault| members.blame(index, fault))?,
            None => first_grid = Some(source.grid),
        }
        files.push(source.contents);
    }
    let grid = first_grid.expect("a spec has members");
    let blame_area = |fault| FileFault::from(fault).at(area::POINTER);
    let areas = match area_file {
        Some(file) if file.input.format != Format::Npy => return Ok(()),
        Some(file) => {
            memory::reserve(blobs, held_bytes + 2 * memory::POINT_BYTES * grid.points()).map_err(blame_area)?;
            Some(file.read_array(&grid, blobs)?)
        }
        None => None,
    };
    // Building the catalog runs the remaining checks.
    Catalog::new(spec, &members, grid, &files, areas, blobs).map(drop)
}

/// Given the sizes of the input files, returns for each conversion stage the range of files that each of its shards
/// converts. There are at most 2 · [`RUN_SHARES`] + 1 such ranges in all.
fn schedule(sizes: &[u64]) -> Vec<Vec<Range<usize>>> {
    let files_max = sizes.len().div_ceil(RUN_SHARES).max(RUN_FILES);
    let bytes_max = sizes.iter().sum::<u64>().div_ceil(RUN_SHARES as u64).max(RUN_BYTES);
    let mut stages: Vec<Vec<Range<usize>>> = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (end, size) in (1..).zip(sizes) {
        bytes += size;
        if end - start == files_max || bytes >= bytes_max || end == sizes.len() {
            // This range is complete. It joins the last stage, unless that would then have too many files.
            match stages.last_mut().filter(|runs| end - runs[0].start <= STAGE_FILES_MAX) {
                Some(runs) => runs.push(start..end),
                None => stages.push(core::iter::once(start..end).collect()),
            }
            start = end;
            bytes = 0;
        }
    }
    stages
}

/// Plans the conversion stage with this index.
///
/// # Errors
/// If a file cannot be read.
pub fn stage(spec: &Spec, index: usize, blobs: &dyn Blobs) -> Result<Conversion, Fault> {
    let members = Members::of(spec, blobs).map_err(job_fault)?;
    let sizes = sizes(&members, blobs).map_err(job_fault)?;
    let stages = schedule(&sizes);
    let mut runs = Vec::new();
    for run in &stages[index] {
        let mut inputs = Vec::new();
        for file_index in run.clone() {
            let (blob, _) = members.files[file_index];
            let format = format_of(spec, &members, file_index, blobs).map_err(job_fault)?;
            inputs.push(Input { blob, bytes: sizes[file_index], format });
        }
        runs.push((run.start, inputs));
    }
    let area = AreaFile::of(spec, &members, blobs)?;
    Ok(Conversion { selection: spec.selection(), manifest: spec.manifest, runs, stages: stages.len() as u32, area })
}

/// The combined outcome of converting all input files: their description, the blobs of converted data, and the metadata
/// for the NetCDF output.
pub struct Combined {
    pub catalog: Catalog,
    pub pieces: Vec<Piece>,
    pub annotations: Annotations,
}

/// Combines the results of all conversion shards, in order.
///
/// # Errors
/// If the members do not match each other or the spec, or exceed a limit.
pub fn combine(spec: &Spec, results: &[ShardResult], blobs: &dyn Blobs) -> Result<Combined, Fault> {
    let members = Members::of(spec, blobs).map_err(job_fault)?;
    let mut first_grid: Option<Grid> = None;
    let mut files: Vec<Contents> = Vec::new();
    let mut pieces: Vec<Piece> = Vec::new();
    let mut held_bytes = memory::members_bytes(&members);
    let mut areas = None;
    let mut annotations = Annotations::default();
    for ShardResult(result) in results {
        // A result's first blob is its listing, which describes the files that the shard converted.
        let listing = Listing::read(blobs, &result[0], held_bytes + memory::annotations_bytes(annotations.bytes()))?
            .expect("stored results passed their checks");
        match &first_grid {
            Some(first_grid) => {
                let blame = |fault| job_fault(members.blame(files.len(), fault));
                first_grid.check_matches(&listing.grid).map_err(blame)?;
                annotations.append(first_grid, &listing.annotations, &listing.grid).map_err(blame)?;
            }
            None => {
                held_bytes += memory::POINT_BYTES * listing.grid.points();
                first_grid = Some(listing.grid);
                areas = listing.areas;
                annotations = listing.annotations;
            }
        }
        held_bytes += listing.files.iter().map(Contents::memory_bytes).sum::<u64>();
        files.extend(listing.files);
        pieces.extend(listing.pieces);
        if pieces.len() > PIECES_MAX {
            let detail = format!(
                "the uncompressed input data exceeds the limit of {PIECES_MAX} pieces of up to {} MiB each",
                PIECE_BYTES_MAX >> 20
            );
            return Err(Fault::new(FailureCode::TooLarge, detail));
        }
    }
    let catalog = Catalog::new(spec, &members, first_grid.expect("a stage has shards"), &files, areas, blobs)
        .map_err(job_fault)?;
    Ok(Combined { catalog, pieces, annotations })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cover_the_files_within_the_limits() {
        let uneven = (0..FILES_MAX as u64).map(|at| if at % 300 == 0 { 400 << 20 } else { 9 }).collect();
        for sizes in [alloc::vec![5], alloc::vec![2 << 20; 480], alloc::vec![1 << 20; FILES_MAX], uneven] {
            let stages = schedule(&sizes);
            assert!(stages.iter().flatten().cloned().flatten().eq(0..sizes.len()));
            assert!(stages.iter().flatten().count() <= 2 * RUN_SHARES + 1);
            assert!(stages.iter().flatten().all(|run| run.len() <= RUN_FILES_MAX));
            assert!(stages.iter().all(|runs| runs.iter().map(Range::len).sum::<usize>() <= STAGE_FILES_MAX));
        }
    }
}

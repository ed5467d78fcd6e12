//! The hub's side of the first stages, in which agents parse the input files and describe them. No values are read.
//!
//! A shard describes a *run* of consecutive files. The files alone determine how they are split into runs, so the same
//! files always produce the same errors.

use super::annotations::Annotations;
use super::area::{self, AreaFile};
use super::catalog::Catalog;
use super::findings::Findings;
use super::grid::{Grid, PointOrder};
use super::members::{FILES_MAX, Members, field_fault, job_fault};
use super::source::{Contents, Format};
use super::spec::Spec;
use super::stage::{Files, Input};
use super::storage::Storage;
use super::{array, memory};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, SpecFault};
use forge_event::{Digest, FailureCode};
use forge_spec::encoding::{at_most, decode};
use forge_spec::faults::FileFault;
use serde::{Deserialize, Serialize};

/// Maximum total size of the input files.
pub const INPUT_BYTES_MAX: u64 = 48 << 30;
/// Maximum size of an encoded [`Listing`].
pub const LISTING_BYTES_MAX: u64 = 192 << 20;

/// A run (the files that one shard describes) ends once it has `RUN_FILES` files or `RUN_BYTES` bytes. For a large
/// input, each limit is raised to the total divided by [`RUN_SHARES`].
const RUN_FILES: usize = 32;
const RUN_BYTES: u64 = 32 << 20;
const RUN_SHARES: usize = 128;
const RUN_FILES_MAX: usize = FILES_MAX / RUN_SHARES;
/// Maximum number of input files that one stage describes. The stage's plan lists them all.
const STAGE_FILES_MAX: usize = 1024;
/// Maximum number of files that the hub opens at submission.
const CHECKED_FILES_MAX: usize = 512;

/// How an input file stores its values.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StoredFile {
    pub storage: Storage,
    /// The index of the order of its points, in a list that has each different order once.
    pub order: usize,
}

/// What a shard reports about the input files that it has parsed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// The grid of the first file, which the others match.
    pub grid: Grid,
    #[serde(deserialize_with = "at_most::<_, _, RUN_FILES_MAX>")]
    pub files: Vec<(Contents, StoredFile)>,
    #[serde(deserialize_with = "at_most::<_, _, RUN_FILES_MAX>")]
    pub orders: Vec<PointOrder>,
    /// The user's cell area for each grid point in canonical order, or `None` if this shard did not read any areas.
    pub areas: Option<Vec<f64>>,
    /// The combined metadata of the files, to be copied to the NetCDF output.
    pub annotations: Annotations,
}

impl Listing {
    /// Reads a listing, or returns `None` if it is malformed. `held_bytes` is the memory that the caller already uses,
    /// which is included in the memory that this reserves.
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
        let Listing { grid, areas, files, orders, annotations } = &listing;
        let is_consistent = |(contents, file): &(Contents, StoredFile)| {
            contents.is_consistent()
                && orders.get(file.order).is_some_and(|order| file.storage.is_consistent(contents, order))
        };
        let is_valid = grid.is_consistent()
            && areas.as_ref().is_none_or(|areas| areas.len() as u64 == grid.points() && area::check(areas).is_ok())
            && orders.iter().all(|order| order.is_consistent(grid.points()))
            && files.iter().all(is_consistent)
            && annotations.is_consistent(grid, files.iter().map(|(contents, _)| contents.samples).sum());
        Ok(if is_valid { Some(listing) } else { None })
    }
}

/// Returns the index of an order in `orders`, to which it is added if it is new.
pub fn index_of(order: &PointOrder, orders: &mut Vec<PointOrder>) -> usize {
    orders.iter().rposition(|known| known == order).unwrap_or_else(|| {
        orders.push(order.clone());
        orders.len() - 1
    })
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
/// list, are only checked when agents describe them.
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
        let (source, _) = array::open(blobs, blob).map_err(|fault| members.blame(index, fault))?;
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

/// Given the sizes of the input files, returns for each stage the range of files that each of its shards
/// describes. There are at most 2 · [`RUN_SHARES`] + 1 such ranges in all.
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

/// Plans the stage with this index.
///
/// # Errors
/// If a file cannot be read.
pub fn stage(spec: &Spec, index: usize, blobs: &dyn Blobs) -> Result<Files, Fault> {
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
    Ok(Files { selection: spec.selection(), manifest: spec.manifest, runs, stages: stages.len() as u32, area })
}

/// All that is known about a job's input files.
#[derive(Debug)]
pub struct Inputs {
    pub members: Members,
    pub catalog: Catalog,
    pub files: Vec<StoredFile>,
    pub orders: Vec<PointOrder>,
    /// The metadata for the NetCDF output.
    pub annotations: Annotations,
    /// The memory that all of this takes.
    pub memory_bytes: u64,
}

/// Combines the listings of all shards, in order, with what has been found in the values so far.
///
/// # Errors
/// If the members do not match each other or the spec, or exceed a limit.
pub fn combine(spec: &Spec, listings: &[Digest], findings: &Findings, blobs: &dyn Blobs) -> Result<Inputs, Fault> {
    let members = Members::of(spec, blobs).map_err(job_fault)?;
    let mut first_grid: Option<Grid> = None;
    let mut contents: Vec<Contents> = Vec::new();
    let mut files: Vec<StoredFile> = Vec::new();
    let mut orders: Vec<PointOrder> = Vec::new();
    let mut held_bytes = memory::members_bytes(&members);
    let mut areas = None;
    let mut annotations = Annotations::default();
    for blob in listings {
        let listing = Listing::read(blobs, blob, held_bytes + memory::annotations_bytes(annotations.bytes()))?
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
        let known_orders = orders.len();
        let indices = Vec::from_iter(listing.orders.iter().map(|order| index_of(order, &mut orders)));
        held_bytes += 3 * orders[known_orders..].iter().map(PointOrder::memory_bytes).sum::<usize>() as u64;
        for (file_contents, file) in listing.files {
            held_bytes += file_contents.memory_bytes() + file.storage.memory_bytes();
            contents.push(file_contents);
            files.push(StoredFile { order: indices[file.order], ..file });
        }
    }
    let grid = first_grid.expect("a stage has shards");
    findings.annotate(&mut contents, grid.points());
    let catalog = Catalog::new(spec, &members, grid, &contents, areas, blobs).map_err(job_fault)?;
    let memory_bytes =
        held_bytes + memory::annotations_bytes(annotations.bytes()) + memory::catalog_bytes(catalog.size.samples, 0);
    memory::reserve(blobs, memory_bytes)?;
    Ok(Inputs { members, catalog, files, orders, annotations, memory_bytes })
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

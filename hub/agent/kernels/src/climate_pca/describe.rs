//! Parses a shard's input files, and lists what they contain and how they store it.

use super::Netcdf;
use super::reader::FileReader;
use crate::host::{Host, Stop};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_adapters::climate_pca::annotations::Annotations;
use forge_adapters::climate_pca::area::{self, AreaFile};
use forge_adapters::climate_pca::array;
use forge_adapters::climate_pca::describe::{LISTING_BYTES_MAX, Listing, StoredFile, index_of};
use forge_adapters::climate_pca::grid::{Grid, PointOrder};
use forge_adapters::climate_pca::members::{Members, job_fault, unnamed};
use forge_adapters::climate_pca::source::{Format, Source};
use forge_adapters::climate_pca::spec::Selection;
use forge_adapters::climate_pca::stage::{Files, Input};
use forge_adapters::climate_pca::storage::Storage;
use forge_contract::adapter::Blobs;
use forge_event::{Digest, FailureCode};
use forge_spec::encoding::encode;

/// Describes the files of one shard, and returns the blob with their [`Listing`].
///
/// # Errors
/// If the shard is cancelled, or a file is unreadable or invalid.
pub fn run(files: &Files, shard: usize, host: &mut dyn Host, netcdf: &dyn Netcdf) -> Result<Digest, Stop> {
    let (first_file, inputs) = &files.runs[shard];
    let mut listing: Option<Listing> = None;
    for (index, input) in inputs.iter().enumerate() {
        host.progress(index as u64, inputs.len() as u64)?;
        let added = open(input, &files.selection, host, netcdf)
            .and_then(|(source, storage)| add(&mut listing, source, storage));
        added.map_err(|stop| blame(stop, files.manifest, first_file + index, host.blobs()))?;
    }
    let mut listing = listing.ok_or(Stop::BadPayload)?;
    let areas = files.area_of(shard).map(|file| areas(file, &listing.grid, &listing.annotations, host, netcdf));
    listing.areas = areas.transpose().map_err(|stop| match stop {
        Stop::Failed { code, detail } => {
            Stop::failed(code, format!("cell areas: {}", detail.replace("`var=", "`area_var=")))
        }
        other => other,
    })?;
    let bytes = encode(&listing);
    if bytes.len() as u64 > LISTING_BYTES_MAX {
        let detail =
            format!("the coordinates and the index of chunks exceed {LISTING_BYTES_MAX} bytes; use larger chunks");
        return Err(Stop::failed(FailureCode::TooLarge, detail));
    }
    host.store(bytes)
}

/// Puts the name of the job's input file with this index before the message of a failure.
pub fn blame(stop: Stop, manifest: Option<Digest>, file: usize, blobs: &dyn Blobs) -> Stop {
    let Stop::Failed { code, detail } = stop else { return stop };
    let members = manifest.and_then(|manifest| Members::of_manifest(&manifest, blobs).ok());
    let name = members.map_or_else(|| unnamed(file), |members| members.name(file));
    Stop::failed(code, format!("{name}: {detail}"))
}

fn open(
    input: &Input,
    selection: &Selection,
    host: &mut dyn Host,
    netcdf: &dyn Netcdf,
) -> Result<(Source, Storage), Stop> {
    if input.format == Format::Npy {
        return Ok(array::open(host.blobs(), &input.blob).map_err(job_fault)?);
    }
    netcdf.describe(input, selection, host)
}

/// Adds a file to a listing, which the first file starts.
fn add(listing: &mut Option<Listing>, source: Source, storage: Storage) -> Result<(), Stop> {
    let Source { grid, contents, annotations, .. } = source;
    let order = grid.canonical();
    let listing = match listing {
        Some(listing) => {
            listing.grid.check_matches(&grid).map_err(job_fault)?;
            listing.annotations.append(&listing.grid, &annotations, &grid).map_err(job_fault)?;
            listing
        }
        None => listing.insert(Listing { grid, files: Vec::new(), orders: Vec::new(), areas: None, annotations }),
    };
    let order = index_of(&order, &mut listing.orders);
    listing.files.push((contents, StoredFile { storage, order }));
    Ok(())
}

/// Reads the area of each cell of `grid` from a file of cell areas.
fn areas(
    file: &AreaFile,
    grid: &Grid,
    field: &Annotations,
    host: &mut dyn Host,
    netcdf: &dyn Netcdf,
) -> Result<Vec<f64>, Stop> {
    if file.input.format == Format::Npy {
        return Ok(file.read_array(grid, host.blobs()).map_err(job_fault)?);
    }
    let (source, storage) = netcdf.describe(&file.input, &file.selection, host)?;
    let points = source.grid.points();
    let mut values = vec![0.0; points as usize];
    let order = PointOrder::unchanged(&source.grid);
    FileReader::new(0..points, f64::NAN, netcdf).read(&file.input.blob, &storage, &order, 0..1, &mut values, host)?;
    Ok(area::of_source(grid, field, &source, &values).map_err(job_fault)?)
}

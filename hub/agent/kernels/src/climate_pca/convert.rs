//! Converts a shard's input files to the form that the later stages read. Packed values are unpacked, missing values
//! become NaN, and the grid points are put into a standard order. The output is a series of blobs of limited size,
//! called pieces.

use crate::host::{Host, Stop};
use alloc::boxed::Box;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_adapters::climate_pca::annotations::Annotations;
use forge_adapters::climate_pca::anomalies::bits_of;
use forge_adapters::climate_pca::area::{self, AreaFile};
use forge_adapters::climate_pca::array;
use forge_adapters::climate_pca::convert::{Listing, PIECE_BYTES_MAX, RUN_PIECES_MAX, SLAB_BYTES};
use forge_adapters::climate_pca::grid::Grid;
use forge_adapters::climate_pca::members::{Members, job_fault, unnamed};
use forge_adapters::climate_pca::problem::Problem;
use forge_adapters::climate_pca::source::{Contents, Format, Source};
use forge_adapters::climate_pca::spec::{Mask, Selection};
use forge_adapters::climate_pca::stage::{Conversion, Input, Piece, ShardResult};
use forge_adapters::npy::Dtype;
use forge_event::FailureCode;
use forge_spec::encoding::encode;

/// Maximum magnitude of an input value, chosen so that sums of squares stay finite.
const VALUE_MAX: f64 = 1e60;
/// Values that often mark missing data without being declared, besides anything beyond [`SENTINEL_MAGNITUDE`].
const SENTINELS: [f32; 10] = [-99.9, -99.99, -999.0, -999.9, -9999.0, -99999.0, -32767.0, -32768.0, -9.99e8, 9999.0];
const SENTINEL_MAGNITUDE: f64 = 9.9e19;

/// A function that reads a NetCDF file. It returns the file's description and a slab: the raw values of one or more
/// consecutive samples of one member, starting at the given index. The slab must have the size that the description
/// implies.
pub type NetcdfReader<'a> =
    &'a mut dyn FnMut(&Input, &Selection, u64, &mut dyn Host) -> Result<(Source, Vec<u8>), Stop>;
/// A function that reads the raw values of some consecutive samples (a slab) from an input file, starting at the given
/// sample.
type Slabs<'a> = Box<dyn FnMut(u64, &mut dyn Host) -> Result<Vec<u8>, Stop> + 'a>;

/// Converts the files of one shard.
///
/// # Errors
/// If the shard is cancelled, or a file is unreadable or invalid.
pub fn run(
    conversion: &Conversion,
    shard: usize,
    host: &mut dyn Host,
    netcdf: NetcdfReader<'_>,
) -> Result<ShardResult, Stop> {
    let (first_member, inputs) = &conversion.runs[shard];
    let mut output = Output {
        grid: None,
        annotations: Annotations::default(),
        pieces: Vec::new(),
        rows: Vec::new(),
        samples: 0,
        dtype: Dtype::F32,
    };
    let mut files = Vec::new();
    for (index, input) in inputs.iter().enumerate() {
        let part = (index as u64, inputs.len() as u64);
        match output.add(input, &conversion.selection, part, host, netcdf) {
            Ok(contents) => files.push(contents),
            Err(Stop::Failed { code, detail }) => {
                let manifest_members =
                    conversion.manifest.and_then(|manifest| Members::of_manifest(&manifest, host.blobs()).ok());
                let name = match manifest_members {
                    Some(manifest_members) => manifest_members.name(first_member + index),
                    None => unnamed(first_member + index),
                };
                return Err(Stop::failed(code, format!("{name}: {detail}")));
            }
            Err(other) => return Err(other),
        }
    }
    output.flush(host)?;
    let grid = output.grid.ok_or(Stop::BadPayload)?;
    let areas = conversion.area_of(shard).map(|file| areas(file, &grid, &output.annotations, host, netcdf)).transpose();
    let areas = areas.map_err(|stop| match stop {
        Stop::Failed { code, detail } => {
            Stop::failed(code, format!("cell areas: {}", detail.replace("`var=", "`area_var=")))
        }
        other => other,
    })?;
    let listing = Listing { grid, files, pieces: output.pieces, areas, annotations: output.annotations };
    let pieces = listing.pieces.iter().map(|piece| piece.blob);
    Ok(ShardResult(core::iter::once(host.put(&encode(&listing))?).chain(pieces).collect()))
}

/// Reads the area of each cell of `grid` from a file of cell areas.
fn areas(
    file: &AreaFile,
    grid: &Grid,
    field: &Annotations,
    host: &mut dyn Host,
    netcdf: NetcdfReader<'_>,
) -> Result<Vec<f64>, Stop> {
    let areas = if file.input.format == Format::Npy {
        file.read_array(grid, host.blobs())
    } else {
        let (source, slab) = netcdf(&file.input, &file.selection, 0, host)?;
        area::of_source(grid, field, &source, &slab)
    };
    Ok(areas.map_err(job_fault)?)
}

/// Opens an input file. Returns the description of the selected variable, and a function that reads the raw values of
/// some consecutive samples, starting at a given sample.
fn open<'a>(
    input: &'a Input,
    selection: &'a Selection,
    host: &mut dyn Host,
    netcdf: NetcdfReader<'a>,
) -> Result<(Source, Slabs<'a>), Stop> {
    if input.format != Format::Npy {
        let (source, mut slab) = netcdf(input, selection, 0, host)?;
        let slabs = move |first, host: &mut dyn Host| match first {
            // The first slab came with the description.
            0 => Ok(core::mem::take(&mut slab)),
            _ => Ok(netcdf(input, selection, first, host)?.1),
        };
        return Ok((source, Box::new(slabs)));
    }
    let (header, source) = array::open(host.blobs(), &input.blob).map_err(job_fault)?;
    let samples = source.contents.samples;
    let slab_samples = (SLAB_BYTES / source.sample_bytes()).max(1);
    let slabs = move |first: u64, host: &mut dyn Host| {
        Ok(array::read(host.blobs(), &input.blob, &header, first..samples.min(first + slab_samples))?)
    };
    Ok((source, Box::new(slabs)))
}

/// The converted data of one shard's input files, which is stored as a series of size-limited blobs (pieces).
struct Output {
    grid: Option<Grid>,
    annotations: Annotations,
    pieces: Vec<Piece>,
    /// The encoded samples that have not been stored as a blob yet. `samples` is their number.
    rows: Vec<u8>,
    samples: u64,
    /// The element type of the output: single precision until an input file needs double.
    dtype: Dtype,
}

impl Output {
    /// Converts an input file and appends its samples. `part` is the file's index and the shard's number of files, for
    /// reporting progress.
    fn add(
        &mut self,
        input: &Input,
        selection: &Selection,
        part: (u64, u64),
        host: &mut dyn Host,
        netcdf: NetcdfReader<'_>,
    ) -> Result<Contents, Stop> {
        let (mut source, mut slabs) = open(input, selection, host, netcdf)?;
        let annotations = core::mem::take(&mut source.annotations);
        if let Some(grid) = &self.grid {
            grid.check_matches(&source.grid).map_err(job_fault)?;
            self.annotations.append(grid, &annotations, &source.grid).map_err(job_fault)?;
        } else {
            self.grid = Some(source.grid.clone());
            self.annotations = annotations;
        }

        // A piece has one type, so finish the current piece before switching to double precision.
        if self.dtype == Dtype::F32 && !source.decoding.is_single() {
            self.flush(host)?;
            self.dtype = Dtype::F64;
        }

        // Unless fill values are masked, they become infinite, so that the range check below rejects them.
        let fill_marker = if selection.mask == Mask::Fill { f64::NAN } else { f64::INFINITY };
        let order = source.grid.order(source.is_fortran);
        let (file_index, file_count) = part;
        let samples = source.contents.samples;
        let mut stored = vec![0.0; source.sample_values() as usize];
        let run_points = stored.len() / source.runs as usize;
        let run_bytes = (source.sample_bytes() / source.runs) as usize;
        let mut sample = 0;
        let mut low = 0.0;
        let mut high = 0.0;
        let mut first_unwritten = None;
        while sample < samples {
            let slab = slabs(sample, host)?;
            let slab_samples = slab.len() / source.sample_bytes() as usize;
            for in_slab in 0..slab_samples {
                host.progress(file_index * samples + sample, file_count * samples)?;

                // The slab has `source.runs` sections, each with one part of every sample. Gather this sample's parts.
                let mut is_unwritten = true;
                for (out, run) in stored.chunks_exact_mut(run_points).zip(slab.chunks_exact(slab_samples * run_bytes)) {
                    let bytes = &run[in_slab * run_bytes..][..run_bytes];
                    is_unwritten &=
                        source.decoding.unwritten_byte.is_some_and(|fill| bytes.iter().all(|byte| *byte == fill));
                    source.decoding.decode(bytes, fill_marker, out);
                }
                if is_unwritten && first_unwritten.is_none() {
                    first_unwritten = Some(sample);
                }
                source.merge_versions(&mut stored);
                let row = &stored[..order.len()];
                (low, high) = extremes(row, low, high);
                if high > VALUE_MAX || low < -VALUE_MAX {
                    return Err(invalid_value(&source, sample, row, &order));
                }
                self.push(row, &order, host)?;
                sample += 1;
            }
        }
        let mut contents = Contents { resolution: source.decoding.resolution(f64::max(high, -low)), ..source.contents };
        let sentinel = [low, high].into_iter().find_map(sentinel_problem);
        contents.warnings.extend(sentinel.or(first_unwritten.map(unwritten_problem)));
        Ok(contents)
    }

    /// Appends one sample to the buffer, with the values of `row` rearranged by the indices in `order`. If the sample
    /// would not fit into the same blob as the buffered samples, those are stored first.
    fn push(&mut self, row: &[f64], order: &[u32], host: &dyn Host) -> Result<(), Stop> {
        let bytes = row.len() * self.dtype.bytes() as usize;
        if self.rows.len() + bytes > PIECE_BYTES_MAX as usize {
            self.flush(host)?;
        }
        let start = self.rows.len();
        self.rows.reserve_exact(PIECE_BYTES_MAX as usize - start);
        self.rows.resize(start + bytes, 0);
        // Write every NaN with one fixed bit pattern. Its sign and payload would otherwise depend on the CPU, and
        // agents would produce different blobs.
        let values = order.iter().map(|index| row[*index as usize]);
        match self.dtype {
            Dtype::F32 => (self.rows[start..].as_chunks_mut().0.iter_mut().zip(values))
                .for_each(|(out, x)| *out = if x.is_nan() { 0x7fc0_0000 } else { (x as f32).to_bits() }.to_le_bytes()),
            Dtype::F64 => (self.rows[start..].as_chunks_mut().0.iter_mut().zip(values))
                .for_each(|(out, x)| *out = bits_of(x).to_le_bytes()),
        }
        self.samples += 1;
        Ok(())
    }

    /// Stores the buffered samples, if there are any, as the next blob of the output.
    fn flush(&mut self, host: &dyn Host) -> Result<(), Stop> {
        if self.samples == 0 {
            return Ok(());
        }
        if self.pieces.len() == RUN_PIECES_MAX {
            let gib = (RUN_PIECES_MAX as u64 * PIECE_BYTES_MAX) >> 30;
            return Err(Stop::failed(
                FailureCode::TooLarge,
                format!("the values exceed {gib} GiB after unpacking, which is the most that one shard can convert"),
            ));
        }
        let (blob, _) = host.blobs().put(&mut core::iter::once(Ok(core::mem::take(&mut self.rows))))?;
        self.pieces.push(Piece { blob, samples: core::mem::take(&mut self.samples), dtype: self.dtype });
        Ok(())
    }
}

/// Returns the range from `low` to `high`, widened to include all of `values`. NaN is ignored.
fn extremes(values: &[f64], low: f64, high: f64) -> (f64, f64) {
    // Independent lanes let the compiler vectorize the loop.
    const LANES: usize = 8;
    let mut lows = [low; LANES];
    let mut highs = [high; LANES];
    let mut include = |values: &[f64]| {
        for ((low, high), value) in lows.iter_mut().zip(&mut highs).zip(values) {
            *low = if *value < *low { *value } else { *low };
            *high = if *value > *high { *value } else { *high };
        }
    };
    let (whole, rest) = values.as_chunks::<LANES>();
    whole.iter().for_each(|values| include(values));
    include(rest);
    (lows.into_iter().fold(low, f64::min), highs.into_iter().fold(high, f64::max))
}

/// Returns a problem if a value looks like a marker for missing data.
fn sentinel_problem(value: f64) -> Option<Problem> {
    let is_sentinel = value.abs() >= SENTINEL_MAGNITUDE || SENTINELS.contains(&(value as f32));
    if !is_sentinel {
        return None;
    }
    let text =
        format!("the value {:?} counts as data; if it marks missing data, declare it as `_FillValue`", value as f32);
    Some(Problem::doubt(FailureCode::UndeclaredFillValue, text))
}

/// Returns the problem of a sample of bytes that has NetCDF's default fill value at every grid point.
fn unwritten_problem(sample: u64) -> Problem {
    let text =
        format!("sample {sample} has only NetCDF's default fill value, so it may never have been written; remove it");
    Problem::doubt(FailureCode::UndeclaredFillValue, text)
}

/// Returns the failure that names the first value in `row` that is out of range.
fn invalid_value(source: &Source, sample: u64, row: &[f64], order: &[u32]) -> Stop {
    let values = order.iter().map(|index| row[*index as usize]).zip(source.grid.order(false));
    let (value, point) =
        values.into_iter().find(|(value, _)| value.abs() > VALUE_MAX).expect("a value is out of range");
    let (code, what) = if value.is_infinite() {
        (FailureCode::InfiniteValue, "is infinite or a fill value")
    } else {
        (FailureCode::ValueTooLarge, "exceeds 1e60 in magnitude")
    };
    Stop::failed(code, format!("sample {sample}, grid point {:?} {what}", source.grid.position(point.into())))
}

//! What the conversion needs to know about an input file, and access to the formats that need no sandbox.

use super::annotations::Annotations;
use super::attributes::Decoding;
use super::calendar::{TIME_MAX, Times};
use super::cf::split_path;
use super::grid::{Grid, TEXT_BYTES_MAX};
use super::memory;
use super::netcdf::{HEADER_MEMORY_BYTES, Header, Variable};
use super::spec::Layout;
use crate::encoding::at_most;
use crate::faults::{FileFault, excerpt};
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Maximum number of samples across all members.
pub const SAMPLES_MAX: u64 = 1 << 22;
/// Maximum number of warnings about one file.
pub const WARNINGS_MAX: usize = 12;
/// The HDF5 signature. It may follow a user block, whose size is a power of two starting at 512.
const HDF5_SIGNATURE: [u8; 8] = *b"\x89HDF\r\n\x1a\n";
const USER_BLOCKS: [u64; 5] = [0, 512, 1024, 2048, 4096];
/// A coordinate up to this length is read without reserving memory.
const SMALL_COORDINATE_MAX: u64 = 1 << 14;
/// A coordinate that has a time axis is compared in blocks of about this many values.
const COMPARED_VALUES_MAX: u64 = 1 << 20;

/// What a file says about its samples.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Contents {
    pub samples: u64,
    /// The name of the analysed variable. Empty if unknown, like `units`.
    pub variable: String,
    pub units: String,
    pub times: Option<Times>,
    /// The coordinate of a vertical axis of length 1.
    pub level: Option<f64>,
    /// The spacing of the values that the file can represent, or 0. Known after the conversion.
    pub resolution: f64,
    #[serde(deserialize_with = "at_most::<_, _, WARNINGS_MAX>")]
    pub warnings: Vec<String>,
}

impl Contents {
    /// Whether a description from an untrusted source is within the limits.
    pub fn is_consistent(&self) -> bool {
        let fits = |times: &Times| {
            times.seconds.len() as u64 == self.samples
                && times.seconds.iter().all(|time| (-TIME_MAX..=TIME_MAX).contains(time))
        };
        (1..=SAMPLES_MAX).contains(&self.samples)
            && self.times.iter().all(fits)
            && self.warnings.iter().chain([&self.variable, &self.units]).all(|text| text.len() <= TEXT_BYTES_MAX)
    }

    /// Returns an upper bound on the memory that this description takes.
    pub fn memory_bytes(&self) -> u64 {
        let texts: usize = self.warnings.iter().chain([&self.variable, &self.units]).map(|text| text.len() + 64).sum();
        (3 * size_of::<Contents>() + texts) as u64 + 16 * self.samples
    }
}

/// The field in a file.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Source {
    pub grid: Grid,
    pub contents: Contents,
    pub decoding: Decoding,
    /// The index of the variable in the header.
    pub variable: usize,
    /// The position of the sample axis among the variable's dimensions, or `None` if the variable is a single sample.
    pub axis: Option<usize>,
    /// The product of the dimensions before the sample axis: the number of separate runs that a sample is stored in.
    pub runs: u64,
    /// Whether the first axis of the grid varies fastest.
    pub is_fortran: bool,
    /// If a sample is stored in two versions, as ERA5 and ERA5T are, the distance between the two versions of a value.
    pub version_stride: Option<u64>,
    /// The index of the time coordinate in the header.
    pub time_variable: Option<usize>,
    /// Empty until an agent fills it in with [`Source::inspect`].
    pub annotations: Annotations,
}

impl Source {
    /// Adds what is too costly for the hub to read: the annotations, and a warning if the grid moves.
    ///
    /// # Errors
    /// See [`Dataset::read`].
    pub fn inspect(&mut self, file: &dyn Dataset) -> Result<(), FileFault> {
        self.annotations = Annotations::read(file, self)?;
        for variable in &file.header().variables {
            if self.is_moving_coordinate(file, variable)? {
                let name = excerpt(&variable.name);
                let effect = "all samples were given the positions of the first; regrid them to a fixed grid";
                self.contents.warnings.push(format!("`{name}` changes over time, but {effect}"));
                break;
            }
        }
        Ok(())
    }

    /// Returns whether a variable is a coordinate of the grid that differs between samples.
    fn is_moving_coordinate(&self, file: &dyn Dataset, variable: &Variable) -> Result<bool, FileFault> {
        let field = &file.header().variables[self.variable];
        let (group, name) = split_path(variable);
        let name = excerpt(name);
        let is_coordinate = field.name.starts_with(group)
            && variable.kind.is_some()
            && self.grid.coordinates().any(|coordinate| coordinate.name == name);
        let sample_dimension = self.axis.map(|axis| field.dimensions[axis]);
        let axis = variable.dimensions.iter().position(|dimension| Some(*dimension) == sample_dimension);
        let count = file.header().shape(variable).into_iter().fold(1, u64::saturating_mul);
        let points = count / self.contents.samples;
        let Some(axis) = axis else { return Ok(false) };
        if !is_coordinate || !(1..=self.grid.points()).contains(&points) {
            return Ok(false);
        }

        let samples_per_read = (COMPARED_VALUES_MAX / points).max(1);
        // Compare each sample with the one before it.
        for first in (1..self.contents.samples).step_by(samples_per_read as usize) {
            let end = self.contents.samples.min(first + samples_per_read);
            let earlier = file.read(variable, Some((axis, first - 1..end - 1)))?;
            if file.read(variable, Some((axis, first..end)))? != earlier {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the size of one sample as it is stored.
    pub fn sample_bytes(&self) -> u64 {
        self.sample_values() * self.decoding.number.bytes()
    }

    /// Returns the number of stored values of one sample.
    pub fn sample_values(&self) -> u64 {
        self.grid.points() * if self.version_stride.is_some() { 2 } else { 1 }
    }

    /// Moves one value per point to the start of a decoded sample: the first version, unless it is missing.
    pub fn merge_versions(&self, sample: &mut [f64]) {
        let Some(stride) = self.version_stride.map(|stride| stride as usize) else { return };
        for point in 0..sample.len() / 2 {
            let first = point + point / stride * stride;
            sample[point] = sample[if sample[first].is_finite() { first } else { first + stride }];
        }
    }

    /// Reads the stored values of some samples, in the file's order.
    ///
    /// # Errors
    /// See [`Dataset::read`].
    pub fn read(&self, file: &dyn Dataset, samples: Range<u64>) -> Result<Vec<u8>, FileFault> {
        file.read(&file.header().variables[self.variable], self.axis.map(|axis| (axis, samples)))
    }
}

/// A file in the NetCDF data model.
pub trait Dataset {
    fn header(&self) -> &Header;

    /// Returns the stored values of a numeric variable in row-major order. `slab` restricts one axis to a range.
    ///
    /// # Errors
    /// If the file cannot be read.
    fn read(&self, variable: &Variable, slab: Option<(usize, Range<u64>)>) -> Result<Vec<u8>, FileFault>;

    /// Returns the strings of a text variable, with NUL between them. A character array has `width` bytes for each.
    ///
    /// # Errors
    /// If the file cannot be read.
    fn read_text(&self, variable: &Variable, width: usize) -> Result<String, FileFault>;
}

/// A classic NetCDF or `.npy` file, whose values are stored uncompressed at known offsets.
pub struct PlainFile<'a> {
    pub blobs: &'a dyn Blobs,
    pub blob: &'a Digest,
    pub header: &'a Header,
}

impl Dataset for PlainFile<'_> {
    fn header(&self) -> &Header {
        self.header
    }

    fn read(&self, variable: &Variable, slab: Option<(usize, Range<u64>)>) -> Result<Vec<u8>, FileFault> {
        let shape = self.header.shape(variable);
        let value_bytes = variable.kind.map_or(1, |kind| kind.bytes());
        let bytes_from = |axis: usize| shape[axis..].iter().product::<u64>() * value_bytes;
        // The values are `runs` contiguous ranges of bytes, `stride` apart, of which `run` is the first.
        let (runs, stride, run) = match slab {
            Some((axis, range)) => {
                let inner = bytes_from(axis + 1);
                (shape[..axis].iter().product(), bytes_from(axis), range.start * inner..range.end * inner)
            }
            None => (1, 0, 0..bytes_from(0)),
        };
        let count = runs * (run.end - run.start) / value_bytes;
        if count > SMALL_COORDINATE_MAX {
            memory::reserve(self.blobs, HEADER_MEMORY_BYTES + memory::POINT_BYTES * count)?;
        }
        // If the records of several variables are interleaved, only one record of this variable is contiguous.
        // `position` below counts this variable's own bytes, and is translated to an offset in the file.
        let is_interleaved = self.header.has_records(variable) && bytes_from(1) != self.header.record_bytes;
        let contiguous_bytes = if is_interleaved { bytes_from(1) } else { u64::MAX };
        let mut bytes = vec![0; (count * value_bytes) as usize];
        let mut rest = &mut bytes[..];
        for index in 0..runs {
            let mut position = index * stride + run.start;
            let end = index * stride + run.end;
            while position < end {
                let (part, after) =
                    rest.split_at_mut((end - position).min(contiguous_bytes - position % contiguous_bytes) as usize);
                let offset = variable.begin
                    + position / contiguous_bytes * self.header.record_bytes
                    + position % contiguous_bytes;
                self.blobs.read(self.blob, offset, part)?;
                position += part.len() as u64;
                rest = after;
            }
        }
        Ok(bytes)
    }

    fn read_text(&self, variable: &Variable, width: usize) -> Result<String, FileFault> {
        let mut text = String::new();
        for padded in self.read(variable, None)?.chunks(width) {
            let bytes = padded.split(|byte| *byte == 0).next().unwrap_or_default();
            match core::str::from_utf8(bytes) {
                Ok(string) => text.push_str(string),
                // Text that is not UTF-8 is read as Latin-1, which keeps every byte.
                Err(_) => text.extend(bytes.iter().copied().map(char::from)),
            }
            text.push('\0');
        }
        // NUL only separates the strings, so the last one is removed.
        text.pop();
        Ok(text)
    }
}

/// The format of an input file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Format {
    Npy,
    Classic,
    /// NetCDF-4. The hub never parses it, so that a malicious file cannot affect other jobs.
    Hdf5,
}

impl Format {
    /// Returns the format to parse a file as.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn of(blobs: &dyn Blobs, blob: &Digest, layout: Option<Layout>) -> Result<Format, Fault> {
        let file_bytes = blobs.bytes(blob)?;
        if layout == Some(Layout::Npy) {
            return Ok(Format::Npy);
        }
        let mut signature = [0; HDF5_SIGNATURE.len()];
        // HDF5 allows a block of user data before its signature, so several offsets are tried.
        for offset in USER_BLOCKS.into_iter().take_while(|offset| offset + HDF5_SIGNATURE.len() as u64 <= file_bytes) {
            blobs.read(blob, offset, &mut signature)?;
            match (offset, &signature) {
                (_, &HDF5_SIGNATURE) => return Ok(Format::Hdf5),
                (0, [b'C', b'D', b'F', ..]) => break,
                (0, [0x93, b'N', b'U', b'M', b'P', b'Y', ..]) if layout.is_none() => return Ok(Format::Npy),
                _ => {}
            }
        }
        Ok(Format::Classic)
    }
}

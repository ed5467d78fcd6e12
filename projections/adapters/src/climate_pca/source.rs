//! The description of an input file.

use super::annotations::Annotations;
use super::attributes::Decoding;
use super::cf::{base_name, split_path};
use super::grid::{Grid, TEXT_BYTES_MAX};
use super::members::FILES_MAX;
use super::netcdf::{Header, Variable};
use super::problem::Problem;
use super::spec::Layout;
use super::storage::Role;
use super::time_axis::TimeAxis;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::Blobs;
use forge_event::{Digest, FailureCode};
use forge_spec::encoding::at_most;
use forge_spec::faults::{FileFault, excerpt};
use serde::{Deserialize, Serialize};

/// Maximum number of samples (time steps) across all input files and ensemble members.
pub const SAMPLES_MAX: u64 = 1 << 22;
/// Maximum number of ensemble members across all input files.
pub const ENSEMBLE_MAX: u64 = FILES_MAX as u64;
/// Maximum number of warnings about one file.
pub const WARNINGS_MAX: usize = 12;
/// The HDF5 signature. It may follow a user block, whose size is a power of two starting at 512.
const HDF5_SIGNATURE: [u8; 8] = *b"\x89HDF\r\n\x1a\n";
const USER_BLOCKS: [usize; 5] = [0, 512, 1024, 2048, 4096];
const HEAD_BYTES: u64 = (USER_BLOCKS[4] + HDF5_SIGNATURE.len()) as u64;
/// To detect a grid that moves, a coordinate with a time axis is compared between time steps. It is read in blocks of
/// about this many values.
const COMPARED_VALUES_MAX: u64 = 1 << 20;

/// What a file says about its samples.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Contents {
    /// The number of time steps of all members together.
    pub samples: u64,
    /// The number of ensemble members in the file, which is 1 if it has no such dimension.
    pub members: u64,
    /// The name of the analysed variable. Empty if unknown, like `units`.
    pub variable: String,
    pub units: String,
    pub times: TimeAxis,
    /// Whether the latitudes differ between samples. Known after [`Source::inspect`].
    pub has_moving_latitudes: bool,
    /// The vertical level of the data, such as a pressure or depth, if the file has just one.
    pub level: Option<f64>,
    /// The spacing of the values that the file can represent, or 0. Known once the values have been read.
    #[serde(skip)]
    pub resolution: f64,
    /// The largest magnitude of a value. Known once the values have been read.
    #[serde(skip)]
    pub magnitude: f64,
    #[serde(deserialize_with = "at_most::<_, _, WARNINGS_MAX>")]
    pub warnings: Vec<Problem>,
}

impl Contents {
    /// Returns the number of time steps of each member.
    pub fn steps(&self) -> u64 {
        self.samples / self.members
    }

    /// Whether this description of a file, which an untrusted agent has reported, is self-consistent and within the
    /// limits.
    pub fn is_consistent(&self) -> bool {
        (1..=SAMPLES_MAX).contains(&self.samples)
            && (1..=ENSEMBLE_MAX).contains(&self.members)
            && self.samples.is_multiple_of(self.members)
            && self.times.is_consistent([self.steps(), self.samples])
            && self.warnings.iter().all(Problem::is_consistent)
            && self.variable.len().max(self.units.len()) <= TEXT_BYTES_MAX
    }

    /// Returns an upper bound on the memory that this description takes.
    pub fn memory_bytes(&self) -> u64 {
        let texts = self.warnings.iter().map(|problem| &problem.text).chain([&self.variable, &self.units]);
        let text_bytes: usize = texts.map(|text| text.len() + 64).sum();
        (3 * size_of::<Contents>() + text_bytes) as u64 + 16 * self.samples + 256 * (self.members - 1)
    }
}

/// The dimensions along which a NetCDF variable's samples lie, time and ensemble member, as indices into the header's
/// dimensions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SampleAxes {
    /// The time dimension, or `None` if the variable is a single sample.
    pub time: Option<usize>,
    pub member: Option<usize>,
}

/// A selection from a NetCDF variable: pairs of an axis and the range of indices to read along it. Other axes are read
/// in full.
pub type Slab = [(usize, Range<u64>)];

impl SampleAxes {
    /// Whether a dimension is the time dimension or the dimension of ensemble members.
    pub fn contains(self, dimension: usize) -> bool {
        [self.time, self.member].contains(&Some(dimension))
    }

    /// Returns the part of a variable that belongs to some time steps of one member.
    pub fn slab(self, variable: &Variable, member: u64, steps: Range<u64>) -> Vec<(usize, Range<u64>)> {
        let mut slab = Vec::new();
        for (axis, dimension) in variable.dimensions.iter().enumerate() {
            if Some(*dimension) == self.member {
                slab.push((axis, member..member + 1));
            } else if Some(*dimension) == self.time {
                slab.push((axis, steps.clone()));
            }
        }
        slab
    }

    /// Returns how many members and time steps a variable distinguishes, which is 1 for a dimension that it lacks.
    pub fn lengths(self, header: &Header, variable: &Variable) -> [u64; 2] {
        [self.member, self.time].map(|dimension| match dimension {
            Some(dimension) if variable.dimensions.contains(&dimension) => header.dimensions[dimension].length,
            _ => 1,
        })
    }

    /// Repeats and reorders the values of a variable so that each sample has its own. The variable's other dimensions,
    /// if any, must be its last.
    pub fn broadcast<T: Copy>(self, header: &Header, variable: &Variable, values: &[T]) -> Vec<T> {
        let [own_members, own_steps] = self.lengths(header, variable);
        let [members, steps] = [self.member, self.time].map(|at| at.map_or(1, |at| header.dimensions[at].length));
        let first_dimension = variable.dimensions.iter().copied().find(|dimension| self.contains(*dimension));
        let [member_stride, step_stride] =
            if first_dimension == self.member { [own_steps, 1] } else { [1, own_members] };
        let width = values.len() / (own_members * own_steps) as usize;
        let mut all = Vec::new();
        for member in 0..members {
            for step in 0..steps {
                let index = member % own_members * member_stride + step % own_steps * step_stride;
                all.extend(&values[index as usize * width..][..width]);
            }
        }
        all
    }
}

/// Describes the variable to analyse in an input file: its grid, its samples, and how its values are stored.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Source {
    pub grid: Grid,
    pub contents: Contents,
    pub decoding: Decoding,
    /// The index of the variable in the header.
    pub variable: usize,
    pub axes: SampleAxes,
    /// The role and the length of each of the variable's axes, slowest first.
    pub roles: Vec<(Role, u64)>,
    /// The index in the header of the coordinate that has the dates.
    pub time_variable: Option<usize>,
    /// The file's metadata that is copied to the NetCDF output. Empty until [`Source::inspect`] fills it in.
    pub annotations: Annotations,
}

impl Source {
    /// Completes the description with what is read only once for each file: the metadata for the NetCDF output, and a
    /// problem if the grid's coordinates differ between samples.
    ///
    /// # Errors
    /// See [`Dataset::read`].
    pub fn inspect(&mut self, file: &dyn Dataset) -> Result<(), FileFault> {
        self.annotations = Annotations::read(file, self)?;
        let mut moving = Vec::new();
        for variable in &file.header().variables {
            if self.is_moving_coordinate(file, variable)? {
                moving.push(excerpt(base_name(variable)));
            }
        }
        if let Some(name) = moving.first() {
            let effect = "all were given the positions of the first; regrid them to a fixed grid";
            let text = format!("`{name}` differs between samples, but {effect}");
            self.contents.warnings.push(Problem::doubt(FailureCode::MovingGrid, text));
        }
        self.contents.has_moving_latitudes = self.grid.latitude.iter().any(|latitude| moving.contains(&latitude.name));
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
        let [members, steps] = self.axes.lengths(file.header(), variable);
        let count = file.header().shape(variable).into_iter().fold(1, u64::saturating_mul);
        let points = count / (members * steps);
        if !is_coordinate || members * steps == 1 || !(1..=self.grid.points()).contains(&points) {
            return Ok(false);
        }

        let read = |member, steps| file.read(variable, &self.axes.slab(variable, member, steps));
        let steps_per_read = (COMPARED_VALUES_MAX / points).max(1);
        // Compare each member's first sample with that of the member before it, and its other samples with each other.
        for member in 0..members {
            if member > 0 && read(member, 0..1)? != read(member - 1, 0..1)? {
                return Ok(true);
            }
            for first in (1..steps).step_by(steps_per_read as usize) {
                let end = steps.min(first + steps_per_read);
                if read(member, first..end)? != read(member, first - 1..end - 1)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// A file in the NetCDF data model.
pub trait Dataset {
    fn header(&self) -> &Header;

    /// Returns the stored values of a numeric variable in row-major order. The axes of `slab` must ascend.
    ///
    /// # Errors
    /// If the file cannot be read.
    fn read(&self, variable: &Variable, slab: &Slab) -> Result<Vec<u8>, FileFault>;

    /// Returns the strings of a text variable, with NUL between them. A character array has `width` bytes for each.
    ///
    /// # Errors
    /// If the file cannot be read.
    fn read_text(&self, variable: &Variable, width: usize) -> Result<String, FileFault>;
}

/// The format of an input file. The hub never parses NetCDF, so that a malicious file cannot affect other jobs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Format {
    Npy,
    /// Classic NetCDF, which is read like NetCDF-4 but never compressed.
    Classic,
    /// NetCDF-4.
    Hdf5,
}

impl Format {
    /// Recognizes a file by its signature.
    ///
    /// # Errors
    /// If the blob cannot be read, or has another format.
    pub fn of(blobs: &dyn Blobs, blob: &Digest, layout: Option<Layout>) -> Result<Format, FileFault> {
        let file_bytes = blobs.bytes(blob)?;
        if layout == Some(Layout::Npy) {
            return Ok(Format::Npy);
        }
        let mut head = alloc::vec![0; file_bytes.min(HEAD_BYTES) as usize];
        blobs.read(blob, 0, &mut head)?;
        Format::of_head(&head, layout)
    }

    /// Like [`Format::of`], given the start of the file.
    ///
    /// # Errors
    /// If the file has another format.
    pub fn of_head(head: &[u8], layout: Option<Layout>) -> Result<Format, FileFault> {
        // HDF5 allows a block of user data before its signature, so several offsets are tried.
        for offset in USER_BLOCKS {
            let Some(signature) = head.get(offset..).and_then(<[u8]>::first_chunk) else { break };
            match (offset, signature) {
                (_, &HDF5_SIGNATURE) => return Ok(Format::Hdf5),
                (0, [b'C', b'D', b'F', ..]) => return Ok(Format::Classic),
                (0, [b'G', b'R', b'I', b'B', ..]) => return Err(not_netcdf("expected NetCDF, found GRIB")),
                (0, [0x93, b'N', b'U', b'M', b'P', b'Y', ..]) if layout.is_none() => return Ok(Format::Npy),
                _ => {}
            }
        }
        Err(not_netcdf("not a NetCDF file"))
    }
}

fn not_netcdf(detail: &str) -> FileFault {
    let fix = "convert it to NetCDF with xarray's `to_netcdf`, `cdo -f nc4 copy` or `nccopy`";
    FileFault::new(FailureCode::NotNetcdf, detail, fix)
}

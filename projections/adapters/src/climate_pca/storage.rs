//! Where an input file stores each value of the analysed variable.
//!
//! Parsing a NetCDF file needs a sandbox, which is too slow to start for every block of values. So each file is parsed
//! once, into a [`Storage`]. With that, any agent can find the values of a block, and reads only those bytes.
//!
//! Every file is described as a grid of *chunks*, as in HDF5. An array that is stored in one piece is a single chunk.

use super::attributes::Decoding;
use super::grid::{Grid, PointOrder};
use super::source::Contents;
use alloc::vec;
use alloc::vec::Vec;
use forge_spec::encoding::at_most;
use serde::{Deserialize, Serialize};

/// Maximum number of dimensions of a variable, including those of length 1.
pub const RANK_MAX: usize = 8;
/// Maximum number of chunks of a variable.
pub const CHUNKS_MAX: usize = 1 << 23;
/// Maximum size of a filtered chunk, before and after decompression.
pub const CHUNK_BYTES_MAX: u64 = 256 << 20;
/// HDF5 allows this many filters.
const FILTERS_MAX: usize = 32;

/// The time to fetch and verify one byte, and to do so for a compressed byte and decompress it.
const PLAIN_BYTE_NS: f64 = 1.0;
const FILTERED_BYTE_NS: f64 = 2.0;
/// A separate read costs as much as this many more bytes, because whole blocks are verified.
const READ_OVERHEAD_BYTES: f64 = 16384.0;

/// What an axis of the stored array counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    Member,
    Time,
    /// The final and the preliminary version of ERA5 data. The second is used where the first is missing.
    Version,
    /// The grid's axis with this index.
    Space(usize),
    /// Nothing, because the axis has length 1.
    Unit,
}

/// An axis of the stored array.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Axis {
    pub role: Role,
    pub length: u64,
    /// Indices from this one on were never written. It is less than `length` only for an unlimited dimension.
    pub written: u64,
    /// The length of a chunk along this axis.
    pub chunk_length: u64,
    /// The distance between adjacent values within a chunk.
    pub stride_bytes: u64,
}

/// Where a chunk is stored. One that was never written has no bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Chunk {
    pub offset: u64,
    pub bytes: u64,
    /// A bit for each filter that was not applied to this chunk.
    pub skipped_filters: u32,
}

/// An HDF5 filter, such as a compression method.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Filter {
    pub id: u16,
    #[serde(deserialize_with = "at_most::<_, _, 256>")]
    pub parameters: Vec<u32>,
}

/// How a file stores the analysed variable.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Storage {
    /// The slowest axis comes first.
    #[serde(deserialize_with = "at_most::<_, _, RANK_MAX>")]
    pub axes: Vec<Axis>,
    pub decoding: Decoding,
    /// The chunks in row-major order.
    #[serde(deserialize_with = "at_most::<_, _, CHUNKS_MAX>")]
    pub chunks: Vec<Chunk>,
    /// The filters in the order in which they were applied.
    #[serde(deserialize_with = "at_most::<_, _, FILTERS_MAX>")]
    pub filters: Vec<Filter>,
    /// The stored value of whatever was never written.
    pub fill: Vec<u8>,
    /// The values of an array that is so small that HDF5 keeps it among the metadata. If there are any, the chunk lies
    /// in these bytes instead of the file.
    pub inline: Vec<u8>,
}

impl Storage {
    /// Describes an array in row-major order that starts at offset `start`. Each axis is given by its role and length.
    pub fn contiguous(axes: &[(Role, u64)], decoding: Decoding, start: u64) -> Storage {
        let axis = |&(role, length): &(Role, u64)| Axis {
            role,
            length,
            written: length,
            chunk_length: length,
            stride_bytes: 0,
        };
        let mut storage = Storage {
            axes: axes.iter().map(axis).collect(),
            fill: vec![0; decoding.number.bytes() as usize],
            decoding,
            chunks: Vec::new(),
            filters: Vec::new(),
            inline: Vec::new(),
        };
        storage.pack_strides();
        storage.chunks.push(Chunk { offset: start, bytes: storage.chunk_bytes(), skipped_filters: 0 });
        storage
    }

    /// Sets the strides so that the values of a chunk follow each other in row-major order.
    pub fn pack_strides(&mut self) {
        let mut stride_bytes = self.decoding.number.bytes();
        for axis in self.axes.iter_mut().rev() {
            axis.stride_bytes = stride_bytes;
            stride_bytes = stride_bytes.saturating_mul(axis.chunk_length);
        }
    }

    /// Returns the distance from the start of a chunk to the end of its last value, without filters.
    pub fn chunk_bytes(&self) -> u64 {
        let spans = self.axes.iter().map(|axis| axis.stride_bytes.saturating_mul(axis.chunk_length.saturating_sub(1)));
        spans.fold(self.decoding.number.bytes(), u64::saturating_add)
    }

    /// Returns the number of chunks that the axes imply. No chunk may be empty.
    pub fn chunk_count(&self) -> u64 {
        self.axes.iter().map(|axis| axis.length.div_ceil(axis.chunk_length)).fold(1, u64::saturating_mul)
    }

    /// Returns the index of the axis that has this role.
    pub fn axis_of(&self, role: Role) -> Option<usize> {
        self.axes.iter().position(|axis| axis.role == role)
    }

    /// Returns the length of the axis that has this role, or 1 if there is none.
    pub fn length_of(&self, role: Role) -> u64 {
        self.axis_of(role).map_or(1, |axis| self.axes[axis].length)
    }

    /// Returns whether all chunks end within a file of this size.
    pub fn fits(&self, file_bytes: u64) -> bool {
        let end = if self.inline.is_empty() { file_bytes } else { self.inline.len() as u64 };
        self.chunks.iter().all(|chunk| chunk.offset.saturating_add(chunk.bytes) <= end)
    }

    /// Returns whether this description, which comes from an untrusted source, agrees with itself and with the file's
    /// samples and the order of its points.
    pub fn is_consistent(&self, contents: &Contents, order: &PointOrder) -> bool {
        let is_unique = |(index, axis): (usize, &Axis)| match axis.role {
            Role::Unit => axis.length == 1,
            Role::Version if axis.length != 2 => false,
            Role::Space(grid_axis) if grid_axis >= order.0.len() => false,
            role => self.axis_of(role) == Some(index),
        };
        let is_stored = |(grid_axis, indices): &(usize, Vec<u32>)| {
            self.axis_of(Role::Space(*grid_axis)).is_some_and(|axis| self.axes[axis].length == indices.len() as u64)
        };
        let value_bytes = self.decoding.number.bytes();
        let chunk_bytes = self.chunk_bytes();
        let is_aligned = |axis: &Axis| axis.stride_bytes.is_multiple_of(value_bytes);
        let are_chunks_valid = if self.filters.is_empty() {
            self.chunks.iter().all(|chunk| chunk.bytes == 0 || chunk.bytes == chunk_bytes)
        } else {
            chunk_bytes <= CHUNK_BYTES_MAX
                && self.axes.iter().all(is_aligned)
                && self.chunks.iter().all(|chunk| chunk.bytes <= CHUNK_BYTES_MAX)
        };
        self.axes.iter().all(|axis| axis.length > 0 && axis.chunk_length > 0)
            && self.axes.iter().enumerate().all(is_unique)
            && order.0.iter().all(is_stored)
            && self.length_of(Role::Member) == contents.members
            && self.length_of(Role::Time) == contents.steps()
            && self.chunk_count() == self.chunks.len() as u64
            && chunk_bytes < 1 << 62
            && are_chunks_valid
            && self.fill.len() as u64 == value_bytes
    }

    /// Returns the memory that this description and the decompression of one chunk take.
    pub fn reader_bytes(&self) -> u64 {
        let largest = self.chunks.iter().map(|chunk| chunk.bytes).fold(self.chunk_bytes(), u64::max);
        self.memory_bytes() + if self.filters.is_empty() { 0 } else { 3 * largest }
    }

    /// Returns the memory that this description takes, along with its encoding.
    pub fn memory_bytes(&self) -> u64 {
        (2048 + 2 * size_of_val(&self.chunks[..]) + 2 * self.inline.len()) as u64
    }

    /// Estimates the time to read a block of this many consecutive samples and points.
    pub fn block_read_ns(&self, order: &PointOrder, samples: u64, points: u64) -> f64 {
        let extents = self.extents(order, samples, points);
        let value_bytes = self.decoding.number.bytes() as f64;
        if !self.filters.is_empty() {
            // A block that starts at a random index overlaps this many chunks, and each is decompressed in full.
            let overlapped = |(axis, extent): (&Axis, &u64)| {
                let chunk_count = axis.length.div_ceil(axis.chunk_length) as f64;
                chunk_count.min(1.0 + (extent - 1) as f64 / axis.chunk_length as f64)
            };
            let chunk_count: f64 = self.axes.iter().zip(&extents).map(overlapped).product();
            return chunk_count * self.chunk_bytes() as f64 * FILTERED_BYTE_NS;
        }
        // Find the length of a contiguous run of the block's values, and the gap to the next run.
        let mut run_bytes = value_bytes;
        let mut gap_bytes = READ_OVERHEAD_BYTES;
        for (axis, extent) in self.axes.iter().zip(&extents).rev() {
            if *extent < axis.chunk_length {
                gap_bytes = gap_bytes.min(run_bytes * (axis.chunk_length - extent) as f64);
                run_bytes *= *extent as f64;
                break;
            }
            run_bytes *= axis.chunk_length as f64;
        }
        let bytes = extents.iter().fold(value_bytes, |bytes, extent| bytes * *extent as f64);
        bytes * (1.0 + gap_bytes / run_bytes) * PLAIN_BYTE_NS
    }

    /// Returns how many indices of each axis a block of consecutive samples and points spans.
    fn extents(&self, order: &PointOrder, samples: u64, points: u64) -> Vec<u64> {
        let mut extents = Vec::from_iter(self.axes.iter().map(|axis| axis.length));
        let mut limit = |role, count: u64| {
            if let Some(axis) = self.axis_of(role) {
                extents[axis] = extents[axis].min(count);
            }
        };
        limit(Role::Time, samples);
        limit(Role::Member, samples.div_ceil(self.length_of(Role::Time)));
        let mut count = points;
        for (grid_axis, indices) in order.0.iter().rev() {
            // If the file's order is unrelated to the canonical one, even a few points lie all over the axis.
            if indices.windows(2).filter(|pair| pair[0].abs_diff(pair[1]) != 1).count() <= 1 {
                limit(Role::Space(*grid_axis), count);
            }
            count = count.div_ceil(indices.len() as u64);
        }
        extents
    }
}

/// Returns the axes of a `.npy` file with this many samples on a grid, slowest first.
pub fn array_axes(samples: u64, grid: &Grid, is_fortran: bool) -> Vec<(Role, u64)> {
    let space = grid.axes.iter().enumerate().map(|(axis, (_, length))| (Role::Space(axis), *length));
    let mut axes = Vec::from_iter([(Role::Time, samples)].into_iter().chain(space));
    if is_fortran {
        axes.reverse();
    }
    axes
}

//! Reads gridded data from a `.npy` file, whose first axis counts the samples (time steps).

use super::annotations::Annotations;
use super::attributes::Decoding;
use super::cf::check_size;
use super::grid::{AXES_MAX, Grid};
use super::members::file_fault;
use super::source::{Contents, SampleAxes, Source};
use crate::npy::Header;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, SpecFault};
use forge_event::{Digest, FailureCode};

/// A `.npy` file in Fortran order stores one grid point's time series after another. Series of at most this size are
/// read several at a time, in blocks of up to [`BLOCK_BYTES`].
const SHORT_SERIES_BYTES_MAX: u64 = 4 << 10;
const BLOCK_BYTES: u64 = 256 << 10;

/// Parses the header of a `.npy` file. Returns the header, and a description of the file's grid and samples.
///
/// # Errors
/// If the file is malformed, or is not a field within the limits.
pub fn open(blobs: &dyn Blobs, blob: &Digest) -> Result<(Header, Source), SpecFault> {
    let array = Header::of_blob(blobs, blob).map_err(|fault| fault.at(""))?;
    let rank = array.shape.len();
    if !(2..=1 + AXES_MAX).contains(&rank) || array.shape.contains(&0) {
        let detail = format!("expected a time axis and 1 to {AXES_MAX} spatial axes, got shape {:?}", array.shape);
        return Err(file_fault(FailureCode::WrongRank, detail, "reshape the array so that samples are the first axis"));
    }
    let axes = (1..rank).map(|axis| (format!("dim_{axis}"), array.shape[axis])).collect();
    let grid = Grid { axes, latitude: None, longitude: None, others: Vec::new() };
    check_size(array.shape[0], &grid)?;
    let source = Source {
        runs: if array.fortran { grid.points() } else { 1 },
        grid,
        contents: Contents { samples: array.shape[0], members: 1, ..Contents::default() },
        decoding: Decoding::plain(array.number),
        variable: 0,
        axes: SampleAxes { time: Some(0), member: None },
        is_fortran: array.fortran,
        version_stride: None,
        time_variable: None,
        annotations: Annotations::default(),
    };
    Ok((array, source))
}

/// Reads the stored values of some samples, in the file's order.
///
/// # Errors
/// If the blob cannot be read.
pub fn read(blobs: &dyn Blobs, blob: &Digest, array: &Header, samples: Range<u64>) -> Result<Vec<u8>, Fault> {
    let value_bytes = array.number.bytes();
    let points = array.count() / array.shape[0];
    let run_bytes = (samples.end - samples.start) * value_bytes;
    if !array.fortran {
        let mut slab = vec![0; (points * run_bytes) as usize];
        blobs.read(blob, array.data_start + samples.start * points * value_bytes, &mut slab)?;
        return Ok(slab);
    }

    // Fortran order stores the time series of one point after another, and the slab has a run from each.
    let series_bytes = array.shape[0] * value_bytes;
    let points_per_read = if series_bytes <= SHORT_SERIES_BYTES_MAX { BLOCK_BYTES / series_bytes } else { 1 };
    let mut slab = Vec::with_capacity((points * run_bytes) as usize);
    for point in (0..points).step_by(points_per_read as usize) {
        let count = points_per_read.min(points - point);
        let mut block = vec![0; ((count - 1) * series_bytes + run_bytes) as usize];
        blobs.read(blob, array.data_start + point * series_bytes + samples.start * value_bytes, &mut block)?;
        for series in block.chunks(series_bytes as usize) {
            slab.extend_from_slice(&series[..run_bytes as usize]);
        }
    }
    Ok(slab)
}

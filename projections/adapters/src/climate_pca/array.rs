//! Describes the gridded data in a `.npy` file, whose first axis counts the samples (time steps).

use super::annotations::Annotations;
use super::attributes::Decoding;
use super::cf::check_size;
use super::grid::{AXES_MAX, Grid};
use super::members::file_fault;
use super::source::{Contents, SampleAxes, Source};
use super::storage::{Storage, array_axes};
use crate::npy::Header;
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, SpecFault};
use forge_event::{Digest, FailureCode};

/// Parses the header of a `.npy` file. Returns a description of its grid and samples, and of how it stores them.
///
/// # Errors
/// If the file is malformed, or is not a field within the limits.
pub fn open(blobs: &dyn Blobs, blob: &Digest) -> Result<(Source, Storage), SpecFault> {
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
        roles: array_axes(array.shape[0], &grid, array.fortran),
        grid,
        contents: Contents { samples: array.shape[0], members: 1, ..Contents::default() },
        decoding: Decoding::plain(array.number),
        variable: 0,
        axes: SampleAxes { time: Some(0), member: None },
        time_variable: None,
        annotations: Annotations::default(),
    };
    let storage = Storage::contiguous(&source.roles, source.decoding.clone(), array.data_start);
    Ok((source, storage))
}

//! Annual occurrence rates of tracks.

use super::tracks::TRACKS_MAX;
use crate::npy::{HEADER_BYTES_MAX, Header};
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, MemoryCause};
use forge_event::{Digest, FailureCode};
use serde::{Deserialize, Serialize};

/// Maximum annual rate of a single track.
pub(super) const RATE_MAX: f64 = 1000.0;

/// The annual rate of each track.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Rates {
    Each(Vec<f64>),
    /// A `.npy` file with one rate per track.
    Blob(Digest),
}

impl Rates {
    /// Returns the number of rates in memory.
    pub fn count(&self) -> u64 {
        if let Rates::Each(rates) = self { rates.len() as u64 } else { 0 }
    }

    /// Loads the rates if they are in a blob.
    ///
    /// # Errors
    /// Fails if the blob cannot be read, or with `npy_shape` or `out_of_range`.
    pub fn loaded(self, blobs: &dyn Blobs) -> Result<Rates, Fault> {
        let Rates::Blob(digest) = self else { return Ok(self) };
        let header = Header::of_blob(blobs, &digest)?;
        if header.shape.len() != 1 || header.count() > TRACKS_MAX as u64 {
            let detail = format!("expected a 1-D array of at most {TRACKS_MAX} rates, got shape {:?}", header.shape);
            return Err(Fault::new(FailureCode::NpyShape, detail));
        }
        // Reserve memory for the file, the decoded rates, and a copy of them while a stage is planned.
        let cause = MemoryCause { pointer: "/spec/rates", fix: "split the tracks across several jobs" };
        blobs.reserve(3 * 8 * header.count(), cause)?;
        let bytes = blobs.whole(&digest, TRACKS_MAX as u64 * 8 + HEADER_BYTES_MAX)?;
        let mut rates = vec![0.0; header.count() as usize];
        header.number.decode(&bytes[header.data_start as usize..], &mut rates);
        // Adding 0 turns -0 into 0, and changes no other value.
        for rate in rates.iter_mut() {
            *rate += 0.0;
        }
        if let Some(index) = rates.iter().position(|rate| !(0.0..=RATE_MAX).contains(rate)) {
            let detail = format!(
                "the rate at index {index} is {:?}; it must be between 0 and {RATE_MAX} per year",
                rates[index]
            );
            return Err(Fault::new(FailureCode::OutOfRange, detail));
        }
        Ok(Rates::Each(rates))
    }
}

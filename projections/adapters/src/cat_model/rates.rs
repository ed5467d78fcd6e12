//! How often each track occurs.

use super::tracks::TRACKS_MAX;
use crate::npy::{HEADER_BYTES_MAX, Header};
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};

/// Highest rate of a track. Units: events per year.
pub(super) const RATE_MAX: f64 = 1000.0;

/// The rate of each track. Units: events per year.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Rates {
    Each(Vec<f64>),
    /// As `Each`, in a `.npy` file.
    Blob(Digest),
}

impl Rates {
    /// Loads the rates if they are in a blob.
    ///
    /// # Errors
    /// The blob cannot be read; `npy-shape`, `out-of-range`.
    pub fn loaded(self, blobs: &dyn Blobs) -> Result<Rates, Fault> {
        let Rates::Blob(digest) = self else { return Ok(self) };
        let header = Header::of_blob(blobs, &digest)?;
        if header.shape.len() != 1 || header.count() > TRACKS_MAX as u64 {
            let detail = format!("rates have one axis of at most {TRACKS_MAX}, not the shape {:?}", header.shape);
            return Err(Fault::new("npy-shape", detail));
        }
        let bytes = blobs.whole(&digest, TRACKS_MAX as u64 * 8 + HEADER_BYTES_MAX)?;
        let mut rates = vec![0.0; header.count() as usize];
        header.number.decode(&bytes[header.data_start as usize..], &mut rates);
        // -0 becomes 0.
        rates.iter_mut().for_each(|rate| *rate += 0.0);
        if let Some(at) = rates.iter().position(|rate| !(0.0..=RATE_MAX).contains(rate)) {
            let detail =
                format!("rate {at}, counted from 0, is {:?}; it must be from 0 to {RATE_MAX} a year", rates[at]);
            return Err(Fault::new("out-of-range", detail));
        }
        Ok(Rates::Each(rates))
    }
}

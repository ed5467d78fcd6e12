//! Blob access for the numerical code that the agents and the hub share.

use alloc::vec;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

/// Reads byte ranges from blobs.
pub trait BlobReader {
    type Error: From<Fault>;

    /// Fills `buffer` from a blob, starting at offset `first`.
    ///
    /// # Errors
    /// Fails if the blob is unavailable or too short.
    fn read(&mut self, blob: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Self::Error>;

    /// Reports that `done` of `total` steps are complete. Must be called every few milliseconds.
    ///
    /// # Errors
    /// Fails if the shard has been cancelled.
    fn progress(&mut self, done: u64, total: u64) -> Result<(), Self::Error>;
}

#[derive(Clone, Copy)]
pub struct HubBlobs<'a>(pub &'a dyn Blobs);

impl BlobReader for HubBlobs<'_> {
    type Error = Fault;

    fn read(&mut self, blob: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.0.read(blob, first, buffer)
    }

    fn progress(&mut self, _: u64, _: u64) -> Result<(), Fault> {
        self.0.ensure_wanted()
    }
}

/// Reads `count` little-endian doubles, starting at element `first`.
///
/// # Errors
/// See [`BlobReader::read`].
pub fn doubles<S: BlobReader>(reader: &mut S, blob: &Digest, first: u64, count: u64) -> Result<Vec<f64>, S::Error> {
    let mut bytes = vec![0; count as usize * 8];
    reader.read(blob, first * 8, &mut bytes)?;
    Ok(bytes.chunks_exact(8).map(|b| f64::from_le_bytes(b.try_into().expect("chunks of eight bytes"))).collect())
}

/// Encodes values as little-endian doubles, with canonical NaNs.
pub fn bytes_of(values: &[f64]) -> Vec<u8> {
    values.iter().flat_map(|value| canonical(*value).to_le_bytes()).collect()
}

/// Replaces any NaN with the canonical NaN.
pub fn canonical(value: f64) -> f64 {
    if value.is_nan() { f64::from_bits(crate::json::CANONICAL_NAN) } else { value }
}

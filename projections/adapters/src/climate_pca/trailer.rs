//! Blobs that end with an encoded value and its length. The bytes before it can be read in ranges.

use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::encoding::{decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

const LENGTH_BYTES: u64 = 8;

/// Appends a value to the bytes of a blob.
pub fn append(blob: &mut Vec<u8>, value: &impl Serialize) {
    let encoded = encode(value);
    blob.reserve_exact(encoded.len() + LENGTH_BYTES as usize);
    blob.extend_from_slice(&encoded);
    blob.extend_from_slice(&(encoded.len() as u64).to_le_bytes());
}

/// Returns the value at the end of a blob and the number of bytes before it, or `None` if the value is malformed or
/// longer than `bytes_max`.
///
/// # Errors
/// If the blob cannot be read.
pub fn read<T: Serialize + DeserializeOwned>(
    blobs: &dyn Blobs,
    blob: &Digest,
    bytes_max: u64,
) -> Result<Option<(T, u64)>, Fault> {
    let Some(end) = blobs.bytes(blob)?.checked_sub(LENGTH_BYTES) else { return Ok(None) };
    let mut length = [0; LENGTH_BYTES as usize];
    blobs.read(blob, end, &mut length)?;
    let length = u64::from_le_bytes(length);
    if length > end.min(bytes_max) {
        return Ok(None);
    }
    let mut encoded = vec![0; length as usize];
    blobs.read(blob, end - length, &mut encoded)?;
    Ok(decode(&encoded).map(|value| (value, end - length)))
}

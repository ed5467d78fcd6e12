//! Canonical postcard encoding: each value has exactly one accepted encoding.

use alloc::vec::Vec;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_allocvec(value).expect("postcard can encode these types")
}

/// Decodes the output of [`encode`]. Returns `None` for anything else, including non-canonical encodings.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes::<T>(bytes).ok()?;
    (rest.is_empty() && encode(&value) == bytes).then_some(value)
}

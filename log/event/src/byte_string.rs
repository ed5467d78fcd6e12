//! Serializes bytes as one string instead of a list of numbers, for `#[serde(serialize_with)]`.
//!
//! This makes no difference to postcard or JSON. In CBOR it is shorter, and both forms decode to the same value.

use serde::{Serialize, Serializer};

struct ByteString<'a>(&'a [u8]);

impl Serialize for ByteString<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// Serializes a field of bytes.
///
/// # Errors
/// If the serializer fails.
pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Serializes an optional field of bytes.
///
/// # Errors
/// If the serializer fails.
pub fn optional<B: AsRef<[u8]>, S: Serializer>(bytes: &Option<B>, serializer: S) -> Result<S::Ok, S::Error> {
    bytes.as_ref().map(|bytes| ByteString(bytes.as_ref())).serialize(serializer)
}

//! Bytes that a spec either contains or refers to.

use alloc::string::String;
use alloc::vec::Vec;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum size of a [`Source::Inline`], before it is encoded.
pub const INLINE_BYTES_MAX: usize = 8 << 10;

/// Where a job's function or its items are: in JSON, `"blake3:…"` or `{"base64": "…"}`. The hub moves inline
/// bytes into a blob before it records a spec.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Source {
    Blob(Digest),
    Inline {
        #[serde(rename = "base64", serialize_with = "serialize", deserialize_with = "deserialize")]
        bytes: Vec<u8>,
    },
}

impl Source {
    /// Returns the blob's digest, or `None` if the bytes are inline.
    pub fn blob(&self) -> Option<Digest> {
        if let Source::Blob(digest) = self { Some(*digest) } else { None }
    }

    /// Returns the size in bytes.
    ///
    /// # Errors
    /// Any error from `blobs`.
    pub fn bytes(&self, blobs: &dyn Blobs) -> Result<u64, Fault> {
        match self {
            Source::Blob(digest) => blobs.bytes(digest),
            Source::Inline { bytes } => Ok(bytes.len() as u64),
        }
    }

    /// Fills `buffer`, starting at offset `first`.
    ///
    /// # Errors
    /// Any error from `blobs`, or `blob_unreadable` if there are too few bytes.
    pub fn read(&self, first: u64, buffer: &mut [u8], blobs: &dyn Blobs) -> Result<(), Fault> {
        match self {
            Source::Blob(digest) => blobs.read(digest, first, buffer),
            Source::Inline { bytes } => {
                let part = usize::try_from(first).ok().and_then(|first| bytes.get(first..)?.get(..buffer.len()));
                buffer.copy_from_slice(part.ok_or_else(|| {
                    Fault::new(
                        FailureCode::BlobUnreadable,
                        "cannot read past the end of the function or items that are inline in the spec",
                    )
                })?);
                Ok(())
            }
        }
    }
}

/// Returns whether `text` is padded base64 for an acceptable number of bytes.
pub(super) fn is_inline(text: &str) -> bool {
    text.len() <= 2 * INLINE_BYTES_MAX
        && STANDARD.decode(text).is_ok_and(|bytes| (1..=INLINE_BYTES_MAX).contains(&bytes.len()))
}

fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(bytes))
}

fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
}

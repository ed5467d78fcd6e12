//! Request and response bodies for blobs.

use crate::fields::{self, integer, items, parsed, text as string};
use crate::text;
use forge_event::{Digest, DurationMs};
use forge_projections::FieldFault;
use forge_projections::adapter::whole_number;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Maximum number of digests per request.
pub const DIGESTS_MAX: usize = 1000;
/// Maximum size in a signed URL: the largest integer that every JSON parser represents exactly.
pub const SIGNED_BYTES_MAX: u64 = (1 << 53) - 1;
/// Default lifetime of a signed URL. Revoking the API key that signed it also invalidates it.
pub const URL_TTL_DEFAULT: DurationMs = DurationMs(15 * 60_000);
pub const URL_TTL_MAX: DurationMs = DurationMs(3_600_000);

/// Blobs to look up.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExistsRequest {
    /// At most 1000.
    pub digests: Vec<String>,
}

/// The requested digests that the project does not have.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MissingBlobs {
    pub missing: Vec<String>,
}

/// The operation to sign a URL for.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(tag = "op", rename_all = "lowercase")]
pub enum SignRequest {
    Put {
        #[schema(example = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85")]
        digest: String,
        /// Size of the blob.
        bytes: u64,
        /// Lifetime of the URL, at most 1 hour. Default: 15 minutes.
        #[schema(example = "15m")]
        ttl: Option<String>,
    },
    Get {
        #[schema(example = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85")]
        digest: String,
        /// Inclusive byte range that the URL allows reading.
        range: Option<[u64; 2]>,
        /// Lifetime of the URL, at most 1 hour. Default: 15 minutes.
        #[schema(example = "15m")]
        ttl: Option<String>,
    },
}

/// A URL that allows one operation on one blob without an API key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SignedUrl {
    pub url: String,
    pub method: String,
    /// Headers to send with the request.
    pub headers: BTreeMap<String, String>,
    pub expires_at: String,
    /// Whether the project already has the blob.
    pub exists: bool,
}

/// A stored blob.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct StoredBlob {
    pub digest: String,
    pub bytes: u64,
}

/// The operation that a signed URL allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SignedOperation {
    Put { bytes: u64 },
    Get { range: Option<(u64, u64)> },
}

const FROM_PUT: &str = "write what `forge blob put FILE` or `b3sum FILE` prints, behind `blake3:`";
const SHAPE: &str = "a digest is `blake3:` and 64 lower-case hex digits";

/// # Errors
/// Every fault found.
pub fn exists(body: &Value) -> Result<Vec<Digest>, Vec<FieldFault>> {
    fields::body(body, &["digests"], |fields| {
        fields.required("digests", "[\"blake3:…\"]");
        let items = items(fields, "digests");
        if items.len() > DIGESTS_MAX {
            let detail = format!("{} digests; at most {DIGESTS_MAX} at once", items.len());
            fields.faults().add("/digests", "out-of-range", detail, "ask in several requests");
        }
        let mut digests = Vec::with_capacity(items.len());
        for (pointer, text) in items {
            match text.parse() {
                Ok(digest) => digests.push(digest),
                Err(_) => fields.faults().add(pointer, "malformed", SHAPE, FROM_PUT),
            }
        }
        Some(digests)
    })
}

/// # Errors
/// Every fault found.
pub fn sign(body: &Value) -> Result<(Digest, SignedOperation, DurationMs), Vec<FieldFault>> {
    fields::body(body, &["digest", "bytes", "op", "ttl", "range"], |fields| {
        fields.required("digest", "\"blake3:…\"");
        let such = "`blake3:` and 64 lower-case hex digits, as `forge blob put FILE` prints it";
        let digest = parsed(fields, "digest", such, |text| text.parse::<Digest>().map_err(|_| SHAPE));
        let ttl = parsed(fields, "ttl", "a span such as \"15m\"", |text| match text::duration(text) {
            Ok(ttl) if ttl > URL_TTL_MAX || ttl.0 == 0 => Err("a URL is good for 1 ms to 1 h"),
            other => other,
        });
        let bytes = integer(fields, "bytes", 0, SIGNED_BYTES_MAX);
        let range = fields.optional("range").map(|value| {
            let pair = value.as_array().filter(|pair| pair.len() == 2);
            let pair = pair.and_then(|pair| Some((whole_number(&pair[0])?, whole_number(&pair[1])?)));
            pair.filter(|(first, last)| first <= last)
        });
        if range == Some(None) {
            let fix = "write [0, 1023] for the first KiB";
            fields.faults().add("/range", "malformed", "a range is [first byte, last byte]", fix);
        }
        fields.required("op", "\"get\"");
        let operation = match string(fields, "op")? {
            "get" => SignedOperation::Get { range: range.flatten() },
            "put" if range.is_some() => {
                fields.faults().add("/range", "not-applicable", "a blob is put whole", "leave it out");
                return None;
            }
            "put" => {
                fields.required("bytes", "the length of the file");
                SignedOperation::Put { bytes: bytes? }
            }
            _ => {
                fields.faults().add("/op", "out-of-range", "an operation is put or get", "write \"put\" or \"get\"");
                return None;
            }
        };
        Some((digest?, operation, ttl.unwrap_or(URL_TTL_DEFAULT)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_digest_that_is_none_is_pointed_at_by_its_place() {
        let good = Digest([7; 32]).to_string();
        let faults = exists(&json!({"digests": [good, "abc"]})).expect_err("the second is none");
        assert_eq!((faults.len(), faults[0].pointer.as_str()), (1, "/digests/1"));
        assert!(faults[0].fix.is_some());
    }
}

//! Request and response bodies of the blob endpoints.

use crate::fields::formats::{self, valid_duration};
use crate::fields::{self, Request, filled, request};
use forge_contract::FieldFault;
use forge_event::{Digest, DurationMs, FailureCode};
use forge_spec::faults::Faults;
use forge_spec::fields::{Type, list};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Maximum number of digests per request.
pub const DIGESTS_MAX: usize = 1000;
/// Request header that is `1` for an implicit upload: a blob that is deleted with the last job that uses it.
pub const IMPLICIT_HEADER: &str = "forge-implicit";
/// Request header that is `1` if the client accepts a redirect to the object store.
pub const DIRECT_HEADER: &str = "forge-direct";
/// Response header with a warning for the user, for example that the hub's disk is filling up.
pub const WARNING_HEADER: &str = "forge-warning";
/// Request header that marks an upload as one part of a multipart upload. Its value is the part's number, from 0.
pub const PART_HEADER: &str = "forge-part";
/// Request header that completes a multipart upload. Its value is the number of parts to join; the request has no body.
pub const JOIN_HEADER: &str = "forge-join";
/// Request header with the total size of a blob that is uploaded in parts. It promises that the parts are split as by
/// [`part_range`], so the hub can write each one directly at its offset.
pub const SIZE_HEADER: &str = "forge-size";
/// Maximum number of parts of one blob.
pub const PARTS_MAX: u64 = 8;
/// Maximum number of jobs that are listed for one blob.
pub const JOBS_MAX: usize = 10;
/// Maximum blob size in a signed URL: the largest integer that is exact in any JSON notation.
const SIGNED_BYTES_MAX: u64 = (1 << 53) - 1;

/// Returns the byte range of the part with this number, in a blob that is split evenly into [`PARTS_MAX`] parts.
pub fn part_range(blob_bytes: u64, part: u64) -> core::ops::Range<u64> {
    blob_bytes * part / PARTS_MAX..blob_bytes * (part + 1) / PARTS_MAX
}

fn url_ttl() -> Type {
    formats::ttl::<1, 3_600_000>("a duration between 1ms and 1h")
}

request! {
    /// Body of `POST /v1/blobs/exists`.
    pub struct ExistsRequest {
        /// The blobs to look up.
        digests: Vec<Digest> = required(list(Type::Blob, 0..=DIGESTS_MAX)),
        /// Protect the blobs that exist from deletion until a new job uses them, for at most a day. They are then kept
        /// even if the jobs that currently use them are deleted.
        claim: Option<bool> = optional(Type::Boolean),
    }
}

request! {
    /// Body of `POST /v1/blobs/sign`. The URL stops working early if the API key that signed it is revoked.
    pub enum SignRequest by "op" {
        /// Sign an upload.
        Put = "put" {
            /// BLAKE3 digest of the content.
            digest: Digest = required(Type::Blob),
            /// Size of the blob.
            bytes: u64 = required(Type::Integer(0..=SIGNED_BYTES_MAX)),
            /// Lifetime of the URL, at most one hour.
            ttl: Option<String> = with_default(url_ttl(), "15m"),
        }
        /// Sign a download.
        Get = "get" {
            /// The blob to download.
            digest: Digest = required(Type::Blob),
            /// First and last byte that may be read.
            range: Option<(u64, u64)> = optional(list(Type::Integer(0..=u64::MAX), 2..=2)),
            /// Lifetime of the URL, at most one hour.
            ttl: Option<String> = with_default(url_ttl(), "15m"),
        }
    }
}

/// The requested digests that the project does not have.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MissingBlobs {
    pub missing: Vec<String>,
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

/// A file that a project has uploaded, or that one of its jobs has produced.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Blob {
    pub digest: String,
    pub bytes: u64,
    #[schema(example = "sst_1998.nc")]
    pub name: Option<String>,
    pub media_type: String,
    /// Whether a client uploaded the blob explicitly. If not, it is deleted with the last of its jobs.
    pub uploaded: bool,
    /// Up to 10 of the jobs that keep the blob from being deleted: unfinished jobs that use it, and finished jobs that
    /// produced it or for which it was uploaded automatically.
    pub jobs: Vec<String>,
    /// When the blob was last stored, or a job that used it finished.
    pub last_used_at: String,
    /// When the blob will be deleted for being unused. Null if there is no retention period, or while a job keeps the
    /// blob.
    pub expires_at: Option<String>,
}

/// The operation that a signed URL permits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SignedOperation {
    Put { bytes: u64 },
    Get { range: Option<(u64, u64)> },
}

/// The storage used by a project's files or, for an administrator, by those of the whole cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    /// Size of all files.
    pub bytes: u64,
    /// Total size of the uploaded files that no job refers to.
    pub unused_bytes: u64,
    /// The jobs whose files take the most space, largest first.
    pub jobs: Vec<JobUsage>,
}

/// The storage that one job uses for its inputs, outputs, logs and Python values.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobUsage {
    pub id: String,
    pub name: Option<String>,
    pub project: String,
    pub owner: Option<String>,
    /// When the job ended. Null while it is active.
    pub ended_at: Option<String>,
    pub bytes: u64,
    /// Size of the files that only this job refers to, which is the space that deleting the job frees.
    pub exclusive_bytes: u64,
}

/// Validates an [`ExistsRequest`].
///
/// # Errors
/// One fault per invalid field.
pub fn exists(body: &Value) -> Result<ExistsRequest, Vec<FieldFault>> {
    ExistsRequest::read(body)
}

/// Validates a [`SignRequest`] and returns the blob, the operation and the URL's lifetime.
///
/// # Errors
/// One fault per invalid field.
pub fn sign(body: &Value) -> Result<(Digest, SignedOperation, DurationMs), Vec<FieldFault>> {
    let mut faults = Faults::default();
    let request = SignRequest::describe().read(body, &mut faults);
    if matches!(request, Some(SignRequest::Get { range: Some((first, last)), .. }) if first > last) {
        let detail = "the first byte of `range` must not be greater than the last";
        faults.add("/range", FailureCode::OutOfRange, detail, "use [0, 1023] for the first KiB");
    }
    Ok(match fields::finish(faults, request)? {
        SignRequest::Put { digest, bytes, ttl } => {
            (digest, SignedOperation::Put { bytes }, valid_duration(&filled(ttl)))
        }
        SignRequest::Get { digest, range, ttl } => {
            (digest, SignedOperation::Get { range }, valid_duration(&filled(ttl)))
        }
    })
}

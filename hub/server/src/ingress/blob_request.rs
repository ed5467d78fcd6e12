//! Authorises blob transfers by API key or signed URL.

use crate::handle::Hub;
use crate::ingress::middleware::Caller;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiError;
use crate::ingress::state::RestState;
use crate::records;
use crate::storage::blobs::{BlobError, BlobStore, Grant, Holder, LEASE_ENDED, Operation, Owner, Part, Partial};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Method, header};
use forge_api::{Code, Problem};
use forge_event::{AgentId, Digest, LeaseId, ProjectId, RequestOrigin, UserId};
use forge_projections::tenants::Blob;

pub const UPLOAD_OFFSET: HeaderName = HeaderName::from_static("upload-offset");

/// The hint on how to upload a file correctly, which is added to the errors for common mistakes such as a multipart
/// form.
pub const HOW_TO_UPLOAD: &str = "POST the file's contents as the whole body, as in: curl -X POST -T data.csv \
    -H \"Authorization: Bearer $FORGE_KEY\" $FORGE_URL/v1/blobs";

/// A blob request, authorised by an API key or a signed URL.
pub struct BlobRequest {
    pub hub: Hub,
    pub blobs: BlobStore,
    pub method: Method,
    pub headers: HeaderMap,
    pub project: ProjectId,
    pub origin: Option<RequestOrigin>,
    /// What the signed URL allows.
    pub grant: Option<Grant>,
    /// Whether an upload is to be hidden from the caller's colleagues.
    pub is_private: bool,
    pub caller: Option<Caller>,
}

impl FromRequestParts<RestState> for BlobRequest {
    type Rejection = ApiError;

    /// Authenticates a blob request by its signed URL or, without a signature, by its API key.
    async fn from_request_parts(parts: &mut Parts, rest: &RestState) -> Result<BlobRequest, ApiError> {
        let hub = rest.hub.clone();
        let blobs = rest.blobs.clone();
        let query = parts.uri.query().unwrap_or_default().to_string();
        let method = parts.method.clone();
        let headers = parts.headers.clone();
        let caller = parts.extensions.get::<Caller>().cloned();
        let by_key = |key| Some(RequestOrigin { key: Some(key), idempotency: None, request: None });
        if !query.contains("sig=") {
            let request = ApiRequest::from_request_parts(parts, rest).await?;
            request.wait_for_consistency().await?;
            let project = request.project()?;
            let origin = by_key(request.key);
            let is_private = request.parse_parameter("private", str::parse::<bool>)?.unwrap_or(false);
            return Ok(BlobRequest { hub, blobs, method, headers, project, origin, grant: None, is_private, caller });
        }
        if query.contains("private=") {
            return Err(Problem::bad_parameter("private", "a private upload needs an API key, not a signed URL").into());
        }
        // The path starts with `/v1/blobs/DIGEST`.
        let digest = digest_in(parts.uri.path().split('/').nth(3).unwrap_or_default())?;
        let verify = || {
            blobs
                .verify_signed_query(&query, method.as_str(), &digest)
                .map_err(|bad| Problem::new(Code::BadSignature, bad))
        };
        // Verify the signature first, so that anonymous callers cannot trigger a read barrier. The barrier is needed
        // because a lagging node may have missed a revocation, a deletion or a lease.
        let grant = verify()?;
        // Every task transfers files, and a read barrier is slow if the nodes are far apart. In that case, skip it if
        // this node knows the lease and has a working leader. A background barrier still runs twice a second.
        let knows_lease = match grant.holder {
            Holder::Agent { agent, lease } => hub.read(|world| world.has_blob_access(agent, lease)),
            Holder::Client { .. } => false,
        };
        if !knows_lease || hub.quorum_delay().is_zero() || hub.working_leader().is_none() {
            hub.barrier().await?;
        }
        let origin = match grant.holder {
            // Verify again, because catching up may have revealed that the key was revoked.
            Holder::Client { key, .. } => verify().map(|_| by_key(key))?,
            Holder::Agent { .. } => None,
        };
        let request = BlobRequest {
            hub,
            blobs,
            method,
            headers,
            project: grant.project,
            origin,
            grant: Some(grant),
            is_private: false,
            caller,
        };
        if request.lease_has_ended() {
            return Err(Problem::new(Code::BadSignature, LEASE_ENDED).into());
        }
        if let Some(caller) = &request.caller {
            caller.set_signed_url();
        }
        Ok(request)
    }
}

impl BlobRequest {
    /// Returns the agent and its lease, if the request uses an agent's URL.
    pub fn lease(&self) -> Option<(AgentId, LeaseId)> {
        match self.grant.as_ref()?.holder {
            Holder::Agent { agent, lease } => Some((agent, lease)),
            Holder::Client { .. } => None,
        }
    }

    /// Returns whether the request is from an agent that has lost access. Transfers check this for every chunk.
    pub fn lease_has_ended(&self) -> bool {
        self.lease().is_some_and(|(agent, lease)| {
            self.hub.read(|world| match self.method {
                Method::PUT => world.upload_grant(agent, lease).is_none(),
                _ => !world.has_blob_access(agent, lease),
            })
        })
    }

    /// Returns whether the caller's lease has ended or its API key has been revoked, which ends a download.
    pub fn has_lost_access(&self) -> bool {
        let is_revoked = |key| self.hub.read(|world| world.tenants.key(key).is_some_and(|key| key.revoked.is_some()));
        self.lease_has_ended() || self.origin.and_then(|origin| origin.key).is_some_and(is_revoked)
    }

    /// Returns the blob, or `None` if the caller's project does not have it.
    pub fn blob(&self, digest: &Digest) -> Result<Option<Blob>, Problem> {
        let job = self.lease().map(|(_, lease)| lease.job);
        let operation = self.grant.as_ref().map(|grant| grant.operation);
        // A task's signed URL is not tied to one blob, so restrict it to the blobs that its job may read.
        if let Some(job) = job
            && operation == Some(Operation::Task)
        {
            let bytes = records::blobs::bytes_of(&self.hub, Owner::TasksOf(self.project, job), digest)?;
            return Ok(bytes.map(|bytes| Blob { bytes, ..Blob::default() }));
        }
        // A signed URL may have been passed on, so it does not reach its signer's private blobs.
        let user = if self.grant.is_none() { self.user() } else { None };
        Ok(self.hub.read(|world| {
            let blobs = world.tenants.blobs();
            // A job's intermediate blobs are visible only to its agents.
            let is_own = job.is_some_and(|job| blobs.is_referenced_by(self.project, digest, job));
            let may_read = |blob: &&Blob| match operation {
                // This URL is not tied to one blob either. It must not reveal what other agents have uploaded.
                Some(Operation::Inputs) => is_own && blob.is_visible(),
                _ => is_own || blob.is_visible() || blob.is_private_to(user),
            };
            blobs.get(self.project, digest).filter(may_read).cloned()
        }))
    }

    /// Returns the user whose key has made the request or signed its URL.
    pub fn user(&self) -> Option<UserId> {
        let key = self.origin?.key;
        self.hub.read(|world| world.tenants.user_of(key))
    }

    /// Rejects an upload that is a multipart form. Otherwise the form's boundaries and headers would be stored as part
    /// of the file.
    ///
    /// # Errors
    /// 415 if the body is a multipart form.
    pub fn reject_form(&self) -> Result<(), Problem> {
        let content_type = self.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        if content_type.is_some_and(|text| text.to_ascii_lowercase().starts_with("multipart/form-data")) {
            let detail = "an upload must be the file itself, and not a multipart form; nothing was stored";
            return Err(Problem::new(Code::UnsupportedMediaType, detail).with_fix(HOW_TO_UPLOAD));
        }
        Ok(())
    }

    /// Returns the identifier under which the caller's unfinished upload of a blob, or of one of its parts, is kept so
    /// that it can be resumed.
    pub fn partial(&self, digest: Digest, part: Option<Part>) -> Partial {
        Partial { project: self.project, user: self.user(), uploader: self.lease(), digest, part }
    }
}

/// Parses the digest in a path.
///
/// # Errors
/// 400 if it is malformed.
pub fn digest_in(path: &str) -> Result<Digest, Problem> {
    path.parse().map_err(|_| {
        let detail = "invalid blob digest; expected `blake3:` followed by 64 lowercase hex digits";
        Problem::new(Code::InvalidRequest, detail)
    })
}

/// Converts a blob storage error to a handler's error.
pub fn blob_error(error: BlobError) -> ApiError {
    records::blobs::storage_problem(error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_is_not_reported_missing_while_a_node_is_unreachable() {
        let code = |unreachable| blob_error(BlobError::Missing { digest: Digest([1; 32]), unreachable }).0.code;
        assert_eq!((code(0), code(1)), (Code::BlobLost, Code::BlobStoreUnavailable));
    }
}

//! Blob uploads: hashed as they arrive, resumable, and written only within the quota.

use crate::ingress::blob_request::{BlobRequest, HOW_TO_UPLOAD, UPLOAD_OFFSET, blob_error, digest_in};
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::state::RestState;
use crate::ingress::upload_queues::{Slot, Uploader};
use crate::records::blobs::limit_problem;
use crate::storage::blobs::{
    self, BLOB_BYTES_MAX, BlobDir, BlobError, LimitError, Operation, Part, Partial, Reservation, UploadError, Writer,
};
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use forge_api::blob::{IMPLICIT_HEADER, JOIN_HEADER, PART_HEADER, PARTS_MAX, SIZE_HEADER, StoredBlob};
use forge_api::{Code, Problem, file};
use forge_event::{BlobRecorded, Digest};
use forge_projections::tenants::Project;
use forge_projections::{CommandError, Rejection};
use futures::{Stream, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

/// An upload is ended if no data arrives for this long. It can then be resumed.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Uploads a blob with a known digest.
///
/// Use `Upload-Offset` to resume an interrupted upload. `Content-Disposition` and `Content-Type` set the file's name and
/// media type. The body is not read if the project already has the blob, but its retention period starts again.
///
/// To use several connections, send up to 8 consecutive parts to one node with `Forge-Part`, and then an empty request
/// with `Forge-Join`. Each part has its own `Upload-Offset`.
#[utoipa::path(put, path = "/v1/blobs/{digest}", operation_id = "putBlob", tag = "blobs",
    extensions(("x-request-kind" = json!("blob"))),
    params(("digest" = String, Path), ("Upload-Offset" = Option<u64>, Header), ("Content-Disposition" = Option<String>, Header),
        ("private" = Option<bool>, Query, description = "Let only you download the blob, or name it in the `objects` of a Python job. Colleagues still see its digest, so include random bytes. It stops being private if anyone uploads the same contents without this. Implies `Forge-Implicit`"),
        ("Forge-Part" = Option<u64>, Header, description = "The number of this part, from 0"),
        ("Forge-Join" = Option<u64>, Header, description = "The number of parts that make up the blob. Excludes `Forge-Part` and `Upload-Offset`"),
        ("Forge-Size" = Option<u64>, Header, description = "The size of the blob, sent with each part and with `Forge-Join`, so that the parts are written in place. There must then be 8, and part n starts at byte size * n / 8, rounded down"),
        ("Forge-Implicit" = Option<String>, Header, description = "With `1`, the blob is deleted with the last job that uses it, or after a day if none does")),
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 200, description = "The project already has the blob", body = StoredBlob), (status = 201, body = StoredBlob),
        (status = 204, description = "The part has been received")),
    security(("key" = ["use-blobs"])))]
pub async fn put(
    State(rest): State<RestState>,
    request: BlobRequest,
    Path(digest): Path<String>,
    body: Body,
) -> ApiResult {
    let digest = digest_in(&digest).map_err(|problem| problem.with_fix(HOW_TO_UPLOAD))?;
    request.reject_form()?;
    let offset = byte_count(&request, UPLOAD_OFFSET)?.unwrap_or(0);
    let blob_bytes = number_in(&request, SIZE_HEADER, 0..BLOB_BYTES_MAX + 1)?;
    let part = number_in(&request, PART_HEADER, 0..PARTS_MAX)?.map(|number| Part { number, blob_bytes });
    let join_count = number_in(&request, JOIN_HEADER, 1..PARTS_MAX + 1)?;
    let dir = request.blobs.dir().map_err(blob_error)?.clone();
    // Agents always upload, even if the blob exists. Skipping the upload would reveal that they are doing a spot check.
    if request.lease().is_none()
        && let Some(existing) = request.blob(&digest)?
        && (request.is_private || !existing.is_private)
        && !dir.is_lost(&digest)
    {
        let reused = async {
            request.blobs.check_intact(digest, existing.bytes).await?;
            request.blobs.reuse(request.origin, record_of(&request, digest, existing.bytes)).await
        };
        match reused.await {
            Ok(_) => return Ok(stored_response(&request, StatusCode::OK, digest, existing.bytes)),
            // The blob has just been deleted, so accept the upload after all.
            Err(BlobError::Record(CommandError::Rejected(Rejection::NotFound(_)))) => {
                request.hub.barrier().await.map(drop)?
            }
            // The blob is recorded but its data is lost, so accept the upload again.
            Err(BlobError::Missing { .. }) => {}
            Err(error) => return Err(blob_error(error)),
        }
    }
    let partial = request.partial(digest, part);
    if let Some(count) = join_count {
        if part.is_some() || offset != 0 {
            return Err(Problem::bad_parameter(JOIN_HEADER, "send it without a part number or an offset").into());
        }
        // Admit the upload before consuming its parts, so that a rejected `Forge-Join` can be retried.
        let slot = wait_for_slot(&rest, &request).await?;
        let mut upload = Upload::admit(request, Some(digest), partial, 0)?;
        if let Some(bytes) = blob_bytes {
            if !upload.request.blobs.join_parts(partial, bytes).map_err(blob_error)? {
                return Err(Problem::new(
                    Code::DigestMismatch,
                    "the parts of this multi-part upload are incomplete; nothing was stored",
                )
                .into());
            }
            // Resuming the upload at its end verifies it.
            reserve_up_to(&upload.request, &mut upload.reservation, bytes)?;
            upload.from = bytes;
            upload.declared_bytes = bytes;
            return upload.run(Body::empty(), slot).await;
        }
        let parts = (0..count).map(|number| Partial { part: Some(Part { number, blob_bytes }), ..partial });
        let parts = upload.request.blobs.take_parts(parts).map_err(blob_error)?;
        return upload.run(Body::from_stream(parts), slot).await;
    }
    // Check that a resumed upload continues where it left off. Skip the check while another request is uploading the
    // same blob: the offset is still moving then, and that conflict gets its own error below.
    let uploaded_bytes = dir.uploaded(&partial.owner(), &digest);
    if offset != 0 && offset != uploaded_bytes && !dir.is_busy(&partial.owner(), &digest) {
        // An empty request only queries the offset. Check the limits too, so that the client learns early if the blob
        // cannot fit.
        if byte_count(&request, header::CONTENT_LENGTH)? == Some(0) {
            Upload::admit(request, Some(digest), partial, offset)?;
        }
        return Err(offset_mismatch(uploaded_bytes));
    }
    let slot = wait_for_slot(&rest, &request).await?;
    Upload::admit(request, Some(digest), partial, offset)?.run(body, slot).await
}

/// Parses the header `name`, if it is present, as a number within `range`.
fn number_in(request: &BlobRequest, name: &str, range: std::ops::Range<u64>) -> Result<Option<u64>, Problem> {
    let Some(value) = request.headers.get(name) else { return Ok(None) };
    if let Ok(text) = value.to_str()
        && let Ok(number) = text.parse()
        && range.contains(&number)
    {
        return Ok(Some(number));
    }
    Err(Problem::bad_parameter(name, format!("expected a number from {} to {}", range.start, range.end - 1)))
}

/// Uploads a blob and returns its digest.
///
/// Send the file's contents as the whole body, and not as a form. With curl, use `-X POST -T FILE`, because `-d @FILE`
/// removes line breaks. A job then names the file by its digest.
///
/// `Content-Disposition` and `Content-Type` set the file's name and media type. This kind of upload cannot be resumed,
/// so use `PUT /v1/blobs/{digest}` for large files.
#[utoipa::path(post, path = "/v1/blobs", operation_id = "createBlob", tag = "blobs",
    extensions(("x-request-kind" = json!("blob"))),
    params(("Content-Disposition" = Option<String>, Header),
        ("Forge-Implicit" = Option<String>, Header, description = "With `1`, the blob is deleted with the last job that uses it, or after a day if none does")),
    request_body(content = String, content_type = "application/octet-stream"),
    responses((status = 200, description = "The project already has the blob", body = StoredBlob), (status = 201, body = StoredBlob)),
    security(("key" = ["use-blobs"])))]
pub async fn create(State(rest): State<RestState>, request: BlobRequest, body: Body) -> ApiResult {
    request.reject_form()?;
    let partial = request.partial(Digest(request.hub.clock().random()), None);
    let slot = wait_for_slot(&rest, &request).await?;
    Upload::admit(request, None, partial, 0)?.run(body, slot).await
}

/// Returns the fact that records an upload in the log. If the upload is from an agent, the headers for its name, media
/// type and lifetime are ignored.
fn record_of(request: &BlobRequest, digest: Digest, bytes: u64) -> BlobRecorded {
    let uploader = request.lease();
    let client_header = |name: HeaderName| {
        if uploader.is_some() {
            return None;
        }
        let value = request.headers.get(name)?;
        Some(String::from_utf8_lossy(value.as_bytes()))
    };
    let name = client_header(header::CONTENT_DISPOSITION).and_then(|value| file::name_in(&value));
    let media_type = file::media_type(client_header(header::CONTENT_TYPE).as_deref(), name.as_deref());
    let is_implicit = client_header(HeaderName::from_static(IMPLICIT_HEADER)).is_some_and(|value| value == "1");
    let job = uploader.map(|(_, lease)| lease.job);
    BlobRecorded {
        project: request.project,
        digest,
        bytes,
        job,
        uploader,
        name,
        media_type,
        is_reused: false,
        is_implicit: is_implicit || request.is_private,
        is_private: request.is_private,
        is_pack: false,
    }
}

/// An upload that has passed the checks that can be made from its headers, and whose body has yet to be read.
struct Upload {
    request: BlobRequest,
    dir: Arc<BlobDir>,
    /// The digest that the uploader announced.
    expected: Option<Digest>,
    partial: Partial,
    from: u64,
    /// The size that the uploader announced, or else `from`.
    declared_bytes: u64,
    reservation: Reservation,
}

impl Upload {
    /// Checks the declared size against the limits but reserves quota only for the bytes that have arrived. `from` is
    /// the offset at which the body starts.
    fn admit(request: BlobRequest, expected: Option<Digest>, partial: Partial, from: u64) -> Result<Upload, ApiError> {
        let dir = request.blobs.dir().map_err(blob_error)?.clone();
        let declared = byte_count(&request, header::CONTENT_LENGTH)?.map(|length| length.saturating_add(from));
        if let Some(signed) = signed_length(&request).filter(|signed| declared.is_some_and(|bytes| bytes != *signed)) {
            return Err(length_mismatch(signed));
        }
        let mut reservation = request.blobs.reserve(request.project, Writer::Upload(partial));
        let declared_bytes = declared.unwrap_or(from);
        let uploaded_bytes = dir.uploaded(&partial.owner(), &partial.digest);
        check_request(&request, declared_bytes)?;
        reservation.check(declared_bytes).map_err(limit_problem)?;
        // A part that is written directly into the blob's file cannot restart, so its bytes stay on the disk whatever
        // the offset.
        let is_in_place = partial.part.is_some_and(|part| part.blob_bytes.is_some());
        let kept_bytes = if is_in_place { uploaded_bytes } else { from.min(uploaded_bytes) };
        reservation.grow_to(kept_bytes).map_err(limit_problem)?;
        let missing_bytes = declared_bytes.saturating_sub(uploaded_bytes);
        // A client is told at once that its blob cannot fit. A task's job should wait for space instead of failing, and
        // jobs wait only once the cluster has recorded a storage fault. So a task's upload is refused only after the
        // disk has really filled up.
        let is_refused = if request.lease().is_some() {
            dir.is_too_full_for(missing_bytes)
        } else {
            missing_bytes > dir.space().room_bytes
        };
        if is_refused {
            return Err(Rejection::DiskFull.into());
        }
        Ok(Upload { request, dir, expected, partial, from, declared_bytes, reservation })
    }

    /// Stores and records the blob in a separate async task, so that a caller that disconnects only interrupts the
    /// body. If a disconnect cancelled the whole upload, it could leave complete files behind that count towards no
    /// quota and are not in the log.
    async fn run(self, body: Body, slot: Slot) -> ApiResult {
        let abandoned = CancellationToken::new();
        let _on_drop = abandoned.clone().drop_guard();
        let task = tokio::spawn(self.store(body, slot, abandoned).in_current_span());
        task.await.map_err(|error| blob_error(std::io::Error::other(error).into()))?
    }

    /// Receives the body and, unless it is only a part, records the blob in the log.
    async fn store(mut self, body: Body, slot: Slot, abandoned: CancellationToken) -> ApiResult {
        let Some((digest, bytes)) = self.receive(body, abandoned).await? else {
            return Ok(StatusCode::NO_CONTENT.into_response());
        };
        drop(slot);
        self.request.blobs.complete_relay(self.partial, digest);
        let Upload { request, expected, .. } = &self;
        let existed = expected.is_none()
            && request.hub.read(|world| world.tenants.blobs().visible(request.project, &digest).is_some());
        request.blobs.record(request.origin, record_of(request, digest, bytes)).await.map_err(blob_error)?;
        Ok(stored_response(request, if existed { StatusCode::OK } else { StatusCode::CREATED }, digest, bytes))
    }

    /// Writes the body to the blob directory, and returns the blob's digest and size unless this is only a part.
    async fn receive(&mut self, body: Body, abandoned: CancellationToken) -> Result<Option<(Digest, u64)>, ApiError> {
        let Upload { request, dir, expected, partial, from, declared_bytes, reservation } = self;
        let owner = partial.owner();
        let name = &partial.digest;
        let mut length = *from;
        // The offset has not been checked if another request is uploading this blob. An offset beyond the stored bytes
        // must not reserve any quota.
        let is_ahead = *from > dir.uploaded(&owner, name);
        // If a chunk exceeds a limit, the stream can only report `Cut`, so the actual reason is kept here.
        let mut limit_error = None;
        let mut is_relayed = false;
        let parts = chunks(body, abandoned).map(|chunk| {
            let chunk = chunk?;
            if is_ahead {
                return Err(UploadError::Busy);
            }
            length += chunk.len() as u64;
            if !is_relayed && partial.part.is_none() && length.max(*declared_bytes) >= blobs::LARGE_BLOB_BYTES_MIN {
                request.blobs.start_relay(*partial);
                is_relayed = true;
            }
            // Reserving for every chunk would be slow, so the reservation doubles until it reaches the declared size.
            let wanted_bytes = length.checked_next_power_of_two().unwrap_or(length).min(*declared_bytes).max(length);
            limit_error = reserve_up_to(request, reservation, wanted_bytes).err();
            if limit_error.is_some() { Err(UploadError::Cut) } else { Ok(chunk) }
        });
        let received = match *expected {
            Some(digest) if partial.part.is_some() => {
                blobs::receive_part(dir, &owner, digest, *from, parts).await.map(|()| None)
            }
            Some(digest) => blobs::receive(dir, &owner, digest, *from, parts).await.map(|bytes| Some((digest, bytes))),
            None => blobs::receive_unnamed(dir, &owner, *name, parts).await.map(Some),
        };

        let error = match received {
            Ok(blob) => return Ok(blob),
            Err(error) => error,
        };
        // If the disk is full, delete the partial upload. Otherwise several of them could block each other
        // indefinitely.
        let is_full = matches!(&error, UploadError::Io(error) if forge_log::files::is_disk_full(error));
        let is_too_large = matches!(&error, UploadError::Io(error) if error.kind() == std::io::ErrorKind::FileTooLarge);
        let is_resumable = expected.is_some() && limit_error.is_none() && !is_full && !is_too_large;
        if !is_resumable {
            dir.discard_upload(&owner, name).map_err(|error| blob_error(error.into()))?;
        }
        let (code, detail) = match error {
            _ if let Some(limit_error) = limit_error => return Err(limit_error),
            UploadError::Cut if is_resumable => return Err(offset_mismatch(dir.uploaded(&owner, name))),
            UploadError::Cut => (Code::InvalidRequest, "the upload was interrupted; nothing was stored".into()),
            UploadError::Mismatch { found } => {
                (Code::DigestMismatch, format!("checksum mismatch: expected {name}, got {found}; nothing was stored"))
            }
            UploadError::Busy => (Code::RateLimited, "another upload of this blob is in progress; try again".into()),
            UploadError::Offset { at } => return Err(offset_mismatch(at)),
            UploadError::Io(_) if is_too_large => {
                let detail = "the upload exceeds the file size limit of the node's process (RLIMIT_FSIZE) or file \
                              system; split the file, or ask the operator to raise the limit";
                (Code::PayloadTooLarge, detail.into())
            }
            UploadError::Io(error) => return Err(blob_error(error.into())),
        };
        Err(Problem::new(code, detail).into())
    }
}

/// Checks that the blob may grow to `bytes`, and reserves them.
fn reserve_up_to(request: &BlobRequest, reservation: &mut Reservation, bytes: u64) -> Result<(), ApiError> {
    check_request(request, bytes)?;
    Ok(reservation.grow_to(bytes).map_err(limit_problem)?)
}

/// Checks that the request's credential is still valid, and allows a blob of `bytes`.
fn check_request(request: &BlobRequest, bytes: u64) -> Result<(), ApiError> {
    if let Some(signed) = signed_length(request).filter(|signed| bytes > *signed) {
        return Err(length_mismatch(signed));
    }
    if bytes > BLOB_BYTES_MAX {
        let detail = format!("the upload exceeds the limit of {BLOB_BYTES_MAX} bytes for one blob");
        return Err(Problem::new(Code::PayloadTooLarge, detail).into());
    }
    if request.lease().is_none() && request.has_lost_access() {
        return Err(Problem::new(Code::Unauthenticated, "the API key was revoked during the upload").into());
    }
    if request.lease_has_ended() {
        return Err(limit_problem(LimitError::LeaseEnded).into());
    }
    Ok(())
}

/// Returns the size of the blob, if the request uses a URL that was signed for one blob.
fn signed_length(request: &BlobRequest) -> Option<u64> {
    request.grant.as_ref().filter(|grant| grant.operation == Operation::Put).map(|grant| grant.bytes)
}

/// Streams a body, failing on an idle timeout or once the request is `abandoned`.
fn chunks(body: Body, abandoned: CancellationToken) -> impl Stream<Item = Result<Bytes, UploadError>> {
    futures::stream::try_unfold((body.into_data_stream(), abandoned), |(mut body, abandoned)| async move {
        let next = abandoned.run_until_cancelled(tokio::time::timeout(CHUNK_TIMEOUT, body.next())).await;
        match next {
            Some(Ok(Some(Ok(chunk)))) => Ok(Some((chunk, (body, abandoned)))),
            Some(Ok(None)) => Ok(None),
            // Abandoned, timed out, or the connection failed.
            _ => Err(UploadError::Cut),
        }
    })
}

fn byte_count(request: &BlobRequest, name: HeaderName) -> Result<Option<u64>, ApiError> {
    let Some(value) = request.headers.get(&name) else { return Ok(None) };
    let number = value.to_str().ok().and_then(|text| text.parse().ok());
    Ok(Some(number.ok_or_else(|| Problem::bad_parameter(name.as_str(), "expected a number of bytes"))?))
}

/// Waits until the project is below its limit of concurrent uploads on this node.
async fn wait_for_slot(rest: &RestState, request: &BlobRequest) -> Result<Slot, Problem> {
    let slot_count = request.hub.read(|world| world.tenants.project(request.project).map_or(0, Project::uploads_max));
    let uploader = match request.lease() {
        Some((agent, _)) => {
            let provider = request.hub.read(|world| world.agents.get(agent).map(|agent| agent.provider));
            let provider = provider.ok_or_else(|| Problem::new(Code::BadSignature, blobs::LEASE_ENDED))?;
            Uploader::Task(provider, agent)
        }
        None => Uploader::Client(request.user()),
    };
    rest.uploads.acquire(request.project, uploader, slot_count).await
}

fn stored_response(request: &BlobRequest, status: StatusCode, digest: Digest, bytes: u64) -> Response {
    let applied = *request.hub.applied().borrow();
    response::with_log_index(response::json(status, &StoredBlob { digest: digest.to_string(), bytes }), applied)
}

fn offset_mismatch(at: u64) -> ApiError {
    let detail = format!("the upload is at byte {at}; resume with Upload-Offset: {at}, or restart from 0");
    Problem::new(Code::OffsetMismatch, detail).with("upload_offset", at).into()
}

/// The error for a body whose size differs from the size in the signed URL.
fn length_mismatch(signed: u64) -> ApiError {
    let detail = format!("the body is not the {signed} bytes that the URL was signed for; nothing was stored");
    Problem::new(Code::DigestMismatch, detail).into()
}

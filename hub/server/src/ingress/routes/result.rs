//! Serves a job's result document byte for byte.

use crate::ingress::blob_request::blob_error;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::body::Body;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use forge_api::delivery::Wanted;
use forge_projections::jobs::JobResult;

/// Returns the result document of a successful job.
///
/// The document's `kind` determines its other fields. Large outputs, such as matrices and videos, are blobs that the
/// document names by their digests. For a command job, the document has only the number of tasks and a digest of their
/// outputs. To get the outputs themselves, list the job's tasks or download its archive.
///
/// Fails with `not_finished` while the job is active, with `no_result` if the job has failed or was cancelled, and with
/// `recalled` if its result may be wrong.
#[utoipa::path(get, path = "/v1/jobs/{id}/result", operation_id = "getJobResult", tag = "jobs",
    params(("id" = String, Path),
        ("partial" = Option<bool>, Query, description = "Return the document even if the job has been recalled")),
    responses((status = 200, description = "The canonical result document", content_type = "application/json"),
        (status = 304, description = "Not modified")), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let wanted = request.wanted(Wanted::Whole)?;
    let view = request.view().await?;
    let (index, JobResult { digest, bytes, document, .. }) =
        view.find_job(&request, &id, |job| Ok((job.index(), job.result(wanted)?)))?;
    let body = match document {
        Some(inline) => Body::from(inline.to_vec()),
        None => Body::from_stream(request.rest.blobs.read(digest, None, bytes).await.map_err(blob_error)?),
    };
    let mut response = response::conditional(&request.headers, &format!("\"{digest}\""), || {
        let mut response = response::with_type(StatusCode::OK, "application/json", body);
        response.headers_mut().insert(header::CONTENT_LENGTH, bytes.into());
        response
    });
    response::set_header(response.headers_mut(), response::RESULT_DIGEST, &digest.to_string());
    Ok(view.mark(response::with_log_index(response, index)))
}

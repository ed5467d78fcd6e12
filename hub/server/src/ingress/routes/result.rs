//! Serves a job's result document byte for byte.

use super::blob_request::blob_error;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::body::Body;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use forge_api::{Code, Problem};
use forge_event::EventIndex;
use forge_projections::World;
use forge_projections::explain::message;
use forge_projections::jobs::{JobResult, JobState};

/// Returns the result document of a successful job.
#[utoipa::path(get, path = "/v1/jobs/{id}/result", operation_id = "getJobResult", tag = "jobs",
    params(("id" = String, Path)),
    responses((status = 200, description = "The canonical result document", content_type = "application/json"),
        (status = 304, description = "Not modified")), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let view = request.view().await?.with_job(&id)?;
    let (index, JobResult { digest, bytes, document, .. }) = view.find(|world| result(world, &request, &id))?;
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
    Ok(view.mark(response::with_log_index(response, EventIndex(index))))
}

/// Returns the log index of the read, and the result.
fn result(world: &World, request: &ApiRequest, id: &str) -> Result<(u64, JobResult), Problem> {
    let (job_id, job) = request.job(world, id)?;
    match job.state {
        JobState::Succeeded => {}
        JobState::Failed | JobState::Cancelled => {
            let verb = if job.state == JobState::Cancelled { "was cancelled" } else { "failed" };
            let cause = job.error.as_ref().map(|failure| message::of_job(job_id, failure)).unwrap_or_default();
            let separator = if cause.is_empty() { "" } else { ": " };
            return Err(Problem::new(Code::NoResult, format!("job {job_id} {verb}{separator}{cause}")));
        }
        state => return Err(Problem::new(Code::NotFinished, format!("job {job_id} is {}", state.name()))),
    }
    let result = job.result.as_ref().ok_or_else(|| Problem::new(Code::Internal, Code::Internal.example()))?;
    Ok((world.head.events, result.clone()))
}

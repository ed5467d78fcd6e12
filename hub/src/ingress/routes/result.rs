//! Serves a job's result document byte for byte.

use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::{Code, Problem};
use forge_event::{Digest, EventIndex};
use forge_projections::World;
use forge_projections::jobs::JobState;
use std::sync::Arc;

/// The log index of the read, the document's digest, and the document.
type Document = (u64, Digest, Arc<[u8]>);

/// Returns the result document of a successful job.
#[utoipa::path(get, path = "/v1/jobs/{id}/result", operation_id = "getJobResult", tag = "jobs",
    params(("id" = String, Path), ("version" = Option<u32>, Query)),
    responses((status = 200, description = "The canonical result document", content_type = "application/json"),
        (status = 304, description = "Not modified")), security(("key" = ["jobs:read"])))]
pub async fn show(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let version = request.parse_parameter("version", str::parse::<u32>)?;
    let view = request.view().await?;
    let (index, digest, document) = view.find(|w| document(w, &request, &id, version))?;
    let body = || response::with_type(StatusCode::OK, "application/json", document.to_vec());
    let mut response = response::conditional(&request.headers, &format!("\"{digest}\""), body);
    response::set_header(response.headers_mut(), response::RESULT_DIGEST, &digest.to_string());
    Ok(view.mark(response::with_log_index(response, EventIndex(index))))
}

fn document(world: &World, request: &ApiRequest, id: &str, version: Option<u32>) -> Result<Document, Problem> {
    let (number, job) = request.job(world, id)?;
    let ended = job.ended.map_or_else(String::new, |i| format!(" at index {i}"));
    match job.state {
        JobState::Succeeded => {}
        JobState::Failed | JobState::Cancelled => {
            return Err(Problem::new(Code::NoResult, format!("job {number} {}{ended}", job.state.name())));
        }
        state => return Err(Problem::new(Code::NotFinished, format!("job {number} is {}", state.name()))),
    }
    let result = job.result.as_ref().ok_or_else(|| Problem::new(Code::Internal, Code::Internal.example()))?;
    if version.is_some_and(|v| v != result.version) {
        return Err(Problem::not_found(format!("version {} of the result of {number}", version.unwrap_or_default())));
    }
    let missing = || Problem::new(Code::NotSupported, "the log stores only the digest of this result");
    let bytes = result.document.clone().ok_or_else(missing)?;
    Ok((world.head.events, result.digest, bytes))
}

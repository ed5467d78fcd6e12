//! Reports a project's storage, and the jobs that use most of it.

use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records;
use forge_api::blob::Usage;

/// Returns the total size of the project's files, and the 100 jobs that use the most storage.
///
/// If the API key has the scope `cluster:admin` or `audit:read` and the request names no `project`, the response covers
/// all projects.
#[utoipa::path(get, path = "/v1/blobs/usage", operation_id = "getBlobUsage", tag = "blobs",
    responses((status = 200, body = Usage)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let view = request.view().await?;
    let sees_all = request.access.sees_all_projects();
    let project = if sees_all { request.requested_project()? } else { Some(request.project()?) };
    let snapshot = view.snapshot();
    let index = snapshot.index();
    let usage = records::blobs::usage(&request, snapshot, project).await?;
    Ok(view.json(index, &usage))
}

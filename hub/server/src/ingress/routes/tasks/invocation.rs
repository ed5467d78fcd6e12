//! What one task runs, and its input files.

use crate::ingress::download::Download;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::tasks::invocation::look_up;
use crate::storage::blobs::Owner;
use axum::extract::Path;
use forge_api::invocation::TaskInvocation;

/// Returns the command, environment variables, inputs and software of one task, whether or not it has run.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/{n}/invocation", operation_id = "getTaskInvocation", tag = "tasks",
    params(("id" = String, Path), ("n" = u32, Path, description = "Task number, starting at 0")),
    responses((status = 200, body = TaskInvocation)), security(("key" = ["read-outputs"])))]
pub async fn show(request: ApiRequest, Path((id, n)): Path<(String, String)>) -> ApiResult {
    let view = request.wait_for_consistency().await?;
    let job = view.job(&request, &id)?;
    let found = look_up(&request, &job, &n).await?;
    Ok(view.json(job.get().index(), &found.invocation))
}

/// Downloads all input files of a task at once, or a byte range of them.
///
/// The response is the files' contents, concatenated in the order of the `inputs` that `GET
/// /v1/jobs/{id}/tasks/{n}/invocation` returns. That list gives the size and the digest of each file.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/{n}/inputs", operation_id = "getTaskInputs", tag = "tasks",
    extensions(("x-request-kind" = json!("transfer"))),
    params(("id" = String, Path), ("n" = u32, Path, description = "Task number, starting at 0"), ("Range" = Option<String>, Header)),
    responses(Download), security(("key" = ["use-blobs"])))]
pub async fn inputs(request: ApiRequest, Path((id, n)): Path<(String, String)>) -> ApiResult {
    let view = request.wait_for_consistency().await?;
    let job = view.job(&request, &id)?;
    let found = look_up(&request, &job, &n).await?;
    // `look_up` has checked that the caller may read each of these blobs, some of which may be private.
    Download::of_tree(&found.entries).send(request, view, Owner::Cluster).await
}

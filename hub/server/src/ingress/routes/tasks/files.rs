//! The input files of a job with tasks, and the output files of each task.

use super::{open, wants_checkpoint};
use crate::ingress::download::Download;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiResult;
use crate::records::tasks::assurance;
use crate::records::tasks::workdir;
use crate::storage::blobs::Owner;
use axum::extract::Path;
use forge_api::Problem;
use forge_api::saving::WorkdirChanges;
use forge_api::tree::InputTree;

/// Lists the input files of a command, or the modules of a Python job, by path.
///
/// Each entry has the path at which tasks see the file, its size and its digest.
#[utoipa::path(get, path = "/v1/jobs/{id}/inputs", operation_id = "listInputs", tag = "tasks",
    params(("id" = String, Path), ("first" = Option<u32>, Query, description = "List only this many. By default, all are listed")),
    responses((status = 200, body = InputTree)), security(("key" = ["read-jobs"])))]
pub async fn inputs(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let listed_files_max = request.parse_parameter("first", str::parse::<u32>)?.unwrap_or(u32::MAX) as usize;
    let (view, table) = open(&request, &id).await?;
    let tree = table.query(&request, move |rows| rows.input_tree(listed_files_max)).await?;
    Ok(view.json(table.index, &tree))
}

/// Lists the files that a job's tasks have changed in their working directory, and how a client should save each one.
#[utoipa::path(get, path = "/v1/jobs/{id}/changes", operation_id = "listChanges", tag = "tasks",
    params(("id" = String, Path),
        ("first_task" = Option<u32>, Query, description = "The `next_task` of the previous page"),
        ("failed" = Option<bool>, Query, description = "Only the changes of tasks that did not succeed"),
        ("declared" = Option<bool>, Query, description = "For your own job, allow the files that it declares as outputs to overwrite local files, and to have names that are otherwise refused, such as `.git`"),
        ("strict" = Option<bool>, Query, description = "Also refuse new files that tools load automatically, and do not overwrite YAML files, source code or executables")),
    responses((status = 200, body = WorkdirChanges)), security(("key" = ["read-outputs"])))]
pub async fn changes(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let is_set = |name| request.parse_parameter(name, str::parse::<bool>).map(|value| value == Some(true));
    let query = workdir::Query {
        first_task: request.parse_parameter("first_task", str::parse::<u32>)?.unwrap_or(0),
        is_failed_only: is_set("failed")?,
        honours_outputs: is_set("declared")?,
        is_strict: is_set("strict")?,
    };
    let view = request.wait_for_consistency().await?;
    let job = view.job(&request, &id)?;
    let changes = workdir::changes(&request, &job, query).await?;
    Ok(view.json(job.get().index(), &changes))
}

/// Downloads an input file, or a byte range of it.
///
/// The file is sent as it was submitted, whatever a task has done to its own copy.
#[utoipa::path(get, path = "/v1/jobs/{id}/inputs/{*path}", operation_id = "getInputFile", tag = "tasks",
    extensions(("x-request-kind" = json!("transfer"))),
    params(("id" = String, Path), ("path" = String, Path, description = "The file's `path`. Its slashes need not be escaped"), ("Range" = Option<String>, Header)),
    responses(Download), security(("key" = ["use-blobs"])))]
pub async fn input(request: ApiRequest, Path((id, path)): Path<(String, String)>) -> ApiResult {
    let (view, table) = open(&request, &id).await?;
    let project = table.job.project();
    let find = move |entries| {
        Download::of_file(entries, &path).ok_or_else(|| Problem::not_found(format!("input `{path:.256}` of job {id}")))
    };
    table.query(&request, move |rows| find(rows.inputs()?)).await?.send(request, view, Owner::Project(project)).await
}

/// Downloads an output file of a task, or a byte range of it.
///
/// Whatever the program wrote, it is sent as an attachment of type `application/octet-stream`, so that a browser never
/// runs it.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/{n}/files/{*path}", operation_id = "getTaskFile", tag = "tasks",
    extensions(("x-request-kind" = json!("transfer"))),
    params(("id" = String, Path), ("n" = u32, Path, description = "Task number, starting at 0"),
        ("of_attempt" = Option<u16>, Query, description = "Read what this attempt at a finished task returned, instead of the task's accepted result. It has not been verified"),
        ("checkpoint" = Option<bool>, Query, description = "Read from the task's last checkpoint instead of its outputs"),
        ("path" = String, Path, description = "The `path` of one of the task's outputs. Its slashes need not be escaped"),
        ("Range" = Option<String>, Header)),
    responses(Download), security(("key" = ["read-outputs"])))]
pub async fn download(request: ApiRequest, Path((id, n, path)): Path<(String, String, String)>) -> ApiResult {
    let (view, table) = open(&request, &id).await?;
    let number = table.number(&n)?;
    let attempt = request.parse_parameter("of_attempt", str::parse::<u16>)?;
    let of_checkpoint = wants_checkpoint(&request)?;
    let project = table.job.project();
    let find = move |entries| {
        Download::of_file(entries, &path)
            .ok_or_else(|| Problem::not_found(format!("output `{path:.256}` of task {number} of job {id}")))
    };
    table
        .query(&request, move |rows| find(rows.files(&assurance::entry(rows, number, attempt)?, of_checkpoint)?))
        .await?
        .send(request, view, Owner::Project(project))
        .await
}

/// Downloads all output files of a task at once, or a byte range of them.
///
/// The response is the files' contents, concatenated in the order of the task's `outputs`. That list gives the size and
/// the digest of each file.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/{n}/files", operation_id = "getTaskFiles", tag = "tasks",
    extensions(("x-request-kind" = json!("transfer"))),
    params(("id" = String, Path), ("n" = u32, Path, description = "Task number, starting at 0"),
        ("of_attempt" = Option<u16>, Query, description = "Read what this attempt at a finished task returned, instead of the task's accepted result. It has not been verified"),
        ("checkpoint" = Option<bool>, Query, description = "Read from the task's last checkpoint instead of its outputs"), ("Range" = Option<String>, Header)),
    responses(Download), security(("key" = ["read-outputs"])))]
pub async fn download_all(request: ApiRequest, Path((id, n)): Path<(String, String)>) -> ApiResult {
    let (view, table) = open(&request, &id).await?;
    let number = table.number(&n)?;
    let attempt = request.parse_parameter("of_attempt", str::parse::<u16>)?;
    let of_checkpoint = wants_checkpoint(&request)?;
    let project = table.job.project();
    table
        .query(&request, move |rows| {
            Ok(Download::of_tree(&rows.files(&assurance::entry(rows, number, attempt)?, of_checkpoint)?))
        })
        .await?
        .send(request, view, Owner::Project(project))
        .await
}

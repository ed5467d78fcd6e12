//! All outputs of a job in one download.

use crate::ingress::archive::{BUFFER_BYTES, Writer};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::records::archive;
use crate::storage::blobs::Owner;
use axum::extract::Path;
use axum::http::{HeaderName, StatusCode, header};
use forge_api::blob::WARNING_HEADER;
use forge_api::delivery::Wanted;
use forge_api::file;
use forge_event::Permission;
use std::ops::RangeInclusive;

/// Downloads the outputs of a job, or of some of its tasks, as a `.tar.gz` archive.
///
/// For a command, the archive has the output files of the tasks that succeeded, each at its `saved_path`. For a
/// built-in kind, it has the result document as `JOB.json`, and the files that the document names. What tasks have
/// printed is not included. Unpack the archive into an empty folder.
///
/// Fails with `not_finished` while the job is active, with `no_result` if it has failed or was cancelled, and with
/// `recalled` if its results may be wrong. With `tasks` or `failed`, the job need not have succeeded, but the selected
/// tasks must have finished. `partial` asks for whatever exists.
///
/// If anything is left out, `Forge-Warning` says what. A transfer that fails breaks off without gzip's trailer, so
/// `tar` reports an error too. One archive holds up to about 150,000 files.
#[utoipa::path(get, path = "/v1/jobs/{id}/archive", operation_id = "getJobArchive", tag = "jobs",
    extensions(("x-request-kind" = json!("long"))),
    params(("id" = String, Path),
        ("tasks" = Option<String>, Query, description = "Only this task, as in `7`, or this inclusive range, as in `0-999`"),
        ("failed" = Option<bool>, Query, description = "Download the files of the tasks that did not succeed, instead of those that did"),
        ("partial" = Option<bool>, Query, description = "Download what exists, even if the job has failed, is unfinished or has been recalled")),
    responses((status = 200, description = "The archive", content_type = "application/gzip",
        headers(("Forge-Warning" = Option<String>, description = "What the archive lacks, if anything")))),
    security(("key" = ["read-outputs"])))]
pub async fn download(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let tasks = request.parse_parameter("tasks", task_range)?;
    let is_failed_only = request.parse_parameter("failed", str::parse::<bool>)? == Some(true);
    let wanted = request.wanted(if tasks.is_some() { Wanted::Part } else { Wanted::Whole })?;
    let view = request.wait_for_consistency().await?;
    let snapshot = view.job(&request, &id)?;
    let job = snapshot.get();
    let listing = if job.record.has_tasks() || tasks.is_some() || is_failed_only {
        archive::of_tasks(&request, &snapshot, tasks, is_failed_only, wanted).await?
    } else {
        // The outputs of a built-in kind are blobs of the project.
        request.require(Permission::UseBlobs)?;
        archive::of_result(&request, &snapshot, wanted).await?
    };
    let memory_bytes = listing.memory_bytes() + BUFFER_BYTES;
    let permits = request.rest.concurrency.acquire_archive(request.tenant, request.user, memory_bytes)?;

    let warning = listing.omissions.join("; ");
    let time = job.record.ended_at.unwrap_or(job.record.updated_at);
    let body = Writer::new(request, Owner::Project(job.record.project()), listing, time, permits).into_body();
    let mut response = response::with_type(StatusCode::OK, "application/gzip", body);
    let headers = response.headers_mut();
    let name = format!("{}.tar.gz", job.id);
    response::set_header(headers, header::CONTENT_DISPOSITION, &file::content_disposition(Some(&name)));
    if !warning.is_empty() {
        response::set_header(headers, HeaderName::from_static(WARNING_HEADER), &warning);
    }
    Ok(view.mark(response::with_log_index(response, job.index())))
}

/// Parses `7` or `0-999`.
fn task_range(text: &str) -> Result<RangeInclusive<u32>, &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) => Ok(first..=last),
        _ => Err("expected a task's number, or a range such as 0-999"),
    }
}

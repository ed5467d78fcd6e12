//! The tasks of a `command` or `python` job, their output files and their values.

pub mod additions;
pub mod changes;
pub mod disputes;
pub mod files;
pub mod invocation;

use crate::ingress::long_poll::LongPoll;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::view::View;
use crate::records::FoundJob;
use crate::records::blobs::{bytes_of, read_slice};
use crate::records::tasks::order::{Filter, Listing, Order};
use crate::records::tasks::value_page::{Cursor, LINGER, ValuePage, Values};
use crate::records::tasks::{TaskTable, assurance, overview};
use crate::storage::blobs::Owner;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderValue, StatusCode, header};
use bytes::Bytes;
use forge_api::delivery::Wanted;
use forge_api::file;
use forge_api::page::{Page, PageParams};
use forge_api::task::{Cause, Task, TaskState, TaskSummary};
use futures::{StreamExt, stream};
use std::sync::Arc;

/// Lists the tasks of a job with their results. The list is empty until the hub has split the job into tasks.
///
/// A page may be short, or even empty, and still have a `next_page_token`. With `sort=finished`, only finished tasks
/// are listed, and there is a token for as long as more tasks can finish. Any `sort` other than `finished` and `task`
/// reads all tasks for each page, and is rejected for a job with more than 1,000,000 tasks. Tasks that have no value
/// for the sort key come last.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks", operation_id = "listTasks", tag = "tasks",
    params(("id" = String, Path), ("state" = Option<String>, Query, description = "Comma-separated states"),
        ("cause" = Option<String>, Query, description = "Only tasks that failed for one of these comma-separated causes"),
        ("sort" = Option<String>, Query, description = "`task` (the default), `finished`, `random` (a fixed order whose first pages are a fair sample), `state`, `assurance`, `cause`, `exit_code`, `duration_ms`, `cpu_ms`, `peak_memory_bytes`, `agent`, `attempt`, `stdout_bytes`, `stderr_bytes`, `params.NAME` or `fields.NAME`"),
        PageParams),
    responses((status = 200, body = Page<Task>)), security(("key" = ["read-jobs"])))]
pub async fn list(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let paging = PageRequest::parse(&request, &["state", "cause", "sort"], Direction::Ascending)?;
    let filter = Filter {
        states: request.parameter_choices("state", &TaskState::ALL, TaskState::name)?,
        causes: request.parameter_choices("cause", &Cause::ALL, Cause::name)?,
    };
    let (view, table) = open(&request, &id).await?;
    let listing = Listing { order: Order::parse(request.parameter("sort"), &table)?, filter, paging };
    let page = table.query(&request, move |rows| listing.page(rows)).await?;
    Ok(view.json(table.index, &page))
}

/// Counts the tasks of a job, groups their failures by cause, and lists the parameters and result fields that they
/// have.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/summary", operation_id = "getTaskSummary", tag = "tasks",
    params(("id" = String, Path)), responses((status = 200, body = TaskSummary)), security(("key" = ["read-jobs"])))]
pub async fn summary(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let (view, table) = open(&request, &id).await?;
    let summary = table.query(&request, overview::summarize).await?;
    Ok(view.json(table.index, &summary))
}

/// Returns one task of a job, with all its outputs.
///
/// It has the task's parameters, its exit code, what it has used, and the path, size and digest of each output file.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/{n}", operation_id = "getTask", tag = "tasks",
    params(("id" = String, Path), ("n" = u32, Path, description = "Task number, starting at 0"),
        ("of_attempt" = Option<u16>, Query, description = "Read what this attempt at a finished task returned, instead of the task's accepted result. It has not been verified"),
        ("checkpoint" = Option<bool>, Query, description = "Also list the files of the task's last checkpoint"),
        ("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for the job to finish")),
    responses((status = 200, body = Task)), security(("key" = ["read-jobs"])))]
pub async fn show(request: ApiRequest, Path((id, n)): Path<(String, String)>) -> ApiResult {
    let wait = LongPoll::parse(&request)?;
    let view = request.wait_for_consistency().await?;
    if let Some(wait) = wait {
        let job = view.find_job(&request, &id, |job| Ok(job.id))?;
        wait.until(&request, |world| world.jobs.unfinished(job).is_none()).await;
        request.recheck_key()?;
    }
    let table = TaskTable::of(&view.job(&request, &id)?)?;
    let number = table.number(&n)?;
    let attempt = request.parse_parameter("of_attempt", str::parse::<u16>)?;
    let lists_checkpoint = wants_checkpoint(&request)?;
    let task = table
        .query(&request, move |rows| rows.whole_task(&assurance::entry(rows, number, attempt)?, lists_checkpoint))
        .await?;
    Ok(view.json(table.index, &task))
}

fn wants_checkpoint(request: &ApiRequest) -> Result<bool, ApiError> {
    Ok(request.parse_parameter("checkpoint", str::parse::<bool>)? == Some(true))
}

/// Looks up the tasks of the job that a request names.
async fn open(request: &ApiRequest, id: &str) -> Result<(View, Arc<TaskTable>), ApiError> {
    let view = request.wait_for_consistency().await?;
    let table = TaskTable::of(&view.job(request, id)?)?;
    Ok((view, table))
}

/// Returns the values of a Python job's finished tasks as binary frames, in order of completion.
///
/// A frame covers consecutive tasks. It consists of the number of the first task (4 bytes), the number of tasks (4
/// bytes), their status (1 byte: 0 if they succeeded, 1 if they failed, 2 if they failed without a value, 3 if they
/// were cancelled), flags (1 byte: 1 if they printed anything, plus 2 if files were discarded), the length of their
/// values (8 bytes), and the values. Numbers are little-endian. A page may be empty. Ask for the next page for as long
/// as the response has a `Forge-Next-Page-Token`.
///
/// Fails with `recalled` if the values may be wrong.
#[utoipa::path(get, path = "/v1/jobs/{id}/values", operation_id = "listValues", tag = "tasks",
    params(("id" = String, Path),
        ("page_token" = Option<String>, Query, description = "The `Forge-Next-Page-Token` of the previous page"),
        ("partial" = Option<bool>, Query, description = "Return the values even if the job has been recalled"),
        ("wait" = Option<String>, Query, description = "Wait up to this long (at most 60s) for a frame")),
    responses((status = 200, description = "The frames", content_type = "application/octet-stream",
        headers(("Forge-Next-Page-Token" = String, description = "Absent if no more frames can follow"),
            ("Forge-Value-Digest" = String, description = "The digest of the last frame's value, if that is a large blob of its own")))),
    security(("key" = ["read-outputs"])))]
pub async fn values(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let mut paging = PageRequest::parse(&request, &[], Direction::Ascending)?;
    let wait = LongPoll::parse(&request)?;
    let cursor = Cursor { sequence: paging.after.unwrap_or(0), task_count: paging.task_count.unwrap_or(0) };
    let wanted = request.wanted(Wanted::Part)?;
    let values_of = move |job: FoundJob<'_>| job.check_delivery(wanted).and_then(|()| Values::of(job));
    let view = request.wait_for_consistency().await?;
    let mut values = view.find_job(&request, &id, values_of)?;
    if let Some(wait) = wait {
        if wait.until(&request, |world| cursor.has_news(values.job, world)).await {
            // Something new has arrived. Wait briefly for more, so that one response carries many values.
            let linger = LongPoll { timeout: LINGER.min(wait.timeout), ..wait };
            linger.until(&request, |world| cursor.has_enough(values.job, world)).await;
        }
        request.recheck_key()?;
        values = view.find_job(&request, &id, values_of)?;
    }

    let ValuePage { frames, streamed, next } = values.page(&request, cursor).await?;
    let length = frames.len() as u64 + streamed.map_or(0, |value| value.bytes);
    let body = match streamed {
        None => Body::from(frames),
        Some(value) => {
            let value = read_slice(request.hub(), &request.blobs, Owner::Project(values.project), value).await?;
            Body::from_stream(stream::iter([Ok(Bytes::from(frames))]).chain(value))
        }
    };
    let mut response = response::with_type(StatusCode::OK, file::OCTET_STREAM, body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, length.into());
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if let Some(value) = streamed
        && bytes_of(request.hub(), Owner::Project(values.project), &value.digest)? == Some(value.bytes)
    {
        response::set_header(headers, response::VALUE_DIGEST, &value.digest.to_string());
    }
    if let Some(Cursor { sequence, task_count }) = next {
        paging.task_count = Some(task_count);
        response::set_header(headers, response::NEXT_PAGE_TOKEN, &paging.token(sequence));
    }
    if let Some(wait) = wait {
        response::set_header(headers, response::PREFERENCE_APPLIED, &wait.applied());
    }
    Ok(view.mark(response::with_log_index(response, values.index)))
}

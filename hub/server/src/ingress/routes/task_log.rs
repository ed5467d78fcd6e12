//! What a task has printed.

use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiResult};
use crate::records::tasks::logs::{self, Cursor};
use axum::extract::Path;
use axum::http::StatusCode;
use forge_api::task_log::{LogChunk, LogStream};

/// Returns part of what a task has printed, whether it is still running or has ended.
///
/// To follow the output, repeat the request with the response's `attempt`, and with its `next_offset` as the `offset`,
/// until the response is `complete`. Every byte then arrives once, or is counted in `omitted_bytes`. By default, the
/// output is that of the task's current or last attempt.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/{n}/log", operation_id = "getTaskLog", tag = "tasks",
    params(("id" = String, Path), ("n" = u32, Path, description = "Task number, starting at 0"),
        ("stream" = Option<String>, Query, description = "`stdout` (the default) or `stderr`"),
        ("offset" = Option<u64>, Query, description = "Where to start reading, in bytes from the beginning of what the program wrote. Default: 0"),
        ("attempt" = Option<u16>, Query, description = "The attempt that `offset` refers to. If the task has a newer attempt, the response starts at offset 0 of that attempt's log"),
        ("of_attempt" = Option<u16>, Query, description = "Read the log of this attempt only")),
    responses((status = 200, body = LogChunk)), security(("key" = ["read-outputs"])))]
pub async fn show(request: ApiRequest, Path((id, n)): Path<(String, String)>) -> ApiResult {
    let named = |name: &str| LogStream::ALL.into_iter().find(|stream| stream.name() == name);
    let stream = request.parse_parameter("stream", |name| named(name).ok_or("expected `stdout` or `stderr`"))?;
    let cursor = Cursor {
        stream: stream.unwrap_or(LogStream::Stdout),
        attempt: request.parse_parameter("attempt", str::parse)?,
        offset: request.parse_parameter("offset", str::parse)?.unwrap_or(0),
        restarted: false,
    };
    let only_attempt = request.parse_parameter("of_attempt", str::parse)?;
    let view = request.view().await?;
    let task = view.find_job(&request, &id, |job| logs::find(job, &n, only_attempt.or(cursor.attempt)))?;
    let chunk = logs::read(&request, &request.rest.peers, task, cursor, only_attempt).await?;
    Ok(view.mark(response::json(StatusCode::OK, &chunk)))
}

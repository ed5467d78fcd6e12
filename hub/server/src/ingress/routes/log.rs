//! Reading and exporting the replicated log, and the state digest.

use crate::handle::Hub;
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::replay::{self, Replay, ReplayEnd};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::records::history::history_problem;
use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use bytes::Bytes;
use forge_api::cluster::StateDigest;
use forge_api::event::LogEntry;
use forge_api::page::{Page, PageParams};
use forge_api::{Code, Problem};
use forge_event::EventIndex;
use forge_log::{Handover, ReadError, SnapshotBytes};
use forge_projections::World;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use std::io::{self, Read};
use std::sync::Arc;

/// Bytes of a snapshot that are read at a time.
const CHUNK_BYTES: usize = 256 * 1024;

/// Lists a range of the log.
///
/// The log has the events of all projects. `GET /v1/events` returns them in the same form, and can filter them. To
/// verify the log, export it instead.
#[utoipa::path(get, path = "/v1/log", operation_id = "readLog", tag = "log",
    params(("from" = Option<u64>, Query), ("to" = Option<u64>, Query), PageParams),
    responses((status = 200, body = Page<LogEntry>)), security(("key" = ["read-log"])))]
pub async fn read(request: ApiRequest) -> ApiResult {
    let paging = PageRequest::parse(&request, &["from", "to"], Direction::Ascending)?;
    let view = request.view().await?;
    let end = view.index();
    let requested_from = request.parse_parameter("from", str::parse::<u64>)?;
    let from = requested_from.unwrap_or(request.hub().log().pruned().0 + 1).max(1);
    let to = request.parse_parameter("to", str::parse::<u64>)?.unwrap_or(u64::MAX).min(end.0);
    let (first, last) = paging.window(from, to, paging.limit as u64);
    let mut data = entries(&request, first, last).await?;
    if paging.descending {
        data.reverse();
    }

    let mut page_end = if paging.descending { first } else { last };
    // The window spans `last - first + 1` indices. Fewer entries mean that it reaches into indices that a recovery
    // skipped, so let the next page start beyond them.
    if first <= last && data.len() as u64 <= last - first {
        page_end = across_gap(&request, page_end, paging.descending).await?;
    }
    let is_at_end = if paging.descending { page_end <= from } else { page_end >= to };
    let next_page_token = if first > last || is_at_end { None } else { Some(paging.token(page_end)) };

    let page = Page { data, next_page_token, as_of_index: end.0 };
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &page), end)))
}

/// Helps pagination past the gap of unused event indices that a disaster recovery leaves in the log. If `index` lies in
/// such a gap, returns the gap's last index, or its first index if `is_descending`. Otherwise returns `index`.
async fn across_gap(request: &ApiRequest, index: u64, is_descending: bool) -> Result<u64, ApiError> {
    let Some(read) = request.hub().log().read(EventIndex(index)).next().await else { return Ok(index) };
    let batch = read.map_err(|error| history_problem(&error))?.batch;
    if index <= batch.last_event().0 {
        return Ok(index);
    }
    Ok(if is_descending { batch.last_event().0 + 1 } else { batch.last().0 })
}

/// Replays the events `from..=to`.
async fn entries(request: &ApiRequest, from: u64, to: u64) -> Result<Vec<LogEntry>, ApiError> {
    let mut data = Vec::new();
    if from > to {
        return Ok(data);
    }
    let replay = Replay::new(
        &request.rest,
        request.key_project,
        request.user,
        EventIndex(from),
        ReplayEnd::Including(EventIndex(to)),
    )
    .await?;
    replay.for_each(|event| data.push(LogEntry::for_auditor(event))).await?;
    Ok(data)
}

/// Exports this node's copy of the log for offline verification and replay.
///
/// If the log has been pruned and `from` is omitted, the binary format begins with a snapshot of the state after the
/// last pruned event. The binary format also contains a snapshot for each upgrade of the cluster. In NDJSON, the
/// events from before the last upgrade lack their causes and `seq`.
#[utoipa::path(get, path = "/v1/log/export", operation_id = "exportLog", tag = "log",
    extensions(("x-request-kind" = json!("long"))),
    params(("from" = Option<u64>, Query), ("to" = Option<u64>, Query, description = "Rounded down to the end of an event batch"),
        ("format" = Option<String>, Query, description = "Default: `forge`, the binary archive format")),
    responses((status = 200, description = "A binary archive, or one JSON line per event",
        content((String = "application/octet-stream"), (String = "application/x-ndjson")))),
    security(("key" = ["read-log"])))]
pub async fn export(request: ApiRequest) -> ApiResult {
    let view = request.wait_for_index().await?;
    let end = *request.hub().applied().borrow();
    let parse_index = |name: &str| {
        request.parse_parameter(name, |t| match t.parse::<u64>() {
            Ok(0) => Err("event indices start at 1".to_string()),
            other => other.map_err(|e| e.to_string()),
        })
    };
    let log = request.hub().log();
    let requested_from = parse_index("from")?;
    let pruned = log.pruned();
    let from = EventIndex(requested_from.unwrap_or(pruned.0 + 1));
    let to = EventIndex(parse_index("to")?.unwrap_or(end.0)).min(end);
    if from.min(to) <= pruned {
        return Err(history_problem(&ReadError::Pruned { last: pruned }).into());
    }
    if from > to {
        return Err(
            Problem::new(Code::NotFound, format!("no events from {from} to {to}; the log ends at {end}")).into()
        );
    }
    // Check for damage up front: once the response has started, an error can only truncate it.
    let damaged = request.hub().log().status().damaged;
    if let Some((first, last)) = damaged.into_iter().find(|(first, last)| *first <= to && from <= *last) {
        return Err(history_problem(&ReadError::Damaged { first, last }).into());
    }

    let (content_type, body) = match request.parameter("format") {
        None | Some("forge") => {
            let starts_with_snapshot = requested_from.is_none() && from.0 > 1;
            let parts = parts(request.hub(), from, to, starts_with_snapshot);
            ("application/octet-stream", parts.map_err(|error| history_problem(&error))?)
        }
        Some("ndjson") => {
            ("application/x-ndjson", replay::ndjson(&request.rest, request.key_project, request.user, from, to).await?)
        }
        Some(_) => return Err(Problem::bad_parameter("format", "expected `forge` or `ndjson`").into()),
    };
    let mut response = response::with_type(StatusCode::OK, content_type, body);
    response.headers_mut().insert(header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    Ok(view.mark(response::with_log_index(response, end)))
}

/// Streams the events `from..=to` as a binary export. The export has one archive file for each cluster format (version
/// of the log) in that range, and the snapshot that was taken at each upgrade precedes the new format's file. With
/// `starts_with_snapshot`, a snapshot precedes the first file too.
fn parts(hub: &Hub, from: EventIndex, to: EventIndex, starts_with_snapshot: bool) -> Result<Body, ReadError> {
    let log = hub.log().as_ref();
    let handovers: Vec<EventIndex> = log.handovers().iter().map(Handover::last).collect();
    let part_ends = handovers.iter().copied().filter(|last| (from..to).contains(last)).chain([to]);
    let mut previous_end = EventIndex(from.0 - 1);
    let mut parts = Vec::new();
    for last in part_ends {
        if starts_with_snapshot || handovers.contains(&previous_end) {
            parts.push(chunks(snapshot_at(log, previous_end)?).boxed());
        }
        parts.push(log.export(hub.cluster(), EventIndex(previous_end.0 + 1), last).map_err(io::Error::other).boxed());
        previous_end = last;
    }
    Ok(Body::from_stream(stream::iter(parts).flatten()))
}

/// Opens the snapshot of the state after event `last`. A missing one is reported as damage.
fn snapshot_at(log: &dyn forge_log::Log, last: EventIndex) -> Result<SnapshotBytes, ReadError> {
    let found = log.snapshot_between(EventIndex(last.0 - 1), last);
    let found = found.map_err(|source| ReadError::Io { what: "the snapshot".into(), source: Arc::new(source) })?;
    found.ok_or(ReadError::Damaged { first: EventIndex(1), last })
}

/// Streams a snapshot, reading each chunk on a blocking thread.
fn chunks(file: SnapshotBytes) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::try_unfold(file, |mut file| async move {
        let read = tokio::task::spawn_blocking(move || {
            let mut chunk = vec![0; CHUNK_BYTES];
            let length = file.read(&mut chunk)?;
            if length == 0 {
                return Ok(None);
            }
            io::Result::Ok(Some((Bytes::from(chunk).slice(..length), file)))
        });
        read.await.map_err(io::Error::other)?
    })
}

/// Returns the digest of this node's state. All nodes have the same digest at the same index.
#[utoipa::path(get, path = "/v1/state/digest", operation_id = "getStateDigest", tag = "log",
    responses((status = 200, body = StateDigest)), security(("key" = ["observe-cluster"])))]
pub async fn digest(request: ApiRequest) -> ApiResult {
    let view = request.wait_for_index().await?.at_moment_of(&request).await?;
    let world = view.read(World::clone);
    // Hashing time is proportional to what changed since the last digest, so keep it off the async workers.
    let state = tokio::task::spawn_blocking(move || world.state_digest()).await;
    let state = state.map_err(|_| Problem::new(Code::Internal, Code::Internal.example()))?;
    let parts = state.parts.iter().map(|(part, digest)| (part.to_string(), digest.to_string())).collect();
    let body = StateDigest { index: state.index.0, digest: state.digest.to_string(), parts };
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &body), state.index)))
}

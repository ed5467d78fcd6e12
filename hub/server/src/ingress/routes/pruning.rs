//! Pruning the replicated log.

use crate::handle::Hub;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::records::history::history_problem;
use axum::body::Body;
use axum::http::StatusCode;
use forge_api::cluster::{Prunable, Pruning};
use forge_api::requests::{self, PruneRequest};
use forge_api::{Code, Problem, text};
use forge_event::{Digest, EventIndex, LogPruned, Timestamp};
use forge_log::{ReadError, SealedSegment};
use futures::StreamExt;

/// Returns how much of the log has been pruned (deleted), and how much more could be pruned.
#[utoipa::path(get, path = "/v1/log/pruning", operation_id = "getLogPruning", tag = "log",
    params(("before" = Option<String>, Query, description = "A date or timestamp. Reports the segments that end before it as `prunable`")),
    responses((status = 200, body = Pruning)), security(("key" = ["observe-cluster"])))]
pub async fn show(request: ApiRequest) -> ApiResult {
    let before = request.parse_parameter("before", text::day_or_time)?;
    request.wait_for_consistency().await?;
    let hub = request.hub();
    let prunable = match before {
        Some(before) => prunable(hub, before).await?,
        None => None,
    };
    let index = *hub.applied().borrow();
    Ok(response::with_log_index(response::json(StatusCode::OK, &Pruning { prunable, ..status(hub) }), index))
}

/// Deletes the oldest archive segments of the log on every node, in the background.
///
/// Export their events first, as `forge audit prune` does. The request body gives the first and the last event of that
/// export, and in `head` the log's hash at the last event.
#[utoipa::path(post, path = "/v1/log/pruning", operation_id = "pruneLog", tag = "log", request_body = PruneRequest,
    responses((status = 200, body = Pruning)), security(("key" = ["operate-cluster"])))]
pub async fn prune(request: ApiRequest, body: Body) -> ApiResult {
    let body = request.json_body(body).await?;
    let (first, last, head) = requests::prune(&body)?;
    request.wait_for_consistency().await?;
    let hub = request.hub();
    let index = match request.earlier_commit(&body)? {
        Some(index) => index,
        None => {
            let at = end_time(hub, &exported_segment(hub, last, head)?).await?;
            request.commit(&body, LogPruned { first, last, at, head }).await?.index
        }
    };
    Ok(response::with_log_index(response::json(StatusCode::OK, &status(hub)), index))
}

/// Reports how far this node has pruned its log, and whether the cluster has committed a further pruning that this node
/// has yet to carry out.
fn status(hub: &Hub) -> Pruning {
    let horizon = hub.horizon();
    let committed_horizon = hub.read(|world| world.cluster.pruned().last);
    Pruning {
        pruned_index: hub.log().pruned().0,
        unreadable_index: horizon.0,
        pending: horizon < committed_horizon,
        prunable: None,
    }
}

/// Returns the archive segment that ends at event `last`, after checking that `head` is the log's hash at that event
/// and that the log can be pruned up to there.
fn exported_segment(hub: &Hub, last: EventIndex, head: Digest) -> Result<SealedSegment, Problem> {
    let rejected = |detail: String| {
        Problem::new(Code::InvalidTransition, detail)
            .with_fix("export the events first, and prune exactly the range that the export covers")
    };
    match hub.log().segments(EventIndex(last.0 - 1)).first().filter(|segment| segment.last() == last) {
        None => Err(rejected(format!("cannot prune the log: no archive segment on this node ends at event {last}"))),
        Some(segment) if segment.head.digest != head => {
            Err(rejected(format!("cannot prune the log: `head` does not match the log's hash at event {last}")))
        }
        Some(_) if last <= hub.horizon() => Err(rejected(format!(
            "cannot prune the log: `last` must be after event {}, where the log was last pruned or upgraded",
            hub.horizon()
        ))),
        Some(segment) => Ok(*segment),
    }
}

/// Describes the part of the log that can be pruned: the archive segments that end before `before` and that a node has
/// reported as archived. Returns `None` if there are no such segments.
async fn prunable(hub: &Hub, before: Timestamp) -> Result<Option<Prunable>, ApiError> {
    let (pruned, archived) = hub.read(|world| (world.cluster.pruned().last, world.cluster.archived_by_any()));
    let mut segments = hub.log().segments(pruned);
    segments.retain(|segment| segment.last() <= archived);
    // A binary search for the number of segments that end before `before`.
    let mut count = 0;
    let mut count_max = segments.len();
    let mut last = None;
    while count < count_max {
        let middle = usize::midpoint(count, count_max);
        let ended_at = end_time(hub, &segments[middle]).await?;
        if ended_at < before {
            count = middle + 1;
            last = Some((segments[middle].last(), ended_at));
        } else {
            count_max = middle;
        }
    }
    // Pruning replaces the events with the state that they lead to. That state is built by a replay, which is possible
    // only after the last upgrade, so nothing is prunable if the last segment ends earlier.
    let last = last.filter(|(last, _)| *last > hub.horizon());
    Ok(last.map(|(last, at)| Prunable {
        first: pruned.0 + 1,
        last: last.0,
        last_at: at.to_string(),
        segments: count as u64,
        bytes: segments[..count].iter().map(|segment| segment.bytes).sum(),
    }))
}

/// Returns the time at which the last event batch of an archive segment was written.
async fn end_time(hub: &Hub, segment: &SealedSegment) -> Result<Timestamp, Problem> {
    let read = hub.log().read_frames(segment.last()).next().await;
    let read = read.unwrap_or(Err(ReadError::Incomplete { from: segment.last() }));
    read.map(|read| read.header.at).map_err(|error| history_problem(&error))
}

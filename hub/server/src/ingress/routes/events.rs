//! Events, as pages or as server-sent event streams.

use crate::ingress::event_stream::{self, EventFilter, EventStream};
use crate::ingress::pagination::{Direction, PageRequest};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::view::View;
use crate::records::history::{PAGE_EVENTS_MAX, Scan, history_problem};
use crate::storage::past::Completion;
use axum::http::{HeaderValue, StatusCode};
use forge_api::event::{LogEntry, WITHOUT_REPLAY};
use forge_api::page::PageParams;
use forge_api::{Problem, page};
use forge_event::{EventIndex, JobId, Permission};
use forge_log::ReadError;

/// The value of `after` that stands for the latest event.
const NOW: &str = "now";

/// Lists or streams the project's events, or those of the whole cluster with `audit:read`.
///
/// A provider key gets the events about its own agents, enrolment tokens and payouts. With
/// `Accept: text/event-stream`, past events are followed by new ones as they occur, and `after=now` leaves out the past
/// ones. After a `bye` event or a dropped connection, reconnect to any node with `Last-Event-ID`.
///
/// With `audit:read`, each event has the same fields as in an export of the log. To fill in an event's causes, its
/// `seq` and its hashes, the hub has to replay the log, which can be slow at first on a large cluster. `Prefer:
/// return=minimal` leaves those fields out.
///
/// To follow only the state and the progress of one job, `GET /v1/jobs/{id}/watch` is simpler.
#[utoipa::path(get, path = "/v1/events", operation_id = "listEvents", tag = "events",
    params(("subject" = Option<String>, Query, description = "Only the events of the job or other object with this ID"),
        ("type" = Option<String>, Query, description = "Comma-separated event types, each with an optional trailing `*`"),
        ("after" = Option<String>, Query, description = "Only events after this log index. With `now`, only those that have yet to happen"),
        ("Last-Event-ID" = Option<String>, Header, description = "Resume a stream after the event with this `id`. It takes precedence over `after`"),
        ("Prefer" = Option<String>, Header, description = "`return=minimal` leaves out the fields that the hub has to compute by replaying the log"),
        ("until" = Option<String>, Query, description = "Close the stream when the job in `subject` finishes"),
        PageParams),
    responses((status = 200, content((page::Page<LogEntry> = "application/json"), (String = "text/event-stream")))),
    security(("key" = ["read-events"])))]
pub async fn all(request: ApiRequest) -> ApiResult {
    let view = request.view().await?;
    let provider = request.access.provider;
    let is_auditor = request.may(Permission::ReadLog);
    let covers_cluster = is_auditor && request.parameter("project").is_none();
    let mut job = None;
    let mut subject = None;
    if let Some(text) = request.parameter("subject") {
        match text.parse::<JobId>() {
            Ok(id) => job = Some(id),
            Err(_) => subject = Some(text.to_string()),
        }
    }
    let project = if covers_cluster || provider.is_some() || job.is_some() { None } else { Some(request.project()?) };
    if !covers_cluster && let Some(id) = job {
        view.find_job(&request, &id.to_string(), |_| Ok(()))?;
    }
    let types = event_stream::requested_types(&request)?;
    // A job's ID is the index of its first event, so start just before that.
    let start = EventIndex(job.map_or(0, |j| j.0.saturating_sub(1)));
    let sees_spot_checks = request.may_see_agents();
    let completion = if is_auditor && wants_replay(&request) { Completion::Everything } else { Completion::Data };
    let user = request.user;
    let filter = EventFilter { job, types, project, provider, subject, sees_spot_checks, is_auditor, completion, user };
    respond(request, view, filter, start).await
}

/// Returns whether the response should include the event fields that the hub has to compute by replaying the log. They
/// are left out if the request has `Prefer: return=minimal`.
fn wants_replay(request: &ApiRequest) -> bool {
    let mut preferences = request.headers.get_all("prefer").iter().filter_map(|value| value.to_str().ok());
    !preferences.any(|preference| preference.contains(WITHOUT_REPLAY))
}

/// Responds with the matching events after `start`: as a stream or as a page, depending on `Accept`.
async fn respond(request: ApiRequest, view: View, filter: EventFilter, start: EventIndex) -> ApiResult {
    let until_terminal = match request.parameter("until") {
        None => false,
        Some("terminal") => true,
        Some(_) => return Err(Problem::bad_parameter("until", "expected `terminal`").into()),
    };
    if request.accepts("text/event-stream") {
        if view.is_past() {
            return Err(Problem::bad_parameter(
                "at",
                "not supported for streams of events; use `after` to start in the past, or request JSON",
            )
            .into());
        }
        return follow(&request, &view, filter, start, until_terminal);
    }
    // Pin the view, so that one state, the one at `as_of_index`, decides which events on this page the caller may see.
    let view = view.fixed();
    let filters = ["type", "subject", "after"];
    let paging = PageRequest::parse(&request, &filters, Direction::Ascending)?;
    let (after, skipped_upto) = first_after(&request, after(&request, &view)?, start)?;
    let as_of_index = view.index();
    // Treat a provider's query as a long scan, which needs a permit. Its events can be spread thinly over every archive
    // segment, so the index may not let it skip any.
    let _permit = match filter.provider {
        Some(_) => Some(request.budget.admit_scan(request.tenant, request.user).await),
        None => None,
    };
    // A query for one job's events reads only the archive segments that contain them, so the scan needs no limit.
    let events_max = if filter.job.is_some() { u64::MAX } else { PAGE_EVENTS_MAX };
    let mut scan = Scan { after, upto: as_of_index, descending: paging.descending, limit: paging.limit, events_max };
    match paging.after {
        Some(last) if paging.descending => scan.upto = as_of_index.min(EventIndex(last.saturating_sub(1))),
        Some(last) => scan.after = EventIndex(last),
        None => {}
    }
    let (data, next_page_cursor) = event_stream::page(&request.rest, &view, &filter, scan).await?;

    // Tell the client if some of a job's events have been pruned: with an error if none is left, because an empty list
    // would say that there were none, and otherwise in the headers.
    let pruned_upto = skipped_upto.filter(|_| filter.job.is_some());
    if let Some(last) = pruned_upto
        && data.is_empty()
        && !paging.descending
        && paging.after.is_none()
    {
        return Err(history_problem(&ReadError::Pruned { last }).into());
    }
    let data = data.iter().map(|event| filter.entry(event)).collect();
    let next_page_token = next_page_cursor.map(|last| paging.token(last.0));
    let page = page::Page { data, next_page_token, as_of_index: as_of_index.0 };
    let mut response = response::json(StatusCode::OK, &page);
    response.headers_mut().extend(pruned_upto.map(|last| (response::PRUNED_INDEX, HeaderValue::from(last.0))));
    Ok(view.mark(response::with_log_index(response, as_of_index)))
}

/// Responds with a stream of server-sent events, from where the client left off or else after `start`.
fn follow(
    request: &ApiRequest,
    view: &View,
    filter: EventFilter,
    start: EventIndex,
    until_terminal: bool,
) -> ApiResult {
    // A reconnecting client repeats its original URL, so `Last-Event-ID` takes precedence over `after`.
    let resumed = request.headers.get("last-event-id").and_then(|v| v.to_str().ok());
    let resumed = resumed.map(str::parse::<u64>).transpose();
    let resumed = resumed.map_err(|_| Problem::bad_parameter("Last-Event-ID", "expected a log index"))?.map(EventIndex);
    let requested = if resumed.is_some() { resumed } else { after(request, view)? };
    let (after, _) = first_after(request, requested, start)?;
    let mut follow = EventStream::new(request, filter, after, until_terminal)?;
    if request.parameter("after") == Some(NOW) {
        follow.announce_position();
    }
    Ok(response::server_sent_events(follow.frames()))
}

/// Works out where a listing or stream begins. Returns the index of the event to start after, which is at least
/// `start`, and the index of the last event that was skipped because it cannot be read, or `None` if nothing was
/// skipped. Unreadable events are skipped only if the caller has not `requested` a position.
///
/// # Errors
/// 410 if events after the requested position have been pruned.
fn first_after(
    request: &ApiRequest,
    requested: Option<EventIndex>,
    start: EventIndex,
) -> Result<(EventIndex, Option<EventIndex>), ApiError> {
    let after = requested.unwrap_or(start).max(start);
    let last_unreadable = request.hub().log().pruned();
    match requested {
        _ if after >= last_unreadable => Ok((after, None)),
        Some(_) => Err(history_problem(&ReadError::Pruned { last: last_unreadable }).into()),
        None => Ok((last_unreadable, Some(last_unreadable))),
    }
}

/// Parses the `after` parameter.
fn after(request: &ApiRequest, view: &View) -> Result<Option<EventIndex>, ApiError> {
    request.parse_parameter("after", |text| match text {
        NOW => Ok(view.index()),
        _ => text.parse().map(EventIndex).map_err(|_| "expected a log index, or `now`"),
    })
}

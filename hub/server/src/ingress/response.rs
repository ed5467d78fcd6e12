//! Response builders: JSON bodies, problems, and conditional and range responses.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::sse::{self, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use forge_api::{Code, Problem};
use forge_event::EventIndex;
use forge_projections::{CommandError, FieldFault, Rejection};
use futures::Stream;
use serde::Serialize;
use std::convert::Infallible;
use std::time::Duration;

/// How often a silent stream sends a comment, so that proxies keep it open.
const HEARTBEAT: Duration = Duration::from_secs(15);

pub const LOG_INDEX: HeaderName = HeaderName::from_static("forge-log-index");
/// The timestamp of the state shown by a point-in-time response.
pub const LOG_TIME: HeaderName = HeaderName::from_static("forge-log-time");
/// The index of the last pruned event. It is sent with a list of events that is incomplete because of pruning.
pub const PRUNED_INDEX: HeaderName = HeaderName::from_static("forge-pruned-index");
pub const AGE_MS: HeaderName = HeaderName::from_static("forge-age-ms");
pub const REQUEST_ID: HeaderName = HeaderName::from_static("forge-request-id");
pub const TERM: HeaderName = HeaderName::from_static("forge-term");
pub const NODE: HeaderName = HeaderName::from_static("forge-node");
/// The URLs of all nodes. Only sent if the request also includes this header.
pub const NODES: HeaderName = HeaderName::from_static("forge-nodes");
pub const VERSION: HeaderName = HeaderName::from_static(forge_api::compatibility::VERSION_HEADER);
pub const MIN_INDEX: HeaderName = HeaderName::from_static("forge-min-index");
pub const RESULT_DIGEST: HeaderName = HeaderName::from_static("forge-result-digest");
/// The header with the digest of a large Python return value, if a page of values ends with one.
pub const VALUE_DIGEST: HeaderName = HeaderName::from_static("forge-value-digest");
/// The token of the next page, for a list whose body is not JSON.
pub const NEXT_PAGE_TOKEN: HeaderName = HeaderName::from_static("forge-next-page-token");
pub const REPLAYED: HeaderName = HeaderName::from_static("idempotency-replayed");
pub const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");

/// A problem returned by a handler. The middleware adds the request id and log index and renders the body.
#[derive(Debug)]
pub struct ApiError(pub Box<Problem>);

/// The return type of a REST handler.
pub type ApiResult = Result<Response, ApiError>;

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> ApiError {
        ApiError(Box::new(problem))
    }
}

impl From<CommandError> for ApiError {
    fn from(error: CommandError) -> ApiError {
        Problem::from(error).into()
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> ApiError {
        Problem::from(rejection).into()
    }
}

impl From<Vec<FieldFault>> for ApiError {
    fn from(faults: Vec<FieldFault>) -> ApiError {
        Problem::fields(faults).into()
    }
}

impl ApiError {
    /// Converts a 404 to a 422 on `field`, for when the path exists but an object referenced in the body does not.
    pub fn at_field(self, field: &str) -> ApiError {
        if self.0.code != Code::NotFound {
            return self;
        }
        let fault = FieldFault {
            pointer: format!("/{field}"),
            code: Code::NotFound.name().into(),
            detail: self.0.detail,
            fix: Some(format!("set `{field}` to an existing resource that this key can access")),
        };
        vec![fault].into()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::from_u16(self.0.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        response.extensions_mut().insert(*self.0);
        response
    }
}

/// Builds a response with a JSON body.
pub fn json(status: StatusCode, body: &impl Serialize) -> Response {
    let bytes = serde_json::to_vec(body).expect("bodies have string keys and finite numbers");
    with_type(status, "application/json", bytes)
}

/// Builds a response that streams server-sent events.
pub fn server_sent_events(frames: impl Stream<Item = Result<sse::Event, Infallible>> + Send + 'static) -> Response {
    let mut response = Sse::new(frames).keep_alive(KeepAlive::new().interval(HEARTBEAT).text("alive")).into_response();
    // Keep proxies such as nginx from buffering the stream.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Serializes one line of an NDJSON body, including the newline.
pub fn json_line(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("a body serializes to JSON") + "\n"
}

/// Builds a response with the given content type.
pub fn with_type(status: StatusCode, content_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Adds the index of the last event that the response reflects.
pub fn with_log_index(mut response: Response, index: EventIndex) -> Response {
    response.headers_mut().insert(LOG_INDEX, HeaderValue::from(index.0));
    response
}

/// Sets `Idempotency-Replayed` if the request had already been applied.
pub fn mark_replayed(mut response: Response, replayed: bool) -> Response {
    if replayed {
        set_header(response.headers_mut(), REPLAYED, "true");
    }
    response
}

/// Builds the response to a deletion that was committed at `index`.
pub fn no_content(index: EventIndex, replayed: bool) -> Response {
    mark_replayed(with_log_index(StatusCode::NO_CONTENT.into_response(), index), replayed)
}

/// Sets a header. The value must be visible ASCII.
pub fn set_header(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    match HeaderValue::from_str(value) {
        Ok(value) => drop(headers.insert(name, value)),
        Err(_) => tracing::error!(header = %name, "header value is not visible ASCII"),
    }
}

/// Returns whether `If-None-Match` matches `etag`.
pub fn etag_matches(request: &HeaderMap, etag: &str) -> bool {
    let cached = request.get_all(header::IF_NONE_MATCH).iter().filter_map(|v| v.to_str().ok());
    cached.flat_map(|v| v.split(',')).map(str::trim).any(|v| v == "*" || v.trim_start_matches("W/") == etag)
}

/// Builds an empty 304 response.
pub fn not_modified() -> Response {
    let mut empty = Response::new(Body::empty());
    *empty.status_mut() = StatusCode::NOT_MODIFIED;
    empty
}

/// Returns `response` with its ETag, or a 304 if the client already has this version.
pub fn conditional(request: &HeaderMap, etag: &str, response: impl FnOnce() -> Response) -> Response {
    let mut response = if etag_matches(request, etag) { not_modified() } else { response() };
    set_header(response.headers_mut(), header::ETAG, etag);
    response
}

/// Returns the `Range` header unless its unit is not bytes, in which case RFC 9110 says to ignore it.
pub fn requested_range(request: &HeaderMap) -> Option<&str> {
    let range = request.get(header::RANGE).and_then(|value| value.to_str().ok());
    range.filter(|text| text.starts_with("bytes="))
}

/// Builds the response whose `body` is a file of size `bytes`, or an inclusive `range` of it.
pub fn file(body: Body, range: Option<(u64, u64)>, bytes: u64) -> Response {
    let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let mut response = with_type(status, "application/octet-stream", body);
    let length = range.map_or(bytes, |(first, last)| last - first + 1);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, length.into());
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if let Some((first, last)) = range {
        set_header(headers, header::CONTENT_RANGE, &format!("bytes {first}-{last}/{bytes}"));
    }
    response
}

/// Builds a 416 response.
pub fn range_not_satisfiable(length: u64) -> Response {
    let mut response = with_type(StatusCode::RANGE_NOT_SATISFIABLE, "application/octet-stream", Body::empty());
    set_header(response.headers_mut(), header::CONTENT_RANGE, &format!("bytes */{length}"));
    response
}

/// Parses `bytes=a-b`, `bytes=a-` or `bytes=-n` into an inclusive range. Returns `None` if it is unsatisfiable for
/// `length`.
pub fn parse_range(text: &str, length: u64) -> Option<(u64, u64)> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let last_byte = length.checked_sub(1)?;
    let (first, last) = match (first.trim(), last.trim()) {
        ("", count) => (length.saturating_sub(count.parse().ok().filter(|n: &u64| *n > 0)?), last_byte),
        (first, "") => (first.parse().ok()?, last_byte),
        (first, last) => (first.parse().ok()?, last.parse::<u64>().ok()?.min(last_byte)),
    };
    if first <= last { Some((first, last)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_ranges_follow_rfc_9110() {
        assert_eq!(parse_range("bytes=0-99", 1000), Some((0, 99)));
        assert_eq!(parse_range("bytes=900-", 1000), Some((900, 999)));
        assert_eq!(parse_range("bytes=-100", 1000), Some((900, 999)));
        assert_eq!(parse_range("bytes=990-2000", 1000), Some((990, 999)));
        for none in ["bytes=1000-", "bytes=5-4", "bytes=-0", "bytes=a-b", "lines=1-2", "bytes=0-1,3-4"] {
            assert_eq!(parse_range(none, 1000), None, "{none}");
        }
        assert_eq!(parse_range("bytes=0-", 0), None);
    }
}

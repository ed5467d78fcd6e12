//! Middleware applied to every request: admission control, deadlines, problem bodies, common headers and the audit log.

use super::blob_request::HOW_TO_UPLOAD;
use super::body_drain::drain_unread;
use super::client_version;
use super::connections::{BusyGuard, Connection, TrackedBody};
use super::origin::Origin;
use super::rate_limits::Remaining;
use super::request_kind::RequestKind;
use super::response::{self, ApiError};
use super::state::RestState;
use super::trace_context::{trace_id, traceparent};
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use forge_api::{Code, Problem, compatibility};
use forge_event::{KeyId, Version};
use futures::FutureExt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// Grace period after the deadline, during which a handler can still report the outcome itself.
const DEADLINE_GRACE: Duration = Duration::from_millis(500);
/// Delay before a 429 response. Without it, clients that ignore `Retry-After` would retry in a tight loop.
const RATE_LIMITED_DELAY: Duration = Duration::from_millis(400);
const REQUEST_ID_BYTES_MAX: usize = 128;
/// Maximum combined length of path and query.
const URI_BYTES_MAX: usize = 8 << 10;
/// Paths and methods are truncated to this length in problems and in the audit log.
const PATH_LOGGED_BYTES_MAX: usize = 256;

/// The time at which a handler must stop waiting. The middleware attaches it to every request.
#[derive(Clone, Copy)]
pub struct Deadline(pub Instant);

impl Deadline {
    /// Returns the deadline of an ordinary request that starts now.
    pub fn of_short_request() -> Deadline {
        Deadline(Instant::now() + RequestKind::Short.timeout())
    }
}

/// Details about the caller, filled in by the handler and read by the middleware afterwards.
#[derive(Clone, Default)]
pub struct Caller(Arc<Mutex<CallerState>>);

#[derive(Clone, Default)]
struct CallerState {
    connection: Option<Arc<Connection>>,
    origin: Option<Origin>,
    key: Option<KeyId>,
    /// Whether the request had a valid API key or signed URL.
    is_authenticated: bool,
    remaining: Option<Remaining>,
}

impl Caller {
    /// See [`Connection::limit_unsent`].
    pub fn limit_unsent(&self, bytes: u32) {
        if let Some(connection) = &self.0.lock().unwrap_or_else(PoisonError::into_inner).connection {
            connection.limit_unsent(bytes);
        }
    }

    /// Changes the caller's details. Once the caller is authenticated, its connection is marked as authenticated too,
    /// which gives it a longer idle timeout.
    fn set(&self, change: impl FnOnce(&mut CallerState)) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut state);
        if state.is_authenticated
            && let Some(connection) = &state.connection
        {
            connection.set_authenticated();
        }
    }

    /// Records that the request was authenticated with this API key.
    pub fn set_key(&self, key: KeyId) {
        self.set(|state| {
            state.key = Some(key);
            state.is_authenticated = true;
        });
    }

    /// Records that the request was authenticated with a signed URL.
    pub fn set_signed_url(&self) {
        self.set(|state| state.is_authenticated = true);
    }

    /// Keeps the caller's connection from being closed as idle while the guard exists.
    pub fn hold_connection(&self) -> Option<BusyGuard> {
        self.state().connection.map(BusyGuard::new)
    }

    /// Returns the URL at which the caller has reached this node.
    pub fn origin(&self) -> Option<Origin> {
        self.state().origin
    }

    /// Records the caller's remaining quota, for the `RateLimit` header.
    pub fn set_rate_limit(&self, remaining: Remaining) {
        self.set(|state| state.remaining = Some(remaining));
    }

    /// Returns whether the request had a valid API key or signed URL.
    pub fn is_authenticated(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_authenticated
    }

    fn state(&self) -> CallerState {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// A response extension that marks a response to an authenticated caller. Only such responses are compressed.
#[derive(Clone, Copy)]
pub struct Authenticated;

/// Wraps every request: admits it, runs it with a deadline, completes the response's headers, and records it.
pub async fn handle(State(rest): State<RestState>, mut request: Request, next: Next) -> Response {
    let started = Instant::now();
    let connection = request.extensions_mut().remove::<Arc<Connection>>();
    let busy = connection.clone().map(BusyGuard::new);
    let id = request_id(request.headers(), &rest);
    let method = request.method().clone();
    let path = truncated(request.uri().path()).to_string();
    let route = request.extensions().get::<MatchedPath>().map_or("unmatched", |p| p.as_str()).to_string();
    let is_surplus = connection.as_ref().is_some_and(|connection| connection.is_surplus);
    let caller = Caller::default();
    caller.set(|state| state.connection = connection);
    caller.set(|state| state.origin = Origin::of(request.uri(), request.headers(), rest.serves_tls));
    request.extensions_mut().insert(caller.clone());
    let kind = match rest.operations.of_route(&method, &route) {
        Some(operation) => operation.kind(request.uri(), request.headers()),
        None => RequestKind::of_page(&route),
    };
    let deadline = started + kind.timeout();
    request.extensions_mut().insert(Deadline(deadline));
    let browser_headers = if is_from_browser(&request) { Some(request.headers().clone()) } else { None };
    let wants_nodes = request.headers().contains_key(response::NODES);

    let (client, admitted) = match client_version::check(request.headers(), &rest) {
        Ok(client) => (client, admit(&rest, request.uri(), kind, is_surplus)),
        Err(problem) => (None, Err(ApiError::from(problem))),
    };
    drain_unread(&mut request, &caller, &rest.drains);
    let mut response = match admitted {
        Err(error) => {
            drop(request);
            error.into_response()
        }
        Ok(permit) => {
            let response = tokio::select! { biased;
                response = with_deadline(next.run(request), deadline + DEADLINE_GRACE, &method, &id) => response,
                // A blob transfer's deadline is days away, so end it as soon as this node takes itself out of service
                // for a hanging disk.
                () = rest.hub.until_withdrawn(), if kind == RequestKind::Blob => {
                    ApiError::from(rest.hanging_disk_problem()).into_response()
                }
            };
            drop(permit);
            response
        }
    };

    if let Some(client) = client
        && let Some(problem) = response.extensions_mut().get_mut::<Problem>()
    {
        client_version::explain(problem, client, &rest);
    }
    let caller = caller.state();
    if caller.key.is_some()
        && let Some(problem) = response.extensions_mut().get_mut::<Problem>()
    {
        rest.explain_missing_leader(problem);
    }
    let code = response.extensions().get::<Problem>().map(|p| p.code);
    if code == Some(Code::RateLimited) {
        tokio::time::sleep(RATE_LIMITED_DELAY).await;
    }
    let mut response = finish(response, &rest, &id, &method, &path, browser_headers.as_ref());
    if wants_nodes && caller.key.is_some() {
        response::set_header(response.headers_mut(), response::NODES, &rest.node_urls().join(","));
    }
    if method == Method::POST
        && path.starts_with("/v1/jobs")
        && caller.key.is_some()
        && let Some(warning) = rest.peers.disk_warning()
    {
        response::set_header(
            response.headers_mut(),
            axum::http::HeaderName::from_static(forge_api::blob::WARNING_HEADER),
            &warning,
        );
    }
    if let Some(remaining) = caller.remaining {
        remaining.write(response.headers_mut());
    }
    if caller.is_authenticated {
        response.extensions_mut().insert(Authenticated);
    }
    record(
        &rest,
        AuditRecord { id: &id, method: &method, path: &path, route: &route, key: caller.key, code, kind, started },
        &response,
    );
    response.map(|body| Body::new(TrackedBody::new(body, busy)))
}

/// Decides whether the node has capacity for a request, before any of its body is read, and returns the permit to hold
/// while handling it. `is_surplus` says that the request's connection exceeds a connection limit.
fn admit(
    rest: &RestState,
    uri: &Uri,
    kind: RequestKind,
    is_surplus: bool,
) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
    if is_surplus {
        return Err(Problem::new(Code::Overloaded, "this node has reached its connection limit; try again").into());
    }
    let length = uri.path_and_query().map_or(0, |text| text.as_str().len());
    if length > URI_BYTES_MAX {
        let detail = format!("the request URI is {length} bytes, exceeding the limit of {URI_BYTES_MAX}");
        let status = StatusCode::URI_TOO_LONG.as_u16();
        return Err(Problem { status, ..Problem::new(Code::InvalidRequest, detail) }.into());
    }
    let limit = match kind {
        RequestKind::Probe => return Ok(None),
        RequestKind::Short => &rest.requests,
        RequestKind::Long => return rest.concurrency.acquire_at_node().map(Some),
        RequestKind::Blob if uri.query().is_some_and(|query| query.contains("sig=")) => &rest.signed_transfers,
        RequestKind::Blob | RequestKind::Transfer => &rest.transfers,
    };
    let full = |_| Problem::new(Code::Overloaded, "this node is handling too many requests; try again");
    Ok(Some(limit.clone().try_acquire_owned().map_err(full)?))
}

/// Runs a handler, and turns a panic or a missed deadline into a problem response.
async fn with_deadline(work: impl Future<Output = Response>, deadline: Instant, method: &Method, id: &str) -> Response {
    match tokio::time::timeout_at(deadline, AssertUnwindSafe(work).catch_unwind()).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) => {
            tracing::error!(request_id = id, "request handler panicked");
            ApiError::from(Problem::new(Code::Internal, Code::Internal.example())).into_response()
        }
        Err(_) if method.is_safe() => {
            let detail = "the request timed out; try again or use another node";
            ApiError::from(Problem::new(Code::Overloaded, detail)).into_response()
        }
        Err(_) => ApiError::from(Problem::new(
            Code::OutcomeUnknown,
            "the request timed out, and may or may not have been applied",
        ))
        .into_response(),
    }
}

/// Returns the caller's request id or trace id, or generates a random one.
fn request_id(headers: &HeaderMap, rest: &RestState) -> String {
    let is_valid =
        |id: &&str| (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_graphic());
    let given = headers.get("x-request-id").and_then(|value| value.to_str().ok()).filter(is_valid);
    let traced = traceparent(headers).and_then(trace_id);
    match given.or(traced) {
        Some(id) => id.to_string(),
        None => forge_event::digest::hex(&rest.hub.clock().random::<12>()),
    }
}

/// Returns whether a browser navigated to a non-API path and so expects an HTML error page.
fn is_from_browser(request: &Request) -> bool {
    let accepted = request.headers().get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accepted.is_some_and(|kinds| kinds.starts_with("text/html")) && !request.uri().path().starts_with("/v1/")
}

/// Renders any problem body and adds the common headers. `browser` holds the request headers if an HTML page is wanted.
fn finish(
    mut response: Response,
    rest: &RestState,
    id: &str,
    method: &Method,
    path: &str,
    browser: Option<&HeaderMap>,
) -> Response {
    let applied = *rest.hub.applied().borrow();
    let problem = response.extensions_mut().remove::<Problem>().or_else(|| framework_problem(&response, method, path));
    if let Some(mut problem) = problem {
        problem = problem.with("instance", path).with("request_id", id).with("log_index", applied.0);
        rest.metrics.record_error(problem.code.name());
        response = match browser {
            Some(headers) => forge_dashboard::problem_page(headers, &problem),
            None => problem_response(problem, response.headers().get(header::ALLOW).cloned()),
        };
    }
    let headers = response.headers_mut();
    response::set_header(headers, response::REQUEST_ID, id);
    response::set_header(headers, response::TERM, &rest.hub.term().to_string());
    response::set_header(headers, response::NODE, &rest.hub.node().to_string());
    response::set_header(headers, response::VERSION, &compatibility::header(Version::with_format(rest.hub.format())));
    headers.entry(response::LOG_INDEX).or_insert(HeaderValue::from(applied.0));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Converts an error response generated by axum, such as 404 or 405, to a problem.
fn framework_problem(response: &Response, method: &Method, path: &str) -> Option<Problem> {
    let status = response.status();
    if !status.is_client_error() && !status.is_server_error() {
        return None;
    }
    let content_type = response.headers().get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    // These content types mean that one of our handlers wrote the body, so leave it as it is.
    if ["application/json", "application/octet-stream", "text/html"]
        .iter()
        .any(|handler_type| content_type.starts_with(handler_type))
    {
        return None;
    }
    Some(match status {
        StatusCode::NOT_FOUND => Problem::not_found(path),
        StatusCode::METHOD_NOT_ALLOWED => {
            let allowed = response.headers().get(header::ALLOW).and_then(|v| v.to_str().ok()).unwrap_or_default();
            let hint = if allowed.is_empty() { String::new() } else { format!("; allowed methods: {allowed}") };
            let detail = format!("{path} does not support {}{hint}", truncated(method.as_str()));
            let problem = Problem::new(Code::MethodNotAllowed, detail);
            // `curl -T` sends a PUT, and appends the file's name to a URL that ends with a slash.
            let is_upload = path.starts_with("/v1/blobs") && [Method::PUT, Method::POST].contains(method);
            if is_upload { problem.with_fix(HOW_TO_UPLOAD) } else { problem }
        }
        StatusCode::PAYLOAD_TOO_LARGE => Problem::new(Code::PayloadTooLarge, "request body is too large"),
        status if status.is_client_error() => Problem::new(Code::InvalidRequest, "malformed request"),
        _ => Problem::new(Code::Internal, Code::Internal.example()),
    })
}

fn problem_response(problem: Problem, allow: Option<HeaderValue>) -> Response {
    let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let body = problem.to_value().to_string();
    let mut response = response::with_type(status, "application/problem+json", Body::from(body));
    let headers = response.headers_mut();
    if let Some(seconds) = problem.code.retry_after_s() {
        headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    if problem.code == Code::Unauthenticated {
        headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"forge\""));
    }
    if let Some(allow) = allow {
        headers.insert(header::ALLOW, allow);
    }
    response
}

struct AuditRecord<'a> {
    id: &'a str,
    method: &'a Method,
    path: &'a str,
    route: &'a str,
    key: Option<KeyId>,
    code: Option<Code>,
    kind: RequestKind,
    started: Instant,
}

/// Updates the metrics and writes the audit log, which is the tracing target `audit` rather than the replicated log.
fn record(rest: &RestState, record: AuditRecord<'_>, response: &Response) {
    let status = response.status().as_u16();
    let took = record.started.elapsed();
    let content_type = response.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    // A request that waits on purpose or transfers a file would distort the latency metric.
    let has_waited = !matches!(record.kind, RequestKind::Short | RequestKind::Probe)
        || record.code == Some(Code::RateLimited)
        || content_type.starts_with(b"text/event-stream");
    let latency = if has_waited { None } else { Some(took) };
    rest.count_response(record.route, record.method, status, latency);
    if record.code == Some(Code::Unauthenticated) {
        rest.metrics.auth_failed.inc();
    }
    let ms = took.as_millis() as u64;
    let key = record.key.map(|k| k.to_string());
    let id = record.id;
    let method = truncated(record.method.as_str());
    let path = record.path;
    match record.code {
        // Anyone can send requests without a key. Skip their lines beyond a rate limit, or they could fill the disk.
        _ if record.key.is_none() && rest.unauthenticated_audit.check().is_err() => {}
        Some(code @ (Code::Unauthenticated | Code::Forbidden)) => {
            tracing::warn!(target: "audit", request_id = id, method, path, status, key, code = code.name(), ms, "access denied");
        }
        Some(code) => {
            tracing::info!(target: "audit", request_id = id, method, path, status, key, code = code.name(), ms, "request failed");
        }
        None if record.key.is_some() => {
            tracing::info!(target: "audit", request_id = id, method, path, status, key, ms, "request completed");
        }
        None => tracing::debug!(target: "audit", request_id = id, method, path, status, ms, "request completed"),
    }
}

/// Truncates a path or method at a character boundary. Clients can send arbitrarily long UTF-8.
pub fn truncated(path: &str) -> &str {
    &path[..path.floor_char_boundary(PATH_LOGGED_BYTES_MAX)]
}

/// Responds with 404 to a request that matches no route.
pub async fn unknown_path(uri: Uri) -> Response {
    let segments: Vec<&str> = uri.path().split('/').skip(1).collect();
    let problem = match segments[..] {
        ["v1", .., ""] => Problem::not_found(truncated(uri.path())).with_fix("remove the slash at the end"),
        ["v1", ..] => Problem::not_found(truncated(uri.path())).with_fix("look the operation up at /docs"),
        _ => Problem::not_found(truncated(uri.path())),
    };
    ApiError::from(problem).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_timed_out_writes_have_an_unknown_outcome() {
        for (method, code) in [(Method::GET, Code::Overloaded), (Method::POST, Code::OutcomeUnknown)] {
            let cut_off = with_deadline(std::future::pending(), Instant::now(), &method, "r1").await;
            assert_eq!(cut_off.extensions().get::<Problem>().map(|problem| problem.code), Some(code));
        }
    }

    #[test]
    fn path_is_truncated_at_a_character_boundary() {
        let uri: Uri = format!("/{}", "ä".repeat(200)).parse().expect("valid URI");
        assert_eq!(truncated(uri.path()).len(), PATH_LOGGED_BYTES_MAX - 1);
        assert_eq!(truncated("/v1"), "/v1");
    }
}

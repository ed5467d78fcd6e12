//! In-process client for the node's REST API.

use crate::Site;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Request, header};
use axum::response::Response;
use forge_api::event::{LogEntry, WITHOUT_REPLAY};
use forge_api::page::Page;
use forge_api::{Code, Problem};
use forge_event::{Digest, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;

/// Largest response body that is buffered in memory.
const BODY_BYTES_MAX: usize = 64 << 20;
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a `POST` is retried. An election takes a second or two, and a page must respond within ten.
const RETRY_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A REST client that authenticates with one API key. Its methods return the API's error responses as a [`Problem`].
#[derive(Clone)]
pub struct Api {
    node: Arc<Site>,
    key: HeaderValue,
    /// The selected project; defaults to the key's own.
    pub project: Option<String>,
    /// The point in time to read, as the `at` parameter; defaults to now.
    pub at: Option<String>,
    /// Whether `at` is the last event of an exported log. The state at that time is then also the current state.
    pub is_at_end: bool,
    context: Extensions,
}

impl Api {
    /// Creates a client. `context` holds the extensions of the incoming page request.
    pub fn new(node: Arc<Site>, key: &str, context: &Extensions) -> Result<Api, Problem> {
        let malformed = |_| Problem::new(Code::Unauthenticated, "malformed API key");
        let mut key = HeaderValue::try_from(format!("Bearer {key}")).map_err(malformed)?;
        key.set_sensitive(true);
        let mut copied = Extensions::new();
        (node.copy_context)(context, &mut copied);
        Ok(Api { node, key, project: None, at: None, is_at_end: false, context: copied })
    }

    /// Returns the node's current time, regardless of [`Api::at`].
    pub fn now(&self) -> Timestamp {
        (self.node.now)()
    }

    /// Restarts the deadline for this client's API requests. A long download calls this, because it outlasts the
    /// deadline of the page request that started it.
    pub fn renew_deadline(&mut self) {
        (self.node.renew_deadline)(&mut self.context);
    }

    /// Acquires a permit to scan a large array. To avoid deadlock, never call this while holding another permit.
    ///
    /// # Errors
    /// `overloaded` if no permit becomes available within [`PERMIT_TIMEOUT`].
    pub async fn array_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let permit = timeout(PERMIT_TIMEOUT, self.node.arrays.clone().acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok);
        permit.ok_or_else(|| Problem::new(Code::Overloaded, "this node is busy rendering other images; try again"))
    }

    /// Sends a `GET` request and deserializes the response.
    pub async fn get<T: DeserializeOwned>(&self, path: impl Display) -> Result<T, Problem> {
        json(self.get_raw(&path.to_string()).await?).await
    }

    /// Fetches a page of events without the links to the events that caused them, because finding those needs a replay
    /// of the log. Also returns the hub's warning header, if there is one.
    pub async fn events(&self, path: &str) -> Result<(Page<LogEntry>, Option<String>), Problem> {
        let headers =
            HeaderMap::from_iter([(HeaderName::from_static("prefer"), HeaderValue::from_static(WITHOUT_REPLAY))]);
        let response = self.send(Method::GET, path, headers, Body::empty()).await?;
        let warning = response.headers().get(forge_api::blob::WARNING_HEADER);
        let warning = warning.and_then(|value| value.to_str().ok()).map(String::from);
        Ok((json(response).await?, warning))
    }

    /// Sends a `GET` request and returns the response with its body unread.
    pub async fn get_raw(&self, path: &str) -> Result<Response, Problem> {
        self.send(Method::GET, path, HeaderMap::new(), Body::empty()).await
    }

    /// Like [`Api::get`], but caches the response for up to a second, so that open pages with the same API key `key_id`
    /// share one request. Use it for expensive queries.
    pub async fn get_cached<T: DeserializeOwned>(&self, path: &str, key_id: &str) -> Result<T, Problem> {
        let cache_key = format!("{key_id} {:?} {:?} {path}", self.project, self.at);
        if let Some(body) = self.node.cache.get(&cache_key) {
            return decode(&body);
        }
        let started = Instant::now();
        let body = read_body(self.get_raw(path).await?).await?;
        self.node.cache.insert(cache_key, body.clone(), started);
        decode(&body)
    }

    /// Fetches every page of a list.
    pub async fn all<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, Problem> {
        let first_page = format!("{path}{}limit=500", if path.contains('?') { '&' } else { '?' });
        let mut items = Vec::new();
        let mut next_page = first_page.clone();
        loop {
            let page: Page<T> = self.get(&next_page).await?;
            items.extend(page.data);
            match page.next_page_token {
                Some(token) => next_page = format!("{first_page}&page_token={token}"),
                None => return Ok(items),
            }
        }
    }

    /// Like [`Api::get`], but returns `None` if the resource is forbidden or missing, or cannot be read as of a past
    /// time.
    pub async fn get_if_allowed<T: DeserializeOwned>(&self, path: impl Display) -> Result<Option<T>, Problem> {
        match self.get(path).await {
            Ok(found) => Ok(Some(found)),
            Err(problem) if matches!(problem.status, 403 | 404) || problem.code == Code::PointInTimeUnsupported => {
                Ok(None)
            }
            Err(problem) => Err(problem),
        }
    }

    /// Returns whether the key can read a resource, in any of its projects.
    pub async fn exists(&self, path: &str) -> bool {
        let response = Api { project: None, ..self.clone() }.get_raw(path).await;
        !response.is_err_and(|problem| matches!(problem.status, 403 | 404 | 410))
    }

    /// Returns whether the cluster has a working leader, as far as this node knows.
    pub fn has_quorum(&self) -> bool {
        (self.node.health)().has_quorum
    }

    /// Sends a `POST` request, retrying it if a leader change leaves its outcome unknown.
    ///
    /// The request takes effect at most once per `idempotency_key`, or once per call if there is no key.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: impl Display,
        body: &impl Serialize,
        idempotency_key: Option<&str>,
    ) -> Result<T, Problem> {
        let body = serde_json::to_string(body).expect("request bodies serialize to JSON");
        let path = path.to_string();
        let started = Instant::now();
        let idempotency_key = match idempotency_key {
            Some(key) => key.to_owned(),
            None => format!("page-{}-{}", self.now().0, Digest::of(format!("{path} {body}").as_bytes()).hex()),
        };
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Ok(key) = HeaderValue::from_str(&idempotency_key) {
            headers.insert("idempotency-key", key);
        }
        loop {
            match self.send(Method::POST, &path, headers.clone(), Body::from(body.clone())).await {
                Err(problem)
                    if matches!(problem.code, Code::OutcomeUnknown | Code::IdempotencyInFlight)
                        && started.elapsed() < RETRY_TIMEOUT =>
                {
                    sleep(RETRY_DELAY).await;
                }
                response => return json(response?).await,
            }
        }
    }

    /// Returns whether `path` should be requested without the `at` parameter. That is the case for resources that
    /// cannot be read as of a past time, but are known not to have changed since [`Api::at`]: blobs, and the tasks of a
    /// job at the end of an exported log.
    fn is_same_as_now(&self, path: &str) -> bool {
        let job_subresource = path.strip_prefix("/v1/jobs/").and_then(|rest| rest.split(['/', '?']).nth(1));
        path.starts_with("/v1/blobs/") || (self.is_at_end && job_subresource == Some("tasks"))
    }

    /// Sends any request and returns the response with its body unread.
    pub async fn send(&self, method: Method, path: &str, headers: HeaderMap, body: Body) -> Result<Response, Problem> {
        // Local reads may be slightly stale, but they need no leader, so pages keep working during an election.
        let mut uri = format!("{path}{}consistency=local", if path.contains('?') { '&' } else { '?' });
        if let Some(project) = &self.project {
            uri += &format!("&project={project}");
        }
        if let Some(at) = &self.at
            && !self.is_same_as_now(path)
        {
            uri += &format!("&at={}", form_urlencoded::byte_serialize(at.as_bytes()).collect::<String>());
        }
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = uri.parse().map_err(|_| Problem::not_found(path))?;
        *request.headers_mut() = headers;
        request.headers_mut().insert(header::AUTHORIZATION, self.key.clone());
        *request.extensions_mut() = self.context.clone();
        let Ok(mut response) = self.node.api.clone().oneshot(request).await;
        // The API runs in this process, and attaches its `Problem` to the response, so the body need not be parsed.
        match response.extensions_mut().remove::<Problem>() {
            Some(problem) => Err(problem),
            None if response.status().is_client_error() || response.status().is_server_error() => {
                Err(Problem::new(Code::Internal, format!("unexpected API response: {}", response.status())))
            }
            None => Ok(response),
        }
    }
}

pub async fn json<T: DeserializeOwned>(response: Response) -> Result<T, Problem> {
    decode(&read_body(response).await?)
}

async fn read_body(response: Response) -> Result<Bytes, Problem> {
    let body = to_bytes(response.into_body(), BODY_BYTES_MAX).await;
    body.map_err(|error| Problem::new(Code::Internal, format!("failed to read the API response: {error}")))
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    let decoded = serde_json::from_slice(body);
    decoded.map_err(|error| Problem::new(Code::Internal, format!("failed to decode the API response: {error}")))
}

/// Appends query parameters to `path`, omitting those with an empty value.
pub fn with_query<'p>(path: &str, parameters: impl IntoIterator<Item = (&'p str, &'p str)>) -> String {
    let given = parameters.into_iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(given).finish();
    if query.is_empty() { path.into() } else { format!("{path}?{query}") }
}

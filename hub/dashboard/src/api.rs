//! Requests to the REST API, in the node's own process.

use crate::Site;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Extensions, HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use axum::response::Response;
use forge_api::page::Page;
use forge_api::{Code, Problem};
use forge_event::{Digest, Timestamp};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;

/// Larger responses are not read into memory.
const BODY_BYTES_MAX: usize = 64 << 20;
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// A new leader is elected within a second or two, and a page must answer within ten.
const REPEAT_FOR: Duration = Duration::from_secs(6);
const REPEAT_PAUSE: Duration = Duration::from_millis(100);

/// The REST API, as one API key may use it.
pub struct Api {
    node: Arc<Site>,
    key: HeaderValue,
    /// The chosen project. Without it, that of the key.
    pub project: Option<String>,
    /// The moment that the pages show; the present without it.
    pub at: Option<String>,
    context: Extensions,
}

impl Api {
    /// `context` comes from the request for the page.
    pub fn new(node: Arc<Site>, key: &str, project: Option<String>, context: &Extensions) -> Result<Api, Problem> {
        let refused = |_| Problem::new(Code::Unauthenticated, "this is not an API key");
        let mut key = HeaderValue::try_from(format!("Bearer {key}")).map_err(refused)?;
        key.set_sensitive(true);
        let mut copied = Extensions::new();
        (node.copy_context)(context, &mut copied);
        Ok(Api { node, key, project, at: None, context: copied })
    }

    /// The present time.
    pub fn now(&self) -> Timestamp {
        (self.node.now)()
    }

    /// Needed to hold a large array in memory. Wait for one only without another.
    ///
    /// # Errors
    /// `overloaded` if others take too long.
    pub async fn array_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let permit = timeout(PERMIT_TIMEOUT, self.node.arrays.clone().acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok);
        permit.ok_or_else(|| Problem::new(Code::Overloaded, "this node draws other pictures first; try again"))
    }

    /// # Errors
    /// The API's problem.
    pub async fn get<T: DeserializeOwned>(&self, path: impl Display) -> Result<T, Problem> {
        json(self.send(Method::GET, &path.to_string(), HeaderMap::new(), Body::empty()).await?).await
    }

    /// As [`Api::get`], for what takes long in a hub with many jobs: other pages of the API key `key` may have asked a moment ago.
    ///
    /// # Errors
    /// The API's problem.
    pub async fn get_cached<T: DeserializeOwned>(&self, path: &str, key: &str) -> Result<T, Problem> {
        let question = format!("{key} {:?} {:?} {path}", self.project, self.at);
        let value = match self.node.cache.get(&question) {
            Some(value) => value,
            None => {
                let asked = Instant::now();
                let value: Value = self.get(path).await?;
                self.node.cache.add(question, value.clone(), asked);
                value
            }
        };
        serde_json::from_value(value).map_err(|_| unexplained(StatusCode::OK))
    }

    /// All pages of a list.
    ///
    /// # Errors
    /// The API's problem.
    pub async fn all<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, Problem> {
        let first = format!("{path}{}limit=500", if path.contains('?') { '&' } else { '?' });
        let (mut all, mut next_page) = (Vec::new(), first.clone());
        loop {
            let page: Page<T> = self.get(&next_page).await?;
            all.extend(page.data);
            match page.next_page_token {
                Some(token) => next_page = format!("{first}&page_token={token}"),
                None => return Ok(all),
            }
        }
    }

    /// As [`Api::get`]; `None` if the key may not read this, if there is no such thing, or if it has no past.
    ///
    /// # Errors
    /// Any other problem.
    pub async fn get_if_allowed<T: DeserializeOwned>(&self, path: impl Display) -> Result<Option<T>, Problem> {
        match self.get(path).await {
            Ok(found) => Ok(Some(found)),
            Err(problem) if matches!(problem.status, 403 | 404) || problem.code == Code::PointInTimeUnsupported => {
                Ok(None)
            }
            Err(problem) => Err(problem),
        }
    }

    /// Sends a request that takes effect once for each `idempotency` key; without one, once for each call. It is repeated if the
    /// leader is lost meanwhile.
    ///
    /// # Errors
    /// The API's problem.
    pub async fn post(&self, path: impl Display, body: &Value, idempotency: Option<&str>) -> Result<Value, Problem> {
        let (path, body, started) = (path.to_string(), body.to_string(), Instant::now());
        let own = || format!("page-{}-{}", self.now().0, Digest::of(format!("{path} {body}").as_bytes()).hex());
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Ok(key) = HeaderValue::from_str(&idempotency.map_or_else(own, str::to_owned)) {
            headers.insert("idempotency-key", key);
        }
        loop {
            match self.send(Method::POST, &path, headers.clone(), Body::from(body.clone())).await {
                Err(problem)
                    if matches!(problem.code, Code::OutcomeUnknown | Code::IdempotencyInFlight)
                        && started.elapsed() < REPEAT_FOR =>
                {
                    sleep(REPEAT_PAUSE).await;
                }
                response => return json(response?).await,
            }
        }
    }

    /// A response as it is, such as a file.
    ///
    /// # Errors
    /// The API's problem.
    pub async fn send(&self, method: Method, path: &str, headers: HeaderMap, body: Body) -> Result<Response, Problem> {
        // The state of this node may be a moment old, but needs no leader: pages work during an election.
        let mut uri = format!("{path}{}consistency=local", if path.contains('?') { '&' } else { '?' });
        if let Some(project) = &self.project {
            uri += &format!("&project={project}");
        }
        // The bytes of a file never change.
        if let Some(at) = self.at.as_ref().filter(|_| !path.starts_with("/v1/blobs/")) {
            uri += &format!("&at={}", form_urlencoded::byte_serialize(at.as_bytes()).collect::<String>());
        }
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = uri.parse().map_err(|_| Problem::not_found(path))?;
        *request.headers_mut() = headers;
        request.headers_mut().insert(header::AUTHORIZATION, self.key.clone());
        *request.extensions_mut() = self.context.clone();
        let Ok(mut response) = self.node.api.clone().oneshot(request).await;
        match response.extensions_mut().remove::<Problem>() {
            Some(problem) => Err(problem),
            None if response.status().is_client_error() || response.status().is_server_error() => {
                Err(unexplained(response.status()))
            }
            None => Ok(response),
        }
    }
}

pub async fn json<T: DeserializeOwned>(response: Response) -> Result<T, Problem> {
    let status = response.status();
    let bytes: Bytes = to_bytes(response.into_body(), BODY_BYTES_MAX).await.map_err(|_| unexplained(status))?;
    serde_json::from_slice(&bytes).map_err(|_| unexplained(status))
}

fn unexplained(status: StatusCode) -> Problem {
    Problem::new(Code::Internal, format!("the API answered with the status {status}"))
}

/// A path with query parameters. Empty values are left out.
pub fn with_query<'p>(path: &str, parameters: impl IntoIterator<Item = (&'p str, &'p str)>) -> String {
    let given = parameters.into_iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(given).finish();
    if query.is_empty() { path.into() } else { format!("{path}?{query}") }
}

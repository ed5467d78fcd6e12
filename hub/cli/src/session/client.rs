//! The REST client. It fails over between the nodes of a context, reusing one idempotency key for all retries.

mod transfers;

use super::body::{self, Body};
use super::contexts::Context;
use super::failed_attempts::{FailedAttempts, TIMEOUT_CAUSE, cause_of, problem_of};
use super::idempotency::IdempotencyKeys;
use crate::arguments::global::Global;
use crate::arguments::time::now;
use crate::terminal::fail::{AUTH, Failure};
use crate::terminal::output::{self, Format};
use forge_api::page::{self, Page};
use forge_api::{Code, Problem};
use forge_event::Timestamp;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Certificate, Method};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long a request is retried.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// How long a request is retried when no node responds at all.
const RETRY_UNREACHABLE_FOR: Duration = Duration::from_secs(5);
/// Timeout for one attempt, excluding the wait of a long poll.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a node before sending a hedged request to the next one.
const HEDGE_AFTER: Duration = Duration::from_millis(500);
/// How long to wait for a response before telling the user about the delay.
const EXPLAIN_AFTER: Duration = Duration::from_secs(1);
/// Extra time for a response that the hub sends right at the command's deadline.
const GRACE: Duration = Duration::from_millis(500);
/// Request header that asks for the URLs of all nodes, and response header that lists them.
const NODES: &str = "forge-nodes";
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A request that can be sent to any node.
pub struct Request {
    pub method: Method,
    /// Path and query.
    pub path: String,
    pub body: Option<Value>,
    /// How long the hub may hold a long poll.
    pub wait: Duration,
    /// ETag of the version that a PUT replaces.
    pub if_match: Option<String>,
    /// How long to retry on transient errors.
    pub retry_for: Duration,
}

impl Request {
    pub fn get(path: impl Into<String>) -> Request {
        Request {
            method: Method::GET,
            path: path.into(),
            body: None,
            wait: Duration::ZERO,
            if_match: None,
            retry_for: RETRY_FOR,
        }
    }

    pub fn post(path: impl Into<String>, body: &impl Serialize) -> Request {
        Request { method: Method::POST, body: Some(output::to_json(body)), ..Request::get(path) }
    }

    pub fn put(path: impl Into<String>, body: &impl Serialize) -> Request {
        Request { method: Method::PUT, ..Request::post(path, body) }
    }

    pub fn patch(path: impl Into<String>, body: &impl Serialize) -> Request {
        Request { method: Method::PATCH, ..Request::post(path, body) }
    }

    pub fn delete(path: impl Into<String>) -> Request {
        Request { method: Method::DELETE, ..Request::get(path) }
    }

    /// Returns the hedging delay. A DELETE has no idempotency key, so it is not hedged: two nodes could both apply it.
    fn hedge_after(&self) -> Duration {
        if self.method == Method::DELETE { ATTEMPT_TIMEOUT } else { HEDGE_AFTER + self.wait }
    }
}

/// A successful response.
pub struct Response {
    pub headers: HeaderMap,
    pub bytes: Vec<u8>,
}

impl Response {
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        body::parse(&self.bytes)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|v| v.to_str().ok())
    }
}

/// A client for the cluster of one context.
pub struct Client {
    name: String,
    context: Context,
    http: reqwest::Client,
    verbose: bool,
    format: Format,
    /// Whether the delay hint has been printed.
    delay_hinted: AtomicBool,
    /// Whether the "as of" hint has been printed.
    as_of_hinted: AtomicBool,
    /// Whether the hint about pruned events has been printed.
    pruned_hinted: AtomicBool,
    /// The log time that `--at` resolved to.
    as_of: OnceLock<Timestamp>,
    /// Base URLs of the nodes.
    nodes: Vec<String>,
    /// Index in `nodes` of the last node that responded.
    current: AtomicUsize,
    /// Node URLs most recently advertised by the cluster.
    discovered: Mutex<Vec<String>>,
    project: OnceLock<String>,
    /// The value of `--at`.
    at: Option<String>,
    deadline: OnceLock<Instant>,
    idempotency_keys: IdempotencyKeys,
}

/// The outcome of one attempt on one node.
enum AttemptResult {
    Succeeded(Response),
    Problem(Problem),
    /// No response. If the request was `sent`, it may have been applied.
    NoResponse {
        cause: String,
        sent: bool,
    },
}

impl Client {
    /// # Errors
    /// Fails if a URL is invalid or the CA file cannot be loaded.
    pub fn new(name: String, context: Context, global: &Global) -> Result<Client, Failure> {
        let builder = || {
            let builder = reqwest::Client::builder().connect_timeout(CONNECT_TIMEOUT).tls_backend_rustls();
            builder.user_agent(concat!("forge/", env!("CARGO_PKG_VERSION")))
        };
        let nodes = context.nodes();
        for url in &nodes {
            reqwest::Url::parse(url).map_err(|e| Failure::usage(format!("invalid URL `{url}`: {e}")))?;
        }
        let secure = nodes.iter().any(|u| u.starts_with("https:"));
        let certificates = match (&context.ca, secure) {
            (Some(path), true) => {
                let pem = std::fs::read(path);
                let pem = pem.map_err(|e| Failure::usage(format!("failed to read CA file {}: {e}", path.display())))?;
                let read = Certificate::from_pem_bundle(&pem);
                read.map_err(|e| Failure::usage(format!("CA file {} is not valid PEM: {e}", path.display())))?
            }
            _ => Vec::new(),
        };
        // The system's root certificates, which may be missing, are trusted only if no CA is given.
        let with_system_roots = (secure && context.ca.is_none()).then(|| builder().build().ok()).flatten();
        let http = with_system_roots
            .map_or_else(|| builder().tls_certs_only(certificates).build(), Ok)
            .map_err(|e| Failure::new(crate::terminal::fail::OTHER, "client", format!("failed to set up TLS: {e}")))?;
        Ok(Client {
            name,
            context,
            http,
            verbose: global.verbose,
            format: global.output,
            delay_hinted: false.into(),
            as_of_hinted: false.into(),
            pruned_hinted: false.into(),
            as_of: OnceLock::new(),
            nodes,
            current: 0.into(),
            discovered: Mutex::default(),
            project: global.in_project.clone().map_or_else(OnceLock::new, OnceLock::from),
            at: global.at.clone(),
            deadline: OnceLock::new(),
            idempotency_keys: IdempotencyKeys::new(global.idempotency_key.clone()),
        })
    }

    /// Sets a deadline for the whole command. Only the first deadline takes effect.
    pub fn set_timeout(&self, limit: Option<Duration>) {
        if let Some(limit) = limit {
            let _ = self.deadline.set(Instant::now() + limit);
        }
    }

    /// Makes the remaining requests in `project`, unless a project is already selected.
    pub fn select_project(&self, project: &str) {
        self.project.get_or_init(|| project.into());
    }

    /// Suppresses hints, for commands that take over the terminal.
    pub fn hide_hints(&self) {
        self.delay_hinted.store(true, Ordering::Relaxed);
        self.as_of_hinted.store(true, Ordering::Relaxed);
        self.pruned_hinted.store(true, Ordering::Relaxed);
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.deadline.get().copied()
    }

    /// Returns the node URLs most recently advertised by the cluster.
    pub fn discovered(&self) -> Vec<String> {
        self.discovered.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends a request, failing over between nodes until one returns a definitive response or time runs out.
    ///
    /// # Errors
    /// Returns the most informative error across all attempts. If the request may have been applied, the error
    /// includes a command that retries it safely.
    pub async fn send(&self, request: Request) -> Result<Response, Failure> {
        let key = matches!(request.method, Method::POST | Method::PUT).then(|| self.idempotency_keys.next());
        let response = self.try_nodes(&request, key.as_deref()).await;
        response.map_err(|failure| match failure.is_outcome_unknown() {
            true if key.is_some() => {
                failure.with_retry_command(self.idempotency_keys.first(), self.idempotency_keys.retry_command())
            }
            true if request.method == Method::GET => failure.with_outcome_unknown(false),
            _ => failure,
        })
    }

    /// Like [`Client::send`], for one of many writes. Its idempotency key depends on `name`, not on earlier requests.
    pub async fn send_as(&self, request: Request, name: &str) -> Result<Response, Failure> {
        self.try_nodes(&request, Some(&format!("{}.{name}", self.idempotency_keys.first()))).await
    }

    pub fn idempotency_keys(&self) -> &IdempotencyKeys {
        &self.idempotency_keys
    }

    async fn try_nodes(&self, request: &Request, key: Option<&str>) -> Result<Response, Failure> {
        let started = Instant::now();
        let mut backoff = BACKOFF_MIN;
        let mut failed = FailedAttempts::default();
        loop {
            let round = self.round(request, key, &mut failed);
            let done = match self.deadline() {
                Some(deadline) => tokio::time::timeout_at(deadline + GRACE, round).await.unwrap_or(None),
                None => round.await,
            };
            if let Some(done) = done {
                return done;
            }
            let unreachable = failed.problem.is_none();
            let retry_for = if unreachable { request.retry_for.min(RETRY_UNREACHABLE_FOR) } else { request.retry_for };
            let end = self.deadline().map_or(started + retry_for, |deadline| deadline.min(started + retry_for));
            if Instant::now() + backoff >= end || failed.is_permanent() {
                return Err(failed.into_failure(&self.name));
            }
            self.explain_delay(&failed, 0, end);
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Tries each node once, moving on when one fails or is slow. Returns `None` if another round might succeed.
    async fn round(
        &self,
        request: &Request,
        key: Option<&str>,
        failed: &mut FailedAttempts,
    ) -> Option<Result<Response, Failure>> {
        let first = self.current.load(Ordering::Relaxed);
        let mut untried = (0..self.nodes.len()).map(|n| (first + n) % self.nodes.len()).peekable();
        let mut attempts = FuturesUnordered::new();
        let delay = tokio::time::sleep(EXPLAIN_AFTER + request.wait);
        tokio::pin!(delay);
        loop {
            if let Some(at) = untried.next() {
                failed.add_no_response(&self.nodes[at], TIMEOUT_CAUSE.into(), false);
                attempts.push(async move { (at, self.attempt(&self.nodes[at], request, key).await) });
            }
            let (at, result) = tokio::select! { biased;
                Some(result) = attempts.next() => result,
                () = tokio::time::sleep(request.hedge_after()), if untried.peek().is_some() => continue,
                () = &mut delay, if !delay.is_elapsed() && !attempts.is_empty() => {
                    let end = Instant::now() + request.retry_for;
                    self.explain_delay(failed, attempts.len(), self.deadline().map_or(end, |deadline| deadline.min(end)));
                    continue;
                }
                else => return None,
            };
            match result {
                AttemptResult::Succeeded(response) => {
                    self.current.store(at, Ordering::Relaxed);
                    return Some(Ok(response));
                }
                AttemptResult::Problem(problem) if !problem.code.retryable() || problem.code == Code::Internal => {
                    return Some(Err(self.final_problem(problem)));
                }
                AttemptResult::Problem(problem) => {
                    self.log_retry(at, &problem.to_string());
                    failed.no_response.remove(&self.nodes[at]);
                    failed.add_problem(problem);
                }
                AttemptResult::NoResponse { cause, sent } => {
                    self.log_retry(at, &cause);
                    failed.add_no_response(&self.nodes[at], cause, sent && key.is_some());
                }
            }
        }
    }

    /// Tells the user, once, why there is no response yet. `pending` is the number of attempts still in flight.
    fn explain_delay(&self, failed: &FailedAttempts, pending: usize, end: Instant) {
        let left = end.saturating_duration_since(Instant::now());
        if let Some(why) = failed.summary(self.nodes.len(), pending)
            && !self.delay_hinted.swap(true, Ordering::Relaxed)
        {
            output::hint(self.format, &format!("{why}; retrying for {:.0} s", left.as_secs_f64()));
        }
    }

    /// Converts a non-retryable problem into a failure.
    fn final_problem(&self, problem: Problem) -> Failure {
        let failure = Failure::from(problem);
        match failure.exit == AUTH && self.context.key.is_none() {
            true => {
                failure.with_fix("no API key is configured; pass `--key`, set FORGE_KEY, or run `forge context add`")
            }
            false => failure,
        }
    }

    fn log_retry(&self, at: usize, why: &str) {
        if self.verbose {
            output::err(&format!("{}: {why}; retrying", self.nodes[at]));
        }
    }

    /// Like [`Client::send`], but deserializes the response body.
    pub async fn json<T: DeserializeOwned>(&self, request: Request) -> Result<T, Failure> {
        self.send(request).await?.json()
    }

    /// Fetches up to `count` items of the list at `path`, following page tokens, and returns them as one page.
    pub async fn list<T: DeserializeOwned>(&self, path: &str, count: usize) -> Result<Page<Body<T>>, Failure> {
        let fetch = async |remaining: usize, token: Option<String>| {
            let limit = remaining.clamp(1, page::LIMIT_MAX).to_string();
            let path = self::path(path, &[("limit", Some(limit)), ("page_token", token)]);
            self.json::<Page<Body<T>>>(Request::get(path)).await
        };
        let mut page = fetch(count, None).await?;
        while page.next_page_token.is_some() && page.data.len() < count {
            let next = fetch(count - page.data.len(), page.next_page_token).await?;
            page.data.extend(next.data);
            page.next_page_token = next.next_page_token;
        }
        page.data.truncate(count);
        Ok(page)
    }

    async fn attempt(&self, url: &str, request: &Request, idempotency: Option<&str>) -> AttemptResult {
        let mut http = self.http.request(request.method.clone(), self.url(url, &request.path)).headers(self.headers());
        http = http.timeout(ATTEMPT_TIMEOUT + request.wait).header(NODES, "?");
        if let Some(body) = &request.body {
            http = http.json(body);
        }
        if let Some(etag) = &request.if_match {
            http = http.header("if-match", etag);
        }
        if let Some(key) = idempotency {
            http = http.header("idempotency-key", key);
        }
        let no_response =
            |error: reqwest::Error| AttemptResult::NoResponse { cause: cause_of(&error), sent: !error.is_connect() };
        let response = match http.send().await {
            Ok(response) => response,
            Err(error) => return no_response(error),
        };
        if !response.status().is_success() {
            return AttemptResult::Problem(problem_of(response).await);
        }
        let headers = response.headers().clone();
        if let Some(nodes) = headers.get(NODES).and_then(|v| v.to_str().ok()) {
            let nodes = nodes.split(',').map(|url| url.trim().to_owned()).collect();
            *self.discovered.lock().unwrap_or_else(PoisonError::into_inner) = nodes;
        }
        self.record_as_of(&headers);
        match response.bytes().await {
            Ok(bytes) => AttemptResult::Succeeded(Response { headers, bytes: bytes.to_vec() }),
            Err(error) => no_response(error),
        }
    }

    /// Records the point in the log that `--at` resolved to, and reports it once. Also reports pruned events.
    fn record_as_of(&self, headers: &HeaderMap) {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        if let Some(index) = text("forge-pruned-index")
            && !self.pruned_hinted.swap(true, Ordering::Relaxed)
        {
            output::hint(self.format, &format!("events up to {index} have been pruned and are not shown"));
        }
        let (Some(time), Some(index)) = (text("forge-log-time"), text("forge-log-index")) else { return };
        if let Ok(as_of) = forge_api::text::time(time) {
            self.as_of.get_or_init(|| as_of);
        }
        if !self.as_of_hinted.swap(true, Ordering::Relaxed) {
            output::hint(self.format, &format!("as of {time} (event {index})"));
        }
    }

    /// Returns the time that responses refer to: the current time, unless `--at` was given.
    pub fn as_of(&self) -> Timestamp {
        self.as_of.get().copied().unwrap_or_else(now)
    }

    fn url(&self, node: &str, path: &str) -> String {
        // Blobs are immutable, so `--at` does not apply to them.
        let at = self.at.clone().filter(|_| !path.starts_with("/v1/blobs/"));
        self::path(&format!("{node}{path}"), &[("project", self.project.get().cloned()), ("at", at)])
    }

    fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if let Some(key) = &self.context.key
            && let Ok(mut value) = HeaderValue::from_str(&format!("Bearer {key}"))
        {
            value.set_sensitive(true);
            headers.insert("authorization", value);
        }
        headers
    }

    /// Returns the base URL of the last node that responded.
    pub fn current_node(&self) -> &str {
        &self.nodes[self.current.load(Ordering::Relaxed) % self.nodes.len()]
    }

    /// Builds a request to the current node, with no timeout on the body.
    pub fn request_to_current_node(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        self.http.request(method, self.url(self.current_node(), path)).headers(self.headers())
    }
}

/// Percent-encodes a query value.
pub fn encode(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'~' | b',' | b'*');
    text.bytes().map(|b| if plain(b) { char::from(b).to_string() } else { format!("%{b:02X}") }).collect()
}

/// Appends the parameters that are set to the query of `path`.
pub fn path(path: &str, parameters: &[(impl AsRef<str>, Option<String>)]) -> String {
    let given =
        parameters.iter().filter_map(|(name, value)| Some(format!("{}={}", name.as_ref(), encode(value.as_ref()?))));
    let query = given.collect::<Vec<_>>().join("&");
    match (query.is_empty(), path.contains('?')) {
        (true, _) => path.into(),
        (false, true) => format!("{path}&{query}"),
        (false, false) => format!("{path}?{query}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_parameters_are_omitted() {
        assert_eq!(path("/v1/jobs", &[("state", None)]), "/v1/jobs");
        assert_eq!(path("/v1/jobs?order=desc", &[("limit", Some("1".into()))]), "/v1/jobs?order=desc&limit=1");
        assert_eq!(
            path("/v1/jobs", &[("state", Some("a b".into())), ("kind", Some("null".into()))]),
            "/v1/jobs?state=a%20b&kind=null"
        );
    }
}

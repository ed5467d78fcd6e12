//! A client of the REST API. It tries the nodes of a context in turn, under one Idempotency-Key, for a limited time.

mod transfers;

use crate::args::Global;
use crate::contexts::Context;
use crate::fail::{AUTH, Failure};
use crate::failed_attempts::{FailedAttempts, LATE, cause_of, problem_of};
use crate::idempotency::IdempotencyKeys;
use crate::moment::now;
use crate::output::{self, Format};
use forge_api::{Code, Problem, page};
use forge_event::Timestamp;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Certificate, Method};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// A request is retried for this long.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// A request is retried for this long if no node answers.
const RETRY_UNREACHABLE_FOR: Duration = Duration::from_secs(5);
/// Timeout of one attempt, without the time that a long poll waits.
const ATTEMPT: Duration = Duration::from_secs(15);
const CONNECT: Duration = Duration::from_secs(3);
/// The next node is tried as well if a node has not answered within this time.
const NEXT_NODE_AFTER: Duration = Duration::from_millis(500);
/// A hint explains the delay after this time without an answer.
const EXPLAIN_AFTER: Duration = Duration::from_secs(1);
/// A response that the hub sends at the command's time limit may arrive this much later.
const GRACE: Duration = Duration::from_millis(500);
/// Header that requests the URLs of all nodes, and returns them.
const NODES: &str = "forge-nodes";
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A request that any node can answer.
pub struct Request {
    pub method: Method,
    /// Path and query.
    pub path: String,
    pub body: Option<Value>,
    /// How long the hub may wait before it responds, in a long poll.
    pub wait: Duration,
    /// ETag of the version that a PUT replaces.
    pub if_match: Option<String>,
    /// How long to retry while nodes answer with a temporary problem.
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

    pub fn post(path: impl Into<String>, body: Value) -> Request {
        Request { method: Method::POST, body: Some(body), ..Request::get(path) }
    }

    pub fn put(path: impl Into<String>, body: Value) -> Request {
        Request { method: Method::PUT, body: Some(body), ..Request::get(path) }
    }

    pub fn patch(path: impl Into<String>, body: Value) -> Request {
        Request { method: Method::PATCH, ..Request::post(path, body) }
    }

    pub fn delete(path: impl Into<String>) -> Request {
        Request { method: Method::DELETE, ..Request::get(path) }
    }

    /// When to try the next node as well. Without an Idempotency-Key, two nodes could apply a DELETE twice.
    fn next_node_after(&self) -> Duration {
        if self.method == Method::DELETE { ATTEMPT } else { NEXT_NODE_AFTER + self.wait }
    }
}

/// A successful response.
pub struct Response {
    pub headers: HeaderMap,
    pub bytes: Vec<u8>,
}

impl Response {
    pub fn json(&self) -> Result<Value, Failure> {
        output::parse(&self.bytes)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|v| v.to_str().ok())
    }
}

/// A client of one context.
pub struct Client {
    name: String,
    context: Context,
    http: reqwest::Client,
    verbose: bool,
    format: Format,
    /// Whether the hint about a delay was printed.
    explained: AtomicBool,
    /// Whether the moment of an answer about the past was printed.
    dated: AtomicBool,
    /// The moment that answers are about, if it is in the past.
    moment: OnceLock<Timestamp>,
    /// Base URLs of the nodes.
    nodes: Vec<String>,
    /// Position in `nodes` of the node that answered last.
    current: AtomicUsize,
    /// URLs that the cluster last reported.
    learnt: Mutex<Vec<String>>,
    project: Option<String>,
    /// The moment that answers are about; the present without it.
    at: Option<String>,
    deadline: OnceLock<Instant>,
    idempotency_keys: IdempotencyKeys,
}

/// The result of one attempt at one node.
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
    /// If the CA file cannot be read.
    pub fn new(name: String, context: Context, global: &Global) -> Result<Client, Failure> {
        let mut builder = reqwest::Client::builder()
            .connect_timeout(CONNECT)
            .user_agent(concat!("forge/", env!("CARGO_PKG_VERSION")));
        let nodes = context.nodes();
        for url in &nodes {
            reqwest::Url::parse(url).map_err(|e| Failure::usage(format!("`{url}` is not a URL: {e}")))?;
        }
        let secure = nodes.iter().any(|u| u.starts_with("https:"));
        let certificates = match (&context.ca, secure) {
            (Some(path), true) => {
                let pem = std::fs::read(path);
                let pem =
                    pem.map_err(|e| Failure::usage(format!("the CA file {} cannot be read: {e}", path.display())))?;
                let read = Certificate::from_pem_bundle(&pem);
                read.map_err(|e| Failure::usage(format!("the CA file {} is not PEM: {e}", path.display())))?
            }
            _ => Vec::new(),
        };
        // Only the given CA is trusted. The machine's root certificates may be missing, and are not for this hub.
        builder = builder.tls_backend_rustls().tls_certs_only(certificates);
        let http =
            builder.build().map_err(|e| Failure::new(crate::fail::OTHER, "client", format!("setting up TLS: {e}")))?;
        let (current, learnt, deadline) = (0.into(), Mutex::default(), OnceLock::new());
        let (project, at, verbose) = (global.in_project.clone(), global.at.clone(), global.verbose);
        let (format, explained) = (global.output, false.into());
        let idempotency_keys = IdempotencyKeys::new(global.idempotency_key.clone());
        Ok(Client {
            name,
            context,
            http,
            verbose,
            format,
            explained,
            dated: false.into(),
            moment: OnceLock::new(),
            nodes,
            current,
            learnt,
            project,
            at,
            deadline,
            idempotency_keys,
        })
    }

    /// Sets the command's time limit, if it has one.
    pub fn set_time_limit(&self, limit: Option<Duration>) {
        if let Some(limit) = limit {
            // Fails if there is a limit already: a command has one.
            let _ = self.deadline.set(Instant::now() + limit);
        }
    }

    /// Prints no hints from now on, because something else is on the terminal.
    pub fn hide_hints(&self) {
        self.explained.store(true, Ordering::Relaxed);
        self.dated.store(true, Ordering::Relaxed);
    }

    /// End of the command's time limit.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline.get().copied()
    }

    /// URLs of the nodes, as the cluster last reported them.
    pub fn learnt(&self) -> Vec<String> {
        self.learnt.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends a request to the nodes, one shortly after the other, until one gives a final answer or the time is over.
    ///
    /// # Errors
    /// The most informative problem of all attempts. If the request may have been applied, the failure contains the
    /// command that repeats it safely.
    pub async fn send(&self, request: Request) -> Result<Response, Failure> {
        let key = matches!(request.method, Method::POST | Method::PUT).then(|| self.idempotency_keys.next());
        let response = self.try_nodes(&request, key.as_deref()).await;
        response.map_err(|failure| match failure.is_unknown() {
            true if key.is_some() => {
                failure.with_repeat_command(self.idempotency_keys.first(), &self.idempotency_keys.repeat_command())
            }
            true if request.method == Method::GET => failure.with_outcome("not_applied"),
            _ => failure,
        })
    }

    async fn try_nodes(&self, request: &Request, key: Option<&str>) -> Result<Response, Failure> {
        let started = Instant::now();
        let mut pause = PAUSE_MIN;
        let mut failed = FailedAttempts::default();
        loop {
            let round = self.round(request, key, &mut failed);
            let done = match self.deadline() {
                // The hub may respond at the deadline, and the response needs time to arrive.
                Some(deadline) => tokio::time::timeout_at(deadline + GRACE, round).await.unwrap_or(None),
                None => round.await,
            };
            if let Some(done) = done {
                return done;
            }
            let unanswered = failed.problem.is_none();
            let retry_for = if unanswered { request.retry_for.min(RETRY_UNREACHABLE_FOR) } else { request.retry_for };
            let end = self.deadline().map_or(started + retry_for, |deadline| deadline.min(started + retry_for));
            if Instant::now() + pause >= end || failed.is_permanent() {
                return Err(failed.into_failure(&self.name));
            }
            self.explain_delay(&failed, 0, end);
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Tries each node once. The next node is tried when one fails or is slow. `None` if another round may succeed.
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
                failed.add_no_response(&self.nodes[at], LATE.into(), false);
                attempts.push(async move { (at, self.attempt(&self.nodes[at], request, key).await) });
            }
            let (at, result) = tokio::select! { biased;
                Some(result) = attempts.next() => result,
                () = tokio::time::sleep(request.next_node_after()), if untried.peek().is_some() => continue,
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

    /// Prints once why there is no response yet. Nodes that are `pending` may still respond.
    fn explain_delay(&self, failed: &FailedAttempts, pending: usize, end: Instant) {
        let left = end.saturating_duration_since(Instant::now());
        if let Some(why) = failed.summary(self.nodes.len(), pending)
            && !self.explained.swap(true, Ordering::Relaxed)
        {
            output::hint(self.format, &format!("{why}; retrying for {:.0} s", left.as_secs_f64()));
        }
    }

    /// The failure for a problem that retrying does not solve.
    fn final_problem(&self, problem: Problem) -> Failure {
        let failure = Failure::from(problem);
        match failure.exit == AUTH && self.context.key.is_none() {
            true => failure.with_fix("no API key is set for this hub: use `--key`, FORGE_KEY or `forge context add`"),
            false => failure,
        }
    }

    fn log_retry(&self, at: usize, why: &str) {
        if self.verbose {
            output::err(&format!("{}: {why}; retrying", self.nodes[at]));
        }
    }

    /// As [`Client::send`]; gives the response's JSON.
    ///
    /// # Errors
    /// As [`Client::send`].
    pub async fn json(&self, request: Request) -> Result<Value, Failure> {
        self.send(request).await?.json()
    }

    /// The first `count` objects of the list at `path`, as one page.
    ///
    /// # Errors
    /// As [`Client::send`].
    pub async fn pages(
        &self,
        path: &str,
        filters: &[(impl AsRef<str>, Option<String>)],
        count: usize,
    ) -> Result<Value, Failure> {
        let filters: Vec<(&str, Option<String>)> =
            filters.iter().map(|(name, value)| (name.as_ref(), value.clone())).collect();
        let (mut data, mut token, mut as_of) = (Vec::new(), None, None);
        loop {
            let limit = (count - data.len()).clamp(1, page::LIMIT_MAX).to_string();
            let next = [("limit", Some(limit)), ("page_token", token)];
            let mut page = self.json(Request::get(self::path(path, &[&filters[..], &next].concat()))).await?;
            data.append(page["data"].as_array_mut().unwrap_or(&mut Vec::new()));
            as_of.get_or_insert(page["as_of_index"].take());
            token = page["next_page_token"].as_str().map(String::from);
            if token.is_none() || data.len() >= count {
                data.truncate(count);
                return Ok(json!({"data": data, "next_page_token": token, "as_of_index": as_of}));
            }
        }
    }

    /// The whole list at `path`, as one page.
    ///
    /// # Errors
    /// As [`Client::send`].
    pub async fn all(&self, path: &str) -> Result<Value, Failure> {
        let unfiltered: [(&str, Option<String>); 0] = [];
        self.pages(path, &unfiltered, usize::MAX).await
    }

    async fn attempt(&self, url: &str, request: &Request, idempotency: Option<&str>) -> AttemptResult {
        let mut http =
            self.http.request(request.method.clone(), self.locate(url, &request.path)).headers(self.headers());
        http = http.timeout(ATTEMPT + request.wait).header(NODES, "?");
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
            *self.learnt.lock().unwrap_or_else(PoisonError::into_inner) = nodes;
        }
        self.tell_moment(&headers);
        match response.bytes().await {
            Ok(bytes) => AttemptResult::Succeeded(Response { headers, bytes: bytes.to_vec() }),
            Err(error) => no_response(error),
        }
    }

    /// Says once which moment the answers are about.
    fn tell_moment(&self, headers: &HeaderMap) {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let (Some(time), Some(index)) = (text("forge-log-time"), text("forge-log-index")) else { return };
        if let Ok(moment) = forge_api::text::time(time) {
            self.moment.get_or_init(|| moment);
        }
        if !self.dated.swap(true, Ordering::Relaxed) {
            output::hint(self.format, &format!("as it was at {time}, after event {index}"));
        }
    }

    /// The moment that the answers are about: now, but for `--at`.
    pub fn moment(&self) -> Timestamp {
        self.moment.get().copied().unwrap_or_else(now)
    }

    fn locate(&self, url: &str, path: &str) -> String {
        let mut located = format!("{url}{path}");
        // The bytes of a blob never change.
        let at = self.at.as_ref().filter(|_| !path.starts_with("/v1/blobs/"));
        for (name, value) in [("project", self.project.as_ref()), ("at", at)] {
            if let Some(value) = value {
                located.push(if located.contains('?') { '&' } else { '?' });
                located += &format!("{name}={}", encode(value));
            }
        }
        located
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

    /// A request to the current node, without a timeout for its body.
    pub fn request_to_current_node(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let url = &self.nodes[self.current.load(Ordering::Relaxed) % self.nodes.len()];
        self.http.request(method, self.locate(url, path)).headers(self.headers())
    }
}

/// Encodes a value for a URL's query.
pub fn encode(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'~' | b',' | b'*');
    text.bytes().map(|b| if plain(b) { char::from(b).to_string() } else { format!("%{b:02X}") }).collect()
}

/// A path with a query of the parameters that have a value.
pub fn path(path: &str, parameters: &[(impl AsRef<str>, Option<String>)]) -> String {
    let given =
        parameters.iter().filter_map(|(name, value)| Some(format!("{}={}", name.as_ref(), encode(value.as_ref()?))));
    let query = given.collect::<Vec<_>>().join("&");
    if query.is_empty() { path.into() } else { format!("{path}?{query}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_holds_the_parameters_with_a_value() {
        assert_eq!(path("/v1/jobs", &[("state", None)]), "/v1/jobs");
        assert_eq!(
            path("/v1/jobs", &[("state", Some("a b".into())), ("kind", Some("null".into()))]),
            "/v1/jobs?state=a%20b&kind=null"
        );
    }
}

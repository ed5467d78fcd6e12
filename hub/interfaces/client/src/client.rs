//! Buffered requests. They fail over between the nodes, reusing one idempotency key for all retries.

use crate::config::{Config, Notice};
use crate::error::{Error, Result, cause_of, problem_of};
use crate::failed_attempts::{FailedAttempts, TIMEOUT_CAUSE};
use crate::link::{LIVENESS_INTERVAL, Link, STALL_TIMEOUT};
use crate::outage::{Outage, RetryPolicy, Wait};
use crate::request::{self, Request, Response};
use forge_api::compatibility::{self, VERSION_HEADER};
use forge_api::{Code, Problem};
use forge_event::Version;
use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use reqwest::{Method, RequestBuilder, Url};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// When searching for the nearest node, a node beats the one listed before it only if it responds this much sooner,
/// handshakes included.
const NEARER_BY: Duration = Duration::from_millis(50);
/// How long to wait for a response before reporting a delay.
const EXPLAIN_AFTER: Duration = Duration::from_secs(1);
/// How long to keep waiting after the deadline, so that a response that the hub sends right at the deadline still
/// arrives.
const GRACE: Duration = Duration::from_millis(500);
/// Request header that asks for the URLs of all nodes, and response header that lists them.
pub(crate) const NODES: &str = "forge-nodes";
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

type LivenessCheck = Shared<BoxFuture<'static, bool>>;

/// A client for one cluster and one API key.
///
/// Any call can fail with [`Error::Problem`], [`Error::Unavailable`] or [`Error::InvalidResponse`].
pub struct Client {
    pub(crate) config: Config,
    pub(crate) link: Link,
    pub(crate) outage: Outage,
    /// Index of the node to try first.
    pub(crate) current: Arc<AtomicUsize>,
    /// The search for the nearest node, once it has started.
    search: OnceLock<Shared<BoxFuture<'static, ()>>>,
    /// For each node, the liveness check that was started last, and when.
    liveness: Mutex<HashMap<String, (Instant, LivenessCheck)>>,
    discovered: Mutex<Vec<String>>,
    /// The configured nodes followed by the nodes that the cluster has advertised. Set only once all configured nodes
    /// have failed.
    widened: OnceLock<Vec<String>>,
    project: OnceLock<String>,
    wants_causes: AtomicBool,
    deadline: OnceLock<Instant>,
    idempotency_key: String,
    write_count: AtomicUsize,
}

impl Client {
    /// Creates a client, without connecting yet.
    ///
    /// # Errors
    /// [`Error::Config`] if there is no node, or a URL or the CA is invalid.
    pub fn new(config: Config) -> Result<Client> {
        if config.nodes.is_empty() {
            return Err(Error::Config("no node to connect to: no hub URL is configured".into()));
        }
        for url in &config.nodes {
            reqwest::Url::parse(url).map_err(|e| Error::Config(format!("invalid URL `{url}`: {e}")))?;
        }
        let random_key = || format!("{:032x}", rand::random::<u128>());
        Ok(Client {
            link: Link::new(&config)?,
            outage: Outage::default(),
            current: Arc::default(),
            search: OnceLock::new(),
            liveness: Mutex::default(),
            discovered: Mutex::default(),
            widened: OnceLock::new(),
            project: OnceLock::new(),
            wants_causes: false.into(),
            deadline: OnceLock::new(),
            idempotency_key: config.idempotency_key.clone().unwrap_or_else(random_key),
            write_count: 0.into(),
            config,
        })
    }

    /// Sets one deadline for all remaining buffered requests. Only the first deadline takes effect.
    pub fn set_timeout(&self, limit: Option<Duration>) {
        if let Some(limit) = limit {
            let _ = self.deadline.set(Instant::now() + limit);
        }
    }

    /// Returns the deadline from [`Client::set_timeout`].
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline.get().copied()
    }

    /// Makes later requests for events also ask for each event's cause and hash. Only an auditor gets these, and the
    /// hub has to replay its log to compute them.
    pub fn ask_for_causes(&self) {
        self.wants_causes.store(true, Ordering::Relaxed);
    }

    /// Makes all later requests act on `project`. Does nothing if a project is already selected.
    pub fn select_project(&self, project: &str) {
        self.project.get_or_init(|| project.into());
    }

    /// Returns the node URLs most recently advertised by the cluster.
    pub fn discovered(&self) -> Vec<String> {
        self.discovered.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the base URLs of the nodes to try. The list can only grow, so an index into it stays valid.
    pub(crate) fn nodes(&self) -> &[String] {
        self.widened.get().unwrap_or(&self.config.nodes)
    }

    /// Adds the nodes that the cluster has advertised to those to try, and returns whether that has added any.
    ///
    /// Call it only when the configured nodes have failed. As long as they work, a user who has named a node gets that
    /// node's answers.
    pub(crate) fn widen_to_discovered(&self) -> bool {
        let configured = &self.config.nodes;
        let mut nodes = configured.clone();
        for url in self.discovered() {
            // Skip URLs without TLS. From this machine, the address may lead to another host, which would get the API
            // key.
            if url.starts_with("https://") && !nodes.contains(&url) {
                nodes.push(url);
            }
        }
        nodes.len() > configured.len() && self.widened.set(nodes).is_ok()
    }

    /// Stores the URLs that `node` advertises in a response, whatever its status.
    pub(crate) fn discover_nodes(&self, node: &str, response: &reqwest::Response) {
        // The hub lists its nodes only to callers with an API key. A list sent to an agent, which has none, must be
        // forged.
        if self.config.key.is_none() {
            return;
        }
        let Some(list) = response.headers().get(NODES).and_then(|list| list.to_str().ok()) else { return };
        if let Some(nodes) = trusted_nodes(&self.config.url(node, "/"), response.url(), list) {
            *self.discovered.lock().unwrap_or_else(PoisonError::into_inner) = nodes;
        }
    }

    /// Returns the base URL of the last node that responded.
    pub fn current_node(&self) -> &str {
        &self.nodes()[self.current.load(Ordering::Relaxed)]
    }

    /// Has the next request try the first node again, even if it has failed before.
    pub fn return_to_first_node(&self) {
        self.current.store(0, Ordering::Relaxed);
    }

    /// Returns [`Config::idempotency_key`], or the random key that is used if none was configured.
    pub fn idempotency_key(&self) -> &str {
        &self.idempotency_key
    }

    /// Builds an authenticated request to `node`, without any timeout or retry.
    pub fn raw_request(&self, node: &str, method: Method, path: &str) -> RequestBuilder {
        self.request_on(&self.link.shared, node, method, path)
    }

    /// Returns an HTTP client for relaying a browser's requests to [`Client::current_url`]. It sends no key.
    ///
    /// # Errors
    /// [`Error::Config`] if the CA is invalid.
    pub fn relay(&self) -> Result<reqwest::Client> {
        crate::link::without_redirects(&self.config)
    }

    /// Returns the URL of `path` on the last node that responded.
    pub fn current_url(&self, path: &str) -> String {
        self.config.url(self.current_node(), path)
    }

    /// Returns whether a node passes the health check at `path` in time.
    fn is_up(&self, node: &str, path: &str, within: Duration) -> impl Future<Output = bool> + use<> {
        let request = self.link.shared.get(self.config.url(node, path)).timeout(within);
        async move { request.send().await.is_ok_and(|response| response.status().is_success()) }
    }

    /// Returns a future that tells whether a node answers its liveness check. All transfers that are waiting for the
    /// node share one check, so that they do not add load to a node that is already slow.
    pub(crate) fn is_alive(&self, node: &str) -> LivenessCheck {
        let mut checks = self.liveness.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((started, check)) = checks.get(node)
            && started.elapsed() < LIVENESS_INTERVAL
        {
            return check.clone();
        }
        let check = self.is_up(node, "/livez", STALL_TIMEOUT - LIVENESS_INTERVAL).boxed().shared();
        checks.insert(node.into(), (Instant::now(), check.clone()));
        check
    }

    /// Starts the search for the node with the lowest latency, unless it has already started. The future resolves when
    /// the search has ended, and later requests go first to the node that it found.
    pub(crate) fn choose_node(&self) -> Shared<BoxFuture<'static, ()>> {
        let Config { nodes, prefers_nearest, timeouts, .. } = &self.config;
        let search = || {
            let candidates = if *prefers_nearest && nodes.len() > 1 { &nodes[..] } else { &[] };
            let checks = FuturesUnordered::from_iter(candidates.iter().enumerate().map(|(index, node)| {
                let is_ready = self.is_up(node, "/readyz", timeouts.unreachable);
                // Earlier nodes get a head start, so a later one wins only if it is clearly nearer.
                let delay = tokio::time::sleep(NEARER_BY * index as u32);
                async move {
                    delay.await;
                    if is_ready.await { Some(index) } else { None }
                }
            }));
            let current = self.current.clone();
            let adopt_first_ready =
                checks.filter_map(std::future::ready).take(1).map(move |index| current.store(index, Ordering::Relaxed));
            tokio::spawn(adopt_first_ready.collect::<()>()).map(drop).boxed().shared()
        };
        self.search.get_or_init(search).clone()
    }

    /// Like [`Client::raw_request`], on the given HTTP client.
    pub(crate) fn request_on(&self, http: &reqwest::Client, node: &str, method: Method, path: &str) -> RequestBuilder {
        // The `at` parameter asks for the state at an earlier point in the log. Blobs are immutable, so it is left out
        // for them.
        let at = if path.starts_with("/v1/blobs/") { None } else { self.config.at.clone() };
        let url = request::path(&self.config.url(node, path), &[("project", self.project.get().cloned()), ("at", at)]);
        let mut request = http.request(method, url).header(VERSION_HEADER, compatibility::header(Version::CURRENT));
        if path.starts_with("/v1/events") && !self.wants_causes.load(Ordering::Relaxed) {
            request = request.header("prefer", forge_api::event::WITHOUT_REPLAY);
        }
        match &self.config.key {
            // An API key with control characters is not a valid header value. Leave it out, and the hub reports it as
            // missing.
            Some(key) if !key.contains(char::is_control) => request.bearer_auth(key),
            _ => request,
        }
    }

    /// Sends a request, failing over between nodes until one returns a definitive response or time runs out.
    ///
    /// # Errors
    /// `Error::Problem` if the hub rejects the request, and `Error::Unavailable` if time runs out.
    pub fn send(&self, mut request: Request) -> BoxFuture<'_, Result<Response>> {
        Box::pin(async move {
            let needs_key = !request.method.is_safe() && request.idempotency_key.is_none();
            if needs_key {
                // Each write needs its own idempotency key: the client's key, then `KEY.1`, `KEY.2` and so on.
                request.idempotency_key = Some(match self.write_count.fetch_add(1, Ordering::Relaxed) {
                    0 => self.idempotency_key.clone(),
                    count => format!("{}.{count}", self.idempotency_key),
                });
            }
            // The search runs in the background, so this request need not wait for it.
            drop(self.choose_node());
            let mut failed = FailedAttempts::default();
            match self.try_nodes(&request, &mut failed).await {
                Some(Err(problem)) if problem.code == Code::Internal => failed.add_problem(problem),
                Some(answer) => return answer.map_err(Error::Problem),
                None => {}
            }

            // No node gave a definitive answer. If a write may have been applied all the same, report the idempotency
            // key with which it can safely be repeated.
            failed.is_outcome_unknown &= request.method != Method::GET;
            if needs_key && failed.is_outcome_unknown {
                failed.idempotency_key = Some(self.idempotency_key.clone());
            }
            Err(Error::Unavailable(failed.into()))
        })
    }

    /// Repeats rounds over all nodes, with growing pauses. Returns `None` if it gives up without a definitive answer.
    async fn try_nodes(&self, request: &Request, failed: &mut FailedAttempts) -> Option<Answer> {
        let started = Instant::now();
        let mut backoff = BACKOFF_MIN;
        let mut wait = Wait::new(self);
        loop {
            let round = self.round(request, failed);
            let answer = match self.deadline() {
                Some(deadline) => tokio::time::timeout_at(deadline + GRACE, round).await.unwrap_or(None),
                None => round.await,
            };
            // As long as no node has responded, even with a problem, the `unreachable` timeout applies too.
            let limit = if failed.problem.is_none() { self.config.timeouts.unreachable } else { Duration::MAX };
            let remaining = self.time_until(started + request.retry_for.min(limit));
            let may_have_written = failed.is_outcome_unknown && request.method != Method::GET;
            if matches!(answer, Some(Ok(_))) || may_have_written {
                self.outage.accepted();
            }
            if answer.is_some() {
                return answer;
            }
            if self.widen_to_discovered() {
                continue;
            }
            // A client that waits through outages retries even after errors that look permanent. A certificate error,
            // for example, may only be due to a captive portal.
            let cause = failed.problem.as_ref().map_or_else(|| failed.causes(), |problem| problem.detail.clone());
            if !wait.should_retry(&cause) && (backoff >= remaining || failed.is_permanent()) {
                return None;
            }
            self.explain_delay(failed, 0, remaining);
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Tries each node once, moving on when one fails or is slow. Returns `None` if another round might succeed.
    async fn round(&self, request: &Request, failed: &mut FailedAttempts) -> Option<Answer> {
        let first = self.current.load(Ordering::Relaxed);
        let nodes = self.nodes();
        let timeouts = &self.config.timeouts;
        // After `hedge_after` without a response, the next node is tried in parallel. A DELETE gets the full timeout,
        // because it can take seconds on a healthy node.
        let hedge_after = if request.method == Method::DELETE { timeouts.attempt } else { timeouts.hedge_after };
        let hedge_after = hedge_after + 2 * self.link.delay().unwrap_or_default();
        let mut untried = (first..nodes.len()).chain(0..first).peekable();
        let mut attempts = FuturesUnordered::new();
        let mut explain_timer = std::pin::pin!(tokio::time::sleep(EXPLAIN_AFTER + request.wait));
        let mut next_attempt_at = Instant::now();
        loop {
            if let Some(index) = untried.next_if(|_| Instant::now() >= next_attempt_at) {
                next_attempt_at = Instant::now() + hedge_after + request.wait;
                // The node counts as timed out until its attempt ends.
                failed.add_no_response(&nodes[index], TIMEOUT_CAUSE.into(), false);
                attempts.push(async move { (index, self.attempt(&nodes[index], request).await) });
            }
            let (index, result) = tokio::select! { biased;
                Some(result) = attempts.next() => result,
                () = tokio::time::sleep_until(next_attempt_at), if untried.peek().is_some() => continue,
                () = &mut explain_timer, if !explain_timer.is_elapsed() && !attempts.is_empty() => {
                    self.explain_delay(failed, attempts.len(), self.time_until(Instant::now() + request.retry_for));
                    continue;
                }
                else => return None,
            };
            // An attempt has ended, so the next node need not wait any longer.
            next_attempt_at = Instant::now();
            let node = &nodes[index];
            match result {
                Ok(Ok(response)) => {
                    // Send the next request to the node that has responded, unless the current node was changed
                    // meanwhile, for example by the background search for the nearest one.
                    let _ = self.current.compare_exchange(first, index, Ordering::Relaxed, Ordering::Relaxed);
                    self.read_headers(&response);
                    return Some(Ok(response));
                }
                Ok(Err(problem)) if problem.code.retryable() && problem.code != Code::Internal => {
                    self.notify(Notice::Retrying { node, cause: &problem.to_string() });
                    failed.no_response.remove(node);
                    failed.add_problem(problem);
                }
                Ok(answer) => return Some(answer),
                Err(error) => {
                    let cause = error.as_ref().map_or(TIMEOUT_CAUSE.into(), cause_of);
                    let was_sent = error.is_none_or(|error| !error.is_connect());
                    self.notify(Notice::Retrying { node, cause: &cause });
                    failed.add_no_response(node, cause, was_sent && request.idempotency_key.is_some());
                }
            }
        }
    }

    /// Sends a request to one node. Fails with `None` if the node falls silent; a large response may take as long as it
    /// keeps arriving.
    async fn attempt(&self, node: &str, request: &Request) -> std::result::Result<Answer, Option<reqwest::Error>> {
        // The `NODES` header asks the node to list the cluster's URLs in its response.
        let mut http = self.raw_request(node, request.method.clone(), &request.path).header(NODES, "?");
        if let Some(body) = &request.body {
            http = http.json(body);
        }
        for (name, value) in [("if-match", &request.if_match), ("idempotency-key", &request.idempotency_key)] {
            if let Some(value) = value {
                http = http.header(name, value);
            }
        }
        let started = Instant::now();
        let timeout = self.config.timeouts.attempt;
        let mut response = tokio::time::timeout(timeout + request.wait, http.send()).await.or(Err(None))??;
        if request.wait.is_zero() {
            self.link.record_delay(started.elapsed());
        }
        self.discover_nodes(node, &response);
        if !response.status().is_success() {
            return Ok(Err(problem_of(response).await));
        }
        let mut bytes = Vec::new();
        while let Some(chunk) = tokio::time::timeout(timeout, response.chunk()).await.or(Err(None))?? {
            bytes.extend_from_slice(&chunk);
        }
        Ok(Ok(Response {
            status: response.status().as_u16(),
            headers: response.headers().clone(),
            bytes: bytes.into(),
        }))
    }

    /// Passes the warnings and the log position in a response to the observer.
    fn read_headers(&self, response: &Response) {
        if let Some(warning) = response.header(forge_api::blob::WARNING_HEADER) {
            self.notify(Notice::Warning(warning));
        }
        if let Some(hub) = response.hub_version()
            && hub.format < Version::CURRENT.format
        {
            self.notify(Notice::Warning(&compatibility::advice(Version::CURRENT, hub)));
        }
        let number = |name| response.header(name)?.parse().ok();
        if let Some(index) = number("forge-pruned-index") {
            self.notify(Notice::Pruned { index });
        }
        let time = response.header("forge-log-time").map(forge_api::text::time);
        if let (Some(index), Some(Ok(time))) = (number("forge-log-index"), time) {
            self.notify(Notice::AsOf { index, time });
        }
    }

    /// Returns the time until `end` or the deadline, whichever is first.
    fn time_until(&self, end: Instant) -> Duration {
        self.deadline().map_or(end, |deadline| deadline.min(end)).saturating_duration_since(Instant::now())
    }

    /// Reports why there is no response yet. `pending` is the number of attempts still in flight.
    fn explain_delay(&self, failed: &FailedAttempts, pending: usize, remaining: Duration) {
        if self.retry_policy() != RetryPolicy::Unlimited
            && let Some(cause) = &failed.summary(self.nodes().len(), pending)
        {
            self.notify(Notice::Delayed { cause, remaining });
        }
    }

    pub(crate) fn notify(&self, notice: Notice<'_>) {
        self.config.observer.iter().for_each(|observer| observer.notice(notice));
    }
}

/// A node's response: either a success or the problem that it reports.
type Answer = std::result::Result<Response, Problem>;

/// Returns those of the comma-separated node URLs in `list` to which the API key may safely be sent.
///
/// Returns `None` if the request to `asked` was redirected to another origin, because that origin must not decide where
/// the key goes. If the list arrived over TLS, only its `https` URLs are returned.
pub(crate) fn trusted_nodes(asked: &str, responder: &Url, list: &str) -> Option<Vec<String>> {
    if Url::parse(asked).ok()?.origin() != responder.origin() {
        return None;
    }
    let is_as_secure = |url: &&str| url.starts_with("https://") || responder.scheme() == "http";
    Some(list.split(',').map(str::trim).filter(is_as_secure).map(String::from).collect())
}

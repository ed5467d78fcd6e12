//! Streaming requests, such as uploads and downloads. Unlike buffered requests, they go to only one node at a time, and
//! they time out only if they stall.

use crate::client::{Client, NODES};
use crate::error::{Error, Result, cause_of, problem_of};
use crate::failed_attempts::{FailedAttempts, TIMEOUT_CAUSE, names_leader};
use crate::link::LIVENESS_INTERVAL;
use crate::outage::Wait;
use bytes::Bytes;
use forge_api::Code;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use reqwest::{Method, RequestBuilder, Response};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The mean pause before a failed transfer is retried. It doubles up to `DOUBLINGS_MAX` times while a node keeps saying
/// that it is too busy.
const BACKOFF: Duration = Duration::from_millis(500);
const DOUBLINGS_MAX: usize = 4;
/// How long a transfer is retried if it has made progress, or a node has told it to wait. This is long enough for the
/// computer to switch networks, and for a node to notice that an earlier upload has broken off.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// How long to wait for a response from a node that still passes liveness checks. It is long because the node may first
/// have to copy a large file to or from other nodes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// The retry state of one upload, download or stream: which node it uses, and how it has failed so far.
pub(crate) struct Transfer<'a> {
    pub client: &'a Client,
    path: &'a str,
    /// Index of the node of the current attempt.
    node: usize,
    /// Until this time, the transfer stays with the current node in spite of failures.
    stay_until: Instant,
    has_progressed: bool,
    /// The time of the first failure since the last progress, and the number of failures since then.
    failures: Option<(Instant, usize)>,
    /// The last error response to a failed attempt, or else why no node responded.
    problem: Option<Error>,
    wait: Wait<'a>,
}

impl<'a> Transfer<'a> {
    /// Prepares a transfer of `path`, starting at the client's current node.
    pub fn new(client: &'a Client, path: &'a str) -> Transfer<'a> {
        let node = client.current.load(Ordering::Relaxed);
        let stay_until = Instant::now();
        Transfer {
            client,
            path,
            node,
            stay_until,
            has_progressed: false,
            failures: None,
            problem: None,
            wait: Wait::new(client),
        }
    }

    fn url(&self) -> &str {
        &self.client.nodes()[self.node]
    }

    /// Builds a request for the shared connection.
    pub fn request(&self, method: Method) -> RequestBuilder {
        self.request_on(&self.client.link.shared, method)
    }

    /// Builds a request for this transfer's node and path on the given HTTP client.
    pub fn request_on(&self, http: &reqwest::Client, method: Method) -> RequestBuilder {
        self.client.request_on(http, self.url(), method, self.path)
    }

    /// Sends a request once, and returns the response whatever its status. `sent` counts the bytes of its body.
    ///
    /// # Errors
    /// If the connection fails or stalls before a response arrives.
    pub async fn send(&self, request: RequestBuilder, sent: impl Fn() -> u64) -> Result<Response> {
        // Completes if nothing is sent for `RESPONSE_TIMEOUT`, or sooner if the node also fails a liveness check.
        let stalled = async {
            let mut sent_before = sent();
            let mut last_progress_at = Instant::now();
            while last_progress_at.elapsed() < RESPONSE_TIMEOUT {
                sleep(LIVENESS_INTERVAL).await;
                let is_alive = sent() != sent_before || self.client.is_alive(self.url()).await;
                // More may have been sent during the liveness check.
                let sent_now = sent();
                if sent_now != sent_before {
                    sent_before = sent_now;
                    last_progress_at = Instant::now();
                } else if !is_alive {
                    return;
                }
            }
        };
        let response = tokio::select! { biased;
            response = request.header(NODES, "?").send() => response.map_err(|error| self.no_response(cause_of(&error)))?,
            () = stalled => return Err(self.no_response(TIMEOUT_CAUSE.into())),
        };
        self.client.discover_nodes(self.url(), &response);
        Ok(response)
    }

    /// Like [`Transfer::send`], for a request without a body. The response time is used to update the latency estimate.
    ///
    /// # Errors
    /// If the connection fails or stalls before a response arrives.
    pub async fn ask(&self, request: RequestBuilder) -> Result<Response> {
        let started = Instant::now();
        self.send(request, || 0).await.inspect(|_| self.client.link.record_delay(started.elapsed()))
    }

    fn no_response(&self, cause: String) -> Error {
        let mut failed = FailedAttempts::default();
        failed.add_no_response(self.url(), cause, false);
        Error::Unavailable(failed.into())
    }

    /// Records that the transfer has made progress, which resets its count of failures. `invested` is the time spent on
    /// sending data that only the current node has. The transfer stays with that node for as long, up to a minute, even
    /// if attempts fail.
    pub fn progress(&mut self, invested: Duration) {
        self.has_progressed = true;
        self.failures = None;
        self.problem = None;
        self.wait = Wait::new(self.client);
        self.stay_until = Instant::now() + invested.min(OUTAGE_MAX / 2);
    }

    /// Prepares the next attempt after a failed one.
    ///
    /// # Errors
    /// Returns `error` if it is final, or if time is up and every node has been tried.
    pub async fn retry(&mut self, error: Error) -> Result<()> {
        let (is_transient, must_stay_on_node) = match &error {
            Error::Problem(problem) if problem.status == 429 || problem.code == Code::OffsetMismatch => (true, true),
            Error::Problem(problem) => (matches!(problem.status, 408 | 502..=504), false),
            Error::Unavailable(_) | Error::ConnectionLost(_) => (true, false),
            _ => (false, false),
        };
        if matches!(&error, Error::Problem(problem) if problem.code == Code::StorageDegraded || names_leader(problem)) {
            // The problem is specific to this node and may last, so switch nodes even if that loses a partial upload.
            self.stay_until = Instant::now();
        }
        let was_interrupted = self.has_progressed && !matches!(error, Error::Problem(_));
        let retry_timeout =
            if must_stay_on_node || was_interrupted { OUTAGE_MAX } else { self.client.config.timeouts.unreachable };
        let client_node = &self.client.current;
        let failed_count = self.failures.map_or(0, |(_, count)| count) + 1;
        if is_transient && !must_stay_on_node && failed_count >= self.client.nodes().len() {
            self.client.widen_to_discovered();
        }
        let node_count = self.client.nodes().len();

        // Choose the error to report. "No response" is merged with earlier ones, and never replaces an actual error
        // response, which says more.
        let error = match (self.problem.take(), error) {
            (Some(Error::Unavailable(mut all)), Error::Unavailable(last)) => {
                all.no_response.extend(last.no_response);
                Error::Unavailable(all)
            }
            (Some(problem @ Error::Problem(_)), Error::Unavailable(_)) => problem,
            (_, error) => error,
        };
        let (failing_since, failure_count) = self.failures.get_or_insert((Instant::now(), 0));
        *failure_count += 1;
        let needs_more_attempts =
            *failure_count < self.client.config.transfer_attempts_min && failing_since.elapsed() < OUTAGE_MAX;
        // A transfer that has stayed with one node must still get the time to try the others.
        let has_untried_nodes = node_count > 1
            && self.stay_until.elapsed() < self.client.config.timeouts.unreachable
            && self.has_progressed;
        let is_exhausted = failing_since.elapsed() >= retry_timeout
            && *failure_count >= node_count
            && !needs_more_attempts
            && !has_untried_nodes;
        if !is_transient {
            return Err(error);
        }
        let waits_through_outages = self.wait.should_retry(&error);
        if is_exhausted && !waits_through_outages {
            return Err(error);
        }

        let pause = backoff(&error, *failure_count);
        self.problem = Some(error);
        if !must_stay_on_node && Instant::now() >= self.stay_until {
            let next = (self.node + 1) % node_count;
            // Move the client on to the next node. If another transfer has already moved it, follow that choice
            // instead, since it may have found a node that works.
            self.node = match client_node.compare_exchange(self.node, next, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => next,
                Err(chosen) => chosen,
            };
        }
        sleep(pause).await;
        Ok(())
    }
}

/// Returns the pause after `failure_count` failures in a row. It is random, because a whole fleet may have failed at
/// once.
fn backoff(error: &Error, failure_count: usize) -> Duration {
    let is_busy = matches!(error, Error::Problem(problem) if problem.status == 429 || problem.code == Code::Overloaded);
    let mean = if is_busy { BACKOFF * (1 << (failure_count - 1).min(DOUBLINGS_MAX)) } else { BACKOFF };
    rand::random_range(mean / 2..mean * 3 / 2)
}

/// Turns an error response into an error.
pub(crate) async fn successful(response: Response) -> Result<Response> {
    if response.status().is_success() { Ok(response) } else { Err(Error::Problem(problem_of(response).await)) }
}

pub(crate) fn header<'r>(response: &'r Response, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}

impl Client {
    /// Opens a streaming response on the first available node. The stream fails after `idle_timeout` without data.
    ///
    /// # Errors
    /// If the hub rejects the request, or no node responds in time.
    pub async fn stream(&self, path: &str, headers: &[(&str, &str)], idle_timeout: Duration) -> Result<ByteStream> {
        let mut transfer = Transfer::new(self, path);
        loop {
            let request = transfer.request(Method::GET);
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            let opened =
                timeout(self.config.timeouts.attempt, async { successful(transfer.ask(request).await?).await });
            match opened.await.unwrap_or_else(|_| Err(transfer.no_response(TIMEOUT_CAUSE.into()))) {
                Ok(response) => {
                    self.outage.accepted();
                    return Ok(with_idle_timeout(response.bytes_stream(), idle_timeout));
                }
                Err(error) => transfer.retry(error).await?,
            }
        }
    }
}

/// The chunks of a streaming response. [`Error::ConnectionLost`] is the only error, and always the last item.
pub type ByteStream = BoxStream<'static, Result<Bytes>>;

/// Fails a stream after `idle_timeout` without data, since a node can die without closing its connections.
pub(crate) fn with_idle_timeout<S>(chunks: S, idle_timeout: Duration) -> ByteStream
where
    S: Stream<Item = reqwest::Result<Bytes>> + Send + 'static,
{
    // After yielding an error, the state becomes `None`, which ends the stream.
    let chunks = futures::stream::unfold(Some(chunks.boxed()), move |chunks_unless_failed| async move {
        let mut chunks = chunks_unless_failed?;
        match tokio::time::timeout(idle_timeout, chunks.next()).await {
            Ok(Some(Ok(chunk))) => Some((Ok(chunk), Some(chunks))),
            Ok(Some(Err(error))) => Some((Err(Error::ConnectionLost(cause_of(&error))), None)),
            Ok(None) => None,
            Err(_) => Some((Err(Error::ConnectionLost(TIMEOUT_CAUSE.into())), None)),
        }
    });
    chunks.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_stream_times_out() {
        let first = futures::stream::once(async { reqwest::Result::Ok(Bytes::from("chunk")) });
        let chunks = with_idle_timeout(first.chain(futures::stream::pending()), Duration::from_secs(45));
        let chunks: Vec<_> = chunks.collect().await;
        assert!(matches!(&chunks[..], [Ok(_), Err(Error::ConnectionLost(why))] if why == TIMEOUT_CAUSE), "{chunks:?}");
    }

    #[test]
    fn pauses_grow_only_while_the_node_is_busy() {
        use Code::{NoLeader, Overloaded, RateLimited};
        let cases = [(RateLimited, 1, 500), (RateLimited, 99, 8000), (Overloaded, 3, 2000), (NoLeader, 99, 500)];
        for (code, failure_count, mean_ms) in cases {
            let pause = backoff(&Error::Problem(forge_api::Problem::new(code, "not now")), failure_count);
            assert!(pause.as_millis().abs_diff(mean_ms) <= mean_ms / 2, "{code:?}, {failure_count}: {pause:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_failures_are_retried_as_often_as_configured() {
        for (transfer_attempts_min, attempt_seconds, expected_count) in [(0, 8, 2), (10, 8, 10), (10, 60, 3)] {
            let config =
                crate::Config { nodes: vec!["http://hub".into()], transfer_attempts_min, ..Default::default() };
            let client = Client::new(config).expect("a valid configuration");
            let mut transfer = Transfer::new(&client, "/");
            let mut count = 1;
            while transfer.retry(Error::ConnectionLost(TIMEOUT_CAUSE.into())).await.is_ok() {
                tokio::time::advance(Duration::from_secs(attempt_seconds)).await;
                count += 1;
            }
            assert_eq!(count, expected_count);
        }
    }
}

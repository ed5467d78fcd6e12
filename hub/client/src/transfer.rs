//! Streaming requests. Unlike other requests they are not hedged, and go to one node at a time.

use crate::client::Client;
use crate::error::{Error, Result, cause_of, problem_of};
use crate::failed_attempts::{FailedAttempts, TIMEOUT_CAUSE};
use bytes::Bytes;
use forge_api::Code;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use reqwest::{Method, RequestBuilder, Response};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of consecutive attempts without progress.
const ATTEMPTS_MAX: usize = 12;
const BACKOFF: Duration = Duration::from_millis(500);

/// The attempts to transfer one resource.
pub(crate) struct Transfer<'a> {
    client: &'a Client,
    path: &'a str,
    /// Timeout for the headers of a response.
    timeout: Duration,
    retry_until: Instant,
    /// Index of the node of the current attempt.
    node: usize,
    /// Number of attempts that have failed since the last progress.
    pub failed_count: usize,
    /// The last response to one of them, which says more than another node being down.
    problem: Option<Error>,
}

impl<'a> Transfer<'a> {
    pub fn new(client: &'a Client, path: &'a str, timeout: Duration, retry_for: Duration) -> Transfer<'a> {
        let node = client.current.load(Ordering::Relaxed);
        Transfer {
            client,
            path,
            timeout,
            retry_until: Instant::now() + retry_for,
            node,
            failed_count: 0,
            problem: None,
        }
    }

    pub fn request(&self, method: Method) -> RequestBuilder {
        self.client.raw_request(&self.client.config.nodes[self.node], method, self.path)
    }

    /// Sends a request once, and returns the response whatever its status.
    pub async fn probe(&self, request: RequestBuilder) -> Result<Response> {
        let cause = match tokio::time::timeout(self.timeout, request.send()).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => cause_of(&error),
            Err(_) => TIMEOUT_CAUSE.into(),
        };
        let mut failed = FailedAttempts::default();
        failed.add_no_response(&self.client.config.nodes[self.node], cause, false);
        Err(Error::Unavailable(failed.into()))
    }

    /// Like [`Transfer::probe`], but an error response is an error.
    pub async fn send(&self, request: RequestBuilder) -> Result<Response> {
        let response = self.probe(request).await?;
        if response.status().is_success() { Ok(response) } else { Err(Error::Problem(problem_of(response).await)) }
    }

    /// Moves on to the next node after a failed attempt.
    ///
    /// Returns `error` if it is final, if time is up and every node has been tried, or after [`ATTEMPTS_MAX`] failures.
    pub async fn fail_over(&mut self, error: Error) -> Result<()> {
        let is_transient = match &error {
            Error::Problem(problem) => {
                matches!(problem.status, 429 | 503 | 504) || problem.code == Code::OffsetMismatch
            }
            other => matches!(other, Error::Unavailable(_) | Error::ConnectionLost(_)),
        };
        let (current, node_count) = (&self.client.current, self.client.config.nodes.len());
        let earlier = self.problem.take().filter(|_| self.failed_count > 0 && matches!(error, Error::Unavailable(_)));
        let error = earlier.unwrap_or(error);
        self.failed_count += 1;
        let is_time_up = Instant::now() >= self.retry_until && self.failed_count >= node_count;
        if !is_transient || self.failed_count >= ATTEMPTS_MAX || is_time_up {
            return Err(error);
        }
        self.problem = Some(error).filter(|error| matches!(error, Error::Problem(_)));
        // Concurrent transfers that fail on one node all move to the next, instead of skipping one each.
        let _ = current.compare_exchange(self.node, (self.node + 1) % node_count, Ordering::Relaxed, Ordering::Relaxed);
        tokio::time::sleep(BACKOFF).await;
        self.node = current.load(Ordering::Relaxed);
        Ok(())
    }
}

impl Client {
    /// Opens a streaming response on the first available node. The stream fails after `idle_timeout` without data.
    pub async fn stream(&self, path: &str, headers: &[(&str, &str)], idle_timeout: Duration) -> Result<ByteStream> {
        let mut transfer = Transfer::new(self, path, self.config.timeouts.attempt, self.config.timeouts.unreachable);
        loop {
            let request = transfer.request(Method::GET);
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            match transfer.send(request).await {
                Ok(response) => return Ok(with_idle_timeout(response.bytes_stream(), idle_timeout)),
                Err(error) => transfer.fail_over(error).await?,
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
    let chunks = futures::stream::unfold(Some(chunks.boxed()), move |open| async move {
        let mut chunks = open?;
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
}

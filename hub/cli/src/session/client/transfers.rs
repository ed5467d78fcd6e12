//! Streaming requests. Unlike other requests they are not hedged, and go to one node at a time.

use super::{ATTEMPT_TIMEOUT, Client, RETRY_UNREACHABLE_FOR};
use crate::session::failed_attempts::{FailedAttempts, TIMEOUT_CAUSE, cause_of, problem_of};
use crate::terminal::fail::Failure;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use reqwest::Method;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of consecutive attempts without progress.
const ATTEMPTS_MAX: usize = 12;
const BACKOFF: Duration = Duration::from_millis(500);

impl Client {
    /// Opens a streaming response on the first available node. The stream fails after `idle_timeout` without data.
    pub async fn stream(
        &self,
        path: &str,
        accept: &str,
        last_event: Option<&str>,
        idle_timeout: Duration,
    ) -> Result<ByteStream, Failure> {
        self.at_any_node(RETRY_UNREACHABLE_FOR, async |_| {
            let mut request = self.request_to_current_node(Method::GET, path).header("accept", accept);
            if let Some(id) = last_event {
                request = request.header("last-event-id", id);
            }
            let response = self.within(ATTEMPT_TIMEOUT, request.send()).await?;
            if !response.status().is_success() {
                return Err(self.final_problem(problem_of(response).await));
            }
            Ok(with_idle_timeout(response.bytes_stream(), idle_timeout))
        })
        .await
    }

    /// Awaits I/O on the current node, with a timeout.
    pub async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = reqwest::Result<T>>,
    ) -> Result<T, Failure> {
        match tokio::time::timeout(limit, work).await {
            Ok(done) => done.map_err(|error| self.no_response(cause_of(&error))),
            Err(_) => Err(self.no_response(TIMEOUT_CAUSE.into())),
        }
    }

    /// Runs `transfer`, moving to the next node after each retryable failure.
    ///
    /// Gives up once `retry_for` has elapsed and every node has been tried, or after [`ATTEMPTS_MAX`] consecutive
    /// failures. `transfer` receives the failure count, and resets it when it makes progress.
    pub async fn at_any_node<T>(
        &self,
        retry_for: Duration,
        mut transfer: impl AsyncFnMut(&mut usize) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (started, mut failed_count) = (Instant::now(), 0);
        loop {
            let node = self.current.load(Ordering::Relaxed);
            let failure = match transfer(&mut failed_count).await {
                Ok(done) => return Ok(done),
                Err(failure) => failure,
            };
            failed_count += 1;
            let timed_out = started.elapsed() >= retry_for && failed_count >= self.nodes.len();
            if !failure.is_retryable() || failed_count >= ATTEMPTS_MAX || timed_out {
                return Err(failure);
            }
            // Concurrent transfers that fail on one node all move to the next, instead of skipping one each.
            let _ = self.current.compare_exchange(node, node + 1, Ordering::Relaxed, Ordering::Relaxed);
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// Builds the failure for an unresponsive current node.
    fn no_response(&self, cause: String) -> Failure {
        let mut failed = FailedAttempts::default();
        failed.add_no_response(&self.nodes[self.current.load(Ordering::Relaxed) % self.nodes.len()], cause, false);
        failed.into_failure(&self.name)
    }
}

/// The chunks of a streaming response. An error describes why the stream broke, and is always the last item.
pub type ByteStream = BoxStream<'static, Result<Bytes, String>>;

/// Fails a stream after `idle_timeout` without data, since a node can die without closing its connections.
fn with_idle_timeout<S>(chunks: S, idle_timeout: Duration) -> ByteStream
where
    S: Stream<Item = reqwest::Result<Bytes>> + Send + 'static,
{
    let chunks = futures::stream::unfold(Some(chunks.boxed()), move |open| async move {
        let mut chunks = open?;
        match tokio::time::timeout(idle_timeout, chunks.next()).await {
            Ok(Some(Ok(chunk))) => Some((Ok(chunk), Some(chunks))),
            Ok(Some(Err(error))) => Some((Err(cause_of(&error)), None)),
            Ok(None) => None,
            Err(_) => Some((Err(TIMEOUT_CAUSE.into()), None)),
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
        assert_eq!(chunks.collect::<Vec<_>>().await, [Ok(Bytes::from("chunk")), Err(TIMEOUT_CAUSE.to_owned())]);
    }
}

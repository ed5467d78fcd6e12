//! Drains request bodies that a handler left unread.
//!
//! A client that is still sending when the server closes the connection sees a broken pipe instead of the response. To
//! avoid that, the server discards the rest of the body, up to a limit, while it responds.

use super::middleware::Caller;
use axum::body::{Body, BodyDataStream, HttpBody};
use axum::extract::Request;
use axum::http::header;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Maximum bytes drained for authenticated and unauthenticated callers. Beyond that, the connection is closed.
const DRAIN_BYTES_MAX: u64 = 256 << 20;
const DRAIN_UNAUTHENTICATED_BYTES_MAX: u64 = 16 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bodies drained concurrently.
pub const DRAINS_MAX: usize = 256;

/// A request body that is drained in the background when dropped.
struct DrainedBody {
    body: Option<BodyDataStream>,
    /// `false` while a client that sent `Expect: 100-continue` is still waiting for permission to send.
    may_send: bool,
    caller: Caller,
    drains: Arc<Semaphore>,
}

/// Wraps the request body so that any unread remainder is drained.
pub fn drain_unread(request: &mut Request, caller: &Caller, drains: &Arc<Semaphore>) {
    if request.body().is_end_stream() {
        return;
    }
    // A client that waits for `100 Continue` sends no body until it is first read, so there may be nothing to drain.
    let expects = request.headers().get(header::EXPECT);
    let may_send = !expects.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    let body = Some(std::mem::take(request.body_mut()).into_data_stream());
    let drained = DrainedBody { body, may_send, caller: caller.clone(), drains: drains.clone() };
    *request.body_mut() = Body::from_stream(drained);
}

impl Stream for DrainedBody {
    type Item = Result<Bytes, axum::Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // Reading the body sends `100 Continue` to a client that is waiting for it.
        self.may_send = true;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = body.poll_next_unpin(context);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.body = None;
        }
        polled
    }
}

impl Drop for DrainedBody {
    /// Reads and discards the rest of the body in the background, unless too many bodies are already being drained.
    fn drop(&mut self) {
        let Some(mut body) = self.body.take() else { return };
        if !self.may_send {
            return;
        }
        let permit = self.drains.clone().try_acquire_owned();
        let (Ok(permit), Ok(runtime)) = (permit, Handle::try_current()) else { return };
        let is_authenticated = self.caller.is_authenticated();
        let bytes_max = if is_authenticated { DRAIN_BYTES_MAX } else { DRAIN_UNAUTHENTICATED_BYTES_MAX };
        let read = async move {
            let mut bytes = 0;
            while let Some(Ok(part)) = body.next().await {
                bytes += part.len() as u64;
                if bytes > bytes_max {
                    break;
                }
            }
            drop(permit);
        };
        // Detached: the task exits when the body ends, the connection closes or a limit is reached.
        runtime.spawn(async { tokio::time::timeout(DRAIN_TIMEOUT, read).await });
    }
}

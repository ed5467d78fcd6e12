//! One connection for server-sent events, which does not resume by itself.

use crate::client::Client;
use forge_client::{Error, Frame};
use futures::{StreamExt, TryStreamExt};
use reqwest::Method;

/// An open stream.
pub struct EventStream(forge_client::EventStream);

impl EventStream {
    /// Opens a stream.
    pub async fn open(client: &Client, path: &str, last_event_id: Option<u64>) -> EventStream {
        EventStream::try_open(client, path, last_event_id).await.expect("a stream")
    }

    /// Opens a stream, or returns `None` if the node is unreachable or responds with an error.
    pub async fn try_open(client: &Client, path: &str, last_event_id: Option<u64>) -> Option<EventStream> {
        let last = last_event_id.map(|id| id.to_string());
        let mut headers = vec![("accept", "text/event-stream")];
        headers.extend(last.as_deref().map(|id| ("last-event-id", id)));
        let response = client.request(Method::GET, path, &headers, None).send().await.ok()?;
        if response.status() != 200 {
            return None;
        }
        let kind = response.headers().get("content-type").and_then(|v| v.to_str().ok());
        assert!(kind.is_some_and(|k| k.starts_with("text/event-stream")));
        let chunks = response.bytes_stream().map_err(|error| Error::ConnectionLost(error.to_string()));
        Some(EventStream(forge_client::EventStream::new(chunks.boxed())))
    }

    /// Returns the next frame, skipping comments, or `None` when the stream closes or fails.
    pub async fn next(&mut self) -> Option<Frame> {
        self.0.next().await.ok()?
    }

    /// Collects frames up to, but not including, the next one named `event`.
    pub async fn until(&mut self, event: &str) -> Vec<Frame> {
        let mut frames = Vec::new();
        while let Some(frame) = self.next().await {
            if frame.event == event {
                return frames;
            }
            frames.push(frame);
        }
        panic!("the stream ended before `{event}`: {frames:?}");
    }
}

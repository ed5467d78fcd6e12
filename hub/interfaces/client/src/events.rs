//! Server-sent events.

use crate::body::{Body, parse_json};
use crate::client::Client;
use crate::config::Notice;
use crate::error::{Error, Result};
use crate::transfer::ByteStream;
use bytes::Bytes;
use forge_api::event::LogEntry;
use futures::TryStreamExt;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// How long a stream may be silent before it counts as lost. The hub sends a heartbeat every 15 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
const RECONNECT_AFTER: Duration = Duration::from_millis(200);
/// Maximum size of a frame, which is far more than the JSON of the largest event.
const FRAME_BYTES_MAX: usize = 64 << 20;

/// One event of a stream.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Frame {
    /// The log index, if this is a log event.
    pub id: Option<u64>,
    pub event: String,
    pub data: String,
}

impl Frame {
    /// Deserializes the data.
    ///
    /// # Errors
    /// `Error::InvalidResponse` if the data is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        parse_json(self.data.as_bytes())
    }
}

/// The frames of one response.
pub struct EventStream {
    chunks: ByteStream,
    unread: Bytes,
    /// The bytes of the next frame that have been received so far.
    partial: Vec<u8>,
}

impl EventStream {
    /// Reads frames from the body of a response.
    pub fn new(chunks: ByteStream) -> EventStream {
        EventStream { chunks, unread: Bytes::new(), partial: Vec::new() }
    }

    /// Returns the next frame, skipping comments, or `None` at the end of the response.
    ///
    /// # Errors
    /// If the connection is lost, or a frame is too large.
    pub async fn next(&mut self) -> Result<Option<Frame>> {
        while self.partial.len() <= FRAME_BYTES_MAX {
            if self.unread.is_empty() {
                let Some(chunk) = self.chunks.try_next().await? else { return Ok(None) };
                self.unread = chunk;
            }
            // Move one line, or as much of it as has arrived, to the partial frame. A blank line ends the frame.
            let line_bytes =
                self.unread.iter().position(|byte| *byte == b'\n').map_or(self.unread.len(), |end| end + 1);
            self.partial.extend_from_slice(&self.unread.split_to(line_bytes));
            if self.partial.ends_with(b"\n\n")
                && let Some(frame) = frame(&std::mem::take(&mut self.partial))
            {
                return Ok(Some(frame));
            }
        }
        Err(Error::InvalidResponse(format!("an event exceeds {FRAME_BYTES_MAX} bytes, the limit for an event stream")))
    }
}

/// Parses the lines of one frame. Returns `None` if it has neither a type nor data, like a comment.
fn frame(block: &[u8]) -> Option<Frame> {
    let mut frame = Frame::default();
    for line in String::from_utf8_lossy(block).lines() {
        match line.split_once(':').map(|(name, value)| (name, value.trim_start())) {
            Some(("id", id)) => frame.id = id.parse().ok(),
            Some(("event", event)) => event.clone_into(&mut frame.event),
            Some(("data", data)) => frame.data.push_str(data),
            _ => {}
        }
    }
    if frame.data.is_empty() && frame.event.is_empty() { None } else { Some(frame) }
}

impl Client {
    /// Passes each event at `path` to `handle` until the hub ends the stream. Resumes if the connection drops.
    ///
    /// # Errors
    /// If the stream cannot be opened or reopened, or is malformed.
    pub async fn follow(&self, path: &str, handle: &mut dyn FnMut(&Body<LogEntry>)) -> Result<()> {
        let mut last_event_id: Option<String> = None;
        loop {
            let mut headers = vec![("accept", "text/event-stream")];
            if let Some(id) = &last_event_id {
                headers.push(("last-event-id", id));
            }
            let mut frames = EventStream::new(self.stream(path, &headers, IDLE_TIMEOUT).await?);
            loop {
                let frame = match frames.next().await {
                    Ok(Some(frame)) if frame.event == "end" => return Ok(()),
                    Ok(Some(frame)) if frame.event == "bye" => {
                        // The hub asks for a reconnection. Resume from how far it has read the log, which may be well
                        // past the last matching event.
                        let bye: serde_json::Value = serde_json::from_str(&frame.data).unwrap_or_default();
                        if let Some(index) = bye["index"].as_u64() {
                            last_event_id = Some(index.to_string());
                        }
                        break;
                    }
                    Ok(Some(frame)) => frame,
                    Ok(None) | Err(Error::ConnectionLost(_)) => break,
                    Err(error) => return Err(error),
                };
                if let Ok(event) = frame.json() {
                    if let Some(id) = frame.id {
                        last_event_id = Some(id.to_string());
                    }
                    handle(&event);
                }
            }
            self.notify(Notice::Retrying { node: self.current_node(), cause: "connection lost" });
            tokio::time::sleep(RECONNECT_AFTER).await;
        }
    }
}

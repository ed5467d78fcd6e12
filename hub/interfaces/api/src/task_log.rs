//! What a task has printed: `GET /v1/jobs/{id}/tasks/{n}/log`.
//!
//! An offset counts the bytes that the program wrote to one stream, including those that were not kept, so it means the
//! same while the task runs and after it has ended. To follow a stream, request [`LogChunk::next_query`] until a chunk is
//! `complete`, and pause unless it [has more](LogChunk::has_more). Every byte then arrives once, or is counted as omitted.
//!
//! # Examples
//! ```
//! use forge_api::task_log::LogChunk;
//!
//! let chunk: LogChunk = serde_json::from_str(
//!     r#"{"stream": "stdout", "attempt": 1, "restarted": false, "source": "live", "omitted_bytes": 0, "offset": 0,
//!         "encoding": "utf-8", "data": "hi\n", "next_offset": 3, "written_bytes": 3, "complete": false}"#,
//! )?;
//! assert_eq!(chunk.bytes().as_deref(), Some(&b"hi\n"[..]));
//! assert_eq!(chunk.next_query(), "stream=stdout&offset=3&attempt=1");
//! # Ok::<(), serde_json::Error>(())
//! ```

use base64::prelude::{BASE64_STANDARD, Engine};
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named! {
    /// One of a task's two output streams.
    #[derive(ToSchema)]
    pub enum LogStream {
        Stdout = "stdout",
        Stderr = "stderr",
    }
}

named! {
    /// Where a chunk of a log comes from.
    #[derive(ToSchema)]
    pub enum LogSource {
        /// The agent that is running the task.
        Live = "live",
        /// The log that was stored with the task's result.
        Stored = "stored",
        /// No log is available: the task is queued, its result is on its way, or it ended without one.
        None = "none",
        /// The log is temporarily unavailable: the task is running, but its agent is disconnected, busy or did not
        /// respond.
        Unreachable = "unreachable",
        ..
    }
}

named! {
    /// How a chunk's bytes are written in JSON.
    #[derive(ToSchema)]
    pub enum LogEncoding {
        Utf8 = "utf-8",
        /// Used if the bytes are not valid UTF-8, for example because the chunk ends within a character.
        Base64 = "base64",
    }
}

/// Up to 256 KiB of consecutive bytes from one stream of a task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LogChunk {
    pub stream: LogStream,
    /// The number of the attempt that printed these bytes. Null if no attempt of the task has been seen yet.
    pub attempt: Option<u16>,
    /// Whether the requested offset was ignored, because it refers to the log of a different attempt. The chunk then
    /// starts from offset 0.
    pub restarted: bool,
    pub source: LogSource,
    /// The number of bytes right before `offset` that were requested, but not kept because of the job's `log_limit_bytes`.
    pub omitted_bytes: u64,
    /// The offset of the first byte of `data`.
    pub offset: u64,
    pub encoding: LogEncoding,
    pub data: String,
    /// The offset to request next.
    pub next_offset: u64,
    /// How much the program is known to have written to this stream.
    pub written_bytes: u64,
    /// Whether the task has ended for good and nothing follows this chunk.
    pub complete: bool,
}

impl LogChunk {
    /// Returns `bytes` as a chunk's `encoding` and `data`.
    pub fn encode(bytes: Vec<u8>) -> (LogEncoding, String) {
        match String::from_utf8(bytes) {
            Ok(text) => (LogEncoding::Utf8, text),
            Err(error) => (LogEncoding::Base64, BASE64_STANDARD.encode(error.as_bytes())),
        }
    }

    /// Returns the bytes that the program wrote, or `None` if `data` is malformed.
    pub fn bytes(&self) -> Option<Vec<u8>> {
        match self.encoding {
            LogEncoding::Utf8 => Some(self.data.clone().into_bytes()),
            LogEncoding::Base64 => BASE64_STANDARD.decode(&self.data).ok(),
        }
    }

    /// Returns whether the program has already written bytes beyond this chunk, so that they can be requested without
    /// waiting.
    pub fn has_more(&self) -> bool {
        self.next_offset < self.written_bytes
    }

    /// Returns the query string that requests what follows this chunk.
    pub fn next_query(&self) -> String {
        let attempt = self.attempt.map(|attempt| format!("&attempt={attempt}")).unwrap_or_default();
        format!("stream={}&offset={}{attempt}", self.stream.name(), self.next_offset)
    }
}

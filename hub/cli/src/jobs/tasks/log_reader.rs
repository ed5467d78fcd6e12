//! Reads one stream of a task, whether it is running or has finished. Any node can continue where another one stopped.

use crate::terminal::fail::{Failure, OTHER};
use forge_api::task_log::{LogChunk, LogStream};
use forge_client::{Client, Request, path};

#[derive(Clone)]
pub struct LogReader {
    path: String,
    offset: u64,
    /// The attempt that `offset` refers to.
    attempt: Option<u16>,
}

/// The next bytes of a stream.
#[derive(Default)]
pub struct Part {
    pub bytes: Vec<u8>,
    /// How many bytes of the stream just before `bytes` were dropped, because the log exceeded its size limit.
    pub omitted_bytes: u64,
    /// Whether these are the first bytes of a new attempt.
    pub is_restart: bool,
    /// Whether more can be read at once.
    pub has_more: bool,
    /// Whether the stream has ended, so that no more bytes will ever follow.
    pub is_complete: bool,
    /// How much the program is known to have written.
    pub written_bytes: u64,
}

impl LogReader {
    pub fn new(job: &str, task: u32, stream: LogStream) -> LogReader {
        LogReader {
            path: format!("/v1/jobs/{job}/tasks/{task}/log?stream={}", stream.name()),
            offset: 0,
            attempt: None,
        }
    }

    /// Makes the reader read the log of this attempt, instead of the task's latest attempt.
    pub fn pin(&mut self, attempt: u16) {
        self.path += &format!("&of_attempt={attempt}");
    }

    pub fn seek(&mut self, offset: u64) {
        self.offset = offset;
    }

    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Like [`LogReader::next`], but reads every attempt to its end, as if they were one run. Cancel safe.
    pub async fn next_of_all(&mut self, client: &Client) -> Result<Part, Failure> {
        let attempt = self.attempt.unwrap_or(1);
        // Read through copies, so that a cancelled call leaves the position unchanged.
        let mut latest_reader = self.clone();
        let mut pinned_reader = self.clone();
        let part = latest_reader.next(client).await?;
        match latest_reader.attempt {
            // A newer attempt has begun. Discard its part for now, and first finish reading the current attempt.
            Some(latest_attempt) if latest_attempt > attempt => pinned_reader.pin(attempt),
            Some(latest_attempt) if latest_attempt == attempt => {
                *self = latest_reader;
                return Ok(part);
            }
            // The attempt to be read has not started yet.
            _ => return Ok(Part::default()),
        }
        let part = match pinned_reader.next(client).await {
            // The attempt's agent was lost before it could deliver the logs.
            Err(failure) if failure.code() == forge_api::Code::NotFound.name() => Part::default(),
            part => part?,
        };
        if part.has_more {
            self.attempt = Some(attempt);
            self.offset = pinned_reader.offset;
        } else {
            self.attempt = Some(attempt + 1);
            self.offset = 0;
        }
        Ok(Part { has_more: true, is_restart: false, is_complete: false, ..part })
    }

    /// Reads the next part of the stream, and moves past it.
    pub async fn next(&mut self, client: &Client) -> Result<Part, Failure> {
        let query = [("offset", Some(self.offset.to_string())), ("attempt", self.attempt.map(|n| n.to_string()))];
        let chunk: LogChunk = client.json(Request::get(path(&self.path, &query))).await?;
        let malformed = || Failure::new(OTHER, "invalid_response", "invalid response from the hub: malformed log");
        let bytes = chunk.bytes().ok_or_else(malformed)?;
        // Without progress, asking again at once would be a busy loop.
        let has_more = chunk.has_more() && (!bytes.is_empty() || chunk.omitted_bytes > 0);
        self.offset = chunk.next_offset;
        self.attempt = chunk.attempt;
        let LogChunk { omitted_bytes, written_bytes, restarted: is_restart, complete: is_complete, .. } = chunk;
        Ok(Part { bytes, omitted_bytes, is_restart, has_more, is_complete, written_bytes })
    }
}

/// Decodes a log for display. Colors are removed, and each redraw of a progress bar becomes a line.
pub fn text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes).replace("\r\n", "\n").replace('\r', "\n");
    // Line by line, so that an unterminated escape sequence cannot hide the rest.
    text.split_inclusive('\n')
        .map(|line| match line.strip_suffix('\n') {
            Some(line) => format!("{}\n", anstream::adapter::strip_str(line)),
            None => anstream::adapter::strip_str(line).to_string(),
        })
        .collect()
}

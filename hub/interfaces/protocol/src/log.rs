//! Reading what a task has printed.
//!
//! An offset counts the bytes that the program wrote to one stream, including those that were not kept. It therefore
//! means the same while the task runs and after it has ended.

use alloc::vec::Vec;
use core::ops::Range;
use forge_event::LeaseId;
use serde::{Deserialize, Serialize};

/// Maximum size of one [`LogPart`].
pub const LOG_PART_BYTES_MAX: u64 = 256 << 10;
/// How long the hub waits for an agent to answer a request for a task's log.
pub const LOG_TIMEOUT_MS: u64 = 4_000;

/// One of a task's two output streams.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Stream {
    Stdout,
    Stderr,
}

/// A request for the output of a running task.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct LogRequest {
    pub lease: LeaseId,
    pub stream: Stream,
    /// The first byte that is wanted.
    pub offset: u64,
}

/// Consecutive bytes of a stream.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct LogPart {
    /// The offset of `bytes` in the stream. It is greater than the requested offset if the bytes in between were not
    /// kept.
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// How much the program has written so far.
    pub written: u64,
}

impl LogPart {
    /// Returns the answer for a stream to which nothing has been written.
    pub fn empty(offset: u64) -> LogPart {
        LogPart { offset, bytes: Vec::new(), written: 0 }
    }

    /// Returns whether this part is a valid response to a request for `offset`: it does not start earlier, is not too
    /// large, and ends within what the program has written.
    pub fn answers(&self, offset: u64) -> bool {
        let length = self.bytes.len() as u64;
        let end = self.offset.checked_add(length);
        self.offset >= offset && length <= LOG_PART_BYTES_MAX && end.is_some_and(|end| end <= self.written.max(offset))
    }
}

/// Returns the byte range to send in response to a request for `offset`. The program has `written` that many bytes, and
/// all of them were kept except for the `omitted` range.
pub fn part_at(offset: u64, omitted: &Range<u64>, written: u64) -> Range<u64> {
    let first = if omitted.contains(&offset) { omitted.end } else { offset };
    let end = if first < omitted.start && !omitted.is_empty() { omitted.start } else { written };
    first..end.clamp(first, first.saturating_add(LOG_PART_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_stops_before_the_omitted_bytes_and_resumes_after_them() {
        let parts = [0, 10, 50, 95, 100, 200].map(|offset| part_at(offset, &(10..90), 100));
        assert_eq!(parts, [0..10, 90..100, 90..100, 95..100, 100..100, 200..200]);
        assert_eq!(part_at(0, &(10..10), 100), 0..100);
        assert_eq!(part_at(1, &(0..0), u64::MAX), 1..LOG_PART_BYTES_MAX + 1);
        assert!(part_at(u64::MAX, &(0..0), 5).is_empty());
    }

    #[test]
    fn impossible_answers_are_recognised() {
        let answers = |offset, length, written| LogPart { offset, bytes: alloc::vec![0; length], written }.answers(10);
        assert!(answers(10, 5, 15) && answers(20, 5, 30) && answers(10, 0, 0));
        assert!(!answers(9, 1, 15) && !answers(10, 6, 15) && !answers(u64::MAX, 1, u64::MAX));
        assert!(!answers(10, LOG_PART_BYTES_MAX as usize + 1, u64::MAX));
    }
}

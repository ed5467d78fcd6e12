//! The value of a task: one record for each of its calls, in order.
//!
//! A record is a [`Status`] byte, the length of its contents as a little-endian `u64`, and the contents. Agents write
//! records and clients read them. The hub never interprets their contents.

use crate::command::{CallSum, Outcome, TaskResult, TaskValue};
use alloc::vec::Vec;
use serde_json::json;

/// The size of a record without its contents.
pub const HEADER_BYTES: usize = 9;

/// How a call ended, which determines what its record contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    /// A pickle of the return value.
    Returned = 0,
    /// A pickle of the tuple `(type_name, message, traceback_text, pickled_exception_or_None)`.
    Raised = 1,
    /// A JSON object with the `cause` and the `detail` of any other failure.
    Failed = 2,
    /// Not a call, but a list of discarded files, which can end a value of cluster format 1. Readers skip it.
    Discarded = 3,
}

/// Returns the header of a record whose contents are `bytes` long.
pub fn header(status: Status, bytes: u64) -> [u8; HEADER_BYTES] {
    let mut header = [status as u8; HEADER_BYTES];
    header[1..].copy_from_slice(&bytes.to_le_bytes());
    header
}

/// Returns a whole record.
pub fn encode(status: Status, contents: &[u8]) -> Vec<u8> {
    [&header(status, contents.len() as u64), contents].concat()
}

/// Returns the whole record of a call that has neither returned nor raised. `detail` is for people to read.
pub fn failed(outcome: &Outcome, detail: &str) -> Vec<u8> {
    let failure = json!({"cause": outcome.cause(), "detail": detail});
    encode(Status::Failed, alloc::format!("{failure}").as_bytes())
}

/// Returns whether the value in a Python task's result has a record for each call that the result reports as
/// successful. If the value is stored in a blob, only its size is checked.
pub(super) fn match_calls(result: &TaskResult) -> bool {
    let has_succeeded = result.outcome.is_success();
    let Some(value) = &result.value else { return !has_succeeded };
    let earlier = result.earlier.unwrap_or_default();
    let Some(last_bytes) = value.bytes().checked_sub(earlier.value_bytes) else { return false };
    if earlier.count == 0 && matches!(value, TaskValue::Stored(_, sums) if sums.earlier != CallSum::default()) {
        return false;
    }
    let TaskValue::Inline(bytes) = value else {
        let earlier_calls_fit = earlier.value_bytes >= u64::from(earlier.count) * HEADER_BYTES as u64;
        return earlier_calls_fit && (!has_succeeded || last_bytes >= HEADER_BYTES as u64);
    };
    let (head, tail) = bytes.split_at(earlier.value_bytes as usize);
    if !are_returns(head, earlier.count.into()) {
        return false;
    }
    if has_succeeded { are_returns(tail, 1) } else { decode(tail).is_some() }
}

/// Returns whether these are the records of exactly `count` calls, all of which have returned.
fn are_returns(value: &[u8], count: usize) -> bool {
    let Some(records) = decode(value) else { return false };
    records.len() == count && records.iter().all(|(status, _)| *status == Status::Returned)
}

/// Returns the records of a value, or `None` if it is malformed.
///
/// # Examples
/// ```
/// use forge_tasks::python::record::{Status, decode, encode};
///
/// let value = [encode(Status::Returned, b"N."), encode(Status::Raised, b").")].concat();
/// assert_eq!(decode(&value), Some(vec![(Status::Returned, &b"N."[..]), (Status::Raised, &b")."[..])]));
/// assert_eq!(decode(&value[..value.len() - 1]), None);
/// ```
pub fn decode(mut value: &[u8]) -> Option<Vec<(Status, &[u8])>> {
    let mut records = Vec::new();
    while let Some((status, rest)) = value.split_first() {
        let status =
            *[Status::Returned, Status::Raised, Status::Failed, Status::Discarded].get(usize::from(*status))?;
        let (length, rest) = rest.split_first_chunk()?;
        let (contents, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
        records.push((status, contents));
        value = rest;
    }
    Some(records)
}

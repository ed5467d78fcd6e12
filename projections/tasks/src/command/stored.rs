//! Checks the digests in a task's result against the bytes that its agent has stored.
//!
//! Verification compares different agents' results only by their digests, so without this check an agent could report
//! the right digests and store anything.

use super::{
    CallHasher, CallSum, CallSums, EntryKind, LAST_LINE_BYTES_MAX, Slice, StoredFields, TaskResult, TaskValue,
    fields_of, tree_digest,
};
use crate::python::BATCH_SIZE_MAX;
use crate::python::record::{HEADER_BYTES, Status};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, ShardIndex};

const READ_BYTES_MAX: u64 = 1 << 20;

/// Returns whether the stored files, stdout, fields and values of a valid result have the digests that it claims.
///
/// `task` is the first task of the result, which may be a batch or a part of one. A truncated stdout can be checked only
/// if the result has [`TaskResult::kept_stdout`].
///
/// # Errors
/// Any error from `blobs`, or `bad_tree`.
pub fn check_stored(task: ShardIndex, result: &TaskResult, blobs: &dyn Blobs) -> Result<bool, Fault> {
    let entries = result.outputs.clone().load(blobs)?;
    if tree_digest(&entries) != result.outputs.digest() {
        return Ok(false);
    }
    for entry in &entries {
        if let EntryKind::File { digest, stored, .. } = entry.kind
            && digest_of(stored, blobs)? != digest
        {
            return Ok(false);
        }
    }
    if let Some(log) = result.command_stdout() {
        let claimed = if log.omitted_bytes == 0 { Some(log.digest) } else { result.kept_stdout };
        if let Some(claimed) = claimed
            && digest_of(log.kept, blobs)? != claimed
        {
            return Ok(false);
        }
    }
    if let Some(fields) = result.stored_fields
        && !check_fields(fields, result, blobs)?
    {
        return Ok(false);
    }
    match result.value {
        Some(TaskValue::Stored(slice, sums)) => check_value(task, slice, sums, result.outcome.is_success(), blobs),
        _ => Ok(true),
    }
}

/// Returns whether stored fields have the digest that they claim and, for a command, are the last line of its stdout.
fn check_fields(fields: StoredFields, result: &TaskResult, blobs: &dyn Blobs) -> Result<bool, Fault> {
    let read = |slice| parts(slice, blobs).collect::<Result<Vec<_>, _>>().map(|parts| parts.concat());
    let Ok(line) = String::from_utf8(read(fields.stored)?) else { return Ok(false) };
    if StoredFields::digest_of(&line) != fields.digest {
        return Ok(false);
    }
    let Some(log) = result.command_stdout() else { return Ok(result.value.is_some()) };
    let bytes = (log.kept.bytes - log.omitted_at).min(2 * LAST_LINE_BYTES_MAX as u64);
    let tail = read(Slice { offset: log.kept.offset + log.kept.bytes - bytes, bytes, ..log.kept })?;
    Ok(fields_of(&tail, bytes < log.written_bytes()) == Some(line))
}

/// Returns whether the stored return values of a batch of Python calls, which starts with task `first`, match the hash
/// `sums` that the agent has reported. Unless the batch `has_succeeded`, one record of a failed call may follow them.
fn check_value(
    first: ShardIndex,
    value: Slice,
    sums: CallSums,
    has_succeeded: bool,
    blobs: &dyn Blobs,
) -> Result<bool, Fault> {
    let Some(mut records) = locate_records(value, blobs)? else { return Ok(false) };
    if !has_succeeded {
        records.pop_if(|(status, _)| *status != Status::Returned as u8);
    }
    // Many hashes can be chosen so that they have any sum, so a single call must not have several records.
    if sums.earlier == CallSum::default() && records.len() != usize::from(has_succeeded) {
        return Ok(false);
    }
    let mut sum = CallSum::default();
    for ((status, pickle), task) in records.into_iter().zip(first..) {
        if status != Status::Returned as u8 {
            return Ok(false);
        }
        sum = sum + hash_of_pickle(task, pickle, blobs)?;
    }
    Ok(sum == sums.earlier + sums.last)
}

fn hash_of_pickle(task: ShardIndex, pickle: Slice, blobs: &dyn Blobs) -> Result<CallSum, Fault> {
    let mut hasher = CallHasher::new(task);
    for part in parts(pickle, blobs) {
        hasher.update(&part?);
    }
    Ok(hasher.finish())
}

/// Returns the status and the location of each Python call's record in a stored value, or `None` if the records are
/// malformed or too many.
fn locate_records(mut rest: Slice, blobs: &dyn Blobs) -> Result<Option<Vec<(u8, Slice)>>, Fault> {
    let mut records = Vec::new();
    while rest.bytes > 0 {
        let Some(bytes_left) = rest.bytes.checked_sub(HEADER_BYTES as u64) else { return Ok(None) };
        let mut header = [0; HEADER_BYTES];
        blobs.read(&rest.digest, rest.offset, &mut header)?;
        let [status, length @ ..] = header;
        let contents = Slice { offset: rest.offset + HEADER_BYTES as u64, bytes: u64::from_le_bytes(length), ..rest };
        if contents.bytes > bytes_left || records.len() as u64 > BATCH_SIZE_MAX {
            return Ok(None);
        }
        records.push((status, contents));
        rest = Slice { offset: contents.offset + contents.bytes, bytes: bytes_left - contents.bytes, ..rest };
    }
    Ok(Some(records))
}

/// Returns the digest of a slice. A whole blob is not read, because the hub has hashed its upload.
fn digest_of(slice: Slice, blobs: &dyn Blobs) -> Result<Digest, Fault> {
    if slice.bytes > 0 && slice.offset == 0 && slice.bytes == blobs.bytes(&slice.digest)? {
        return Ok(slice.digest);
    }
    let mut hasher = blake3::Hasher::new();
    for part in parts(slice, blobs) {
        hasher.update(&part?);
    }
    Ok(Digest(hasher.finalize().into()))
}

fn parts(slice: Slice, blobs: &dyn Blobs) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
    (0..slice.bytes).step_by(READ_BYTES_MAX as usize).map(move |start| {
        let mut part = vec![0; READ_BYTES_MAX.min(slice.bytes - start) as usize];
        blobs.read(&slice.digest, slice.offset + start, &mut part)?;
        Ok(part)
    })
}

//! Compares what two runs of a task have produced.

use super::checkpoints;
use super::table::{Entry, Rows, TaskTable};
use crate::bodies;
use crate::records::blobs::blob_problem;
use crate::records::{JobSnapshot, unreadable};
use crate::requester::Requester;
use forge_adapters::command::{self, Log, TaskValue};
use forge_adapters::python::record::{HEADER_BYTES, Status};
use forge_api::recheck::{
    DIFFERENCES_MAX, Product, ProductChange, ProductDifference, RecheckReport, RecheckVerdict, RecheckedTask,
};
use forge_api::task::{Cause, TaskState};
use forge_api::{Code, Problem};
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Size of the parts in which a value or a log is read.
const PART_BYTES: u64 = 256 << 10;
const PARTIAL_STDOUT: &str = "files and fields are identical, but a resumed run has only the stdout since its last \
    checkpoint; keep stdout as a file, or print progress to stderr";

/// Compares the tasks of a recheck with their first runs.
///
/// # Errors
/// 404 if the job is not a recheck, or if the original has been deleted.
pub async fn report(requester: &Requester, job: &JobSnapshot) -> Result<RecheckReport, Problem> {
    let table = TaskTable::of(job)?;
    let Some(recheck) = table.job.submitted.recheck.clone() else {
        return Err(Problem::new(Code::NotFound, format!("job {} is not a recheck", table.id)));
    };
    let original = job.other(recheck.job)?.ok_or_else(|| Problem::not_found(format!("job {}", recheck.job)))?;
    let original = TaskTable::of(&original)?;
    let task_count = original.count();
    let compare_all = move |rows: Rows<'_>| {
        let tasks = recheck.tasks.iter().map(|(task, _)| compare(rows, &original, *task));
        let tasks = tasks.collect::<Result<_, Problem>>()?;
        Ok(RecheckReport { job: rows.table.id.to_string(), recheck_of: recheck.job.to_string(), task_count, tasks })
    };
    table.query(requester, compare_all).await
}

/// Compares a task of a recheck, which `rows` belong to, with the same task of the `original` job.
///
/// # Errors
/// If the task rows or the blobs that they refer to cannot be read.
fn compare(rows: Rows<'_>, original: &TaskTable, task: ShardIndex) -> Result<RecheckedTask, Problem> {
    let first = rows.reader.row(original.id, task).map_err(unreadable)?;
    let first = first.ok_or_else(|| Problem::not_found(format!("task {task} of job {}", original.id)))?;
    let second = rows.entry(task)?;
    let first_agent = first.agent.to_string();
    let second_agent = rows.attempt(&second)?.map(|(agent, _)| agent.to_string());
    let mut differences = Vec::new();
    let (verdict, detail) = match (rows.state(&second), second.row.as_ref().and_then(bodies::task_failure)) {
        (TaskState::Succeeded, _) => {
            let first = Entry::from(first);
            differences = between(rows, &first, &second)?;
            if differences.is_empty() {
                (RecheckVerdict::Identical, None)
            } else {
                // A task that resumed from a checkpoint has only part of its stdout, so stdout cannot be compared.
                if has_resumed(rows, original, &first)? || has_resumed(rows, rows.table, &second)? {
                    differences.retain(|difference| difference.product != Product::Stdout);
                }
                if differences.is_empty() {
                    (RecheckVerdict::NotCompared, Some(PARTIAL_STDOUT.into()))
                } else {
                    (RecheckVerdict::Different, None)
                }
            }
        }
        // These failures come from the infrastructure, so they do not show whether the program is reproducible.
        (_, Some(failure)) if matches!(failure.cause, Cause::Lost | Cause::NotStarted | Cause::QuotaExceeded) => {
            (RecheckVerdict::NotCompared, Some(failure.detail))
        }
        (_, Some(failure)) => (RecheckVerdict::Failed, Some(failure.detail)),
        (state, None) => (RecheckVerdict::NotCompared, Some(state.name().into())),
    };
    let difference_count = differences.len() as u64;
    differences.truncate(DIFFERENCES_MAX);
    Ok(RecheckedTask { task, verdict, detail, first_agent, second_agent, differences, difference_count })
}

/// Returns whether a task that has succeeded went on from a checkpoint, so that its stdout starts midway.
fn has_resumed(rows: Rows<'_>, table: &TaskTable, entry: &Entry) -> Result<bool, Problem> {
    let last = checkpoints::find(rows.reader, table.id, &table.job, entry.task, entry.row.as_ref());
    Ok(last.map_err(unreadable)?.delivered.is_some())
}

/// Lists what differs between two runs of a task: their stdout or value, their fields and their files.
fn between(rows: Rows<'_>, first: &Entry, second: &Entry) -> Result<Vec<ProductDifference>, Problem> {
    let is_command = rows.table.job.submitted.kind == command::KIND;
    let result = if is_command { Product::Stdout } else { Product::Value };
    let mut differences = Vec::new();
    for product in [result, Product::Field, Product::File] {
        let before = digests(rows, first, product)?;
        let after = digests(rows, second, product)?;
        for name in BTreeSet::from_iter(before.keys().chain(after.keys())) {
            let change = match (before.get(name), after.get(name)) {
                (before, after) if before == after => continue,
                (None, _) => ProductChange::Added,
                (_, None) => ProductChange::Missing,
                _ => ProductChange::Changed,
            };
            differences.push(ProductDifference { product, name: name.clone(), change });
        }
    }
    Ok(differences)
}

/// Returns the digests, by name, of one `product` of a finished task, such as its files or its stdout.
fn digests(rows: Rows<'_>, entry: &Entry, product: Product) -> Result<BTreeMap<Option<String>, Digest>, Problem> {
    let result = entry.result().unwrap_or_default();
    let mut digests = BTreeMap::new();
    match product {
        Product::File => {
            for file in rows.outputs(entry)? {
                digests.insert(Some(file.path.clone()), command::tree_digest(&[file]));
            }
        }
        Product::Field => {
            for (name, value) in result.parsed_fields() {
                digests.insert(Some(name), Digest::of(value.to_string().as_bytes()));
            }
        }
        Product::Stdout => {
            if let Some(log) = result.stdout {
                let digest = printed_digest(&log, |offset, buffer| rows.blobs.read(&log.kept.digest, offset, buffer));
                digests.insert(None, digest.map_err(blob_problem)?);
            }
        }
        Product::Value => {
            let position = entry.row.as_ref().map_or(0, |row| row.task - row.batch.first);
            if let Some(value) = &result.value
                && let Some(digest) = returned_digest(value, position, rows.blobs).map_err(blob_problem)?
            {
                digests.insert(None, digest);
            }
        }
    }
    Ok(digests)
}

/// Hashes a range of the bytes that `read` provides by offset.
fn hash_range(range: Range<u64>, read: impl Fn(u64, &mut [u8]) -> Result<(), Fault>) -> Result<Digest, Fault> {
    let mut hasher = blake3::Hasher::new();
    for first in range.clone().step_by(PART_BYTES as usize) {
        let mut part = vec![0; (range.end - first).min(PART_BYTES) as usize];
        read(first, &mut part)?;
        hasher.update(&part);
    }
    Ok(Digest(hasher.finalize().into()))
}

/// Hashes the stored bytes of a log. The digest recorded with the log is not used, because it is the agent's unverified
/// claim.
fn printed_digest(log: &Log, read: impl Fn(u64, &mut [u8]) -> Result<(), Fault>) -> Result<Digest, Fault> {
    let kept = hash_range(log.kept.offset..log.kept.offset + log.kept.bytes, read)?;
    Ok(Digest::of(&[kept.0, log.digest.0].concat()))
}

/// Returns the digest of what the call at `position` in a batch has returned, or `None` if there is no such record.
fn returned_digest(value: &TaskValue, mut position: u32, blobs: &dyn Blobs) -> Result<Option<Digest>, Fault> {
    let read = |offset: u64, buffer: &mut [u8]| match value {
        TaskValue::Inline(bytes) => {
            buffer.copy_from_slice(&bytes[offset as usize..][..buffer.len()]);
            Ok(())
        }
        TaskValue::Stored(slice, ..) => blobs.read(&slice.digest, slice.offset + offset, buffer),
    };
    // Each record is a status byte, a length and a payload. Only those of returned values count towards `position`.
    let mut offset = 0;
    while value.bytes() - offset >= HEADER_BYTES as u64 {
        let mut header = [0; HEADER_BYTES];
        read(offset, &mut header)?;
        let [status, length @ ..] = header;
        let payload_start = offset + HEADER_BYTES as u64;
        // `offset` moves to the end of this payload, where the next record starts.
        offset = payload_start.saturating_add(u64::from_le_bytes(length));
        if offset > value.bytes() {
            break;
        }
        if status != Status::Returned as u8 {
            continue;
        }
        if position > 0 {
            position -= 1;
            continue;
        }
        return hash_range(payload_start..offset, read).map(Some);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::python::record::encode;
    use forge_projections::adapter::NoBlobs;

    #[test]
    fn claimed_digest_does_not_hide_different_bytes() {
        let digest = |offset, claim: &[u8]| {
            let kept = command::Slice { offset, bytes: 2, ..command::Slice::default() };
            let read = |first: u64, buffer: &mut [u8]| {
                buffer.copy_from_slice(&b"42 42 17"[first as usize..][..2]);
                Ok(())
            };
            printed_digest(&Log { kept, digest: Digest::of(claim), ..Log::default() }, read).expect("readable")
        };
        assert_eq!(digest(0, b"42"), digest(3, b"42"));
        assert_ne!(digest(0, b"42"), digest(6, b"42"));
        assert_ne!(digest(0, b"4 omitted 2"), digest(0, b"4 changed 2"));
    }

    #[test]
    fn call_is_found_in_its_batch_unless_its_record_is_cut_off() {
        let records =
            [encode(Status::Returned, b"a"), encode(Status::Discarded, b"[]"), encode(Status::Returned, b"bc")];
        let bytes = records.concat();
        for length in 0..=bytes.len() {
            let found =
                returned_digest(&TaskValue::Inline(bytes[..length].into()), 1, &NoBlobs).expect("no blob is read");
            let expected = if length == bytes.len() { Some(Digest::of(b"bc")) } else { None };
            assert_eq!(found, expected);
        }
    }
}

//! Compares what two runs of a task have produced.

use super::table::{Entry, Rows, blob_problem};
use crate::bodies;
use crate::ingress::view::retired_problem;
use forge_adapters::command::{self, TaskValue};
use forge_adapters::python::record::{HEADER_BYTES, Status};
use forge_api::Problem;
use forge_api::recheck::{DIFFERENCES_MAX, Product, ProductChange, ProductDifference, RecheckVerdict, RecheckedTask};
use forge_api::task::{Cause, TaskState};
use forge_event::{Digest, JobId, ShardIndex};
use forge_projections::adapter::{Blobs, Fault};
use std::collections::{BTreeMap, BTreeSet};

/// Size of the parts in which a value is read.
const PART_BYTES: u64 = 256 << 10;

/// Compares a task of a recheck, which `rows` belong to, with the same task of the `original` job.
pub fn compare(rows: Rows<'_>, original: JobId, task: ShardIndex) -> Result<RecheckedTask, Problem> {
    let first = rows.reader.row(original, task).map_err(retired_problem)?;
    let first = first.ok_or_else(|| Problem::not_found(format!("task {task} of job {original}")))?;
    let second = rows.entry(task)?;
    let first_agent = first.agent.to_string();
    let second_agent = rows.attempt(&second)?.map(|(agent, _)| agent.to_string());
    let mut differences = Vec::new();
    let (verdict, detail) = match (rows.state(&second), second.row.as_ref().and_then(bodies::task_failure)) {
        (TaskState::Succeeded, _) => {
            differences = between(rows, &first.into(), &second)?;
            (if differences.is_empty() { RecheckVerdict::Identical } else { RecheckVerdict::Different }, None)
        }
        // These causes say nothing about the program.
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

/// Returns the digests of one kind of product of a finished task, by name.
fn digests(rows: Rows<'_>, entry: &Entry, product: Product) -> Result<BTreeMap<Option<String>, Digest>, Problem> {
    let result = entry.result().unwrap_or_default();
    Ok(match product {
        Product::File => {
            let files = rows.outputs(entry)?.into_iter();
            files.map(|file| (Some(file.path.clone()), command::tree_digest(&[file]))).collect()
        }
        Product::Field => {
            let fields = result.parsed_fields().into_iter();
            fields.map(|(name, value)| (Some(name), Digest::of(value.to_string().as_bytes()))).collect()
        }
        Product::Stdout => result.stdout.iter().map(|log| (None, log.digest)).collect(),
        Product::Value => {
            let position = entry.row.as_ref().map_or(0, |row| row.task - row.batch.first);
            let digest = result.value.map(|value| returned_digest(&value, position, rows.blobs));
            digest.transpose().map_err(blob_problem)?.flatten().map(|digest| (None, digest)).into_iter().collect()
        }
    })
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
    let mut offset = 0;
    while value.bytes() - offset >= HEADER_BYTES as u64 {
        let mut header = [0; HEADER_BYTES];
        read(offset, &mut header)?;
        let [status, length @ ..] = header;
        let start = offset + HEADER_BYTES as u64;
        offset = start.saturating_add(u64::from_le_bytes(length));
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
        let mut hasher = blake3::Hasher::new();
        for first in (start..offset).step_by(PART_BYTES as usize) {
            let mut part = vec![0; (offset - first).min(PART_BYTES) as usize];
            read(first, &mut part)?;
            hasher.update(&part);
        }
        return Ok(Some(Digest(hasher.finalize().into())));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::python::record::encode;
    use forge_projections::adapter::NoBlobs;

    #[test]
    fn call_is_found_in_its_batch_unless_its_record_is_cut_off() {
        let records =
            [encode(Status::Returned, b"a"), encode(Status::Discarded, b"[]"), encode(Status::Returned, b"bc")];
        let bytes = records.concat();
        for length in 0..=bytes.len() {
            let found =
                returned_digest(&TaskValue::Inline(bytes[..length].into()), 1, &NoBlobs).expect("no blob is read");
            assert_eq!(found, (length == bytes.len()).then(|| Digest::of(b"bc")));
        }
    }
}

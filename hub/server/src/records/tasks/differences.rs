//! Explains how two runs of a task differ. Whether they agree is for the rules to say.

use crate::bodies;
use forge_adapters::command::{self, CallHasher, CallSum, CallSums, Command, Slice, TaskResult, TaskValue};
use forge_adapters::python::record::{HEADER_BYTES, Status};
use forge_api::recheck::{Product, ProductChange, ProductDifference};
use forge_event::{Digest, ShardIndex};
use forge_projections::TaskRow;
use forge_projections::adapter::{Blobs, Fault, TaskAdapter};
use std::collections::{BTreeMap, BTreeSet};

/// Size of the parts in which a value is read.
const PART_BYTES: u64 = 256 << 10;

/// Returns the product of a row, as a spot check compares it. If the stored bytes contradict the digests that the row's
/// agent has claimed, no run has the same product.
///
/// # Errors
/// Any error from `blobs`.
pub fn stored_product(row: &TaskRow, blobs: &dyn Blobs) -> Result<Digest, Fault> {
    let claimed = bodies::task_result(row).unwrap_or_default();
    if !command::check_stored(row.batch.first, &claimed, blobs)? {
        return Ok(Digest::default());
    }
    Ok(Command.product(row.task, &lone_result(row, blobs)?.encode()))
}

/// Returns a row's result as if its task had not been part of a batch. Of a value, only the hash is left.
pub(super) fn lone_result(row: &TaskRow, blobs: &dyn Blobs) -> Result<TaskResult, Fault> {
    let mut result = bodies::task_result(row).unwrap_or_default();
    if let Some(value) = &result.value {
        let last = hash_of_call(value, row.task, row.task - row.batch.first, blobs)?.unwrap_or_default();
        result.value = Some(TaskValue::Stored(Slice::default(), CallSums { last, ..CallSums::default() }));
    }
    Ok(result)
}

/// Says how two runs have ended, unless they have ended alike.
pub(super) fn of_outcomes(first: &TaskResult, second: &TaskResult) -> Option<String> {
    let [first, second] = [first, second].map(|result| match result.exit_code() {
        Some(code) => format!("exit {code}"),
        None if result.outcome.is_success() => "returned".into(),
        None => result.outcome.cause().replace('_', " "),
    });
    if first == second { None } else { Some(format!("{first}, but {second}")) }
}

/// Lists what differs between two runs of a task that have ended alike: their stdout or value, fields and files.
pub(super) fn of_products(
    task: ShardIndex,
    first: &TaskResult,
    second: &TaskResult,
    blobs: &dyn Blobs,
) -> Result<Vec<ProductDifference>, Fault> {
    let mut differences = Vec::new();
    if of_outcomes(first, second).is_some() {
        return Ok(differences);
    }
    for product in [Product::Stdout, Product::Value, Product::Field, Product::File] {
        let before = digests(task, first, product, blobs)?;
        let after = digests(task, second, product, blobs)?;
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

/// Returns the digests, by name, of one `product` of a run, such as its files or its stdout.
fn digests(
    task: ShardIndex,
    result: &TaskResult,
    product: Product,
    blobs: &dyn Blobs,
) -> Result<BTreeMap<Option<String>, Digest>, Fault> {
    let mut digests = BTreeMap::new();
    match product {
        Product::File => {
            for file in result.outputs.clone().load(blobs)? {
                digests.insert(Some(file.path.clone()), command::tree_digest(&[file]));
            }
        }
        Product::Field => {
            for (name, value) in result.parsed_fields() {
                digests.insert(Some(name), Digest::of(value.to_string().as_bytes()));
            }
        }
        Product::Stdout => {
            if let Some(digest) = result.stdout_digest() {
                digests.insert(None, digest);
            }
        }
        Product::Value => {
            let only_value = TaskResult { value: result.value.clone(), ..TaskResult::default() };
            digests.insert(None, Command.product(task, &only_value.encode()));
        }
    }
    Ok(digests)
}

/// Hashes what `task`, the call at `position` in a batch, has returned. Returns `None` if there is no such record.
fn hash_of_call(
    value: &TaskValue,
    task: ShardIndex,
    mut position: u32,
    blobs: &dyn Blobs,
) -> Result<Option<CallSum>, Fault> {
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
        let mut hasher = CallHasher::new(task);
        for start in (payload_start..offset).step_by(PART_BYTES as usize) {
            let mut part = vec![0; (offset - start).min(PART_BYTES) as usize];
            read(start, &mut part)?;
            hasher.update(&part);
        }
        return Ok(Some(hasher.finish()));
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
                hash_of_call(&TaskValue::Inline(bytes[..length].into()), 7, 1, &NoBlobs).expect("no blob is read");
            let expected = if length == bytes.len() { Some(CallHasher::new(7).update(b"bc").finish()) } else { None };
            assert_eq!(found, expected);
        }
    }
}

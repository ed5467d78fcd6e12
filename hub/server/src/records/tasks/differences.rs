//! Explains how two runs of a task differ. Whether they agree is for the rules to say.

use crate::bodies;
use forge_adapters::command::{self, CallSums, Command, Slice, TaskResult, TaskValue};
use forge_api::recheck::{Product, ProductChange, ProductDifference};
use forge_event::{Digest, ShardIndex};
use forge_projections::TaskRow;
use forge_projections::adapter::{Blobs, Fault, TaskAdapter};
use std::collections::{BTreeMap, BTreeSet};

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
        let last = command::hash_of_call(value, row.task, row.task - row.batch.first, blobs)?.unwrap_or_default();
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

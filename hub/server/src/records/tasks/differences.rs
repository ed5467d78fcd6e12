//! Explains how two runs of a task differ. This is only for display: the state machine decides whether they agree.

use forge_api::dispute::{Product, ProductChange, ProductDifference};
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault};
use forge_tasks::command::{self, StoredFields, TaskResult};
use std::collections::{BTreeMap, BTreeSet};

/// Describes how two runs of a task ended differently, for example with different exit codes. Returns `None` if they
/// ended in the same way.
pub(super) fn of_outcomes(first: &TaskResult, second: &TaskResult) -> Option<String> {
    let [first, second] = [first, second].map(TaskResult::ending);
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

/// Returns the digests of one kind of output of a run, such as its files or its stdout. The keys are file paths or
/// field names, or `None` for stdout and for the return value.
fn digests(
    task: ShardIndex,
    result: &TaskResult,
    product: Product,
    blobs: &dyn Blobs,
) -> Result<BTreeMap<Option<String>, Digest>, Fault> {
    let mut digests = BTreeMap::new();
    match product {
        Product::File => {
            for path in &result.deleted.names {
                digests.insert(Some(path.clone()), Digest::default());
            }
            for file in result.outputs.clone().load(blobs)? {
                digests.insert(Some(file.path.clone()), command::tree_digest(&[file]));
            }
        }
        Product::Field => {
            let mut line = result.fields.clone().unwrap_or_default().into_bytes();
            if let Some(StoredFields { stored, .. }) = result.stored_fields {
                line.resize(stored.bytes as usize, 0);
                blobs.read(&stored.digest, stored.offset, &mut line)?;
            }
            for (name, value) in command::exact_fields(&String::from_utf8_lossy(&line)).unwrap_or_default() {
                digests.insert(Some(name), Digest::of(value.to_string().as_bytes()));
            }
        }
        Product::Stdout => {
            if let Some(digest) = result.stdout_digest() {
                digests.insert(None, digest);
            }
        }
        Product::Value => {
            if let Some(value) = &result.value {
                digests.insert(None, value.digest(task));
            }
        }
    }
    Ok(digests)
}

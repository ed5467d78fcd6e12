//! Checks of a task's result. Nobody can tell what a program should have produced, so they only make sure that the result
//! is safe to store, to show and to save.

use super::path::{PATH_BYTES_MAX, check_path, collision};
use super::pattern::Pattern;
use super::task_result::{
    INLINE_VALUE_BYTES_MAX, Log, Outcome, Output, Slice, TaskResult, TaskValue, outputs_fit, parse_fields,
};
use super::tasks::{PlanHead, Tasks};
use alloc::vec::Vec;
use forge_projections::adapter::{Blobs, Fault};

/// The result cannot be decoded.
pub const CHECK_DECODE: u32 = 1 << 0;
/// A log, a name, an inline value or the list of outputs exceeds its limit.
pub const CHECK_SIZE: u32 = 1 << 1;
/// The fields are not a JSON object within the limits.
pub const CHECK_FIELDS: u32 = 1 << 2;
/// An output's path is unsafe, or collides with another.
pub const CHECK_PATH: u32 = 1 << 3;
/// An output matches none of the task's patterns, or a command claims to have a value.
pub const CHECK_UNDECLARED: u32 = 1 << 4;
/// A slice is not inside its blob, or overlaps another.
pub const CHECK_SLICE: u32 = 1 << 5;

pub(crate) fn unless(holds: bool, bit: u32) -> u32 {
    if holds { 0 } else { bit }
}

/// Overlapping slices would make a client download far more than was uploaded and counted against the quota.
fn are_disjoint<'r>(slices: impl Iterator<Item = &'r Slice>) -> bool {
    let mut slices = Vec::from_iter(slices);
    slices.sort_unstable_by_key(|slice| (slice.digest, slice.offset));
    slices.windows(2).all(|pair| pair[0].digest != pair[1].digest || pair[0].bytes <= pair[1].offset - pair[0].offset)
}

fn are_declared(outputs: &[Output], patterns: &[Pattern]) -> bool {
    outputs.iter().all(|output| patterns.iter().any(|pattern| pattern.matches(&output.path)))
}

/// Runs the checks that apply to the tasks of every kind and need no blobs.
pub(crate) fn check_limits(result: &TaskResult, log_limit: u64) -> u32 {
    let log_fits =
        |log: &Log| log.kept.bytes <= log_limit && log.omitted_at <= log.kept.bytes && log.written_bytes() < u64::MAX;
    let name_fits = !matches!(&result.outcome, Outcome::MissingOutput(name) | Outcome::UnsafeOutput(name) | Outcome::Raised(name) if name.len() > PATH_BYTES_MAX);
    let paths_fit = outputs_fit(result.outputs.iter().map(|output| output.path.as_str()));
    let value_fits = !matches!(&result.value, Some(TaskValue::Inline(bytes)) if bytes.len() > INLINE_VALUE_BYTES_MAX);
    unless(name_fits && paths_fit && value_fits && result.stdout.iter().chain(&result.stderr).all(log_fits), CHECK_SIZE)
        | unless(result.fields.as_deref().is_none_or(|fields| parse_fields(fields).is_some()), CHECK_FIELDS)
        | unless(result.slices().all(|slice| slice.offset.checked_add(slice.bytes).is_some()), CHECK_SLICE)
        | unless(are_disjoint(result.slices()), CHECK_SLICE)
}

/// Checks the slices against the sizes of their blobs.
pub(crate) fn check_slices(result: &TaskResult, blobs: &dyn Blobs) -> Result<u32, Fault> {
    for Slice { digest, offset, bytes } in result.slices() {
        if offset.saturating_add(*bytes) > blobs.stat(digest)? {
            return Ok(CHECK_SLICE);
        }
    }
    Ok(0)
}

/// Runs the checks that need no blobs. The task's patterns depend on its parameters, which may be in one.
pub(super) fn check_result(plan: &[u8], result: &[u8]) -> u32 {
    let Some(mut result) = TaskResult::decode(result) else { return CHECK_DECODE };
    let bits = check_limits(&result, PlanHead::of(plan).log_limit) | unless(result.value.is_none(), CHECK_UNDECLARED);
    if bits != 0 || result.outputs.is_empty() {
        return bits;
    }
    result.outputs.sort_by(|a, b| a.path.cmp(&b.path));
    let are_safe = result.outputs.iter().all(|output| check_path(&output.path).is_ok());
    unless(are_safe && collision(&result.outputs, |output| output.path.as_str()).is_none(), CHECK_PATH)
}

/// Checks the slices against the sizes of their blobs, and the outputs against the patterns of this very task.
pub(super) fn check_blobs(spec: &[u8], plan: &[u8], task: u32, result: &[u8], blobs: &dyn Blobs) -> Result<u32, Fault> {
    let Some(result) = TaskResult::decode(result) else { return Ok(CHECK_DECODE) };
    let bits = check_slices(&result, blobs)?;
    if bits != 0 || result.outputs.is_empty() {
        return Ok(bits);
    }
    let Some(tasks) = Tasks::of(spec, plan) else { return Ok(CHECK_UNDECLARED) };
    let patterns = tasks.patterns(&tasks.placeholders(task, tasks.values(task, blobs)?)).unwrap_or_default();
    Ok(unless(are_declared(&result.outputs, &patterns), CHECK_UNDECLARED))
}

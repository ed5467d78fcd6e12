//! Keeps the logs and the checkpoint of a task that had already stopped when its lease ended.

use forge_event::LeaseId;
use forge_protocol::{AgentSession, AttemptOutcome};
use forge_tasks::command::{Outcome, TaskResult};

/// Returns whether a task was interrupted, timed out or saved a checkpoint. The hub wants the logs and the checkpoint
/// of such a task even if its lease has ended.
pub(crate) fn is_worthwhile(result: &TaskResult) -> bool {
    result.checkpoint().is_some() || matches!(result.outcome, Outcome::Interrupted | Outcome::Timeout)
}

/// Reduces the outcome of a task whose lease has ended to what the hub still accepts: an encoded result with only the
/// measurements, the logs and any checkpoint. Returns `None` unless the task was interrupted, timed out or saved a
/// checkpoint.
pub(crate) fn of(outcome: &AttemptOutcome) -> Option<Vec<u8>> {
    let AttemptOutcome::Result { bytes, .. } = outcome else { return None };
    let result = TaskResult::decode(bytes).filter(is_worthwhile)?;
    let outcome = result.checkpoint().map_or(Outcome::Interrupted, Outcome::Checkpointed);
    Some(result.without_products(outcome).encode())
}

/// Keeps the logs and the checkpoint from a lease's outcome, so that they are still sent to the hub. Call this before
/// telling `machine` that the lease has ended or its result was rejected, which discards the outcome.
pub(super) fn keep(machine: &mut AgentSession, lease: LeaseId) {
    if let Some(result) = machine.outcome(lease).and_then(of) {
        machine.handle_salvaged(lease, result);
    }
}

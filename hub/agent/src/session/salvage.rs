//! Keeps the logs and the checkpoint of a task that had already stopped when its lease ended.

use forge_event::LeaseId;
use forge_protocol::{AgentSession, AttemptOutcome};
use forge_tasks::command::{Outcome, TaskResult};

/// Returns whether a result is that of a task which did not run to its end.
pub(crate) fn is_worthwhile(result: &TaskResult) -> bool {
    result.checkpoint().is_some() || matches!(result.outcome, Outcome::Interrupted | Outcome::Timeout)
}

/// Returns what to salvage of an outcome that has come too late, if anything.
pub(crate) fn of(outcome: &AttemptOutcome) -> Option<Vec<u8>> {
    let AttemptOutcome::Result { bytes, .. } = outcome else { return None };
    let result = TaskResult::decode(bytes).filter(is_worthwhile)?;
    let outcome = result.checkpoint().map_or(Outcome::Interrupted, Outcome::Checkpointed);
    Some(result.without_products(outcome).encode())
}

/// Salvages a lease's outcome, if it has one, before `machine` learns that the hub will not accept it.
pub(super) fn keep(machine: &mut AgentSession, lease: LeaseId) {
    if let Some(result) = machine.outcome(lease).and_then(of) {
        machine.handle_salvaged(lease, result);
    }
}

//! Keeps the logs and the checkpoint of a task that had already stopped when its lease ended.

use forge_adapters::command::{Outcome, TaskResult};
use forge_event::LeaseId;
use forge_protocol::{AgentSession, AttemptOutcome};

/// Returns what to salvage of an outcome that has come too late, if it is that of a task which did not run to its end.
pub(crate) fn of(outcome: &AttemptOutcome) -> Option<Vec<u8>> {
    let AttemptOutcome::Result { bytes, .. } = outcome else { return None };
    let result = TaskResult::decode(bytes)?;
    let outcome = match result.checkpoint() {
        Some(digest) => Outcome::Checkpointed(digest),
        None if matches!(result.outcome, Outcome::Interrupted | Outcome::Timeout) => Outcome::Interrupted,
        None => return None,
    };
    Some(result.without_products(outcome).encode())
}

/// Salvages a lease's outcome, if it has one, before `machine` learns that the hub will not accept it.
pub(super) fn keep(machine: &mut AgentSession, lease: LeaseId) {
    if let Some(result) = machine.outcome(lease).and_then(of) {
        machine.handle_salvaged(lease, result);
    }
}

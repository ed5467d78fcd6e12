//! Lists the files that a command wrote but that its job did not declare as outputs, so that the user can be told that
//! they were discarded. See [`undeclared`](forge_tasks::command::undeclared).

use super::outputs::{Found, lost_changes};
use crate::runner::Workspace;
use forge_tasks::command::undeclared::Discarded;
use forge_tasks::command::{Invocation, Outcome};
use std::collections::BTreeSet;

/// Returns the files that a task has written, and that are neither among its `outputs` nor its checkpoint.
pub fn discarded(
    workspace: &Workspace,
    invocation: &Invocation,
    secrets: &[(String, String)],
    outputs: &[Found],
) -> Discarded {
    let is_declared =
        |path: &str| invocation.outputs.iter().chain(&invocation.checkpoint).any(|pattern| pattern.matches(path));
    let mut paths = Vec::from_iter(workspace.written_files(is_declared).into_keys());
    if let Some(workdir) = workspace.workdir() {
        paths.extend(lost_changes(workdir, outputs));
    }
    // A file that a declared output links to is kept.
    let sources = BTreeSet::from_iter(outputs.iter().filter_map(|output| output.source.as_ref()));
    paths.retain(|path| !sources.contains(path));
    let (secret, public): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| has_secret(path, secrets));
    let mut discarded = Discarded::of(&public);
    discarded.unnamed_count += secret.len() as u32;
    discarded
}

/// Removes the file names that contain a secret from the `written` list of a missing-output or missing-checkpoint
/// outcome.
pub fn hide_secrets(outcome: &mut Outcome, secrets: &[(String, String)]) {
    if let Outcome::MissingOutput { written, .. } | Outcome::MissingCheckpoint { written, .. } = outcome {
        *written = Vec::from_iter(written.lines().filter(|path| !has_secret(path, secrets))).join("\n");
    }
}

fn has_secret(text: &str, secrets: &[(String, String)]) -> bool {
    secrets.iter().any(|(_, value)| text.contains(value.as_str()))
}

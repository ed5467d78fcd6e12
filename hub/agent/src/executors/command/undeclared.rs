//! Finds the [undeclared](forge_adapters::command::undeclared) files of a command, and decides which of them are kept.

use super::outputs::{Found, lost_changes};
use crate::runner::workdir::BYTECODE_FOLDER;
use crate::runner::{Workspace, tree};
use forge_adapters::command::undeclared::{Allowance, Discarded, KEPT_FILES_MAX};
use forge_adapters::command::{Invocation, Outcome, Spec, TREE_ENTRIES_MAX, check_path};
use forge_api::private::holds_credentials;
use rustix::fs::FileType;
use std::collections::{BTreeSet, VecDeque};
use std::os::fd::AsFd;
use std::path::Path;

/// The search ends once it has found this many files and folders.
const ENTRIES_MAX: usize = 10_000;

/// Handles the files that a task wrote without declaring them. If the task failed and had neither secrets nor
/// variables, the small ones are added to `outputs`. Returns the files that are discarded.
pub fn keep_or_discard(
    workspace: &Workspace,
    spec: &Spec,
    invocation: &Invocation,
    outcome: &Outcome,
    secrets: &[(String, String)],
    is_verified: bool,
    outputs: &mut Vec<Found>,
) -> Discarded {
    let mut paths = match workspace.workdir() {
        Some(workdir) => lost_changes(workdir, outputs),
        None => find(workspace, invocation),
    };
    if paths.is_empty() {
        return Discarded::default();
    }
    // A file that a declared output links to is already being kept.
    let sources = BTreeSet::from_iter(outputs.iter().filter_map(|output| output.source.as_ref()));
    paths.retain(|path| !sources.contains(path));

    let has_room = *outcome != Outcome::TooManyOutputs && outputs.len() + KEPT_FILES_MAX <= TREE_ENTRIES_MAX;
    // Colleagues can read kept files, and any file, such as a crash report, may hold the environment in some encoding.
    let has_private_values = !secrets.is_empty() || !spec.env.is_empty();
    // A verified job delivers no files of a failed task.
    if !outcome.is_success() && !has_private_values && !is_verified && has_room && !spec.workdir {
        keep_small(workspace, &mut paths, outputs);
    }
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

/// Moves the files that may be kept from `paths` to `outputs`. Logs come first, and then the outermost files.
fn keep_small(workspace: &Workspace, paths: &mut Vec<String>, outputs: &mut Vec<Found>) {
    let is_log = |path: &str| ["log", "err", ".out"].iter().any(|word| path.to_ascii_lowercase().contains(word));
    paths.sort_by_cached_key(|path| (!is_log(path), path.matches('/').count(), path.clone()));
    let mut allowance = Allowance::default();

    // Empty `paths`, and put back those that are not kept.
    for path in std::mem::take(paths) {
        if check_path(&path).is_ok()
            && !holds_credentials(&Path::new("/").join(&path), false)
            && let Ok(found) = Found::file(workspace, &path, path.clone())
            && allowance.take(&found.entry)
        {
            outputs.push(Found { is_declared: false, ..found });
        } else {
            paths.push(path);
        }
    }
    outputs.sort_by(|a, b| a.entry.path.cmp(&b.entry.path));
}

/// Returns the regular files that a task has created or changed, other than its outputs and its checkpoint.
///
/// A folder that is not searched is listed in place of its files, with a trailing slash. Errors never fail the task.
fn find(workspace: &Workspace, invocation: &Invocation) -> Vec<String> {
    let is_declared =
        |path: &str| invocation.outputs.iter().chain(&invocation.checkpoint).any(|pattern| pattern.matches(path));
    let mut paths = Vec::new();
    let mut pending = VecDeque::from([String::new()]);
    let mut entries_left = ENTRIES_MAX;
    while let Some(prefix) = pending.pop_front() {
        let Ok(folder) = workspace.open_folder(&prefix) else {
            paths.push(prefix);
            continue;
        };
        let Ok(names) = tree::names(folder.as_fd()) else { continue };
        for name in names.map_while(Result::ok) {
            let path = format!("{prefix}{}", name.to_string_lossy());
            if name == BYTECODE_FOLDER || is_declared(&path) {
                continue;
            }
            match tree::inspect(&folder, &name) {
                Ok((_, identity)) if workspace.is_unchanged_input(&path, identity) => continue,
                Ok((FileType::RegularFile, _)) => paths.push(path),
                Ok((FileType::Directory, _)) if check_path(&path).is_ok() => pending.push_back(path + "/"),
                Ok((FileType::Directory, _)) => paths.push(path + "/"),
                _ => continue,
            }
            entries_left -= 1;
            if entries_left == 0 {
                paths.extend(pending);
                return paths;
            }
        }
    }
    paths
}

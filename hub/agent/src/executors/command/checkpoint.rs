//! Uploads the state of a program that has asked for a checkpoint.

use super::outputs::{self, Found};
use crate::attempt::Attempt;
use crate::blobs::is_refusal;
use crate::machine::disk;
use crate::runner::Workspace;
use crate::runner::workdir::Workdir;
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use forge_tasks::command::{EntryKind, Invocation, Outcome, checkpoint};
use std::os::unix::fs::FileExt;

/// Uploads a task's checkpoint files, together with the outputs that it has written so far, as one blob. Returns
/// [`Outcome::Checkpointed`], or the outcome that explains why the checkpoint cannot be saved and the task fails.
///
/// # Errors
/// If the agent's disk fails, or the task is cancelled.
pub fn save(workspace: &Workspace, invocation: &Invocation, attempt: &Attempt) -> Result<Outcome, Fault> {
    let patterns = [&invocation.checkpoint[..], &invocation.outputs].concat();
    // The checkpoint files are required: without them, the program would restart from scratch every time.
    let found = match outputs::collect(workspace, &patterns, &invocation.checkpoint)? {
        (found, None) => found,
        (_, Some(Outcome::MissingOutput { pattern, written, written_count })) => {
            return Ok(Outcome::MissingCheckpoint { pattern, written, written_count });
        }
        (_, Some(problem)) => return Ok(problem),
    };

    // The checkpoint is one blob: the files' contents, and then a trailer that lists each file with its digest.
    let mut entries = Vec::new();
    for file in &found {
        let mut entry = file.entry.clone();
        let mut hasher = blake3::Hasher::new();
        for part in contents(workspace, file) {
            hasher.update(&part?);
        }
        if let EntryKind::File { digest, .. } = &mut entry.kind {
            *digest = Digest(hasher.finalize().into());
        }
        entries.push(entry);
    }
    let blobs = attempt
        .blobs()
        .ok_or_else(|| Fault::new(FailureCode::BlobNotGranted, "the task cannot upload its checkpoint"))?;
    let removals = workspace.workdir().map(Workdir::removals).unwrap_or_default();
    let deleted = Vec::from_iter(removals.into_iter().map(|(path, _)| path));
    let parts = found.iter().flat_map(|file| contents(workspace, file));
    let (digest, upload) = blobs.spool(parts.chain([Ok(checkpoint::trailer(attempt.lease(), entries, &deleted))]))?;
    match blobs.deliver(&digest, &upload) {
        Err(fault) if is_refusal(&fault) => Ok(Outcome::NotStored(fault.detail)),
        delivered => delivered.map(|()| Outcome::Checkpointed(digest)),
    }
}

/// Reads a file of the workspace in parts that are small enough to buffer.
fn contents(workspace: &Workspace, file: &Found) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
    disk::split(0..file.entry.bytes()).map(move |part| {
        let path = file.source.as_deref().unwrap_or_default();
        let mut bytes = vec![0; (part.end - part.start) as usize];
        let read = workspace.open_file(path).and_then(|file| file.read_exact_at(&mut bytes, part.start));
        read.map(|()| bytes)
            .map_err(|error| Fault::new(FailureCode::ScratchUnreadable, format!("cannot read `{path}`: {error}")))
    })
}

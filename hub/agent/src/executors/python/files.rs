//! Copies the output files of calls.
//!
//! Unlike a command, a Python worker is still running when its output files are collected, and could change them. The
//! agent therefore uploads copies. The worker itself deletes the originals later, within its sandbox.

use crate::attempt::{AgentHost, Contents, KeptFolder, OutputFile};
use crate::executors::command::outputs::{self, Found};
use crate::machine::disk;
use crate::runner::Workspace;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_tasks::command::Outcome;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

impl KeptFolder for TempDir {
    fn open(&self, path: &str) -> io::Result<File> {
        File::open(self.path().join(path))
    }
}

/// Copies a call's output files into `scratch`. If a file has disappeared or shrunk since it was found, the inner error
/// is the outcome with which the call fails.
///
/// # Errors
/// Fails if the shard is cancelled or the agent's disk fails.
pub fn copy(
    found: Vec<Found>,
    workspace: &Workspace,
    scratch: &Path,
    host: &mut dyn AgentHost,
) -> Result<Result<Vec<OutputFile>, Outcome>, Stop> {
    let unwritable = |error: io::Error| disk::fault(FailureCode::ScratchUnwritable, "the call's output files", &error);
    let folder = std::fs::create_dir_all(scratch).and_then(|()| tempfile::tempdir_in(scratch)).map_err(unwritable)?;
    let folder = Arc::new(folder);
    let mut files = Vec::new();
    for Found { entry, source } in found {
        // The copies are simply numbered. `entry` keeps the real path.
        let path = files.len().to_string();
        let bytes = entry.bytes();
        let mut copy = File::create_new(folder.path().join(&path)).map_err(unwritable)?;
        let original = match source {
            Some(source) => outputs::unless_caused_by_task(workspace.open_file(&source)).map_err(unwritable)?,
            None => None,
        };
        for part in disk::split(0..bytes) {
            host.progress(0, 1)?;
            let wanted = part.end - part.start;
            let Some(original) = &original else { return Ok(Err(Outcome::UnsafeOutput(entry.path))) };
            if io::copy(&mut original.take(wanted), &mut copy).map_err(unwritable)? != wanted {
                return Ok(Err(Outcome::UnsafeOutput(entry.path)));
            }
        }
        files.push(OutputFile { entry, contents: Contents::Closed { folder: folder.clone(), path, bytes } });
    }
    Ok(Ok(files))
}

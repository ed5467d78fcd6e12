//! Computes the digests that a receipt states for a finished job of tasks: those of its inputs, of its outputs, and of
//! the tasks that were added after its submission.

use super::saved::{self, Selection};
use super::table::Rows;
use super::workdir;
use crate::records::blobs::blob_problem;
use crate::records::unreadable;
use forge_api::receipt::{FileSet, Files};
use forge_api::tree::FileEntry;
use forge_api::{Code, Problem};
use forge_event::Digest;

/// An estimate of the memory for each file of a [`FileSet`].
const FILE_BYTES: u64 = 256;

/// Describes the files that were sent with the job, or returns `None` if their manifest has been deleted.
pub fn inputs(rows: Rows<'_>) -> Result<Option<Files>, Problem> {
    let entries = match rows.inputs() {
        Err(problem) if matches!(problem.code, Code::NotFound | Code::BlobLost) => return Ok(None),
        entries => entries?,
    };
    let mut files = FileSet::default();
    for entry in entries.into_iter().map(FileEntry::from) {
        files.add(&entry.path, &entry);
    }
    Ok(Some(files.finish()))
}

/// Describes a job's output files for its receipt, as `forge job result --save` would write them to an empty folder.
pub fn outputs(rows: Rows<'_>) -> Result<Files, Problem> {
    let mut files = FileSet::default();
    let selection = Selection { tasks: 0..rows.table.count(), is_failed_only: false };
    saved::for_each(rows, &selection, |output| {
        let entry = FileEntry::from(output);
        files.add(&entry.path, &entry);
        rows.blobs.reserve((FILE_BYTES * files.count()).next_power_of_two(), workdir::FILES).map_err(blob_problem)
    })?;
    Ok(files.finish())
}

/// Returns one digest of the specs of all tasks that were added to the job after its submission, or `None` if none were
/// added.
pub fn additions(rows: Rows<'_>) -> Result<Option<Digest>, Problem> {
    let job = &rows.table.job;
    let (Some(_), Some(submitted)) = (job.additions(), job.stages.first()) else { return Ok(None) };
    let mut hasher = blake3::Hasher::new();
    let mut task = submitted.shards.last + 1;
    while u64::from(task) < job.shard_count {
        rows.blobs.ensure_wanted().map_err(blob_problem)?;
        let addition = rows.reader.addition(rows.table.id, task).map_err(unreadable)?;
        let missing = || std::io::Error::other(format!("the plan of task {task} of {} is missing", rows.table.id));
        let addition = addition.filter(|addition| addition.tasks.first == task).ok_or_else(|| unreadable(missing()))?;
        hasher.update(&addition.spec_patch).update(b"\n");
        task = addition.tasks.last + 1;
    }
    Ok(Some(Digest(hasher.finalize().into())))
}

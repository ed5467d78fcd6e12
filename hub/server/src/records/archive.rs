//! Lists what goes into the archive of a job's outputs.
//!
//! The whole list is made before the first byte is sent, for two reasons. An error can be reported to the client only
//! before the response starts. And only the whole list shows that no entry lies below a symbolic link, through which it
//! could be unpacked outside the target folder.

use super::JobSnapshot;
use super::blobs::blob_problem;
use super::job_files::FinishedJob;
use super::tasks::saved::{self, Selection};
use super::tasks::{Rows, TaskTable};
use crate::budget::Meter;
use crate::requester::Requester;
use crate::storage::blobs::View;
use forge_api::delivery::Wanted;
use forge_api::readable::counted;
use forge_api::saving::{parents, unnamed_version_control};
use forge_api::{Code, Problem};
use forge_projections::adapter::{Fault, MemoryCause};
use forge_tasks::command::{EntryKind, TreeEntry, collision, resolve_link, tree_digest};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// Maximum memory for the list of an archive's files, which is enough for about 150,000 files.
pub const LISTING_BYTES_MAX: usize = 30 << 20;
const LISTING: MemoryCause = MemoryCause { pointer: "/spec", fix: "download fewer tasks at a time" };
const FEWER_TASKS: &str = "download the outputs of fewer tasks at a time, for example with `?tasks=0-999`";

/// The contents of a downloadable archive of a job's outputs.
#[derive(Default)]
pub struct Listing {
    /// A small result document, which is not stored as a blob, with its path.
    pub document: Option<(String, Vec<u8>)>,
    /// The stored files, the empty folders and the symbolic links. No entry's path lies below that of another entry.
    pub entries: Vec<TreeEntry>,
    /// Notes for the user on what the archive leaves out, such as the outputs of failed tasks.
    pub omissions: Vec<String>,
}

impl Listing {
    /// Estimates the memory that the list takes.
    pub fn memory_bytes(&self) -> usize {
        self.entries.iter().map(memory_bytes).sum()
    }
}

fn memory_bytes(entry: &TreeEntry) -> usize {
    let target_bytes = if let EntryKind::Link { target } = &entry.kind { target.len() } else { 0 };
    size_of::<TreeEntry>() + entry.path.capacity() + target_bytes
}

/// Lists the result document and the output files of a job of a built-in kind.
///
/// # Errors
/// If the job has no result that is `wanted`, or its document cannot be read.
pub async fn of_result(requester: &Requester, job: &JobSnapshot, wanted: Wanted) -> Result<Listing, Problem> {
    let id = job.get().id;
    let result = job.get().result(wanted)?;
    let hub = requester.hub.clone();
    let list_files = move |view: View<'_>, meter: &Meter| {
        let finished = FinishedJob::read(&hub, id).map_err(blob_problem)?;
        let finished = finished.ok_or_else(|| Problem::not_found(format!("job {id}")))?;
        let mut entries = Vec::new();
        let mut add = |entry| -> Result<(), Fault> {
            entries.push(entry);
            Ok(())
        };
        finished.visit_files(&hub, &meter.watch(&view), &mut add).map_err(blob_problem)?;
        Ok(entries)
    };
    let entries = requester.run_with_blobs(job.get().record.project(), None, list_files).await?;
    let mut listing = Listing { entries, ..Listing::default() };
    let path = format!("{id}.json");
    match result.document {
        Some(inline) => listing.document = Some((path, inline.to_vec())),
        None => listing.entries.push(TreeEntry::of_blob(path, result.digest, result.bytes)),
    }
    Ok(listing)
}

/// Lists the outputs of a job's tasks, or of those in a range.
///
/// # Errors
/// If the outputs are less than is `wanted`, if there are too many, or if two of them have the same path.
pub async fn of_tasks(
    requester: &Requester,
    job: &JobSnapshot,
    range: Option<RangeInclusive<u32>>,
    is_failed_only: bool,
    wanted: Wanted,
) -> Result<Listing, Problem> {
    let table = TaskTable::of(job)?;
    let id = table.id;
    // The files of failed tasks serve to find out what went wrong, and nobody takes them for the job's results.
    if !is_failed_only {
        job.get().check_delivery(wanted)?;
    }
    let is_partly_available = wanted != Wanted::Whole && table.count() > 0 && !table.job.withholds_results();
    if !table.is_final && !is_partly_available {
        let detail = format!("job {id} is {}", table.job.reported_state().name());
        return Err(Problem::new(Code::NotFinished, detail).with_fix(format!("wait with GET /v1/jobs/{id}?wait=60s")));
    }
    if table.job.withholds_results() {
        return Err(Problem::new(Code::NoResult, format!("the results of {id} have not been verified")));
    }
    let mut tasks = 0..table.count();
    if let Some(range) = range {
        tasks = u64::from(*range.start())..tasks.end.min(u64::from(*range.end()) + 1);
        if tasks.is_empty() {
            return Err(Problem::not_found(format!("tasks {} to {} of job {id}", range.start(), range.end())));
        }
    }
    let selection = Selection { tasks, is_failed_only };
    table.query(requester, move |rows| list_outputs(rows, &selection, wanted)).await
}

fn list_outputs(rows: Rows<'_>, selection: &Selection, wanted: Wanted) -> Result<Listing, Problem> {
    let mut omissions = Vec::from_iter(omitted_tasks(rows, selection, wanted)?);
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut unsafe_count = 0;
    let refused_count = saved::for_each(rows, selection, |entry| {
        if !is_safe(&entry) {
            unsafe_count += 1;
            return Ok(());
        }
        bytes += memory_bytes(&entry);
        if bytes > LISTING_BYTES_MAX {
            let detail = "these tasks have too many outputs for one archive";
            return Err(Problem::new(Code::NotSupported, detail).with_fix(FEWER_TASKS));
        }
        entries.push(entry);
        // The list may have twice the capacity that it uses.
        rows.blobs.reserve((2 * bytes).next_power_of_two() as u64, LISTING).map_err(blob_problem)
    })?;
    let left_out_count = refused_count + unsafe_count;
    if left_out_count > 0 {
        let outputs = counted(left_out_count, "output");
        omissions.push(format!("{outputs} left out as unsafe to unpack, such as version control files"));
    } else if entries.is_empty() {
        omissions.push("these tasks have no output files".into());
    }
    Ok(Listing { document: None, entries: merge(entries)?, omissions })
}

/// Returns a note for the user that says how many of the selected tasks did not succeed. Returns `None` if all of them
/// succeeded, or if only failed tasks were selected.
///
/// # Errors
/// If one of the selected tasks has not finished yet, unless anything is `wanted`.
fn omitted_tasks(rows: Rows<'_>, selection: &Selection, wanted: Wanted) -> Result<Option<String>, Problem> {
    let task_count = selection.tasks.end - selection.tasks.start;
    let mut finished_count = 0;
    let mut succeeded_count = 0;
    for row in rows.finished_among(selection.tasks.clone())? {
        finished_count += 1;
        succeeded_count += u64::from(row?.has_succeeded);
    }
    if finished_count < task_count && !rows.table.is_final {
        let detail = format!("only {finished_count} of {} have finished", counted(task_count, "task"));
        if wanted == Wanted::Anything {
            return Ok(Some(format!("{detail}, and {succeeded_count} of those succeeded")));
        }
        return Err(Problem::new(Code::NotFinished, detail));
    }
    if selection.is_failed_only || succeeded_count == task_count {
        return Ok(None);
    }
    let summary = format!("{} of {} did not succeed", task_count - succeeded_count, counted(task_count, "task"));
    if saved::includes_failed_tasks(&rows.table.job) {
        return Ok(Some(summary));
    }
    Ok(Some(format!("{summary}, and their outputs are only in the archive with failed=true")))
}

/// Returns whether an entry is safe to unpack: its path stays inside the archive's folder on every operating system. If
/// it is a symbolic link, its target must also be inside that folder, and outside version control folders such as
/// `.git`.
fn is_safe(entry: &TreeEntry) -> bool {
    if can_escape_on_windows(&entry.path) {
        return false;
    }
    let EntryKind::Link { target } = &entry.kind else { return true };
    let resolved = resolve_link(&entry.path, target);
    let is_ordinary = resolved.is_some_and(|path| !path.is_empty() && unnamed_version_control(&[], &path).is_none());
    is_ordinary && !can_escape_on_windows(target)
}

/// Returns whether a path could lead out of its folder on Windows, because it starts with a drive letter or has a name
/// that Windows reads as `..`.
fn can_escape_on_windows(path: &str) -> bool {
    let has_drive = matches!(path.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic());
    // Windows ignores the spaces at the end of a name.
    has_drive || path.split('/').any(|name| name.ends_with(' ') && name.trim_end() == "..")
}

/// Combines the outputs of several tasks into one tree, in which the links come last.
///
/// # Errors
/// If two different outputs cannot both exist.
fn merge(mut entries: Vec<TreeEntry>) -> Result<Vec<TreeEntry>, Problem> {
    entries.sort_by(|a, b| a.path.cmp(&b.path));
    entries.dedup_by(|a, b| a.path == b.path && tree_digest([&*a]) == tree_digest([&*b]));
    // One task's empty folder needs no entry if another task has put something into it.
    let folders = entries.iter().filter(|entry| entry.kind == EntryKind::Folder);
    let mut empty_folders = BTreeSet::from_iter(folders.map(|entry| entry.path.clone()));
    for folder in entries.iter().flat_map(|entry| parents(&entry.path)) {
        empty_folders.remove(folder);
    }
    entries.retain(|entry| entry.kind != EntryKind::Folder || empty_folders.contains(&entry.path));

    if let Some((first, second)) = collision(&entries, TreeEntry::path) {
        let detail = format!(
            "the outputs `{}` and `{}` of two tasks cannot both be saved, because their paths conflict",
            first.path, second.path
        );
        return Err(Problem::new(Code::NotSupported, detail).with_fix(FEWER_TASKS));
    }
    // On a case-insensitive file system, a link could still take the place of a folder. Nothing is written through such
    // a link if the files come first, and then the links from the deepest upwards.
    entries.sort_by_key(|entry| match entry.kind {
        EntryKind::Link { .. } => Some(Reverse(parents(&entry.path).count())),
        _ => None,
    });
    entries.shrink_to_fit();
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::Digest;

    fn link(path: &str, target: &str) -> TreeEntry {
        TreeEntry { path: path.into(), kind: EntryKind::Link { target: target.into() }, mtime_ns: None }
    }

    fn file(path: &str, contents: &[u8]) -> TreeEntry {
        TreeEntry::of_blob(path.into(), Digest::of(contents), contents.len() as u64)
    }

    #[test]
    fn link_must_lead_below_the_folder() {
        assert!(is_safe(&link("a/best", "../b/model")));
        for target in ["../..", "..", "/etc", "../.git/hooks", "C:/Windows"] {
            assert!(!is_safe(&link("a/best", target)), "{target}");
        }
    }

    #[test]
    fn name_must_not_escape_on_windows() {
        assert!(is_safe(&file("times/12:30", b"")));
        for path in ["C:/data/x", "D:x", ".. /x"] {
            assert!(!is_safe(&file(path, b"")), "{path}");
        }
    }

    #[test]
    fn no_link_precedes_one_that_could_be_written_through_it() {
        let merged = merge(vec![link("a/b/Up", "../../c"), link("a/b/uP/out", "../../../x")]).expect("no collision");
        assert_eq!(Vec::from_iter(merged.iter().map(TreeEntry::path)), ["a/b/uP/out", "a/b/Up"]);
    }

    #[test]
    fn tasks_may_agree_but_not_collide() {
        let folder = TreeEntry { path: "d".into(), kind: EntryKind::Folder, mtime_ns: None };
        let merged = merge(vec![link("a", "d"), file("d/x", b"1"), folder, file("d/x", b"1")]).expect("no collision");
        assert_eq!(Vec::from_iter(merged.iter().map(TreeEntry::path)), ["d/x", "a"]);
        assert!(merge(vec![file("x", b"1"), file("x", b"2")]).is_err());
        assert!(merge(vec![link("a/b/up", "../../c"), link("a/b/up/out", "../../../x")]).is_err());
    }
}

//! Applies the [rule for saving](forge_api::saving) to what a job's tasks have changed in their working directory.

use super::table::{Entry, Rows, TaskTable};
use crate::records::JobSnapshot;
use crate::records::blobs::blob_problem;
use crate::requester::Requester;
use forge_api::change::RETRY_OF;
use forge_api::saving::{Deletions, SavingRule, WorkdirChanges};
use forge_api::{Code, Problem};
use forge_event::JobId;
use forge_projections::adapter::MemoryCause;
use forge_projections::jobs::Job;
use forge_tasks::command::{ClientPaths, Spec, TreeEntry};

/// A page of changed files ends after the task with which it reaches this many files.
const PAGE_FILES: usize = 50_000;
/// When a retry's files are saved, they may overwrite what the failed tasks of earlier jobs wrote. These limit how many
/// earlier jobs, and how many of their files, are considered.
const RETRIED_JOBS_MAX: usize = 20;
const RETRIED_FILES_MAX: usize = 200_000;
/// Maximum number of deleted files that a response lists by name.
const DELETED_MAX: usize = 100;
/// Estimated memory in bytes for each path that the `SavingRule` has recorded, and for each file on a page.
pub(super) const PATH_BYTES: usize = 128;
const FILE_BYTES: usize = 1024;
pub(super) const FILES: MemoryCause = MemoryCause { pointer: "/spec", fix: "use a job with fewer output files" };

/// The parameters of `GET /v1/jobs/{id}/changes`.
#[derive(Clone, Copy)]
pub struct Query {
    pub first_task: u32,
    pub is_failed_only: bool,
    pub honours_outputs: bool,
    pub is_strict: bool,
}

/// Returns a page of the files that a job's tasks have changed in their working directory, with where a client should
/// save each.
///
/// # Errors
/// If the job has no tasks, or its rows cannot be read.
pub async fn changes(requester: &Requester, job: &JobSnapshot, query: Query) -> Result<WorkdirChanges, Problem> {
    let is_own = |job: &Job| requester.hub.read(|world| world.tenants.user_of(job.by.key)) == requester.user;
    let table = TaskTable::of(job)?;
    let own = is_own(&table.job) && !table.job.submitted.is_borrowed;
    let mut earlier_files = Vec::new();
    let mut retry = table.clone();
    for _ in 0..RETRIED_JOBS_MAX {
        let Some(id) = retried_job(&retry.job) else { break };
        let Some(earlier) = job.other(id)? else { break };
        // Anyone can set the `retry-of` label, so it may name any job.
        let record = earlier.get().record;
        if !is_own(record) || record.project() != table.job.project() || !record.has_tasks() {
            break;
        }
        retry = TaskTable::of(&earlier)?;
        earlier_files.extend(retry.query(requester, partial_files).await?);
        earlier_files.truncate(RETRIED_FILES_MAX);
    }
    table.query(requester, move |rows| page(rows, query, own, &earlier_files)).await
}

fn retried_job(job: &Job) -> Option<JobId> {
    let (_, id) = job.submitted.labels.iter().find(|(name, _)| *name == RETRY_OF)?;
    id.parse().ok()
}

/// Returns the files that a job's failed tasks have written. Each is listed under both paths at which a client may have
/// saved it: inside the task's own folder, and at its plain path.
fn partial_files(rows: Rows<'_>) -> Result<Vec<TreeEntry>, Problem> {
    let mut files = Vec::new();
    for entry in finished(rows, true)? {
        let entry = entry?;
        let folder = rows.plan_of(entry.task)?.folder(entry.task, &rows.values(entry.task)?);
        for file in unless_lost(rows, &entry)?.unwrap_or_default() {
            files.push(TreeEntry { path: format!("{folder}/{}", file.path), ..file.clone() });
            files.push(file);
        }
        files.truncate(RETRIED_FILES_MAX);
    }
    Ok(files)
}

/// Returns a job's input files. Those inside the folder to which the job's outputs are saved are listed a second time,
/// by their paths within that folder.
pub(super) fn sent_files(rows: Rows<'_>) -> Result<Vec<TreeEntry>, Problem> {
    let mut files = rows.inputs()?;
    let client = serde_json::from_slice::<Spec>(&rows.table.job.submitted.spec).ok().and_then(|spec| spec.client);
    if let Some(folder) = client.as_ref().and_then(ClientPaths::save_folder) {
        let prefix = format!("{folder}/");
        let within =
            |file: &TreeEntry| Some(TreeEntry { path: file.path.strip_prefix(&prefix)?.into(), ..file.clone() });
        files.extend(Vec::from_iter(files.iter().filter_map(within)));
    }
    Ok(files)
}

pub(super) fn finished(
    rows: Rows<'_>,
    is_failed_only: bool,
) -> Result<impl Iterator<Item = Result<Entry, Problem>>, Problem> {
    let selected =
        rows.finished()?.filter(move |row| !(is_failed_only && row.as_ref().is_ok_and(|row| row.has_succeeded)));
    Ok(selected.map(|row| row.map(Entry::from)))
}

fn unless_lost(rows: Rows<'_>, entry: &Entry) -> Result<Option<Vec<TreeEntry>>, Problem> {
    match rows.outputs(entry) {
        Err(problem) if problem.code == Code::BlobLost => Ok(None),
        outputs => outputs.map(Some),
    }
}

fn page(rows: Rows<'_>, query: Query, own: bool, earlier_files: &[TreeEntry]) -> Result<WorkdirChanges, Problem> {
    let mut page = WorkdirChanges { own, ..WorkdirChanges::default() };
    let mut rule = SavingRule::default();
    rule.is_strict = query.is_strict;
    let mut deletions = None;
    let mut listed = Vec::new();
    let mut listed_count = 0;
    for entry in finished(rows, query.is_failed_only)? {
        let entry = entry?;
        let result = entry.result().unwrap_or_default();
        let deleted = &result.deleted;
        page.deleted_count = page.deleted_count.max(deleted.names.len() as u64 + u64::from(deleted.unnamed_count));
        for name in &deleted.names {
            if page.deleted.len() < DELETED_MAX && !page.deleted.contains(name) {
                page.deleted.push(name.clone());
            }
        }
        let Some(files) = unless_lost(rows, &entry)? else {
            page.lost_tasks.push(entry.task);
            continue;
        };
        if own && query.first_task == 0 && !(deleted.is_empty() && result.removed.is_empty()) {
            if deletions.is_none() {
                let inputs = rows.inputs()?;
                rows.blobs.reserve((FILE_BYTES * inputs.len()) as u64, FILES).map_err(blob_problem)?;
                deletions = Some(Deletions::among(&inputs));
            }
            if let Some(deletions) = &mut deletions {
                deletions.add(entry.task, &result, &files);
            }
        }
        let Some(path_count) = files.iter().map(|file| rule.observe(file)).max() else { continue };
        if listed_count >= PAGE_FILES {
            page.next_task.get_or_insert(entry.task);
        } else if entry.task >= query.first_task {
            listed_count += files.len();
            listed.push((entry.task, files, result.private));
        }
        let bytes = PATH_BYTES * path_count + FILE_BYTES * listed_count;
        rows.blobs.reserve(bytes.next_power_of_two() as u64, FILES).map_err(blob_problem)?;
    }

    if let Some(deletions) = deletions {
        deletions.list(&rule, &mut page);
    }
    if !listed.is_empty() {
        rule.dispute_additions(&rows.inputs()?, rows.blobs).map_err(blob_problem)?;
    }
    if own && !listed.is_empty() {
        for file in sent_files(rows)?.into_iter().chain(earlier_files.iter().cloned()) {
            rule.add_replaceable(file.into());
        }
    }
    for (task, files, private) in listed {
        let plan = rows.plan_of(task)?;
        let values = rows.values(task)?;
        let folder = plan.folder(task, &values);
        let declared = if own && query.honours_outputs { plan.output_patterns(task, &values) } else { Vec::new() };
        for file in files {
            let mut change = rule.decide(task, &folder, file.into(), &declared);
            change.output.private = private.contains(&change.output.entry.path);
            page.files.push(change);
        }
    }
    Ok(page)
}

//! Works out which files are created when a job's outputs are saved to an empty folder. Receipts and archives both
//! describe those files.

use super::table::{Entry, Rows};
use super::workdir;
use crate::records::blobs::blob_problem;
use forge_api::Problem;
use forge_api::saving::{SavingRule, unnamed_version_control};
use forge_projections::jobs::Job;
use forge_tasks::command::TreeEntry;
use forge_tasks::{command, python};
use std::ops::Range;

/// The tasks whose outputs are saved.
#[derive(Clone)]
pub struct Selection {
    pub tasks: Range<u64>,
    /// Whether to select only the tasks that did not succeed. Otherwise, the successful tasks are selected, and for
    /// some jobs the failed ones too (see `includes_failed_tasks`).
    pub is_failed_only: bool,
}

/// Returns whether saving a job's outputs also saves those of its failed tasks. That is the case if the tasks run in a
/// copy of the user's working directory, unless the job's results are withheld for verification.
pub fn includes_failed_tasks(job: &Job) -> bool {
    let spec = &job.submitted.spec;
    let has_workdir = if job.submitted.kind == python::KIND {
        serde_json::from_slice::<python::Spec>(spec).is_ok_and(|spec| spec.workdir.is_some())
    } else {
        serde_json::from_slice::<command::Spec>(spec).is_ok_and(|spec| spec.workdir)
    };
    has_workdir && !job.withholds_results()
}

/// Calls `visit` with each output file of the selected tasks, under the path at which a client saves it. A file that
/// several tasks wrote identically is visited once for each task. Returns the number of outputs that are refused as
/// unsafe, such as Git hooks.
///
/// # Errors
/// If a task's list of files is lost or cannot be read, or any error from `visit`.
pub fn for_each(
    rows: Rows<'_>,
    selection: &Selection,
    mut visit: impl FnMut(TreeEntry) -> Result<(), Problem>,
) -> Result<u64, Problem> {
    let has_workdir = includes_failed_tasks(&rows.table.job);
    let rule = if has_workdir { Some(rule_for_changes(rows, selection.is_failed_only)?) } else { None };
    let mut refused_count = 0;
    for row in rows.finished_among(selection.tasks.clone())? {
        let row = row?;
        let is_selected = if selection.is_failed_only { !row.has_succeeded } else { row.has_succeeded || has_workdir };
        if !is_selected {
            continue;
        }
        let entry = Entry::from(row);
        let outputs = rows.outputs(&entry)?;
        if outputs.is_empty() {
            continue;
        }
        let paths = saved_paths(rows, rule.as_ref(), entry.task, &outputs)?;
        for (output, path) in outputs.into_iter().zip(paths) {
            match path {
                Some(path) => visit(TreeEntry { path, ..output })?,
                None => refused_count += 1,
            }
        }
    }
    Ok(refused_count)
}

/// Returns where each of a task's outputs is saved, or `None` for one that is refused. `rule` is given if the task has a
/// working directory.
fn saved_paths(
    rows: Rows<'_>,
    rule: Option<&SavingRule>,
    task: u32,
    outputs: &[TreeEntry],
) -> Result<Vec<Option<String>>, Problem> {
    let plan = rows.plan_of(task)?;
    let values = rows.values(task)?;
    if let Some(rule) = rule {
        let folder = plan.folder(task, &values);
        let decide = |output: &TreeEntry| {
            let change = rule.decide(task, &folder, output.clone().into(), &[]);
            if change.refusal.is_none() { Some(change.output.saved_path) } else { None }
        };
        return Ok(outputs.iter().map(decide).collect());
    }
    let unless_refused = |(output, path): (&TreeEntry, String)| {
        if unnamed_version_control(&[], &output.path).is_none() { Some(path) } else { None }
    };
    Ok(outputs.iter().zip(plan.saved_paths(task, &values, outputs)).map(unless_refused).collect())
}

/// Builds the rule that decides where changed files are saved, from the changes of all tasks. The rule needs all of
/// them, because a file keeps its path only if the tasks that wrote it agree on its contents.
fn rule_for_changes(rows: Rows<'_>, is_failed_only: bool) -> Result<SavingRule, Problem> {
    let mut rule = SavingRule::default();
    let mut path_count = 0;
    for entry in workdir::finished(rows, is_failed_only)? {
        for file in rows.outputs(&entry?)? {
            path_count = rule.observe(&file);
        }
        let bytes = (workdir::PATH_BYTES * path_count).next_power_of_two();
        rows.blobs.reserve(bytes as u64, workdir::FILES).map_err(blob_problem)?;
    }
    if path_count > 0 {
        rule.dispute_additions(&rows.inputs()?, rows.blobs).map_err(blob_problem)?;
        for file in workdir::sent_files(rows)? {
            rule.add_replaceable(file.into());
        }
    }
    Ok(rule)
}

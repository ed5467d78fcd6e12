//! The output files of a job that has finished, under the paths by which later jobs refer to them.

use super::tasks::plans::{TaskPlans, tasks_of};
use super::tasks::{StoredTasks, unreadable_job};
use crate::bodies;
use crate::handle::Hub;
use forge_adapters::result_format;
use forge_api::file::{InputFile, output_name};
use forge_event::{Digest, FailureCode, JobId};
use forge_projections::adapter::{Blobs, Fault, MemoryCause, Metadata, TreeEntry};
use forge_projections::jobs::{Job, JobResult, JobState};
use forge_projections::{RowOutcome, TaskRow};
use forge_tasks::command::{EntryKind, Slice, TaskList, TaskResult, TaskValue, merge_changes};
use serde_json::Value;

/// Minimum size at which a Python return value is passed to a later job in the blob that it already has. Smaller values
/// are copied into a common blob, which costs less than a download for each.
const REFERENCE_BYTES_MIN: u64 = 1 << 20;
/// Size of the chunks in which the return values of Python calls are copied.
const PART_BYTES: u64 = 256 << 10;
/// Bytes of memory to reserve for each byte of a result document that is parsed.
const DOCUMENT_FACTOR: u64 = 8;
const DOCUMENT: MemoryCause = MemoryCause { pointer: "/spec", fix: "use a job with a smaller result document" };
/// Bytes of memory to reserve for each byte of the list of files that tasks have changed in their working directory. It
/// covers the growth of that list, and the merged list that is built from it.
const CHANGE_FACTOR: u64 = 4;
const CHANGES: MemoryCause = MemoryCause { pointer: "/after", fix: "use a job with fewer output files" };

/// A job that has finished, with access to its output files and values. All methods block the thread.
pub struct FinishedJob {
    id: JobId,
    pub job: Job,
    inputs: Vec<InputFile>,
}

/// Returns the bytes of a job's result document, reading them from a blob if the document is not stored inline.
///
/// # Errors
/// Any error from `blobs`.
pub fn document(result: &JobResult, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
    if let Some(inline) = &result.document {
        return Ok(inline.to_vec());
    }
    blobs.reserve(result.bytes.saturating_mul(DOCUMENT_FACTOR), DOCUMENT)?;
    blobs.whole(&result.digest, result.bytes)
}

/// Returns the return value that a Python task's record holds. For a batch of calls, the first task's record holds the
/// values of the whole batch, and the others give `None`.
fn value_of(row: TaskRow) -> Option<TaskValue> {
    match row.outcome {
        RowOutcome::Result(result) if row.task == row.batch.first => TaskResult::decode(&result)?.value,
        _ => None,
    }
}

/// Returns the digest and the size of a value's blob, if the value is large and the blob contains nothing else.
fn own_blob(value: &Result<TaskValue, Fault>, blobs: &dyn Blobs) -> Option<(Digest, u64)> {
    let Ok(TaskValue::Stored(Slice { digest, offset: 0, bytes }, _)) = *value else { return None };
    if bytes >= REFERENCE_BYTES_MIN && blobs.bytes(&digest) == Ok(bytes) { Some((digest, bytes)) } else { None }
}

/// Returns the contents of a value in chunks.
fn chunks<'b>(
    value: Result<TaskValue, Fault>,
    blobs: &'b dyn Blobs,
) -> Box<dyn Iterator<Item = Result<Vec<u8>, Fault>> + 'b> {
    match value {
        Err(fault) => Box::new(std::iter::once(Err(fault))),
        Ok(TaskValue::Inline(bytes)) => Box::new(std::iter::once(Ok(bytes))),
        Ok(TaskValue::Stored(Slice { digest, offset, bytes }, _)) => {
            Box::new((0..bytes).step_by(PART_BYTES as usize).map(move |start| {
                let mut part = vec![0; (bytes - start).min(PART_BYTES) as usize];
                blobs.read(&digest, offset + start, &mut part).map(|()| part)
            }))
        }
    }
}

impl FinishedJob {
    /// Looks up a finished job. Returns `None` if the job does not exist or has not finished.
    ///
    /// # Errors
    /// `job_unreadable`.
    pub fn read(hub: &Hub, id: JobId) -> Result<Option<FinishedJob>, Fault> {
        let found = hub.read_jobs(&[id], |world| {
            let job = world.jobs.get(id).filter(|job| job.state.is_final())?;
            Some(FinishedJob { id, job: job.clone(), inputs: bodies::input_files(job, world) })
        });
        found.map_err(|error| unreadable_job(id, &error))
    }

    /// Calls `visit` with each output file, under the path by which later jobs refer to it.
    ///
    /// # Errors
    /// The first error from `visit` or `blobs`, or `job_unreadable`.
    pub fn visit_files<E: From<Fault>>(
        &self,
        hub: &Hub,
        blobs: &dyn Blobs,
        visit: &mut dyn FnMut(TreeEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let submitted = &self.job.submitted;
        let malformed = || {
            Fault::new(
                FailureCode::JobUnreadable,
                format!("this release of the hub cannot read the result of {}", self.id),
            )
        };
        if self.job.state != JobState::Succeeded && self.job.task_counts().succeeded == 0 {
            return Ok(());
        }
        if self.job.has_tasks() {
            let tasks = tasks_of(&self.job);
            return self.visit_outputs_of_tasks(hub, &tasks.ok_or_else(malformed)?, blobs, visit);
        }
        let document = document(self.job.result.as_ref().ok_or_else(malformed)?, blobs)?;
        let spec: Value = serde_json::from_slice(&submitted.spec).unwrap_or_default();
        let format = result_format(&submitted.kind).ok_or_else(malformed)?;
        let report = (format.report)(&document, &spec, &Metadata::new()).map_err(|_| malformed())?;
        report.files.iter().try_for_each(|output| {
            let path = output_name(&report, output, &self.inputs);
            let file = output.file;
            visit(TreeEntry::of_blob(path, file.digest, file.bytes))
        })
    }

    /// Calls `visit` with each output file of the tasks that have succeeded.
    fn visit_outputs_of_tasks<E: From<Fault>>(
        &self,
        hub: &Hub,
        tasks: &TaskList,
        blobs: &dyn Blobs,
        visit: &mut dyn FnMut(TreeEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        if !tasks.has_outputs() && self.job.additions().is_none() {
            return Ok(());
        }
        StoredTasks::read(hub, self.id, |stored| -> Result<(), E> {
            let plans = TaskPlans::new(self.id, &self.job, tasks, stored.0);
            let mut succeeded_count = 0;
            let mut changes = Vec::new();
            let mut change_bytes = 0;
            for row in stored.rows(self.id, &self.job)? {
                let TaskRow { task, has_succeeded: true, outcome: RowOutcome::Result(result), .. } = row? else {
                    continue;
                };
                succeeded_count += 1;
                blobs.ensure_wanted()?;
                let plan = plans.of(task).map_err(|error| unreadable_job(self.id, &error))?;
                let outputs = TaskResult::decode(&result).unwrap_or_default().outputs.load(blobs)?;
                let paths = plan.provided_paths(task, &plan.values(task, blobs)?, &outputs);
                for (path, output) in paths.into_iter().zip(outputs) {
                    let entry = TreeEntry { path, ..output };
                    if !plan.has_workdir() {
                        visit(entry)?;
                        continue;
                    }
                    // The final path of a changed file depends on what the other tasks have changed, so collect them
                    // all first.
                    let target_bytes = if let EntryKind::Link { target } = &entry.kind { target.len() } else { 0 };
                    change_bytes += size_of::<TreeEntry>() + entry.path.len() + target_bytes;
                    blobs.reserve((CHANGE_FACTOR * change_bytes as u64).next_power_of_two(), CHANGES)?;
                    changes.push((task, entry));
                }
            }
            for entry in merge_changes(changes) {
                visit(entry)?;
            }
            Ok(self.check_complete(succeeded_count)?)
        })
    }

    /// Calls `visit` twice for each output file of each task, once for each path at which a client may have saved the
    /// file: inside the task's own folder, and at the file's plain path.
    ///
    /// # Errors
    /// The first error from `visit` or `blobs`, or `job_unreadable`.
    pub fn visit_saved_files(
        &self,
        stored: StoredTasks<'_>,
        blobs: &dyn Blobs,
        visit: &mut dyn FnMut(TreeEntry) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let Some(tasks) = tasks_of(&self.job) else { return Ok(()) };
        let plans = TaskPlans::new(self.id, &self.job, &tasks, stored.0);
        for row in stored.rows(self.id, &self.job)? {
            blobs.ensure_wanted()?;
            let TaskRow { task, outcome: RowOutcome::Result(result), .. } = row? else { continue };
            let plan = plans.of(task).map_err(|error| unreadable_job(self.id, &error))?;
            let folder = plan.folder(task, &plan.values(task, blobs)?);
            for file in TaskResult::decode(&result).unwrap_or_default().outputs.load(blobs)? {
                visit(TreeEntry { path: format!("{folder}/{}", file.path), ..file.clone() })?;
                visit(file)?;
            }
        }
        Ok(())
    }

    /// Returns the return values of this Python job's calls, in task order, as at most `parts_max` files, so that a
    /// later job can take them as an argument. The later job, to which `blobs` belongs, then references those files.
    ///
    /// A large value stays in its own blob. Consecutive small values are copied into one blob, as are all values that
    /// remain when `parts_max` is reached.
    ///
    /// # Errors
    /// Any error from `blobs`, or `job_unreadable`.
    pub fn provide_values(&self, hub: &Hub, parts_max: usize, blobs: &dyn Blobs) -> Result<Vec<TreeEntry>, Fault> {
        let mut row_count = 0;
        let mut parts = Vec::new();
        let mut referenced = Vec::new();
        StoredTasks::read(hub, self.id, |stored| -> Result<(), Fault> {
            let rows = stored.rows(self.id, &self.job)?.inspect(|_| row_count += 1);
            let mut values = rows.filter_map(|row| row.map(value_of).transpose()).peekable();
            while let Some(first) = values.next() {
                let must_take_rest = parts.len() + 1 == parts_max && values.peek().is_some();
                if !must_take_rest && let Some((digest, bytes)) = own_blob(&first, blobs) {
                    referenced.push(digest);
                    parts.push((digest, bytes));
                    continue;
                }
                let following =
                    std::iter::from_fn(|| values.next_if(|value| must_take_rest || own_blob(value, blobs).is_none()));
                let mut contents = std::iter::once(first).chain(following).flat_map(|value| chunks(value, blobs));
                parts.push(blobs.put(&mut contents)?);
            }
            Ok(())
        })?;
        self.check_complete(row_count)?;
        blobs.hold(self.id, &referenced)?;
        Ok(parts.into_iter().map(|(digest, bytes)| TreeEntry::of_blob(self.id.to_string(), digest, bytes)).collect())
    }

    /// Checks that a scan found `row_count` results, one for each successful task. It finds fewer if the job was
    /// deleted meanwhile.
    fn check_complete(&self, row_count: u64) -> Result<(), Fault> {
        if row_count != self.job.task_counts().succeeded {
            let detail = format!("job {} was deleted while it was being read", self.id);
            return Err(Fault::new(FailureCode::JobUnreadable, detail));
        }
        Ok(())
    }
}

//! The output files of a job that has finished, under the paths by which later jobs refer to them.

use super::tasks::plans::{TaskPlans, tasks_of};
use super::tasks::{StoredTasks, unreadable_job};
use crate::bodies;
use crate::handle::Hub;
use forge_adapters::command::{EntryKind, Slice, TaskList, TaskResult, TaskValue, merge_changes};
use forge_adapters::result_format;
use forge_api::file::{InputFile, output_name};
use forge_event::{FailureCode, JobId};
use forge_projections::adapter::{Blobs, Fault, MemoryCause, Metadata, TreeEntry};
use forge_projections::jobs::{Job, JobResult, JobState};
use forge_projections::{RowOutcome, TaskRow};
use serde_json::Value;

/// Size of the parts in which values are copied.
const PART_BYTES: u64 = 256 << 10;
/// Memory per byte of a result document that is parsed.
const DOCUMENT_FACTOR: u64 = 8;
const DOCUMENT: MemoryCause = MemoryCause { pointer: "/spec", fix: "use a job with a smaller result document" };
/// Memory per byte of a change to a working directory, for the growing lists before and after the merge.
const CHANGE_FACTOR: u64 = 4;
const CHANGES: MemoryCause = MemoryCause { pointer: "/after", fix: "use a job with fewer output files" };

/// A job that has finished. All methods block.
pub struct FinishedJob {
    id: JobId,
    pub job: Job,
    inputs: Vec<InputFile>,
}

/// Returns a result document, which may be a blob.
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

/// Returns a task's return value in chunks. The first task of a batch holds the values of the whole batch.
fn value_parts<'b>(row: &TaskRow, blobs: &'b dyn Blobs) -> Box<dyn Iterator<Item = Result<Vec<u8>, Fault>> + 'b> {
    let result = match &row.outcome {
        RowOutcome::Result(result) if row.task == row.batch.first => TaskResult::decode(result),
        _ => None,
    };
    match result.and_then(|result| result.value) {
        None => Box::new(std::iter::empty()),
        Some(TaskValue::Inline(bytes)) => Box::new(std::iter::once(Ok(bytes))),
        Some(TaskValue::Stored(Slice { digest, offset, bytes }, _)) => {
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
        let malformed =
            || Fault::new(FailureCode::JobUnreadable, format!("this build cannot read the result of {}", self.id));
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
                    // Where a change goes depends on the other tasks.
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

    /// Copies the records of a Python job's calls into one file, in the order of its items.
    ///
    /// # Errors
    /// Any error from `blobs`, or `job_unreadable`.
    pub fn store_values(&self, hub: &Hub, blobs: &dyn Blobs) -> Result<TreeEntry, Fault> {
        let mut count = 0;
        let (digest, bytes) = StoredTasks::read(hub, self.id, |stored| {
            let mut parts = stored.rows(self.id, &self.job)?.flat_map(|row| {
                count += 1;
                match row {
                    Ok(row) => value_parts(&row, blobs),
                    Err(fault) => Box::new(std::iter::once(Err(fault))),
                }
            });
            blobs.put(&mut parts)
        })?;
        self.check_complete(count)?;
        Ok(TreeEntry::of_blob(self.id.to_string(), digest, bytes))
    }

    /// Checks that a scan found one row for each successful task. It may not if the job was deleted meanwhile.
    fn check_complete(&self, row_count: u64) -> Result<(), Fault> {
        if row_count != self.job.task_counts().succeeded {
            let detail = format!("job {} was deleted while it was being read", self.id);
            return Err(Fault::new(FailureCode::JobUnreadable, detail));
        }
        Ok(())
    }
}

//! The output files of a job that has succeeded, under the paths by which later jobs refer to them.

use crate::handle::Hub;
use forge_adapters::command::{TaskList, TaskResult};
use forge_adapters::result_format;
use forge_api::file::{InputFile, output_name};
use forge_event::JobId;
use forge_projections::RowOutcome;
use forge_projections::adapter::{Blobs, Fault, MemoryCause, Metadata, TreeEntry};
use forge_projections::jobs::{Job, JobResult, JobState};
use serde_json::Value;
use std::io;

/// Memory per byte of a result document that is parsed.
const DOCUMENT_FACTOR: u64 = 8;
const DOCUMENT: MemoryCause = MemoryCause { pointer: "/spec", fix: "use a job with a smaller result document" };

/// A job that has succeeded, whether or not it has retired. All methods block.
pub struct SucceededJob {
    id: JobId,
    pub job: Job,
    inputs: Vec<InputFile>,
}

fn unreadable(id: JobId, error: &io::Error) -> Fault {
    tracing::error!(job = %id, %error, "failed to read a finished job");
    Fault::new("job-unreadable", format!("this node failed to read the outputs of {id} from its disk"))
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

impl SucceededJob {
    /// Returns `None` if the job does not exist or has not succeeded.
    ///
    /// # Errors
    /// `job-unreadable`.
    pub fn read(hub: &Hub, id: JobId) -> Result<Option<SucceededJob>, Fault> {
        let found = hub.read_jobs(&[id], |world| {
            let job = world.jobs.get(id).filter(|job| job.state == JobState::Succeeded)?;
            Some(SucceededJob { id, job: job.clone(), inputs: InputFile::all_of(job, world) })
        });
        found.map_err(|error| unreadable(id, &error))
    }

    /// Calls `visit` with each output file, under the path that `forge job result --save` gives it.
    ///
    /// # Errors
    /// The first error from `visit` or `blobs`, or `job-unreadable`.
    pub fn visit_files<E: From<Fault>>(
        &self,
        hub: &Hub,
        blobs: &dyn Blobs,
        visit: &mut dyn FnMut(TreeEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let submitted = &self.job.submitted;
        let malformed = || Fault::new("job-unreadable", format!("this build cannot read the result of {}", self.id));
        if self.job.tasks.is_some() {
            let tasks = forge_adapters::tasks_of(&self.job);
            return self.visit_outputs_of_tasks(hub, &tasks.ok_or_else(malformed)?, blobs, visit);
        }
        let document = document(self.job.result.as_ref().ok_or_else(malformed)?, blobs)?;
        let spec: Value = serde_json::from_slice(&submitted.spec).unwrap_or_default();
        let format = result_format(&submitted.kind).ok_or_else(malformed)?;
        let report = (format.report)(&document, &spec, &Metadata::new()).map_err(|_| malformed())?;
        report.files.iter().try_for_each(|output| {
            let (path, file) = (output_name(&report, output, &self.inputs), output.file);
            visit(TreeEntry::of_blob(path, file.digest, file.bytes))
        })
    }

    fn visit_outputs_of_tasks<E: From<Fault>>(
        &self,
        hub: &Hub,
        tasks: &TaskList,
        blobs: &dyn Blobs,
        visit: &mut dyn FnMut(TreeEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        if !tasks.has_outputs() {
            return Ok(());
        }
        let mut visit_row = |task, result: &[u8]| -> Result<(), E> {
            blobs.ensure_wanted()?;
            let outputs = TaskResult::decode(result).unwrap_or_default().outputs.load(blobs)?;
            let paths = tasks.saved_paths(task, &tasks.values(task, blobs)?, &outputs);
            paths.into_iter().zip(outputs).try_for_each(|(path, output)| visit(TreeEntry { path, ..output }))
        };
        let scanned = hub.retired().scan(|reader| {
            let mut count = 0;
            for row in reader.rows(self.id, 0..u64::MAX, false)? {
                let row = row?;
                count += 1;
                if let RowOutcome::Result(result) = &row.outcome
                    && let Err(fault) = visit_row(row.task, result)
                {
                    return Ok(Err(fault));
                }
            }
            Ok(Ok(count))
        });
        match scanned.map_err(|error| unreadable(self.id, &error))?? == tasks.count() {
            true => Ok(()),
            false => {
                Err(Fault::new("job-unreadable", format!("job {} was deleted while it was being read", self.id)).into())
            }
        }
    }
}

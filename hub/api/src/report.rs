//! Turns a job's result document into the report that clients display.

use crate::job::Job;
use forge_adapters::results::report::Report;
use serde_json::Value;

/// Prepares a job's result document for display. Returns `None` if this build does not know the job's kind or cannot
/// parse the document.
pub fn of(job: &Job, document: &[u8]) -> Option<Report> {
    let spec = job.request.as_ref().and_then(|request| request.get("spec")).unwrap_or(&Value::Null);
    let format = forge_adapters::result_format(&job.kind)?;
    (format.report)(document, spec, &job.metadata.clone().unwrap_or_default()).ok()
}

//! Turns a job's result document into the report that clients display.

use crate::job::Job;
use forge_adapters::results::report::Report;
use serde_json::Value;

/// The label in which a client lists the metadata of a job's inputs that it could not send, such as row names.
pub const UNSENT_LABEL: &str = "unsent-metadata";

/// Returns a warning if the job's inputs had metadata that its stored result lacks.
pub fn unsent_warning(job: &Job) -> Option<String> {
    let unsent = job.labels.get(UNSENT_LABEL)?;
    Some(format!("the stored result lacks metadata that only the submitting process has: {unsent}"))
}

/// Prepares a job's result document for display. Returns `None` if this build does not know the job's kind or cannot
/// parse the document.
pub fn of(job: &Job, document: &[u8]) -> Option<Report> {
    let spec = job.request.as_ref().and_then(|request| request.get("spec")).unwrap_or(&Value::Null);
    let format = forge_adapters::result_format(&job.kind)?;
    let mut report = (format.report)(document, spec, &job.metadata.clone().unwrap_or_default()).ok()?;
    report.warnings.extend(unsent_warning(job));
    Some(report)
}

//! Turns a job's result document into the report that clients display.

use crate::job::Job;
use forge_spec::results::report::Report;
use serde_json::{Map, Value};

/// The label in which a client lists the metadata of a job's inputs that it could not send, such as row names.
pub const UNSENT_LABEL: &str = "unsent-metadata";

/// Returns the warnings to show with a job's result that are not in its result document: those from planning the job,
/// and one about any input metadata, such as row names, that the client could not send.
pub fn job_warnings(job: &Job) -> Vec<String> {
    let mut warnings = job.metadata.as_ref().map(plan_warnings).unwrap_or_default();
    if let Some(unsent) = job.labels.get(UNSENT_LABEL) {
        warnings.push(format!("the stored result lacks metadata that only the submitting process has: {unsent}"));
    }
    warnings
}

/// Returns the warnings that planning a job has recorded in the job's `metadata`.
pub fn plan_warnings(metadata: &Map<String, Value>) -> Vec<String> {
    let warnings = metadata.get("warnings").and_then(Value::as_array).into_iter().flatten();
    warnings.filter_map(Value::as_str).map(String::from).collect()
}

/// Prepares a job's result document for display. Returns `None` if this build does not know the job's kind or cannot
/// parse the document.
pub fn of(job: &Job, document: &[u8]) -> Option<Report> {
    let spec = job.request.as_ref().and_then(|request| request.get("spec")).unwrap_or(&Value::Null);
    let format = forge_adapters::result_format(&job.kind)?;
    let mut report = (format.report)(document, spec, &job.metadata.clone().unwrap_or_default()).ok()?;
    report.warnings.extend(job_warnings(job));
    Some(report)
}

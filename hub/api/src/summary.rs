//! Result reports and number formatting for clients.

use crate::job::Job;
use forge_adapters::results::report::Report;
use serde_json::Value;

pub use forge_adapters::results::format::{estimate, grouped, large, rounded, rounded_to};

/// Prepares a job's result document for display. Returns `None` if this build does not know the job's kind or cannot
/// parse the document.
pub fn report(job: &Job, document: &[u8]) -> Option<Report> {
    let spec = job.request.as_ref().and_then(|request| request.get("spec")).unwrap_or(&Value::Null);
    let format = forge_adapters::result_format(&job.kind)?;
    (format.report)(document, spec, &job.metadata.clone().unwrap_or_default()).ok()
}

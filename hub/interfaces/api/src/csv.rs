//! CSV output.

use crate::job::Job;
use forge_spec::csv::cell;

/// The header row of a list of jobs.
pub const JOB_HEADING: &str =
    "id,name,kind,state,result,value,standard_error,credits,created_at,updated_at,ended_at,labels\n";

/// Formats a job as a row with the columns of [`JOB_HEADING`].
pub fn job_row(job: &Job) -> String {
    let labels = job.labels.iter().map(|(name, value)| format!("{name}={value}"));
    let result = job.result.as_ref();
    let number = |number: Option<f64>| number.map(|number| number.to_string()).unwrap_or_default();
    line([
        &*job.id,
        job.name.as_deref().unwrap_or_default(),
        &job.kind,
        job.state.name(),
        result.and_then(|result| result.summary.as_deref()).unwrap_or_default(),
        &number(result.and_then(|result| result.value)),
        &number(result.and_then(|result| result.standard_error)),
        &job.credits.spent,
        &job.created_at,
        &job.updated_at,
        job.ended_at.as_deref().unwrap_or_default(),
        &labels.collect::<Vec<_>>().join(" "),
    ])
}

/// Formats cells as one line, including its line break.
pub fn line(cells: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    cells.into_iter().map(|text| cell(text.as_ref())).collect::<Vec<_>>().join(",") + "\n"
}

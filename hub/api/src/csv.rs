//! CSV output.

use crate::job::Job;

pub const JOB_HEADING: &str =
    "id,name,kind,state,result,value,standard_error,credits,created_at,updated_at,ended_at,labels\n";

/// Formats a job as a row with the columns of [`JOB_HEADING`].
pub fn job_row(job: &Job) -> String {
    let labels = job.labels.iter().map(|(name, value)| format!("{name}={value}"));
    let result = job.result.as_ref();
    let number = |number: Option<f64>| number.map(|number| number.to_string()).unwrap_or_default();
    let cells = [
        cell(&job.id),
        cell(job.name.as_deref().unwrap_or_default()),
        cell(&job.kind),
        cell(job.state.name()),
        cell(result.and_then(|result| result.summary.as_deref()).unwrap_or_default()),
        number(result.and_then(|result| result.value)),
        number(result.and_then(|result| result.standard_error)),
        cell(&job.credits.spent),
        cell(&job.created_at),
        cell(&job.updated_at),
        cell(job.ended_at.as_deref().unwrap_or_default()),
        cell(&labels.collect::<Vec<_>>().join(" ")),
    ];
    cells.join(",") + "\n"
}

/// Quotes a cell where necessary, and escapes values that a spreadsheet would evaluate as a formula.
pub fn cell(text: &str) -> String {
    let is_formula = text.starts_with(['=', '+', '-', '@', '\t', '\r']) && text.parse::<f64>().is_err();
    let guard = if is_formula { "'" } else { "" };
    match text.contains([',', '"', '\n', '\r']) || !guard.is_empty() {
        true => format!("\"{guard}{}\"", text.replace('"', "\"\"")),
        false => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_quoted_and_never_formulas() {
        assert_eq!(cell("call, strike 100"), "\"call, strike 100\"");
        assert_eq!(cell("=1+1"), "\"'=1+1\"");
        assert_eq!(cell("-12.5"), "-12.5");
        assert_eq!(cell("10.4506 ± 0.0013"), "10.4506 ± 0.0013");
    }
}

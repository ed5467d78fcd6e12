//! CSV output.

use crate::job::Job;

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

/// Returns whether a spreadsheet would execute a cell. A sign or `@` can also start a formula, but one that acts needs
/// a function call, the `|` of a program, or the `!` of another sheet. So `-O2` is only text.
fn is_executable(text: &str) -> bool {
    let text = text.trim_start();
    text.starts_with('=') && text != "=" || text.starts_with(['+', '-', '@']) && text.contains(['(', '|', '!'])
}

/// Quotes a cell where necessary, and puts an apostrophe before one that a spreadsheet would execute.
fn cell(text: &str) -> String {
    let guard = if is_executable(text) { "'" } else { "" };
    if text.contains([',', '"', '\n', '\r']) || !guard.is_empty() {
        format!("\"{guard}{}\"", text.replace('"', "\"\""))
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_quoted_and_never_formulas() {
        assert_eq!(cell("call, strike 100"), "\"call, strike 100\"");
        for formula in ["=1+1", "\t=A1", " =A1", "@SUM(A1)", "-2+3+cmd|x!A0", "+HYPERLINK(A1)", "+Other!A1"] {
            assert_eq!(cell(formula), format!("\"'{formula}\""));
        }
    }

    #[test]
    fn values_that_only_start_like_a_formula_stay_as_written() {
        for text in ["-12.5", "-O2", "+", "-", "=", "--std=c++17", "@anna", "-Infinity", "-10.4506 ± 0.0013", "f(x)"] {
            assert_eq!(cell(text), text);
        }
    }
}

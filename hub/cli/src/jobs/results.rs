//! Renders job results as text. `-o json` bypasses this and prints the document's exact bytes.

use super::delivery::document_request;
use crate::terminal::fail::Failure;
use crate::terminal::output::warn;
use forge_api::file::{InputFile, output_name};
use forge_api::job::{Job, JobState};
use forge_api::readable::bytes;
use forge_client::{Client, Request};
use forge_spec::results::report::{Content, Report, Table};

/// Width of the longest bar in a table, in characters.
const BAR_CHARS: f64 = 30.0;
const LISTED_FILES_MAX: usize = 10;

/// Labels and their values, which may span several lines.
type Lines = Vec<(String, String)>;

/// Builds the readable report for `document`, the result of job `id`. Also returns the job's input files, because some
/// output files are named after them.
pub async fn report(client: &Client, id: &str, document: &[u8]) -> Result<(Report, Vec<InputFile>), Failure> {
    let job: Job = client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    // An operator can ask for any project's job, and its files are blobs of that project.
    client.select_project(&job.project);
    let report = forge_api::report::of(&job, document).ok_or_else(|| {
        Failure::usage(format!("this version of forge cannot read the result of a `{}` job", job.kind))
            .with_fix("use the same version as the hub, or print the raw result with `-o json`")
    })?;
    Ok((report, job.inputs))
}

/// Prints the warnings of a built-in kind's result to stderr, for output that has no place for them.
pub async fn print_warnings(client: &Client, job: &Job) -> Result<(), Failure> {
    if job.state != JobState::Succeeded || job.tasks().is_some() {
        return Ok(());
    }
    let document = client.send(document_request(&job.id, job.recall.is_some())).await?;
    for warning in forge_api::report::of(job, &document.bytes).unwrap_or_default().warnings {
        warn(&format!("{}: {warning}", job.id));
    }
    Ok(())
}

/// Warns if a job's result has been recalled, because an agent that computed it was found wrong. The result document
/// itself does not say so.
pub fn warn_if_recalled(job: &Job) {
    if let Some(recall) = super::verification::recall(job) {
        warn(&format!("{} was {recall}", job.id));
    }
}

/// Puts each file on its own line, and abbreviates a long list.
pub fn file_list(files: impl ExactSizeIterator<Item = String>) -> String {
    let more = files.len().saturating_sub(LISTED_FILES_MAX);
    let mut lines = Vec::from_iter(files.take(LISTED_FILES_MAX));
    if more > 0 {
        lines.push(format!("and {more} more"));
    }
    lines.join("\n")
}

/// Lists a report's statistics, tables, files and warnings.
pub fn describe(report: &Report, inputs: &[InputFile]) -> Lines {
    let mut lines = report.statistics.clone();
    for section in &report.sections {
        match &section.content {
            Content::Chart(_, table) | Content::Table(table) => lines.push((section.title.into(), aligned(table))),
            Content::Heatmaps(_) | Content::TimeSeries(_) | Content::Video(_) => {}
        }
    }
    let files =
        report.files.iter().map(|one| format!("{} ({})", output_name(report, one, inputs), bytes(one.file.bytes)));
    lines.push(("files".into(), file_list(files)));
    lines.push(("warnings".into(), report.warnings.join("\n")));
    lines.retain(|(_, value)| !value.is_empty());
    lines.into_iter().map(|(label, value)| (lower_case(label), value)).collect()
}

/// Converts a label from sentence case, leaving acronyms such as `AAL` intact.
fn lower_case(mut label: String) -> String {
    if label.chars().nth(1).is_some_and(char::is_lowercase)
        && let Some(first) = label.get_mut(..1)
    {
        first.make_ascii_lowercase();
    }
    label
}

/// Renders a table with its first column aligned left and the others right, and a bar after each row that has one.
fn aligned(table: &Table) -> String {
    let header: Vec<String> = table.columns.iter().map(|name| lower_case((*name).into())).collect();
    let rows = || std::iter::once(&header).chain(&table.rows);
    let width = |column: usize| rows().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..header.len()).map(width).collect();
    let longest = table.bars.iter().copied().fold(0.0, f64::max);
    let mut lines = Vec::new();
    for (number, row) in rows().enumerate() {
        let mut line = String::new();
        for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
            line += &if column == 0 { format!("{cell:<width$}  ") } else { format!("{cell:>width$}  ") };
        }
        // Row 0 is the header, which has no bar.
        if number > 0
            && let Some(bar) = table.bars.get(number - 1)
        {
            line += &"█".repeat((BAR_CHARS * bar / longest).round() as usize);
        }
        lines.push(line.trim_end().to_owned());
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_rendered_as_aligned_text() {
        let mut report = Report::default();
        report.statistic("Mean", "1.5");
        report.statistic("AAL", "2");
        let rows = [["0 to 2", "5"], ["2 to 10", "1,000"]].map(|row| row.map(String::from).to_vec()).to_vec();
        let table = Table { columns: vec!["Bin", "Samples"], rows, bars: vec![1.0, 15.0] };
        report.section("Histogram", Content::Table(table));
        let digest = format!("blake3:{}", "ab".repeat(32)).parse().expect("a digest");
        report.file("C", "Output", "npy", (digest, 1_600_128).into());
        let table = format!("bin      samples\n0 to 2         5  ██\n2 to 10    1,000  {}", "█".repeat(30));
        let expected = [("mean", "1.5"), ("AAL", "2"), ("histogram", &table), ("files", "C.npy (1.6 MB)")];
        assert_eq!(describe(&report, &[]), expected.map(|(label, value)| (label.into(), value.into())));
    }
}

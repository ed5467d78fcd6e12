//! `forge job result --plot`: draws a job's result as an SVG file.

use crate::jobs::{delivery, results};
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output;
use anyhow::Context as _;
use forge_api::job::Job;
use forge_charts::heatmap::Panels;
use forge_charts::time_series::Lines;
use forge_client::Client;
use forge_spec::results::report::{Content, OutputFile, Report};
use std::fs::File;
use std::path::Path;

pub async fn run(session: &Session, job: &Job, file: &Path) -> Result<(), Failure> {
    if file.extension().is_some_and(|extension| !extension.eq_ignore_ascii_case("svg")) {
        let unsupported = Failure::usage(format!("cannot write {}: only SVG is supported", file.display()));
        return Err(unsupported.with_fix("use a file name that ends in .svg"));
    }
    let client = &session.client;
    let id = &job.id;
    let document = client.send(delivery::document_request(id, job.recall.is_some())).await?;
    let (report, _) = results::report(client, id, &document.bytes).await?;
    let Some(svg) = draw(client, &report).await? else {
        let nothing = Failure::usage(format!("the result of job {id} has nothing to plot"));
        return Err(report.plot_hint.into_iter().fold(nothing, Failure::with_fix));
    };
    std::fs::write(file, svg).with_context(|| format!("writing {}", file.display()))?;
    output::out(&format!("{}\n", file.display()));
    Ok(())
}

/// Draws the first section that is a chart, a set of heatmaps or a set of time series.
async fn draw(client: &Client, report: &Report) -> Result<Option<String>, Failure> {
    for section in &report.sections {
        match &section.content {
            Content::Chart(chart, _) => return Ok(Some(forge_charts::file::chart(section.title, chart))),
            Content::Heatmaps(heatmaps) => {
                let panels = read(client, &heatmaps.array, |npy| Panels::read(heatmaps, npy)).await?;
                return Ok(Some(forge_charts::file::heatmaps(section.title, &panels)));
            }
            Content::TimeSeries(series) => {
                let lines = read(client, &series.array, |npy| Lines::read(series, npy)).await?;
                return Ok(Some(forge_charts::file::time_series(section.title, &lines)));
            }
            Content::Table(_) | Content::Video(_) => {}
        }
    }
    Ok(None)
}

/// Downloads an array to a temporary file and passes that to `parse`.
async fn read<T>(
    client: &Client,
    array: &OutputFile,
    parse: impl FnOnce(File) -> Result<T, String>,
) -> Result<T, Failure> {
    let directory = tempfile::tempdir().context("creating a temporary directory")?;
    let file = directory.path().join("array");
    client.get_blob(&array.file.digest, &file).await?;
    let npy = File::open(&file).with_context(|| format!("reading {}", file.display()))?;
    Ok(parse(npy).map_err(anyhow::Error::msg)?)
}

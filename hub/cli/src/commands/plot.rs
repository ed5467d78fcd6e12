//! `forge job plot`: draws a job's result as an SVG file.

use super::{CommandResult, Session};
use crate::client::{Client, Request};
use crate::fail::Failure;
use crate::{ids, output, results};
use anyhow::Context as _;
use forge_adapters::results::report::{Content, Report};
use forge_charts::heatmap::Panels;
use std::path::Path;

pub async fn run(session: &Session, id: &str, file: &Path) -> CommandResult {
    if file.extension().is_some_and(|extension| !extension.eq_ignore_ascii_case("svg")) {
        let unsupported = Failure::usage(format!("cannot write {}: only SVG is supported", file.display()));
        return Err(unsupported.with_fix("use a file name that ends in .svg"));
    }
    let client = &session.client;
    let id = ids::JOB.find(client, id).await?;
    let document = client.send(Request::get(format!("/v1/jobs/{id}/result"))).await?;
    let (report, _) = results::report(client, &id, &document.bytes).await?;
    let Some(svg) = draw(client, &report).await? else {
        let nothing = Failure::usage(format!("the result of job {id} has nothing to plot"));
        return Err(report.plot_hint.into_iter().fold(nothing, Failure::with_fix));
    };
    std::fs::write(file, svg).with_context(|| format!("writing {}", file.display()))?;
    output::out(&format!("{}\n", file.display()));
    Ok(0)
}

/// Draws the first section that is a chart or a set of heatmaps.
async fn draw(client: &Client, report: &Report) -> Result<Option<String>, Failure> {
    for section in &report.sections {
        match &section.content {
            Content::Chart(chart, _) => return Ok(Some(forge_charts::file::chart(section.title, chart))),
            Content::Heatmaps(heatmaps) => {
                let directory = tempfile::tempdir().context("creating a temporary directory")?;
                let file = directory.path().join("array");
                client.get_blob(&heatmaps.array.file.digest, &file).await?;
                let npy = std::fs::File::open(&file).with_context(|| format!("reading {}", file.display()))?;
                let panels = Panels::read(heatmaps, npy).map_err(anyhow::Error::msg)?;
                return Ok(Some(forge_charts::file::heatmaps(section.title, &panels)));
            }
            Content::Table(_) | Content::Video(_) => {}
        }
    }
    Ok(None)
}

//! Renders a job's result [`Report`] as HTML, and serves the images of its heatmaps.

use super::files::{self, Partial};
use crate::api::with_query;
use crate::components::{Properties, link, sentence};
use crate::links::may_open;
use crate::security::PageResult;
use crate::session::Session;
use crate::{assets, charts};
use axum::body::{BodyDataStream, Bytes, to_bytes};
use axum::extract::Path;
use axum::http::header;
use axum::response::IntoResponse;
use forge_api::file::output_name;
use forge_api::job::Job;
use forge_api::{Code, Problem};
use forge_charts::heatmap::Panels;
use forge_charts::time_series::Lines;
use forge_spec::results::report::{Content, Heatmaps, OutputFile, Report, Section, Summary};
use futures::StreamExt;
use maud::{Html, html};
use std::io;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

/// Maximum size of a result array that the dashboard draws. The limit exists because every page view scans the whole
/// array.
const ARRAY_BYTES_MAX: u64 = 32 << 20;
/// Maximum size of a result document.
const DOCUMENT_BYTES_MAX: usize = 32 << 20;
/// A chart's data table starts collapsed if it is longer than this.
const OPEN_ROWS_MAX: usize = 12;

/// The parts of a job's page that show its result. All are empty if there is none.
#[derive(Default)]
pub struct ResultView {
    /// The headline number and any warnings.
    pub header: Html,
    /// Charts, tables and previews.
    pub sections: Html,
    pub sidebar: Html,
}

impl ResultView {
    /// Fetches and renders the job's report. Without a report, only the job's own summary is shown.
    pub async fn load(session: &Session, job: &Job) -> Result<ResultView, Problem> {
        let Some(mut report) = report(session, job).await? else {
            let summary = job.result.as_ref().and_then(|result| result.summary.clone());
            let report =
                summary.map(|text| Report { summary: Summary::text(text, String::new()), ..Report::default() });
            return Ok(ResultView {
                header: report.as_ref().map(headline).unwrap_or_default(),
                ..ResultView::default()
            });
        };

        let mut sections = Vec::new();
        for (index, Section { title, content }) in report.sections.iter().enumerate() {
            sections.push(match content {
                Content::Chart(chart, table) => charts::chart(title, chart, table, table.rows.len() <= OPEN_ROWS_MAX),
                Content::Table(table) => html! { section { h2 { (title) } (charts::table(table)) } },
                Content::Video(file) => {
                    let url = files::url(job, file.file.digest, &output_name(&report, file, &job.inputs));
                    html! { @if may_open(session, &url) { figure { video controls preload="metadata" src=(url) {} } } }
                }
                Content::Heatmaps(heatmaps) => match panels(session, heatmaps).await {
                    Ok(panels) => {
                        report.warnings.extend(panels.warnings.iter().cloned());
                        heatmap_figure(title, &format!("/jobs/{}/images/{index}", job.id), &panels)
                    }
                    Err(problem) => unavailable(title, &problem),
                },
                Content::TimeSeries(series) => {
                    let owned_series = series.clone();
                    let lines = read_array(session, &series.array, move |npy| Lines::read(&owned_series, npy)).await;
                    lines.map_or_else(|problem| unavailable(title, &problem), |lines| charts::lines(title, &lines))
                }
            });
        }

        let sections = html! {
            @for section in sections { (section) }
            @if let Some(follow_up) = &report.follow_up {
                @let form = format!("/jobs/new?from={}&follow_up=yes", job.id);
                section { p class="muted" { (follow_up.reason) @if may_open(session, &form) { " " (link(&form, follow_up.action)) } } }
            }
        };
        Ok(ResultView { header: headline(&report), sections, sidebar: sidebar(job, &report) })
    }
}

/// Fetches a job's report; `None` if it has no result that this key can read.
pub async fn report(session: &Session, job: &Job) -> Result<Option<Report>, Problem> {
    if job.result.is_none() {
        return Ok(None);
    }
    // The job's page shows a recalled result along with the notice of its recall.
    let partial = Partial { partial: job.recall.is_some() };
    match download(session, &with_query(&format!("/v1/jobs/{}/result", job.id), [partial.parameter()])).await {
        Ok(document) => Ok(forge_api::report::of(job, &document)),
        Err(problem) if matches!(problem.status, 403 | 404) || problem.code == Code::PointInTimeUnsupported => Ok(None),
        Err(problem) => Err(problem),
    }
}

fn unavailable(title: &str, problem: &Problem) -> Html {
    html! { section { h2 { (title) } p class="muted" { (sentence(&problem.detail)) } } }
}

/// Renders the result's main number and its warnings.
fn headline(report: &Report) -> Html {
    let Summary { number, error, unit, .. } = &report.summary;
    html! {
        section #result class="result" {
            output {
                (number)
                @if let Some(error) = error { " " span { "±\u{a0}" (error) } }
                @if !unit.is_empty() { " " small { (unit.trim_start()) } }
            }
            p { (report.caption) }
        }
        @if !report.warnings.is_empty() {
            ul #warnings class="alerts" {
                @for warning in &report.warnings {
                    li { p { strong class="status warn" { "Warning" } " " (sentence(warning)) } }
                }
            }
        }
    }
}

/// Renders the result's statistics, and links to its output files.
fn sidebar(job: &Job, report: &Report) -> Html {
    let statistics = report.statistics.iter().fold(Properties::new(), |list, (label, value)| list.add(label, value));
    let add_download = |list: Properties, output: &OutputFile| {
        let name = output_name(report, output, &job.inputs);
        list.add(
            &output.label,
            files::download_link(&files::url(job, output.file.digest, &name), &name, output.file.bytes),
        )
    };
    html! {
        section { h2 { "Result" } (statistics) }
        @if !report.files.is_empty() {
            section {
                h2 { "Output files" @if job.recall.is_some() { " (recalled)" } }
                (report.files.iter().fold(Properties::new(), add_download))
            }
        }
    }
}

fn heatmap_figure(title: &str, images_url: &str, Panels { panels, notes, .. }: &Panels) -> Html {
    html! {
        figure {
            figcaption { h2 { (title) } (notes.join(" · ")) }
            div class="heatmaps" {
                @for (index, panel) in panels.iter().enumerate() {
                    (panel.svg(&format!("{images_url}/{index}"), &assets::path("coast.svg")))
                }
            }
        }
    }
}

async fn download(session: &Session, path: &str) -> Result<Bytes, Problem> {
    let response = session.api.get_raw(path).await?;
    let body = to_bytes(response.into_body(), DOCUMENT_BYTES_MAX).await;
    body.map_err(|error| Problem::new(Code::Internal, format!("failed to read {path}: {error}")))
}

/// Reads a response body from a blocking thread.
struct BlockingBody {
    chunks: BodyDataStream,
    unread: Bytes,
    runtime: Handle,
}

impl io::Read for BlockingBody {
    /// Copies from the current chunk of the body, blocking for the next one once it is used up.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let Some(chunk) = self.runtime.block_on(self.chunks.next()) else { return Ok(0) };
            self.unread = chunk.map_err(io::Error::other)?;
        }
        let count = buffer.len().min(self.unread.len());
        buffer[..count].copy_from_slice(&self.unread.split_to(count));
        Ok(count)
    }
}

async fn panels(session: &Session, heatmaps: &Heatmaps) -> Result<Panels, Problem> {
    let owned = heatmaps.clone();
    read_array(session, &heatmaps.array, move |npy| Panels::read(&owned, npy)).await
}

/// Downloads a result's `.npy` file, and streams it through `parse` on a blocking thread. Fails if the file is too
/// large to preview.
async fn read_array<T: Send + 'static>(
    session: &Session,
    array: &OutputFile,
    parse: impl FnOnce(BlockingBody) -> Result<T, String> + Send + 'static,
) -> Result<T, Problem> {
    let file = array.file;
    if file.bytes > ARRAY_BYTES_MAX {
        let detail = format!(
            "the array exceeds the preview limit of {} MiB; use forge job result --plot",
            ARRAY_BYTES_MAX >> 20
        );
        return Err(Problem::new(Code::PayloadTooLarge, detail));
    }
    let permit = session.api.array_permit().await?;
    let chunks = session.api.get_raw(&format!("/v1/blobs/{}", file.digest)).await?.into_body().into_data_stream();
    let npy = BlockingBody { chunks, unread: Bytes::new(), runtime: Handle::current() };
    let parse_with_permit = move || {
        // The thread holds the permit, because it keeps running if the request is cancelled.
        let _permit = permit;
        parse(npy)
    };
    let read = spawn_blocking(parse_with_permit).await;
    read.unwrap_or_else(|error| Err(error.to_string())).map_err(|detail| Problem::new(Code::Internal, detail))
}

/// Serves one panel of a heatmap section as PNG.
pub async fn image(session: Session, Path((id, section, panel_index)): Path<(String, usize, usize)>) -> PageResult {
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    let sections = report(&session, &job).await?.unwrap_or_default().sections;
    let Some(Section { content: Content::Heatmaps(heatmaps), .. }) = sections.get(section) else {
        return Err(Problem::not_found("image").into());
    };
    let panel = panels(&session, heatmaps).await?.panels.into_iter().nth(panel_index);
    let panel = panel.ok_or_else(|| Problem::not_found("image"))?;
    let png =
        spawn_blocking(move || panel.png()).await.map_err(|error| Problem::new(Code::Internal, error.to_string()))?;
    // A job's result never changes.
    Ok(([(header::CONTENT_TYPE, "image/png"), (header::CACHE_CONTROL, "private, max-age=86400")], png).into_response())
}

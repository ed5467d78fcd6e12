//! File uploads and downloads.

use crate::api::with_query;
use crate::components::Properties;
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::Problem;
use forge_api::blob::IMPLICIT_HEADER;
use forge_api::delivery::Wanted;
use forge_api::file::{InputFile, content_disposition};
use forge_api::job::Job;
use forge_api::readable::bytes;
use forge_api::readable::grouped;
use forge_api::text;
use forge_api::tree::{FileEntry, FileType, InputTree};
use forge_event::ProjectId;
use maud::{Html, html};
use serde::Deserialize;

/// Maximum number of input files that are shown at first. The rest start collapsed.
const OPEN_INPUTS_MAX: usize = 10;
/// Maximum number of files that a page lists for one directory tree, such as a job's inputs or a task's outputs.
const LISTED_MAX: usize = 500;

/// The parameter with which a link asks for results that are incomplete or recalled.
#[derive(Deserialize, Default, Clone, Copy)]
#[serde(default)]
pub struct Partial {
    pub partial: bool,
}

impl Partial {
    /// Returns the parameter for [`with_query`], which omits it unless it is set.
    pub fn parameter(self) -> (&'static str, &'static str) {
        ("partial", if self.partial { "true" } else { "" })
    }

    /// Returns what the download wants, if it wants `usual` without the parameter.
    pub fn wanted(self, usual: Wanted) -> Wanted {
        usual.or_anything_if(self.partial)
    }

    /// Returns the name of the downloaded file, which shows that it is partial wherever it ends up.
    pub fn file_name(self, id: &str, extension: &str) -> String {
        if self.partial { format!("{id}.partial.{extension}") } else { format!("{id}.{extension}") }
    }

    /// Renders the link that downloads a table from `url`.
    pub fn csv_link(self, url: &str) -> Html {
        html! { a href=(url) download { "Download CSV" @if self.partial { " (partial)" } } }
    }
}

/// Downloads a job's result document unchanged.
pub async fn result(session: Session, Path(id): Path<String>, Query(partial): Query<Partial>) -> PageResult {
    let path = with_query(&format!("/v1/jobs/{id}/result"), [partial.parameter()]);
    download(&session, &path, &partial.file_name(&id, "json")).await
}

pub async fn job_receipt(session: Session, Path(id): Path<String>) -> PageResult {
    download(&session, &format!("/v1/jobs/{id}/receipt"), &format!("{id}.receipt.json")).await
}

pub async fn provider_receipt(session: Session, Path(id): Path<String>) -> PageResult {
    download(&session, &format!("/v1/providers/{id}/receipt"), &format!("{id}.receipt.json")).await
}

async fn download(session: &Session, path: &str, name: &str) -> PageResult {
    let mut response = session.api.get_raw(path).await?;
    attach(response.headers_mut(), name);
    Ok(response)
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    /// The file name to save the download as, instead of the blob's own.
    name: String,
    /// The project that has the blob. Defaults to the selected one.
    project: String,
}

/// Downloads a blob.
pub async fn blob(
    mut session: Session,
    Path(digest): Path<String>,
    Query(params): Query<Params>,
    headers: HeaderMap,
) -> PageResult {
    if let Ok(project) = params.project.parse::<ProjectId>() {
        session.api.project = Some(project.to_string());
    }
    let mut forwarded = HeaderMap::new();
    // Video players use range requests.
    forwarded.extend(headers.get(header::RANGE).map(|range| (header::RANGE, range.clone())));
    let mut response = session.api.send(Method::GET, &format!("/v1/blobs/{digest}"), forwarded, Body::empty()).await?;
    // The API may point at the object store instead of sending the blob. The browser then fetches it from there.
    if let Some(location) = response.headers().get(header::LOCATION).and_then(|url| url.to_str().ok()) {
        return Ok(Redirect::temporary(location).into_response());
    }
    if !params.name.is_empty() {
        attach(response.headers_mut(), &params.name);
    }
    Ok(response)
}

/// Uploads an input for a new job, and responds with its digest.
pub async fn upload(session: Session, headers: HeaderMap, body: Body) -> PageResult {
    let mut forwarded = HeaderMap::new();
    forwarded.insert(IMPLICIT_HEADER, HeaderValue::from_static("1"));
    for name in [header::CONTENT_LENGTH, header::CONTENT_TYPE, header::CONTENT_DISPOSITION] {
        forwarded.extend(headers.get(&name).map(|value| (name.clone(), value.clone())));
    }
    Ok(session.api.send(Method::POST, "/v1/blobs", forwarded, body).await?)
}

/// Returns the URL that downloads one of a job's blobs as `name`.
pub fn url(job: &Job, digest: impl std::fmt::Display, name: &str) -> String {
    with_query(&format!("/files/{digest}"), [("project", &*job.project), ("name", name)])
}

/// Renders a file as a download link and its size.
pub fn download_link(url: &str, name: &str, size: u64) -> Html {
    html! { a href=(url) download { (name) } " " span class="muted" { (bytes(size)) } }
}

/// Downloads a file of a job's input tree.
pub async fn input(session: Session, Path(id): Path<String>, Query(params): Query<Params>) -> PageResult {
    if params.name.is_empty() {
        return Err(Problem::bad_parameter("name", "expected the path of one of the job's input files").into());
    }
    // Form encoding writes a space as `+`, which a URL's path would take literally.
    let escaped = form_urlencoded::byte_serialize(params.name.as_bytes()).collect::<String>().replace('+', "%20");
    Ok(session.api.get_raw(&format!("/v1/jobs/{id}/inputs/{escaped}")).await?)
}

/// Renders a list of files with download links. `count` is the total number of files, of which `entries` may be only
/// the first. `url` returns the download URL for a file's path.
pub fn tree<'e>(entries: impl Iterator<Item = &'e FileEntry>, count: u64, url: impl Fn(&str) -> String) -> Html {
    let clean = |written: &str| text::clean(written, usize::MAX);
    let item = |entry: &FileEntry| match entry.r#type {
        FileType::File => download_link(&url(&entry.path), &clean(&entry.path), entry.bytes),
        FileType::Folder => html! { (clean(&entry.path)) "/ " span class="muted" { "empty" } },
        FileType::Link => {
            html! { (clean(&entry.path)) span class="muted" { " → " (clean(entry.target.as_deref().unwrap_or_default())) } }
        }
    };
    let entries: Vec<&FileEntry> = entries.take(LISTED_MAX).collect();
    let list = |entries: &[&FileEntry]| html! { ul class="files" { @for entry in entries { li title=[&entry.digest] { (item(entry)) } } } };
    let (always_shown, collapsed) = entries.split_at(entries.len().min(OPEN_INPUTS_MAX));
    let unlisted = count - entries.len() as u64;
    html! {
        (list(always_shown))
        @if !collapsed.is_empty() {
            details {
                summary { (grouped(count - always_shown.len() as u64)) " more" }
                (list(collapsed))
                @if unlisted > 0 { p class="muted" { (grouped(unlisted)) " more files are not listed." } }
            }
        }
    }
}

/// Renders the section that lists a job's input files, if it has any. Where an input is a manifest (a blob that lists
/// other files), those files are shown instead.
pub async fn inputs(session: &Session, job: &Job) -> Html {
    let is_manifest = |input: &InputFile| job.tasks().is_some() && matches!(&*input.field, "inputs" | "modules");
    let manifest: Option<InputTree> = if job.inputs.iter().any(is_manifest) {
        session.api.get(format!("/v1/jobs/{}/inputs?first={LISTED_MAX}", job.id)).await.ok()
    } else {
        None
    };
    let inputs = Vec::from_iter(job.inputs.iter().filter(|input| manifest.is_none() || !is_manifest(input)).cloned());
    let file_url = |path: &str| with_query(&format!("/jobs/{}/input", job.id), [("name", path)]);
    let add_row = |list: Properties, input: &InputFile| {
        let url = url(job, &input.digest, input.name.as_deref().unwrap_or_default());
        let deleted = || html! { (input.display_name()) " " span class="muted" { "deleted" } };
        list.add(
            &input.field,
            input.bytes.map_or_else(deleted, |size| download_link(&url, &input.display_name(), size)),
        )
    };
    let (always_shown, collapsed) = inputs.split_at(inputs.len().min(OPEN_INPUTS_MAX));
    html! {
        @if !job.inputs.is_empty() {
            section #inputs {
                h2 { "Input files" }
                @if let Some(manifest) = &manifest { (tree(manifest.files.iter(), manifest.count, file_url)) }
                @if !always_shown.is_empty() { (always_shown.iter().fold(Properties::new(), add_row)) }
                @if !collapsed.is_empty() {
                    details {
                        summary { (collapsed.len()) " more" }
                        (collapsed.iter().fold(Properties::new(), add_row))
                    }
                }
            }
        }
    }
}

/// Returns a response that the browser saves as the file `name`.
pub fn attachment(name: &str, media_type: &'static str, body: Body) -> Response {
    let mut response = ([(header::CONTENT_TYPE, media_type)], body).into_response();
    attach(response.headers_mut(), name);
    response
}

pub fn csv(name: &str, body: Body) -> Response {
    attachment(name, "text/csv; charset=utf-8", body)
}

/// Adds the header that makes a browser save the response as the file `name`.
fn attach(headers: &mut HeaderMap, name: &str) {
    if let Ok(value) = HeaderValue::try_from(content_disposition(Some(name))) {
        headers.insert(header::CONTENT_DISPOSITION, value);
    }
}

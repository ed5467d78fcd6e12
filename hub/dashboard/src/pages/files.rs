//! File uploads and downloads.

use crate::api::with_query;
use crate::components::Properties;
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::file::{InputFile, content_disposition};
use forge_api::job::Job;
use forge_api::readable::bytes;
use forge_event::ProjectId;
use maud::{Markup, html};
use serde::Deserialize;

/// Further input files start collapsed.
const OPEN_INPUTS_MAX: usize = 10;

/// Downloads a job's result document unchanged.
pub async fn result(session: Session, Path(id): Path<String>) -> PageResult {
    let mut response = session.api.get_raw(&format!("/v1/jobs/{id}/result")).await?;
    attach(response.headers_mut(), &format!("{id}.json"));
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
    if let Some(location) = response.headers().get(header::LOCATION).and_then(|url| url.to_str().ok()) {
        return Ok(Redirect::temporary(location).into_response());
    }
    if !params.name.is_empty() {
        attach(response.headers_mut(), &params.name);
    }
    Ok(response)
}

/// Uploads a blob to the current project and responds with its digest.
pub async fn upload(session: Session, headers: HeaderMap, body: Body) -> PageResult {
    let mut forwarded = HeaderMap::new();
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
pub fn download_link(url: &str, name: &str, size: u64) -> Markup {
    html! { a href=(url) download { (name) } " " span class="muted" { (bytes(size)) } }
}

/// Renders the section that lists a job's input files, if it has any.
pub fn inputs(job: &Job) -> Markup {
    let add = |list: Properties, input: &InputFile| {
        let url = url(job, &input.digest, input.name.as_deref().unwrap_or_default());
        let deleted = || html! { (input.display_name()) " " span class="muted" { "deleted" } };
        list.add(
            &input.field,
            input.bytes.map_or_else(deleted, |size| download_link(&url, &input.display_name(), size)),
        )
    };
    let (first, rest) = job.inputs.split_at(job.inputs.len().min(OPEN_INPUTS_MAX));
    html! {
        @if !first.is_empty() {
            section #inputs {
                h2 { "Input files" }
                (first.iter().fold(Properties::new(), add))
                @if !rest.is_empty() {
                    details { summary { (rest.len()) " more" } (rest.iter().fold(Properties::new(), add)) }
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

fn attach(headers: &mut HeaderMap, name: &str) {
    if let Ok(value) = HeaderValue::try_from(content_disposition(Some(name))) {
        headers.insert(header::CONTENT_DISPOSITION, value);
    }
}

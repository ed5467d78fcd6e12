//! File uploads and downloads.

use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::{IntoResponse, Redirect};
use serde::Deserialize;

/// File extensions that are served inline, with their content types. None of these can contain a script.
const INLINE_TYPES: [(&str, &str); 4] =
    [("mp4", "video/mp4"), ("mov", "video/mp4"), ("mkv", "video/x-matroska"), ("csv", "text/plain; charset=utf-8")];

/// Downloads a job's result document unchanged.
pub async fn result(session: Session, Path(id): Path<String>) -> PageResult {
    let mut response = session.api.get_raw(&format!("/v1/jobs/{id}/result")).await?;
    attach(response.headers_mut(), &format!("{id}.json"));
    Ok(response)
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Params {
    /// The file name to save the download as.
    name: String,
}

/// Downloads a blob of the current project.
pub async fn blob(
    session: Session,
    Path(digest): Path<String>,
    Query(params): Query<Params>,
    headers: HeaderMap,
) -> PageResult {
    let mut forwarded = HeaderMap::new();
    // Video players use range requests.
    forwarded.extend(headers.get(header::RANGE).map(|range| (header::RANGE, range.clone())));
    let mut response = session.api.send(Method::GET, &format!("/v1/blobs/{digest}"), forwarded, Body::empty()).await?;
    if let Some(location) = response.headers().get(header::LOCATION).and_then(|url| url.to_str().ok()) {
        return Ok(Redirect::temporary(location).into_response());
    }
    let extension = params.name.rsplit('.').next().unwrap_or_default();
    match INLINE_TYPES.iter().find(|(known, _)| *known == extension) {
        Some((_, kind)) => drop(response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind))),
        None => attach(response.headers_mut(), if params.name.is_empty() { "file" } else { &params.name }),
    }
    Ok(response)
}

/// Uploads a blob to the current project and responds with its digest.
pub async fn upload(session: Session, headers: HeaderMap, body: Body) -> PageResult {
    let mut forwarded = HeaderMap::new();
    forwarded.extend(headers.get(header::CONTENT_LENGTH).map(|length| (header::CONTENT_LENGTH, length.clone())));
    Ok(session.api.send(Method::POST, "/v1/blobs", forwarded, body).await?)
}

fn attach(headers: &mut HeaderMap, name: &str) {
    let name: String = name.chars().filter(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')).collect();
    if let Ok(value) = HeaderValue::try_from(format!("attachment; filename=\"{name}\"")) {
        headers.insert(header::CONTENT_DISPOSITION, value);
    }
}

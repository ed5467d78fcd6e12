//! Static assets, embedded in the binary.

use axum::extract::Path;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use forge_api::Problem;
use forge_event::Digest;
use std::sync::LazyLock;

use crate::security::PageResult;

pub const LOGO: &str = include_str!("../assets/icon.svg");

/// The dashboard's static files, each as its name, content type and content.
const FILES: [(&str, &str, &str); 4] = [
    ("style.css", "text/css; charset=utf-8", include_str!("../assets/style.css")),
    ("live.js", "text/javascript; charset=utf-8", include_str!("../assets/live.js")),
    ("coast.svg", "image/svg+xml", forge_charts::COASTLINES),
    ("icon.svg", "image/svg+xml", LOGO),
];

/// A hash of all assets. It is part of their URLs, so browsers can cache them indefinitely.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let all: String = FILES.iter().map(|(_, _, content)| *content).collect();
    Digest::of(all.as_bytes()).hex().chars().take(12).collect()
});

/// Returns the versioned URL of an asset.
pub fn path(name: &str) -> String {
    format!("/ui/{name}?v={}", *VERSION)
}

pub async fn show(Path(name): Path<String>) -> PageResult {
    let file = FILES.iter().find(|(file_name, ..)| *file_name == name);
    let (_, content_type, content) = file.ok_or_else(|| Problem::not_found(format!("file {name}")))?;
    let mut response: Response = (*content).into_response();
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    let immutable = HeaderValue::from_static("public, max-age=31536000, immutable");
    response.headers_mut().insert(header::CACHE_CONTROL, immutable);
    Ok(response)
}

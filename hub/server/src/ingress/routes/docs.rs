//! The OpenAPI description, the interactive reference that shows it, and the pages of the problem codes.

use crate::ingress::description;
use crate::ingress::middleware::truncated;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::state::RestState;
use axum::Router;
use axum::extract::Path;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use forge_api::{Code, Problem};
use std::io::Write;
use std::sync::LazyLock;
use tokio::sync::OnceCell;

/// The Content Security Policy of the interactive API reference at `/docs`. That page shares its origin with the
/// dashboard, and users enter API keys into it, so it may run only our scripts and connect only to this node. The
/// library that renders the page needs inline styles.
const REFERENCE_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'unsafe-inline'; connect-src 'self'; \
    img-src 'self' data: blob:; form-action 'none'; base-uri 'none'; frame-ancestors 'none'";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// Serves `/openapi.json`, and the reference at `/docs`.
pub fn reference() -> Router<RestState> {
    let page = || async {
        let html = include_str!("../description/reference.html").replace("{release}", forge_event::RELEASE);
        (
            [(header::CONTENT_TYPE, "text/html; charset=utf-8"), (header::CONTENT_SECURITY_POLICY, REFERENCE_POLICY)],
            html,
        )
    };
    let settings = || async { ([(header::CONTENT_TYPE, JAVASCRIPT)], include_str!("../description/reference.js")) };
    Router::new()
        .route("/openapi.json", get(openapi))
        .route("/docs", get(page))
        .route("/docs/", get(page))
        .route("/docs/reference.js", get(settings))
        .route("/docs/scalar.js", get(library))
}

/// Returns the OpenAPI description. With `?internal=true`, it includes the operations that only our own clients use.
async fn openapi(uri: Uri) -> Response {
    // These are rendered on their first request, so that they do not delay a node's start.
    static WHOLE: LazyLock<String> = LazyLock::new(|| format!("{:#}", super::openapi()));
    static PUBLIC: LazyLock<String> =
        LazyLock::new(|| format!("{:#}", description::without_internal(super::openapi())));
    let text: &'static str = if uri.query() == Some("internal=true") { &WHOLE } else { &PUBLIC };
    response::with_type(StatusCode::OK, "application/json", text)
}

/// Returns the script that renders the API reference. The script is 5 MB in size and needs no API key, so it is
/// compressed only once and then cached.
async fn library() -> Response {
    static COMPRESSED: OnceCell<Bytes> = OnceCell::const_new();
    let compress = || {
        let script = scalar_api_reference::get_asset("scalar.js").expect("the library includes its script");
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        gzip.write_all(&script).and_then(|()| gzip.finish()).expect("writing to memory does not fail").into()
    };
    // The task goes on if its request is dropped, so a client cannot have the work started again and again.
    let once = tokio::spawn(COMPRESSED.get_or_init(move || async move {
        crate::blocking::spawn_blocking(compress).await.expect("compressing the script does not panic")
    }));
    let script = once.await.expect("the task is not aborted").clone();
    let headers = [
        (header::CONTENT_TYPE, JAVASCRIPT),
        (header::CONTENT_ENCODING, "gzip"),
        // The script's URL contains the release, so browsers may cache the script forever.
        (header::CACHE_CONTROL, "public, max-age=31536000, immutable"),
    ];
    (headers, script).into_response()
}

/// Returns the documentation of a problem code.
///
/// The `type` of every problem is the path of its page, which explains the usual causes and what to do about them.
#[utoipa::path(get, path = "/docs/errors/{code}", operation_id = "getErrorPage", tag = "explain", params(("code" = String, Path)),
    responses((status = 200, description = "The page in Markdown", body = String, content_type = "text/markdown")), security(()))]
pub async fn error(Path(code): Path<String>) -> ApiResult {
    let known = Code::named(&code).ok_or_else(|| Problem::not_found(format!("problem code {}", truncated(&code))))?;
    Ok(response::with_type(StatusCode::OK, "text/markdown; charset=utf-8", known.document()))
}

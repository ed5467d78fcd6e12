//! Reads and parses the JSON body of a request.

use super::response::ApiError;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use forge_api::{Code, Problem, fields};
use futures::TryStreamExt;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde_json::Value;
use std::future::ready;
use std::time::Duration;

/// Maximum size of a JSON body.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Reads a whole request body, up to [`BODY_BYTES_MAX`] and within `timeout`.
pub async fn read_body(body: Body, timeout: Duration) -> Result<Vec<u8>, ApiError> {
    // Copy into one buffer: a client can send single-byte chunks, and each retained chunk costs about 40 bytes.
    let collecting = Limited::new(body, BODY_BYTES_MAX).into_data_stream().try_fold(Vec::new(), |mut bytes, part| {
        bytes.extend_from_slice(&part);
        ready(Ok(bytes))
    });
    let read = tokio::time::timeout(timeout, collecting).await;
    let read = read.map_err(|_| {
        let detail = format!("timed out after {} s waiting for the request body", timeout.as_secs());
        Problem { status: StatusCode::REQUEST_TIMEOUT.as_u16(), ..Problem::new(Code::InvalidRequest, detail) }
    })?;
    let problem = |error: axum::BoxError| {
        if error.is::<LengthLimitError>() {
            Problem::new(Code::PayloadTooLarge, format!("request body exceeds {} MiB", BODY_BYTES_MAX >> 20))
        } else {
            Problem::new(Code::InvalidRequest, format!("request body was truncated: {error}"))
        }
    };
    Ok(read.map_err(problem)?)
}

/// Parses a body as JSON, unless the request declares another content type.
pub fn parse_json(headers: &HeaderMap, bytes: &[u8]) -> Result<Value, ApiError> {
    if let Some(content_type) = headers.get(header::CONTENT_TYPE) {
        let content_type = content_type.to_str().unwrap_or_default().split(';').next().unwrap_or_default().trim();
        if !content_type.eq_ignore_ascii_case("application/json") && !content_type.ends_with("+json") {
            let detail = format!("unsupported content type {content_type}; expected application/json");
            let fix = "declare the body as JSON, as in: curl -H 'Content-Type: application/json' -d @job.json …";
            return Err(Problem::new(Code::UnsupportedMediaType, detail).with_fix(fix).into());
        }
    }
    fields::parse(bytes)
        .map_err(|e| Problem::new(Code::InvalidRequest, format!("request body is not valid JSON: {e}")).into())
}

//! Pictures of the arrays in a result: matrices, and patterns on a map.

use crate::png;
use crate::security::PageResult;
use crate::session::Session;
use axum::body::{Body, to_bytes};
use axum::extract::Path;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::IntoResponse;
use forge_api::array::Array;
use forge_api::job::Job;
use forge_api::map::Map;
use forge_api::{Code, Problem};
use serde_json::Value;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;

/// Larger files are not drawn. Units: bytes.
pub const FILE_BYTES_MAX: u64 = 32 << 20;
/// Most rows and columns of a picture. Larger arrays are drawn from every nth.
const SIDE_MAX: usize = 360;

/// Downloads a file that belongs to the project.
///
/// # Errors
/// The API's problem, or that the file is too large.
async fn download(session: &Session, digest: &str) -> Result<Vec<u8>, Problem> {
    let path = format!("/v1/blobs/{digest}");
    let response = session.api.send(Method::GET, &path, HeaderMap::new(), Body::empty()).await?;
    let bytes = to_bytes(response.into_body(), FILE_BYTES_MAX as usize).await;
    Ok(bytes.map_err(|_| Problem::new(Code::PayloadTooLarge, "this file is too large for a picture"))?.into())
}

/// An array of a result, in memory. Only a few may be there at once.
pub struct ResultArray {
    pub array: Array,
    _permit: OwnedSemaphorePermit,
}

impl ResultArray {
    pub async fn of(session: &Session, digest: &str) -> Result<ResultArray, Problem> {
        let permit = session.api.array_permit().await?;
        let bytes = download(session, digest).await?;
        let array = spawn_blocking(move || Array::read(&bytes)).await;
        let array = array.map_err(|_| "the picture was not drawn".to_string()).and_then(|read| read);
        Ok(ResultArray { array: array.map_err(|why| Problem::new(Code::Internal, why))?, _permit: permit })
    }

    /// The entries of one matrix of a batch, and its number of columns. A vector is a single row.
    pub fn matrix(&self, number: usize) -> Option<(&[f64], usize)> {
        let mut lengths = self.array.shape.iter().rev().map(|length| (*length).max(1));
        let (columns, rows) = (lengths.next().unwrap_or(1), lengths.next().unwrap_or(1));
        Some((self.array.values.chunks_exact(rows * columns).nth(number)?, columns))
    }

    /// The pixels of a matrix, and their number in a row.
    fn pixels(&self, number: usize) -> Option<(Vec<f64>, usize)> {
        let (entries, columns) = self.matrix(number)?;
        let step = |length: usize| length.div_ceil(SIDE_MAX).max(1);
        let (down, across) = (step(entries.len() / columns), step(columns));
        let rows = entries.chunks_exact(columns).step_by(down);
        Some((rows.flat_map(|row| row.iter().copied().step_by(across)).collect(), columns.div_ceil(across)))
    }
}

/// Where the points of a job's patterns lie; `None` if it has no patterns.
pub fn map_of(job: &Job) -> Option<Map> {
    Map::of(job.metadata.as_ref()?.get("grid")?)
}

/// The size of the value that is furthest from zero.
pub fn size(values: &[f64]) -> f64 {
    values.iter().copied().filter(|value| value.is_finite()).map(f64::abs).fold(0.0, f64::max)
}

/// One matrix or map of a field of the result, as PNG.
pub async fn show(session: Session, Path((id, field, number)): Path<(String, String, usize)>) -> PageResult {
    let document: Value = session.api.get(format!("/v1/jobs/{id}/result")).await?;
    let missing = || Problem::not_found(format!("picture of {field}"));
    let job: Job = session.api.get(format!("/v1/jobs/{id}")).await?;
    let loaded = ResultArray::of(&session, document[&field]["digest"].as_str().ok_or_else(missing)?).await?;
    let (pixels, width, most) = match map_of(&job).filter(|_| field == "eofs") {
        Some(map) => {
            let pixels = map.pixels(&loaded.array.values, number).ok_or_else(missing)?;
            let most = size(&pixels);
            (pixels, map.shape().1, most)
        }
        None => {
            let ((entries, _), (pixels, width)) =
                loaded.matrix(number).zip(loaded.pixels(number)).ok_or_else(missing)?;
            (pixels, width, size(entries))
        }
    };
    let mut response = png::encode(&pixels, width, most).into_response();
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("image/png"));
    // The result of a job never changes.
    let keep = HeaderValue::from_static("private, max-age=86400");
    response.headers_mut().insert(header::CACHE_CONTROL, keep);
    Ok(response)
}

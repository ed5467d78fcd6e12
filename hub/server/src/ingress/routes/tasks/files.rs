//! The input files of a job with tasks, and the output files of each task.

use super::super::blob_download::{REPR_DIGEST, digest_field, redirect_to_store};
use super::super::blob_request::read_slice;
use super::table::TaskTable;
use super::{task_number, wants_checkpoint};
use crate::ingress::request::ApiRequest;
use crate::ingress::response::{self, ApiError, ApiResult};
use crate::ingress::view::View;
use crate::storage::blobs::Owner;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderValue, Method, StatusCode, header};
use bytes::Bytes;
use forge_adapters::command::{EntryKind, Slice, TreeEntry, tree_digest};
use forge_api::file;
use forge_api::problem::Problem;
use forge_api::tree::{FileEntry, InputTree};
use forge_event::{Digest, ProjectId};
use futures::{StreamExt, TryStreamExt, stream};
use std::io;
use std::ops::Range;

/// Lists the input files of a command, or the modules of a Python job, by path.
#[utoipa::path(get, path = "/v1/jobs/{id}/inputs", operation_id = "listInputs", tag = "jobs",
    params(("id" = String, Path), ("first" = Option<u32>, Query, description = "List only this many. By default, all are listed")),
    responses((status = 200, body = InputTree)), security(("key" = ["read-jobs"])))]
pub async fn inputs(request: ApiRequest, Path(id): Path<String>) -> ApiResult {
    let listed_files_max = request.parse_parameter("first", str::parse::<u32>)?.unwrap_or(u32::MAX) as usize;
    let (view, table) = TaskTable::open(&request, &id).await?;
    let describe = move |entries: Vec<TreeEntry>| InputTree {
        digest: tree_digest(&entries).to_string(),
        count: entries.len() as u64,
        bytes: entries.iter().map(TreeEntry::bytes).sum(),
        files: entries.into_iter().take(listed_files_max).map(FileEntry::from).collect(),
    };
    let tree = table.query(&request, move |rows| rows.inputs().map(describe)).await?;
    Ok(view.mark(response::with_log_index(response::json(StatusCode::OK, &tree), view.index())))
}

/// Downloads an input file, or a byte range of it.
#[utoipa::path(get, path = "/v1/jobs/{id}/inputs/{*path}", operation_id = "getInputFile", tag = "jobs",
    params(("id" = String, Path), ("path" = String, Path, description = "The file's `path`. Its slashes need not be escaped"), ("Range" = Option<String>, Header)),
    responses((status = 200, description = "The contents", content_type = "application/octet-stream"),
        (status = 206, description = "The requested range", content_type = "application/octet-stream"),
        (status = 304, description = "Not modified"),
        (status = 307, description = "Redirect to the object store; only with `Forge-Direct: 1`"),
        (status = 416, description = "The range is outside the contents")),
    security(("key" = ["use-blobs"])))]
pub async fn input(request: ApiRequest, Path((id, path)): Path<(String, String)>) -> ApiResult {
    let (view, table) = TaskTable::open(&request, &id).await?;
    let project = table.job.project();
    let find = move |entries| {
        Download::of_file(entries, &path).ok_or_else(|| Problem::not_found(format!("input `{path:.256}` of job {id}")))
    };
    table.query(&request, move |rows| find(rows.inputs()?)).await?.send(request, view, project).await
}

/// Downloads an output file of a task, or a byte range of it.
///
/// Whatever the program wrote, it is sent as an attachment of type `application/octet-stream`, so that a browser never
/// runs it.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/{n}/files/{*path}", operation_id = "getTaskFile", tag = "jobs",
    params(("id" = String, Path), ("n" = u32, Path, description = "Task number, starting at 0"),
        ("checkpoint" = Option<bool>, Query, description = "Read from the task's last checkpoint instead of its outputs"),
        ("path" = String, Path, description = "The `path` of one of the task's outputs. Its slashes need not be escaped"),
        ("Range" = Option<String>, Header)),
    responses((status = 200, description = "The file's contents", content_type = "application/octet-stream"),
        (status = 206, description = "The requested range", content_type = "application/octet-stream"),
        (status = 304, description = "Not modified"),
        (status = 307, description = "Redirect to the object store; only with `Forge-Direct: 1`"),
        (status = 416, description = "The range is outside the file")),
    security(("key" = ["read-jobs"])))]
pub async fn download(request: ApiRequest, Path((id, n, path)): Path<(String, String, String)>) -> ApiResult {
    let (view, table) = TaskTable::open(&request, &id).await?;
    let number = task_number(&table, &n)?;
    let of_checkpoint = wants_checkpoint(&request)?;
    let project = table.job.project();
    let find = move |entries| {
        Download::of_file(entries, &path)
            .ok_or_else(|| Problem::not_found(format!("output `{path:.256}` of task {number} of job {id}")))
    };
    table
        .query(&request, move |rows| find(rows.files(&rows.entry(number)?, of_checkpoint)?))
        .await?
        .send(request, view, project)
        .await
}

/// Downloads all output files of a task at once, or a byte range of them.
///
/// Their contents follow one another in the order of the task's `outputs`, which have their sizes and digests.
#[utoipa::path(get, path = "/v1/jobs/{id}/tasks/{n}/files", operation_id = "getTaskFiles", tag = "jobs",
    params(("id" = String, Path), ("n" = u32, Path, description = "Task number, starting at 0"),
        ("checkpoint" = Option<bool>, Query, description = "Read from the task's last checkpoint instead of its outputs"), ("Range" = Option<String>, Header)),
    responses((status = 200, description = "The contents", content_type = "application/octet-stream"),
        (status = 206, description = "The requested range", content_type = "application/octet-stream"),
        (status = 304, description = "Not modified"),
        (status = 307, description = "Redirect to the object store; only with `Forge-Direct: 1`"),
        (status = 416, description = "The range is outside the contents")),
    security(("key" = ["read-jobs"])))]
pub async fn download_all(request: ApiRequest, Path((id, n)): Path<(String, String)>) -> ApiResult {
    let (view, table) = TaskTable::open(&request, &id).await?;
    let number = task_number(&table, &n)?;
    let of_checkpoint = wants_checkpoint(&request)?;
    let project = table.job.project();
    let all = |entries: Vec<TreeEntry>| Download::of_tree(&entries);
    table
        .query(&request, move |rows| rows.files(&rows.entry(number)?, of_checkpoint).map(all))
        .await?
        .send(request, view, project)
        .await
}

/// One file, which has a path, or all files of a tree.
pub(super) struct Download {
    path: Option<String>,
    digest: Digest,
    slices: Vec<Slice>,
}

impl Download {
    pub(super) fn of_tree(entries: &[TreeEntry]) -> Download {
        let slices = entries.iter().filter_map(TreeEntry::stored).copied().collect();
        Download { path: None, digest: tree_digest(entries), slices }
    }

    fn of_file(entries: Vec<TreeEntry>, path: &str) -> Option<Download> {
        let TreeEntry { path, kind, .. } = entries.into_iter().find(|entry| entry.path == path)?;
        let EntryKind::File { digest, stored, .. } = kind else { return None };
        Some(Download { path: Some(path), digest, slices: vec![stored] })
    }

    /// Responds with the contents or the requested range of them, or with a redirect to the object store.
    pub(super) async fn send(self, request: ApiRequest, view: View, project: ProjectId) -> ApiResult {
        let etag = format!("\"{}\"", self.digest);
        let bytes = self.slices.iter().map(|slice| slice.bytes).sum();
        if response::etag_matches(&request.headers, &etag) {
            return Ok(response::conditional(&request.headers, &etag, response::not_modified));
        }
        let range = match response::requested_range(&request.headers).map(|text| response::parse_range(text, bytes)) {
            Some(None) => return Ok(response::range_not_satisfiable(bytes)),
            range => range.flatten(),
        };
        // Redirect only if the file is a whole blob. The object store's URL for a pack would expose other tasks' files.
        if let [Slice { digest, offset: 0, bytes }] = self.slices[..]
            && Owner::Project(project).bytes_of(request.hub(), &digest).is_ok_and(|size| size == Some(bytes))
            && let Some(redirect) =
                redirect_to_store(&request.rest.blobs, &request.method, &request.headers, &digest).await
        {
            return Ok(redirect);
        }

        let wanted = range.map_or(0..bytes, |(first, last)| first..last + 1);
        let is_whole_file = self.path.is_some() && wanted == (0..bytes);
        let expected = if is_whole_file { Some((self.digest, bytes)) } else { None };
        let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
        let mut response = response::with_type(
            status,
            file::OCTET_STREAM,
            body(request, project, reads(&self.slices, &wanted), expected).await?,
        );

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_LENGTH, (wanted.end - wanted.start).into());
        headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'"));
        response::set_header(headers, header::CONTENT_DISPOSITION, &file::content_disposition(self.path.as_deref()));
        response::set_header(headers, header::ETAG, &etag);
        if self.path.is_some() {
            response::set_header(headers, REPR_DIGEST, &digest_field(&self.digest));
        }
        if let Some((first, last)) = range {
            response::set_header(headers, header::CONTENT_RANGE, &format!("bytes {first}-{last}/{bytes}"));
        }
        Ok(view.mark(response::with_log_index(response, view.index())))
    }
}

/// Returns the fewest slices that make up a range of the concatenation of `slices`.
fn reads(slices: &[Slice], wanted: &Range<u64>) -> Vec<Slice> {
    let mut reads = Vec::<Slice>::new();
    let mut slice_start = 0;
    for slice in slices {
        // The wanted range, relative to this slice and clipped to it. It is empty if they do not overlap.
        let [from, to] = [wanted.start, wanted.end].map(|bound| bound.saturating_sub(slice_start).min(slice.bytes));
        let next = Slice { offset: slice.offset + from, bytes: to - from, ..*slice };
        match reads.last_mut() {
            _ if next.bytes == 0 => {}
            // Merge parts that are adjacent in the same blob.
            Some(last) if (last.digest, last.offset + last.bytes) == (next.digest, next.offset) => {
                last.bytes += next.bytes
            }
            _ => reads.push(next),
        }
        slice_start += slice.bytes;
    }
    reads
}

/// Streams slices as a response body. The first slice is opened before the response starts, so that a client which
/// resumes a broken download gets a proper error.
///
/// A packed file's digest was not verified on upload, so the last chunk is withheld unless the body hashes to
/// `expected`.
async fn body(
    request: ApiRequest,
    project: ProjectId,
    slices: Vec<Slice>,
    expected: Option<(Digest, u64)>,
) -> Result<Body, ApiError> {
    if request.method == Method::HEAD {
        return Ok(Body::empty());
    }
    let mut slices = slices.into_iter();
    let rest = request.rest.clone();
    let Some(first) = slices.next() else { return Ok(Body::empty()) };
    let first = read_slice(&rest, project, first).await?;
    let io_error = |error: ApiError| io::Error::other(error.0.detail);
    let others = stream::iter(slices).then(move |slice| {
        let rest = rest.clone();
        async move { read_slice(&rest, project, slice).await.map_err(io_error) }
    });
    let mut hasher = blake3::Hasher::new();
    // The guard hashes every chunk, and compares the digests once all expected bytes have been seen.
    let mut verify = move |chunk: Bytes| match expected {
        Some((digest, bytes)) if hasher.update(&chunk).count() == bytes && hasher.finalize() != digest.0 => {
            Err(io::Error::other("checksum mismatch"))
        }
        _ => Ok(chunk),
    };
    let chunks = first.chain(others.try_flatten()).map(move |chunk| {
        request.recheck_key().map_err(io_error)?;
        verify(chunk?)
    });
    Ok(Body::from_stream(chunks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_of_several_files_reads_the_right_bytes() {
        let slices = [(1, 5, 3), (1, 8, 2), (2, 0, 4), (1, 10, 0), (1, 10, 1)].map(|(blob, offset, bytes)| Slice {
            digest: Digest([blob; 32]),
            offset,
            bytes,
        });
        let places = |slices: &[Slice]| {
            Vec::from_iter(slices.iter().flat_map(|slice| (0..slice.bytes).map(|at| (slice.digest, slice.offset + at))))
        };
        for (start, end) in (0..=10).flat_map(|start| (start..=10).map(move |end| (start, end))) {
            assert_eq!(places(&reads(&slices, &(start..end))), places(&slices)[start as usize..end as usize]);
        }
        assert_eq!(reads(&slices, &(0..10)).len(), 3, "neighbours in a pack are one read");
    }
}

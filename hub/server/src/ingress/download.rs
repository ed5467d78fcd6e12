//! Sends one or more of a job's files as a single response. Each file is stored as a byte range (a slice) of a blob.

use super::request::ApiRequest;
use super::response::{self, ApiError, ApiResult};
use super::routes::blob_download::{REPR_DIGEST, digest_field, redirect_to_store};
use super::view::View;
use crate::records::blobs::read_slice;
use crate::storage::blobs::Owner;
use axum::body::Body;
use axum::http::{HeaderValue, Method, header};
use bytes::Bytes;
use forge_api::file;
use forge_event::Digest;
use forge_tasks::command::{EntryKind, Slice, TreeEntry, tree_digest};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use utoipa::openapi::{Content, RefOr, Response, ResponseBuilder, ResponsesBuilder};

/// What a download response contains: either one file, or the contents of all files of a tree one after the other.
/// `path` is set only for a single file.
pub struct Download {
    path: Option<String>,
    digest: Digest,
    slices: Vec<Slice>,
}

impl Download {
    pub fn of_tree(entries: &[TreeEntry]) -> Download {
        let slices = entries.iter().filter_map(TreeEntry::stored).copied().collect();
        Download { path: None, digest: tree_digest(entries), slices }
    }

    pub fn of_file(entries: Vec<TreeEntry>, path: &str) -> Option<Download> {
        let TreeEntry { path, kind, .. } = entries.into_iter().find(|entry| entry.path == path)?;
        let EntryKind::File { digest, stored, .. } = kind else { return None };
        Some(Download { path: Some(path), digest, slices: vec![stored] })
    }

    /// Responds with the contents or the requested range of them, or with a redirect to the object store.
    pub async fn send(self, request: ApiRequest, view: View, owner: Owner) -> ApiResult {
        let etag = format!("\"{}\"", self.digest);
        let bytes = self.slices.iter().map(|slice| slice.bytes).sum();
        if response::etag_matches(&request.headers, &etag) {
            return Ok(response::conditional(&request.headers, &etag, response::not_modified));
        }
        let range = match response::requested_range(&request.headers).map(|text| response::parse_range(text, bytes)) {
            Some(None) => return Ok(response::range_not_satisfiable(bytes)),
            range => range.flatten(),
        };
        // Redirect only if the file is a whole blob. A URL for a blob that combines several files would expose other
        // tasks' files.
        if let [Slice { digest, offset: 0, bytes }] = self.slices[..]
            && owner.bytes_of(request.hub(), &digest).is_ok_and(|size| size == Some(bytes))
            && let Some(redirect) =
                redirect_to_store(&request.rest.blobs, &request.method, &request.headers, &digest).await
        {
            return Ok(redirect);
        }

        let wanted = range.map_or(0..bytes, |(first, last)| first..last + 1);
        let is_whole_file = self.path.is_some() && wanted == (0..bytes);
        let expected = if is_whole_file { Some((self.digest, bytes)) } else { None };
        let body = body(request, owner, reads(&self.slices, &wanted), expected).await?;
        let mut response = response::file(body, range, bytes);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'"));
        response::set_header(headers, header::CONTENT_DISPOSITION, &file::content_disposition(self.path.as_deref()));
        response::set_header(headers, header::ETAG, &etag);
        if self.path.is_some() {
            response::set_header(headers, REPR_DIGEST, &digest_field(&self.digest));
        }
        Ok(view.mark(response::with_log_index(response, view.index())))
    }
}

impl utoipa::IntoResponses for Download {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        let described = |text: &str| ResponseBuilder::new().description(text);
        ResponsesBuilder::new()
            .response("200", described("The contents").content(file::OCTET_STREAM, Content::default()))
            .response("206", described("The requested range").content(file::OCTET_STREAM, Content::default()))
            .response("304", described("Not modified"))
            .response("307", described("Redirect to the object store; only with `Forge-Direct: 1`"))
            .response("416", described("The range is outside the contents"))
            .build()
            .into()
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
/// If a file is stored as part of a larger blob, its own digest was not verified on upload. The last chunk is therefore
/// withheld unless the body has the digest and size in `expected`.
async fn body(
    request: ApiRequest,
    owner: Owner,
    slices: Vec<Slice>,
    expected: Option<(Digest, u64)>,
) -> Result<Body, ApiError> {
    if request.method == Method::HEAD {
        return Ok(Body::empty());
    }
    let mut slices = slices.into_iter();
    let rest = request.rest.clone();
    let Some(first) = slices.next() else { return Ok(Body::empty()) };
    let first = read_slice(&rest.hub, &rest.blobs, owner, first).await?;
    let others = stream::iter(slices).then(move |slice| {
        let rest = rest.clone();
        async move {
            read_slice(&rest.hub, &rest.blobs, owner, slice).await.map_err(|problem| io::Error::other(problem.detail))
        }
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
        request.recheck_key().map_err(|error| io::Error::other(error.0.detail))?;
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

//! Uploads. Over a high-latency link, a large blob is sent in parallel parts, which the node joins. Each part resumes
//! by itself.

use crate::client::Client;
use crate::error::{Error, Result};
use crate::transfer::{Transfer, successful};
use bytes::Bytes;
use forge_api::Code;
use forge_api::blob::{IMPLICIT_HEADER, JOIN_HEADER, PART_HEADER, PARTS_MAX, SIZE_HEADER, part_range};
use forge_api::file::{OCTET_STREAM, content_disposition};
use futures::future::{BoxFuture, join_all, try_join_all};
use futures::{StreamExt, stream};
use reqwest::{Method, RequestBuilder};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// Minimum size of a resumable upload. For a smaller one, asking what the node has takes longer than sending it all.
const RESUMED_BYTES_MIN: u64 = 256 << 10;
/// Minimum size of an upload that is split into parts, which cost three more round trips.
const SPLIT_BYTES_MIN: u64 = 2 << 20;
/// Size of each read from a file. Small reads cost both sides several times the CPU time.
const READ_BYTES: u64 = 512 << 10;

/// The contents of a blob to upload.
#[derive(Clone, Debug)]
pub enum Upload {
    Memory(Bytes),
    /// The first `bytes` of a file.
    File {
        file: Arc<File>,
        bytes: u64,
    },
}

impl Upload {
    /// Returns the size of the contents.
    pub fn bytes(&self) -> u64 {
        match self {
            Upload::Memory(bytes) => bytes.len() as u64,
            Upload::File { bytes, .. } => *bytes,
        }
    }

    /// Reads a range within the contents. Blocks the thread.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        match self {
            Upload::Memory(bytes) => Ok(bytes.slice(range.start as usize..range.end as usize)),
            Upload::File { file, .. } => {
                let mut buffer = vec![0; (range.end - range.start) as usize];
                file.read_exact_at(&mut buffer, range.start).map(|()| buffer.into())
            }
        }
    }
}

/// How long the hub keeps an upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Keep {
    UntilDeleted,
    /// The hub keeps the upload only as long as it keeps a job that uses it.
    #[default]
    WithJobs,
}

/// What an upload needs besides its contents.
#[derive(Default)]
pub struct UploadOptions<'a> {
    /// The name of the file.
    pub name: Option<&'a str>,
    pub keep: Keep,
    /// A progress counter: the number of bytes that have been sent, or that the hub already had.
    pub sent: Arc<AtomicU64>,
}

impl Client {
    /// Uploads a blob to its `path`, which may be a signed URL. If the node already has part of a large blob, only the
    /// rest is sent.
    pub fn put<'a>(
        &'a self,
        path: &'a str,
        contents: &'a Upload,
        options: UploadOptions<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if contents.bytes() >= SPLIT_BYTES_MIN {
                self.choose_node().await;
            }
            let transfer = Transfer::new(self, path);
            let started = Instant::now();
            let mut most_sent = 0;
            let mut upload = Uploading { transfer, contents, options, is_split: None };
            while let Err(error) = upload.attempt().await {
                let sent = upload.options.sent.swap(0, Relaxed);
                // A resumable upload that got further than ever before has made progress, which extends its retries.
                if sent > most_sent && contents.bytes() >= RESUMED_BYTES_MIN {
                    most_sent = sent;
                    upload.transfer.progress(started.elapsed());
                }
                match error {
                    // These errors may be due to splitting: parts take extra space, and the node may have discarded
                    // one. Try again in one piece.
                    Error::Problem(problem)
                        if matches!(problem.code, Code::DigestMismatch | Code::QuotaExceeded)
                            && upload.is_split == Some(true) =>
                    {
                        upload.is_split = Some(false);
                        most_sent = 0;
                    }
                    error => upload.transfer.retry(error).await?,
                }
            }
            Ok(())
        })
    }
}

struct Uploading<'a> {
    transfer: Transfer<'a>,
    contents: &'a Upload,
    options: UploadOptions<'a>,
    /// Whether the upload is sent in parts. `None` until the first response has decided that.
    is_split: Option<bool>,
}

impl Uploading<'_> {
    /// Sends what the node still lacks, either in one request or in parts that the node then joins.
    async fn attempt(&mut self) -> Result<()> {
        let bytes = self.contents.bytes();
        let link = &self.transfer.client.link;
        // `is_split` is `None` until the first attempt has decided whether to split.
        if self.is_split != Some(true) {
            let offset = if bytes < RESUMED_BYTES_MIN { Some(0) } else { self.offset(None, bytes).await? };
            // No offset means that the node already has the whole blob.
            let Some(offset) = offset else { return Ok(()) };
            let is_worth_splitting = offset == 0 && bytes >= SPLIT_BYTES_MIN && link.is_long();
            let is_split = *self.is_split.get_or_insert(is_worth_splitting);
            if !is_split {
                return self.send(None, 0..bytes, offset).await;
            }
        }

        let questions = (0..PARTS_MAX).map(|part| {
            let range = part_range(bytes, part);
            self.offset(Some(part), range.end - range.start)
        });
        let offsets = try_join_all(questions).await?;
        // These requests have measured the latency again. The first measurement may have been too high because of a
        // handshake or a busy node, so check whether splitting is still worthwhile.
        if !link.is_long() && offsets.iter().all(|offset| *offset == Some(0)) {
            self.is_split = Some(false);
            return self.send(None, 0..bytes, 0).await;
        }
        let mut parts = Vec::new();
        for (part, offset) in (0..PARTS_MAX).zip(offsets) {
            if let Some(offset) = offset {
                parts.push(self.send(Some(part), part_range(bytes, part), offset));
            }
        }
        join_all(parts).await.into_iter().collect::<Result<()>>()?;
        let join = self.request(&link.shared, None, 0..0).header(JOIN_HEADER, PARTS_MAX).header(SIZE_HEADER, bytes);
        successful(self.transfer.send(join, || 0).await?).await.map(drop)
    }

    /// Builds the request for a range of the blob or of one of its parts.
    fn request(&self, http: &reqwest::Client, part: Option<u64>, range: Range<u64>) -> RequestBuilder {
        let mut request = self.transfer.request_on(http, Method::PUT);
        if let Some(part) = part {
            request = request.header(PART_HEADER, part).header(SIZE_HEADER, self.contents.bytes());
        }
        request
            .header("content-type", OCTET_STREAM)
            .header("content-disposition", content_disposition(self.options.name))
            .header(IMPLICIT_HEADER, u16::from(self.options.keep == Keep::WithJobs))
            .header("content-length", range.end - range.start)
            .header("upload-offset", range.start)
    }

    /// Asks the node how much it already has. Returns the offset to resume from, or `None` if the upload is complete.
    async fn offset(&self, part: Option<u64>, bytes: u64) -> Result<Option<u64>> {
        // Send an empty body at the very end. A node that has less rejects it, and names its own offset.
        let request = self.request(&self.transfer.client.link.shared, part, bytes..bytes);
        let offset = match successful(self.transfer.ask(request).await?).await {
            Err(Error::Problem(problem)) if problem.code == Code::OffsetMismatch => {
                Some(problem.to_value()["upload_offset"].as_u64().filter(|offset| *offset < bytes).unwrap_or(0))
            }
            Err(error) => return Err(error),
            Ok(_) => None,
        };
        self.options.sent.fetch_add(offset.unwrap_or(bytes), Relaxed);
        Ok(offset)
    }

    /// Sends `range` of the contents, except for its first `offset` bytes.
    async fn send(&self, part: Option<u64>, Range { start, end }: Range<u64>, offset: u64) -> Result<()> {
        let link = &self.transfer.client.link;
        let (http, _permit) = link.connection(end - start - offset, &link.uploads).await;
        let source = Arc::new(Source {
            contents: self.contents.clone(),
            sent: self.options.sent.clone(),
            error: OnceLock::new(),
        });
        // The body holds only a weak reference to its source. The HTTP connection's background task outlives a
        // cancelled request, and would otherwise go on uploading.
        let weak = Arc::downgrade(&source);
        let chunks = stream::iter((start + offset..end).step_by(READ_BYTES as usize)).then(move |chunk_start| {
            let source = weak.upgrade().ok_or(io::ErrorKind::ConnectionAborted);
            async move { source?.read(chunk_start..end.min(chunk_start + READ_BYTES)).await }
        });
        let request = self.request(http, part, offset..end - start).body(reqwest::Body::wrap_stream(chunks));
        let response = self.transfer.send(request, || source.sent.load(Relaxed)).await;
        match source.error.get() {
            Some(error) => {
                Err(Error::File { path: self.options.name.unwrap_or("upload").into(), error: (*error).into() })
            }
            None => successful(response?).await.map(drop),
        }
    }
}

/// What a request's body is read from.
struct Source {
    contents: Upload,
    sent: Arc<AtomicU64>,
    /// An error from reading the file. It is kept here because the HTTP client would report it as a network failure.
    error: OnceLock<io::ErrorKind>,
}

impl Source {
    /// Reads a range without blocking the runtime, counts it as sent, and remembers the first error.
    async fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.sent.fetch_add(range.end - range.start, Relaxed);
        let read = match self.contents.clone() {
            memory @ Upload::Memory(_) => memory.read(range),
            file => tokio::task::spawn_blocking(move || file.read(range)).await?,
        };
        read.map_err(|error| (*self.error.get_or_init(|| error.kind())).into())
    }
}

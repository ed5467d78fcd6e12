//! Downloads. Over a high-latency link, a download is split into ranges that are fetched in parallel and delivered in
//! order.

use crate::client::Client;
use crate::error::{Error, Result};
use crate::link::{DOWNLOAD_CONNECTIONS_MAX, SMALL_BYTES_MAX, STALL_TIMEOUT};
use crate::transfer::{Transfer, header, successful, with_idle_timeout};
use forge_api::blob::DIRECT_HEADER;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use reqwest::{Method, Response, StatusCode};
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The byte range that requests a whole file, whatever its size.
pub const WHOLE: Range<u64> = 0..u64::MAX;
/// Minimum size of a piece of a parallel download. A piece stays in memory until the earlier ones have arrived.
const PIECE_BYTES_MIN: u64 = 64 << 10;
const PIECE_BYTES_MAX: u64 = 8 << 20;
/// Minimum size of a download that is used to measure bandwidth. Latency dominates the time of a smaller one.
const MEASURED_BYTES_MIN: u64 = 1 << 20;

/// Receives the chunks of a download, in order and once each.
pub type Sink<'a> = &'a mut (dyn FnMut(&[u8]) -> Result<()> + Send);

/// What an HTTP cache between the client and the hub should do with its copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Caches {
    Use,
    /// Replace the copy, because it may be corrupt.
    Refresh,
}

impl Client {
    /// Downloads a byte range of the file at `path` into `sink`, and returns the number of bytes. A range that extends
    /// past the end of the file is shortened.
    ///
    /// The caller has to verify the bytes. If they are wrong, see [`Client::avoid_store`] and
    /// [`Client::receive_with`].
    ///
    /// # Errors
    /// If the request fails, or `sink` does.
    pub fn receive<'a>(&'a self, path: &'a str, range: Range<u64>, sink: Sink<'a>) -> BoxFuture<'a, Result<u64>> {
        self.receive_with(path, range, Caches::Use, sink)
    }

    /// Like [`Client::receive`], with an instruction for the HTTP caches on the way.
    pub fn receive_with<'a>(
        &'a self,
        path: &'a str,
        range: Range<u64>,
        caches: Caches,
        sink: Sink<'a>,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let link = &self.link;
            let mut rest = range.clone();
            let is_large = rest.end - rest.start >= MEASURED_BYTES_MIN;
            if is_large {
                self.choose_node().await;
            }
            if rest.end == WHOLE.end || (is_large && link.delay().is_none()) {
                // Splitting the download requires the file's size and the link's latency. One of them is unknown, so
                // first request a small range, whose response reveals both.
                let first = Piece { until: rest.start + SMALL_BYTES_MAX, rest, is_measured: false, caches };
                rest = first.download(self, path, sink).await?;
            }

            let bytes = rest.end - rest.start;
            let end = rest.end;
            let idle_connections = link.downloads.available_permits().max(1) as u64;
            let piece_bytes = bytes.div_ceil(idle_connections).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
            let piece = |range| Piece::new(range, bytes >= MEASURED_BYTES_MIN, caches);
            // Use a single request if the latency is low, or the size is small or unknown. Do so for a refresh too,
            // because an HTTP cache would fetch its copy again for each range that overlaps it.
            if !link.is_long() || bytes <= piece_bytes || end == WHOLE.end || caches == Caches::Refresh {
                // `download` returns the range that remains, so everything before its start has been received.
                return Ok(piece(rest).download(self, path, sink).await?.start - range.start);
            }

            let mut received = rest.start - range.start;
            // Each piece holds a permit for its memory until it is delivered. Acquire the permits in file order: if
            // later pieces took them all while waiting for an earlier one, the download would deadlock.
            let pieces = stream::iter(rest.step_by(piece_bytes as usize)).then(|start| {
                link.pieces
                    .acquire()
                    .map(move |permit| piece(start..end.min(start + piece_bytes)).buffer(self, path, permit))
            });
            let mut pieces = pieces.buffered(DOWNLOAD_CONNECTIONS_MAX).boxed();
            while let Some((buffer, _permit)) = pieces.try_next().await? {
                sink(&buffer)?;
                received += buffer.len() as u64;
            }
            Ok(received)
        })
    }

    /// Stops downloading from the cluster's object store for a while, so that the hub verifies and repairs what it serves.
    ///
    /// Returns whether the store has been used, in which case a download with the wrong digest is worth one more try.
    pub fn avoid_store(&self) -> bool {
        self.link.avoid_store()
    }

    /// Returns the rate of recent large downloads, in bytes per second.
    pub fn bandwidth(&self) -> Option<u64> {
        self.link.bandwidth()
    }
}

/// A range that one connection downloads.
struct Piece {
    /// The range that has yet to be downloaded. It is truncated once the file's size is known.
    rest: Range<u64>,
    /// The end of the range to request. From a server that does not support ranges, all of `rest` is read instead.
    until: u64,
    is_measured: bool,
    caches: Caches,
}

impl Piece {
    fn new(rest: Range<u64>, is_measured: bool, caches: Caches) -> Piece {
        Piece { until: rest.end, rest, is_measured, caches }
    }

    /// Downloads the piece into memory. `permit` reserves that memory, and is returned with the bytes so that the
    /// caller holds it until they are delivered.
    async fn buffer<P>(self, client: &Client, path: &str, permit: P) -> Result<(Vec<u8>, P)> {
        let mut buffer = Vec::with_capacity((self.rest.end - self.rest.start) as usize);
        let append: Sink<'_> = &mut |chunk| {
            buffer.extend_from_slice(chunk);
            Ok(())
        };
        self.download(client, path, append).await?;
        Ok((buffer, permit))
    }

    /// Downloads the piece into `sink`, and returns the part of `rest` that remains.
    async fn download(mut self, client: &Client, path: &str, sink: Sink<'_>) -> Result<Range<u64>> {
        let mut transfer = Transfer::new(client, path);
        if self.is_measured {
            // A measured piece belongs to a large download. Report progress up front so that it is retried for longer,
            // because giving up early would lose the other pieces too.
            transfer.progress(Duration::ZERO);
        }
        while self.rest.start < self.until {
            let start = self.rest.start;
            let attempt = self.attempt(&transfer, sink).await;
            if self.rest.start > start {
                transfer.progress(Duration::ZERO);
            }
            if let Err(error) = attempt {
                transfer.retry(error).await?;
            }
        }
        Ok(self.rest)
    }

    /// Requests the piece once, following a redirect to the object store. If the store fails, this returns `Ok` with
    /// the piece unfinished, and the caller tries again.
    async fn attempt(&mut self, transfer: &Transfer<'_>, sink: Sink<'_>) -> Result<()> {
        let link = &transfer.client.link;
        let range = format!("bytes={}-{}", self.rest.start, self.until - 1);
        let (http, _permit) = link.connection(self.until - self.rest.start, &link.downloads).await;
        let mut request = transfer.request_on(http, Method::GET).header("range", &range);
        if self.caches == Caches::Refresh {
            request = request.header("cache-control", "no-cache");
        }
        let is_direct = link.accepts_store();
        let response = transfer.ask(request.header(DIRECT_HEADER, u16::from(is_direct))).await?;
        let url = match header(&response, "location") {
            Some(url) if is_direct && response.status().is_redirection() => url,
            _ => return self.read(transfer, response, sink).await,
        };
        let store_response =
            async { timeout(STALL_TIMEOUT, link.store()?.get(url).header("range", range).send()).await.ok()?.ok() };
        if let Some(response) = store_response.await.filter(|response| response.status().is_success()) {
            let start = self.rest.start;
            match self.read(transfer, response, sink).await {
                // The object store made real progress before the connection broke, so it is worth trying again.
                Err(Error::ConnectionLost(_)) if self.rest.start - start >= PIECE_BYTES_MIN => return Ok(()),
                Err(Error::ConnectionLost(_)) => {}
                done => return done,
            }
        }
        // The object store has failed, so make the next attempt download from the node.
        link.avoid_store();
        Ok(())
    }

    /// Passes the wanted part of a response's body to `sink`, and advances `rest` past it.
    async fn read(&mut self, transfer: &Transfer<'_>, response: Response, sink: Sink<'_>) -> Result<()> {
        let mut bytes_to_skip = 0;
        let is_whole = response.status() == StatusCode::OK;
        let file_size = header(&response, "content-range").and_then(|range| range.rsplit_once('/')?.1.parse().ok());
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            // The range starts at or past the end of the file. Cutting off at 0 leaves nothing to download.
            self.cut_off(0);
            return Ok(());
        } else if is_whole {
            // The server has ignored the range, and sends the file from its start.
            bytes_to_skip = self.rest.start;
            self.until = self.rest.end;
        }
        let mut chunks = with_idle_timeout(successful(response).await?.bytes_stream(), STALL_TIMEOUT);
        self.cut_off(file_size.unwrap_or(WHOLE.end));
        let mut waiting_since = Instant::now();
        // Ask for the next chunk before checking for completion: only a body that is read to its end lets the
        // connection be used again.
        while let Some(chunk) = chunks.try_next().await?
            && self.rest.start < self.until
        {
            if self.is_measured {
                let now = Instant::now();
                transfer.client.link.record_download(chunk.len() as u64, waiting_since..now);
                waiting_since = now;
            }
            let skipped = bytes_to_skip.min(chunk.len() as u64);
            let count = (chunk.len() as u64 - skipped).min(self.until - self.rest.start);
            sink(&chunk[skipped as usize..][..count as usize])?;
            bytes_to_skip -= skipped;
            self.rest.start += count;
        }
        // The response was the whole file, so nothing is left to download.
        if is_whole {
            self.cut_off(0);
        }
        if self.rest.start < self.until {
            Err(Error::ConnectionLost("the response ended early".into()))
        } else {
            Ok(())
        }
    }

    /// Shortens the piece to fit a file of `size` bytes. A size of 0 leaves nothing more to download.
    fn cut_off(&mut self, size: u64) {
        self.rest.end = size.clamp(self.rest.start, self.rest.end);
        self.until = self.until.min(self.rest.end);
    }
}

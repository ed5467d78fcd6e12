//! Streams a job's outputs as a tar file inside gzip.
//!
//! Nothing is compressed, which would cost the node too much CPU time. Gzip is there for its trailer: `tar` accepts a
//! plain archive that was cut off between two files, but reports a gzip stream that does not end.

use super::request::ApiRequest;
use crate::records::archive::Listing;
use crate::records::blobs::read_slice;
use crate::storage::blobs::{Owner, Parts};
use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use forge_event::{Digest, Timestamp};
use forge_tasks::command::{EntryKind, TreeEntry};
use futures::StreamExt;
use std::io::{self, Write};
use tar::{EntryType, Header};
use tokio::sync::OwnedSemaphorePermit;

/// An estimate of the memory that a download takes beside its list of files.
pub const BUFFER_BYTES: usize = 1 << 20;
/// The archive is sent in chunks of at least this size.
const CHUNK_BYTES: usize = 128 << 10;
/// In a tar file, the contents of each file are padded to a multiple of this size.
const BLOCK_BYTES: u64 = 512;

/// Produces an archive chunk by chunk, with one file open at a time.
pub struct Writer {
    request: ApiRequest,
    owner: Owner,
    entries: std::vec::IntoIter<TreeEntry>,
    open_file: Option<OpenFile>,
    /// The modification time of the entries that have none of their own.
    default_time: Timestamp,
    /// What has been written but not sent is in the innermost `Vec`.
    tar: tar::Builder<GzEncoder<Vec<u8>>>,
    _permits: Vec<OwnedSemaphorePermit>,
}

/// A file whose header has been written.
struct OpenFile {
    path: String,
    digest: Digest,
    chunks: Parts,
    hasher: blake3::Hasher,
}

impl Writer {
    /// Prepares the archive of `listing`, whose files are among the blobs of `owner`. `permits` are held until it ends.
    pub fn new(
        request: ApiRequest,
        owner: Owner,
        listing: Listing,
        default_time: Timestamp,
        permits: Vec<OwnedSemaphorePermit>,
    ) -> Writer {
        let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::none()));
        if let Some((path, contents)) = listing.document {
            let mut header = header(EntryType::Regular, 0o644, default_time.0 / 1000);
            header.set_size(contents.len() as u64);
            tar.append_data(&mut header, path, &contents[..]).expect("a job's ID is a valid name");
        }
        let entries = listing.entries.into_iter();
        Writer { request, owner, entries, open_file: None, default_time, tar, _permits: permits }
    }

    /// Returns the archive as a response body. An error breaks the connection before gzip's trailer is sent.
    pub fn into_body(self) -> Body {
        let chunks = futures::stream::try_unfold(Some(self), |writer| async move {
            let Some(writer) = writer else { return Ok(None) };
            let path = writer.request.path.clone();
            let next = writer.next_chunk().await;
            next.inspect_err(|error| tracing::warn!(path, %error, "failed to send an archive")).map(Some)
        });
        Body::from_stream(chunks)
    }

    /// Returns the next chunk, and the writer unless that chunk is the last.
    async fn next_chunk(mut self) -> io::Result<(Bytes, Option<Writer>)> {
        self.request.recheck_key().map_err(|error| io::Error::other(error.0.detail))?;
        while self.tar.get_ref().get_ref().len() < CHUNK_BYTES {
            if let Some(file) = self.open_file.take() {
                self.open_file = self.continue_file(file).await?;
            } else if let Some(entry) = self.entries.next() {
                self.open_file = self.start_entry(entry).await?;
            } else {
                return Ok((self.tar.into_inner()?.finish()?.into(), None));
            }
        }
        let chunk = std::mem::take(self.tar.get_mut().get_mut());
        Ok((chunk.into(), Some(self)))
    }

    /// Writes an entry's header, and opens the entry if it has contents.
    async fn start_entry(&mut self, TreeEntry { path, kind, mtime_ns }: TreeEntry) -> io::Result<Option<OpenFile>> {
        let own_time_s = mtime_ns.and_then(|ns| u64::try_from(ns / 1_000_000_000).ok());
        let time_s = own_time_s.unwrap_or(self.default_time.0 / 1000);
        match kind {
            EntryKind::File { digest, is_executable, stored } => {
                let mut header = header(EntryType::Regular, if is_executable { 0o755 } else { 0o644 }, time_s);
                header.set_size(stored.bytes);
                // Without data, this writes only the header. The contents follow as they arrive.
                self.tar.append_data(&mut header, &path, io::empty())?;
                if stored.bytes > 0 {
                    let chunks = read_slice(&self.request.hub, &self.request.blobs, self.owner, stored).await;
                    let chunks = chunks.map_err(|problem| io::Error::other(format!("{path}: {}", problem.detail)))?;
                    return Ok(Some(OpenFile { path, digest, chunks, hasher: blake3::Hasher::new() }));
                }
            }
            EntryKind::Folder => {
                self.tar.append_data(&mut header(EntryType::Directory, 0o755, time_s), path, io::empty())?;
            }
            EntryKind::Link { target } => {
                self.tar.append_link(&mut header(EntryType::Symlink, 0o777, time_s), path, target)?;
            }
            EntryKind::Placeholder { .. } => {
                return Err(io::Error::other(format!("{path} is a placeholder, whose contents were never uploaded")));
            }
        }
        Ok(None)
    }

    /// Writes the next part of a file, or else its padding. Returns the file unless it is complete.
    async fn continue_file(&mut self, mut file: OpenFile) -> io::Result<Option<OpenFile>> {
        if let Some(chunk) = file.chunks.next().await.transpose()? {
            file.hasher.update(&chunk);
            self.tar.get_mut().write_all(&chunk)?;
            return Ok(Some(file));
        }
        // Verify the file here. If it was stored as part of a larger blob, its own digest was not checked on upload.
        if file.hasher.finalize() != file.digest.0 {
            return Err(io::Error::other(format!("{}: checksum mismatch", file.path)));
        }
        let padding_bytes = file.hasher.count().next_multiple_of(BLOCK_BYTES) - file.hasher.count();
        self.tar.get_mut().write_all(&[0; BLOCK_BYTES as usize][..padding_bytes as usize])?;
        Ok(None)
    }
}

/// Returns the header of an empty entry.
fn header(entry_type: EntryType, mode: u32, time_s: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(entry_type);
    header.set_mode(mode);
    header.set_mtime(time_s);
    header.set_size(0);
    header.set_uid(0);
    header.set_gid(0);
    header
}

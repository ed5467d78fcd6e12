//! Verifies whole blobs against their digests.

use super::{BlobDir, if_exists};
use forge_event::Digest;
use forge_log::is_shortage;
use forge_protocol::blocks::BLOCK_BYTES;
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use tracing::warn;

/// A callback that gets the size of each read while a blob is verified. It may sleep to limit the rate, or return
/// `Break` to stop verifying the file.
type OnRead<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

impl BlobDir {
    /// Verifies a blob against its digest. Returns `None` if it is not stored locally.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn is_intact(&self, digest: &Digest) -> io::Result<Option<bool>> {
        self.verify(digest, &mut |_| ControlFlow::Continue(()))
    }

    /// Like [`BlobDir::is_intact`], but also returns `None` if `on_read` breaks.
    fn verify(&self, digest: &Digest, on_read: OnRead<'_>) -> io::Result<Option<bool>> {
        let Some(file) = if_exists(File::open(self.path(digest)))? else { return Ok(None) };
        let mut reader = BufReader::with_capacity(BLOCK_BYTES as usize, file);
        let mut hasher = blake3::Hasher::new();
        while !reader.fill_buf()?.is_empty() {
            let bytes = reader.buffer().len();
            hasher.update(reader.buffer());
            reader.consume(bytes);
            if on_read(bytes as u64).is_break() {
                return Ok(None);
            }
        }
        Ok(Some(*hasher.finalize().as_bytes() == digest.0))
    }

    /// Verifies a blob, and quarantines it if it is corrupt. Returns whether it was found intact.
    ///
    /// # Errors
    /// If the process is short of resources, or the file cannot be quarantined.
    pub(crate) fn scrub(&self, digest: &Digest, on_read: OnRead<'_>) -> io::Result<bool> {
        let mut verified = self.verify(digest, on_read);
        if verified.is_err() {
            verified = self.verify(digest, on_read);
        }
        let is_corrupt = match verified {
            Ok(Some(true)) => return Ok(true),
            Ok(Some(false)) => true,
            Ok(None) => false,
            Err(error) if is_shortage(&error) => return Err(error),
            Err(error) => {
                warn!(%digest, %error, "failed to read blob");
                // A sector that has failed twice counts as corruption.
                Errno::from_io_error(&error) == Some(Errno::IO)
            }
        };
        if is_corrupt {
            warn!(%digest, "blob is corrupt; quarantining it and refetching from another node");
            self.quarantine(digest)?;
        }
        Ok(false)
    }

    /// Lists the blobs whose digests start with `first_byte`, in any order.
    pub(crate) fn starting_with(&self, first_byte: u8) -> io::Result<Vec<Digest>> {
        self.digests_in(&format!("{first_byte:02x}"))
    }

    /// Records that the scrubber, which verifies all stored blobs in the background, has finished a pass.
    pub(crate) fn note_scrub(&self) {
        self.scrub_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how many times the background verification of all blobs has finished since the directory was opened.
    pub(crate) fn scrub_count(&self) -> u64 {
        self.scrub_count.load(Ordering::Relaxed)
    }
}

//! Lets a reader follow an upload while it arrives.

use super::{BlobDir, if_exists};
use bytes::Bytes;
use forge_event::Digest;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;
use tokio::sync::watch;

/// Read access to the bytes of an upload that have arrived so far, from its start and without a gap. They are neither
/// verified nor synced.
#[derive(Clone, Debug)]
pub struct Prefix {
    /// The length in bytes, which falls if the upload restarts. The channel stays open when the upload ends.
    pub length: watch::Receiver<u64>,
    upload_path: PathBuf,
    blob_path: PathBuf,
}

impl Prefix {
    /// Reads a range of the prefix, even if the upload has become a blob meanwhile.
    ///
    /// # Errors
    /// If the upload has been deleted or restarted, and on I/O errors.
    pub fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let file = match if_exists(File::open(&self.upload_path))? {
            Some(file) => file,
            None => File::open(&self.blob_path)?,
        };
        let mut buffer = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut buffer, range.start)?;
        Ok(buffer.into())
    }
}

impl BlobDir {
    /// Returns a reader for the bytes of an upload as they arrive. The upload need not have started. The reported
    /// length is 0 until the upload's next write.
    pub fn follow(&self, owner: &str, digest: &Digest) -> Prefix {
        let upload_path = self.upload_path(owner, digest);
        let mut followed = self.followed.lock().unwrap_or_else(PoisonError::into_inner);
        followed.retain(|_, length| !length.is_closed());
        let length = followed.entry(upload_path.clone()).or_default().subscribe();
        Prefix { length, upload_path, blob_path: self.path(digest) }
    }

    /// Tells the readers that follow an upload how many of its bytes have arrived.
    pub(super) fn announce_prefix(&self, upload_path: &Path, bytes: u64) {
        if let Some(length) = self.followed.lock().unwrap_or_else(PoisonError::into_inner).get(upload_path) {
            length.send_replace(bytes);
        }
    }
}

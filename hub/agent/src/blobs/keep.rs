//! Keeps what the agent has uploaded in its cache, because the next stage or job often reads it on the same agent.

use super::cache::User;
use super::{ShardBlobs, Upload};
use crate::machine::disk;
use forge_event::Digest;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

/// The smallest task output that the agent keeps in its cache after uploading it. There can be millions of smaller
/// ones, and downloading one again costs little more than keeping a cache entry for it.
const OUTPUT_BYTES_MIN: u64 = 256 << 10;

impl ShardBlobs {
    /// Caches an uploaded blob that holds tasks' output files or return values, unless it is small. The copy may stay
    /// in the cache for as long as the hub keeps the job's files.
    pub(crate) fn keep_output(&self, digest: Digest, upload: &Upload) {
        if upload.bytes() >= OUTPUT_BYTES_MIN {
            self.keep(&Arc::new(User { is_producer: true, ..User::clone(&self.user) }), digest, upload);
        }
    }

    /// Caches an upload if there is room. Without the copy, the blob is downloaded when it is needed.
    pub(super) fn keep(&self, user: &Arc<User>, digest: Digest, upload: &Upload) {
        let cache = &self.blobs.cache;
        if cache.has_room_to_keep(upload.bytes())
            && !self.link_to_cache(user, digest, upload)
            && let Err(error) = self.copy_to_cache(user, digest, upload)
        {
            tracing::debug!(%digest, %error, "cannot keep an upload in the cache");
            cache.delete(&digest);
        }
        cache.evict(0);
    }

    /// Caches an upload without writing it again, and returns whether that was possible.
    ///
    /// Only the agent's own unnamed files qualify. A task could still change a file that has a name.
    fn link_to_cache(&self, user: &Arc<User>, digest: Digest, upload: &Upload) -> bool {
        let Upload::File { file, bytes } = upload else { return false };
        let qualifies = file.metadata().is_ok_and(|metadata| metadata.nlink() == 0 && metadata.len() == *bytes);
        qualifies && self.blobs.cache.adopt(user, digest, file).is_ok()
    }

    /// Copies an upload into the cache, unless some of the blob is cached already or is being downloaded.
    fn copy_to_cache(&self, user: &Arc<User>, digest: Digest, upload: &Upload) -> io::Result<()> {
        let (entry, file) = self.blobs.cache.entry_for(user, digest, upload.bytes())?;
        let download_lock = entry.download.try_lock();
        if download_lock.is_err() || !entry.is_blank() {
            return Ok(());
        }
        let whole = 0..entry.bytes;
        self.blobs.cache.reserve(&entry, &whole);
        // A file may have changed since it was uploaded, so hash it during the copy to check that it still matches
        // `digest`.
        let mut hasher = if let Upload::File { .. } = upload { Some(blake3::Hasher::new()) } else { None };
        for range in disk::split(whole.clone()) {
            if self.is_cancelled() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let part = upload.read(range.clone())?;
            file.write_all_at(&part, range.start)?;
            if let Some(hasher) = &mut hasher {
                hasher.update(&part);
            }
        }
        if hasher.is_some_and(|hasher| hasher.finalize() != digest.0) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        entry.add(&whole)
    }
}

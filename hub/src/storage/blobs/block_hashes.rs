//! Serves the block hashes of a blob. They are kept in a file beside it, and recomputed if that is missing or damaged.

use super::dir::hash_file;
use super::{BlobDir, BlobError, BlobStore};
use forge_event::Digest;
use forge_protocol::blocks::digest_of;
use std::fs::{self, File};
use std::io;
use tokio::sync::Mutex;

/// A blob takes the lock that its digest selects, so that concurrent requests hash it only once.
static HASHING: [Mutex<()>; 16] = [const { Mutex::const_new(()) }; 16];

impl BlobStore {
    /// Returns the concatenated hashes of a blob of at least two blocks.
    ///
    /// # Errors
    /// [`BlobError`]. A corrupt copy is quarantined, so that a retry fetches it from another node.
    pub async fn block_hashes(&self, digest: Digest) -> Result<Vec<u8>, BlobError> {
        let lock = HASHING[usize::from(digest.0[0]) % HASHING.len()].lock().await;
        let store = self.clone();
        // A large blob may take longer than the caller waits. Its next request then finds the hashes.
        let task = tokio::spawn(async move {
            let _lock = lock;
            store.fetch(digest).await?;
            let dir = store.dir()?.clone();
            Ok(tokio::task::spawn_blocking(move || load_or_compute(&dir, digest)).await.map_err(io::Error::other)??)
        });
        task.await.map_err(io::Error::other)?
    }
}

fn load_or_compute(dir: &BlobDir, digest: Digest) -> io::Result<Vec<u8>> {
    let saved = fs::read(dir.block_hashes_path(&digest)).unwrap_or_default();
    if matches!(saved.as_chunks(), (hashes, []) if digest_of(hashes) == Some(digest)) {
        return Ok(saved);
    }
    let (found, hashes) = hash_file(&File::open(dir.path(&digest))?)?.finish_blob();
    if found != digest {
        tracing::error!(%digest, "blob is corrupt; quarantining it and refetching from another node");
        dir.quarantine(&digest)?;
        return Err(io::Error::new(io::ErrorKind::InvalidData, "blob is corrupt on disk"));
    }
    dir.save_block_hashes(&digest, &hashes);
    Ok(hashes.into_flattened())
}

//! Hashes and uploads local files.

use super::Session;
use crate::terminal::fail::{Failure, OTHER};
use forge_event::Digest;
use std::path::Path;

/// Uploads a file unless the project already has it. Returns its digest and size in bytes.
pub async fn upload(session: &Session, file: &Path) -> Result<(Digest, u64), Failure> {
    let digest = hash(file)?;
    let bytes = session.client.put_blob(&digest.to_string(), file).await?;
    Ok((digest, bytes))
}

/// Computes the digest of a file.
pub fn hash(file: &Path) -> Result<Digest, Failure> {
    let mut hasher = blake3::Hasher::new();
    let read = std::fs::File::open(file).and_then(|open| hasher.update_reader(open).map(drop));
    read.map_err(|e| Failure::new(OTHER, "file", format!("{}: {e}", file.display())))?;
    Ok(Digest(*hasher.finalize().as_bytes()))
}

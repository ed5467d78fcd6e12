//! Remembers the digest of each version of a remote file, so that one that the hub has is not downloaded again.
//!
//! The cache has 65,536 slots of one small file each. Losing an entry only costs a download.

use forge_adapters::command::Slice;
use forge_event::Digest;
use std::fs;
use std::path::PathBuf;

/// Returns the key of a version, which may contain credentials, and its slot.
fn slot(version: &str) -> Option<(Digest, PathBuf)> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|folder| folder.is_absolute());
    let (cache, key) = (cache.or_else(|| Some(std::env::home_dir()?.join(".cache")))?, Digest::of(version.as_bytes()));
    Some((key, cache.join("forge/digests").join(&key.hex()[..4])))
}

pub fn recall(version: &str) -> Option<Slice> {
    let (key, path) = slot(version)?;
    let (stored, blob): (Digest, Slice) = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    (stored == key).then_some(blob)
}

pub fn remember(version: &str, blob: Slice) {
    if let Some((key, path)) = slot(version) {
        let _ = fs::create_dir_all(path.with_file_name(""))
            .and_then(|()| fs::write(path, serde_json::json!([key, blob]).to_string()));
    }
}

//! Remembers the digest of each version of a remote file, so that one that the hub has is not downloaded again.
//!
//! The cache is set-associative, with one small file for each of its 65,536 sets. Losing an entry only costs a download.

use forge_event::Digest;
use forge_tasks::command::Slice;
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum number of entries in a set. A collision is likely with as few as 300 files.
const ENTRIES_MAX: usize = 16;

/// The cache in a folder.
pub struct Digests(PathBuf);

impl Digests {
    /// Returns `None` if the user has no folder for caches.
    pub fn of_user() -> Option<Digests> {
        Some(Digests(crate::session::xdg_folder("XDG_CACHE_HOME", ".cache")?.join("forge/digests")))
    }

    /// Returns the key of a version, which may contain credentials, and the file of its set.
    fn locate(&self, version: &str) -> (Digest, PathBuf) {
        let key = Digest::of(version.as_bytes());
        (key, self.0.join(&key.hex()[..4]))
    }

    pub fn recall(&self, version: &str) -> Option<Slice> {
        let (key, path) = self.locate(version);
        let (_, blob) = read(&path).into_iter().find(|(stored, _)| *stored == key)?;
        Some(blob)
    }

    /// Caches the blob for a version of a remote file. It becomes the first entry of its cache file, and the oldest
    /// entries beyond the limit are dropped. A failure is ignored, since this is only a cache.
    pub fn remember(&self, version: &str, blob: Slice) {
        let (key, path) = self.locate(version);
        let mut entries = read(&path);
        entries.retain(|(stored, _)| *stored != key);
        entries.insert(0, (key, blob));
        entries.truncate(ENTRIES_MAX);
        let _ = fs::create_dir_all(&self.0).and_then(|()| fs::write(path, serde_json::json!(entries).to_string()));
    }
}

/// Returns the entries of a set, newest first. A missing or damaged file has none.
fn read(path: &Path) -> Vec<(Digest, Slice)> {
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_one_job_do_not_evict_each_other() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let digests = Digests(folder.path().into());
        let blob = |bytes| Slice { bytes, ..Slice::default() };
        (0..1000).for_each(|n| digests.remember(&n.to_string(), blob(n)));
        assert!(fs::read_dir(&folder).expect("list the cache").count() < 1000, "no two files share a set");
        let forgotten = Vec::from_iter((0..=1000).filter(|n| digests.recall(&n.to_string()) != Some(blob(*n))));
        assert_eq!(forgotten, [1000]);
    }
}

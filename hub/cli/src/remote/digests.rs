//! A local cache of the digest of each version of a remote file. It avoids downloading a file again if the hub already
//! has its contents.
//!
//! The cache is set-associative, with one small file for each of its 65,536 sets. Losing an entry only costs a download.

use forge_event::Digest;
use forge_tasks::command::Slice;
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum number of entries in one of the cache's 65,536 files. One entry would not be enough: with as few as 300
/// remote files, two are likely to share a cache file.
const ENTRIES_MAX: usize = 16;

/// A cache, stored in the folder at this path, that maps versions of remote files to the digests of their contents.
pub struct Digests(PathBuf);

impl Digests {
    /// Returns the current user's cache, or `None` if the user has no folder for caches.
    pub fn of_user() -> Option<Digests> {
        Some(Digests(crate::session::xdg_folder("XDG_CACHE_HOME", ".cache")?.join("forge/digests")))
    }

    /// Returns the cache key for a version of a remote file, and the path of the cache file for that key. The key is a
    /// hash, because the version string may contain credentials.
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

/// Returns the entries of one cache file, newest first. A missing or damaged file has none.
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

//! Notices that a file has been installed, replaced or removed, without reading or running it.

use serde::{Deserialize, Serialize};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long the agent waits before it again tries a helper program, such as ffmpeg, that failed its test and has not
/// changed since. A missing dependency may have been installed meanwhile.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The size, mode and modification time of a file, which are compared to detect that it has changed. Device and inode
/// numbers are not used, because on some file systems they change at a reboot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stamp {
    mode: u32,
    bytes: u64,
    /// The modification time, as seconds and nanoseconds.
    modified: (i64, i64),
}

impl Stamp {
    /// Returns the stamp of the file that `path` leads to, if there is one.
    pub fn of(path: impl AsRef<Path>) -> Option<Stamp> {
        path.as_ref().metadata().ok().as_ref().map(Stamp::from)
    }
}

impl From<&Metadata> for Stamp {
    fn from(file: &Metadata) -> Stamp {
        if file.is_dir() {
            // Only the mode counts for a folder. Its size and modification time change whenever an entry is added or
            // removed, and those entries have stamps of their own.
            return Stamp { mode: file.mode(), bytes: 0, modified: (0, 0) };
        }
        Stamp { mode: file.mode(), bytes: file.len(), modified: (file.mtime(), file.mtime_nsec()) }
    }
}

/// The result of running some programs, cached until one of them changes.
#[derive(Debug)]
pub struct Memo<T>(Mutex<Option<Answer<T>>>);

#[derive(Debug)]
struct Answer<T> {
    programs: Vec<(PathBuf, Option<Stamp>)>,
    at: Instant,
    value: T,
}

impl<T: Clone> Memo<T> {
    /// Creates a cache that has no value yet.
    pub const fn empty() -> Memo<T> {
        Memo(Mutex::new(None))
    }

    /// Returns the cached value if none of the files in `programs` has changed, and `holds` accepts the value and its
    /// age. Otherwise calls `probe` to compute a new value, and caches that.
    pub fn get(&self, programs: &[PathBuf], holds: impl Fn(&T, Duration) -> bool, probe: impl FnOnce() -> T) -> T {
        let programs = Vec::from_iter(programs.iter().map(|path| (path.clone(), Stamp::of(path))));
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|last| last.programs != programs || !holds(&last.value, last.at.elapsed()));
        last.get_or_insert_with(|| Answer { programs, value: probe(), at: Instant::now() }).value.clone()
    }
}

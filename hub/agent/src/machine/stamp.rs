//! Notices that a file has been installed, replaced or removed, without reading or running it.

use serde::{Deserialize, Serialize};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The size, mode and modification time of a file. Unlike its device and inode, they survive a reboot everywhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stamp {
    mode: u32,
    bytes: u64,
    /// Seconds and nanoseconds.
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
            // A folder's size and time follow its entries, which have stamps of their own.
            return Stamp { mode: file.mode(), bytes: 0, modified: (0, 0) };
        }
        Stamp { mode: file.mode(), bytes: file.len(), modified: (file.mtime(), file.mtime_nsec()) }
    }
}

//! File trees: the inputs and the outputs of tasks, and the files that one job passes on to another.
//!
//! The model is that of Bazel's remote execution API (`Directory` in `remote_execution.proto`), flattened into a list
//! that is sorted by path. Folders follow from the paths, so only empty ones have an entry.

use alloc::string::String;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// A byte range of a blob. If `bytes` is 0, the slice refers to no blob, and its digest is ignored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Slice {
    pub digest: Digest,
    pub offset: u64,
    pub bytes: u64,
}

/// A file, an empty folder or a symbolic link.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TreeEntry {
    /// The path relative to the root of the tree, with `/` between its components.
    pub path: String,
    pub kind: EntryKind,
    /// A file's modification time in nanoseconds since 1970, if it is known. It is not part of any content digest.
    pub mtime_ns: Option<i64>,
}

/// What an entry of a tree is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EntryKind {
    File {
        /// The digest of the file's own contents.
        digest: Digest,
        is_executable: bool,
        /// Where the contents are stored. Small files share a blob.
        stored: Slice,
    },
    Folder,
    Link {
        /// The link's target, relative to the link's folder. It must be inside the tree.
        target: String,
    },
    /// An input file that the client did not upload, for example because it is large. It appears in a task's directory
    /// listing, but opening it fails.
    Placeholder {
        bytes: u64,
    },
}

impl TreeEntry {
    /// Returns a file that is a whole blob.
    pub fn of_blob(path: String, digest: Digest, bytes: u64) -> TreeEntry {
        let kind = EntryKind::File { digest, is_executable: false, stored: Slice { digest, offset: 0, bytes } };
        TreeEntry { path, kind, mtime_ns: None }
    }

    /// Converts a time as `stat` reports it. Returns `None` outside the years 1678 to 2261.
    pub fn mtime_ns_of(seconds: i64, nanoseconds: i64) -> Option<i64> {
        seconds.checked_mul(1_000_000_000)?.checked_add(nanoseconds)
    }

    /// Returns the path relative to the root of the tree.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns where a file's contents are stored, or `None` if the entry is not a file or the file is empty.
    pub fn stored(&self) -> Option<&Slice> {
        match &self.kind {
            EntryKind::File { stored, .. } if stored.bytes > 0 => Some(stored),
            _ => None,
        }
    }

    /// Returns whether the entry stands in for a file that was not sent.
    pub fn is_placeholder(&self) -> bool {
        matches!(self.kind, EntryKind::Placeholder { .. })
    }

    /// Returns the size of a file, and 0 for anything else.
    pub fn bytes(&self) -> u64 {
        self.stored().map_or(0, |stored| stored.bytes)
    }
}

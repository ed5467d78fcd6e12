//! The entries of a job's input tree and of a task's output tree.

use forge_event::named;
use forge_tasks::command::{EntryKind, TreeEntry};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named! {
    /// What an entry of a file tree is.
    #[derive(ToSchema, Default)]
    pub enum FileType {
        #[default]
        File = "file",
        /// An empty folder. Folders that contain something are not listed, because the paths of their entries imply
        /// them.
        Folder = "folder",
        /// A symbolic link.
        Link = "link",
    }
}

/// A file, an empty folder or a symbolic link.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct FileEntry {
    /// The entry's path, relative to the task's folder.
    #[schema(example = "plot.png")]
    pub path: String,
    pub r#type: FileType,
    /// The BLAKE3 digest of a file's contents, as `b3sum` computes it. Null for a folder or a link.
    pub digest: Option<String>,
    pub bytes: u64,
    pub executable: bool,
    /// The target of a link, which is relative and stays inside the tree.
    pub target: Option<String>,
    /// The modification time in nanoseconds since 1970, if it is known.
    pub mtime_ns: Option<i64>,
}

impl From<TreeEntry> for FileEntry {
    fn from(TreeEntry { path, kind, mtime_ns }: TreeEntry) -> FileEntry {
        let entry = FileEntry { path, mtime_ns, ..FileEntry::default() };
        match kind {
            EntryKind::File { digest, is_executable: executable, stored } => {
                FileEntry { digest: Some(digest.to_string()), bytes: stored.bytes, executable, ..entry }
            }
            EntryKind::Folder => FileEntry { r#type: FileType::Folder, ..entry },
            EntryKind::Link { target } => FileEntry { r#type: FileType::Link, target: Some(target), ..entry },
            EntryKind::Placeholder { bytes } => FileEntry { bytes, ..entry },
        }
    }
}

/// The files that were submitted with a job. Download one from `/v1/jobs/{id}/inputs/{path}`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct InputTree {
    /// The tree's digest. It covers paths, contents, executable bits and links, but not modification times.
    pub digest: String,
    /// The number of entries and their total size, including those that are not listed.
    pub count: u64,
    pub bytes: u64,
    pub files: Vec<FileEntry>,
}

//! The tree of a task's outputs, as its result refers to it.

use super::tree::{TREE_BYTES_MAX, TREE_FACTOR, tree_digest};
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, MemoryCause, Slice, TreeEntry};
use forge_event::{Digest, FailureCode};
use forge_spec::encoding;
use serde::{Deserialize, Serialize};

const OUTPUTS: MemoryCause = MemoryCause { pointer: "/spec/outputs", fix: "write fewer output files" };

/// The list of a task's output files, folders and links, sorted by path.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outputs {
    /// The entries are stored in the result itself, which saves a small task an upload.
    Inline(#[serde(deserialize_with = "encoding::at_most::<_, _, { Outputs::INLINE_MAX }>")] Vec<TreeEntry>),
    /// The entries are encoded one after another, in a blob of their own. `digest` is their [`tree_digest`].
    Stored { tree: Slice, count: u32, digest: Digest },
}

impl Default for Outputs {
    fn default() -> Outputs {
        Outputs::Inline(Vec::new())
    }
}

impl Outputs {
    /// Maximum number of inline entries. Even with the longest paths, they keep a result within 64 KiB.
    pub const INLINE_MAX: usize = 24;

    /// Returns the outputs with these entries, and the blob that has to be uploaded for them, if any.
    pub fn of(entries: Vec<TreeEntry>) -> (Outputs, Option<Vec<u8>>) {
        if entries.len() <= Outputs::INLINE_MAX {
            return (Outputs::Inline(entries), None);
        }
        let blob: Vec<u8> = entries.iter().flat_map(encoding::encode).collect();
        let tree = Slice { digest: Digest::of(&blob), offset: 0, bytes: blob.len() as u64 };
        (Outputs::Stored { tree, count: entries.len() as u32, digest: tree_digest(&entries) }, Some(blob))
    }

    /// Returns the number of entries.
    pub fn count(&self) -> usize {
        match self {
            Outputs::Inline(entries) => entries.len(),
            Outputs::Stored { count, .. } => *count as usize,
        }
    }

    /// Returns the [`tree_digest`] of the entries.
    pub fn digest(&self) -> Digest {
        match self {
            Outputs::Inline(entries) => tree_digest(entries),
            Outputs::Stored { digest, .. } => *digest,
        }
    }

    /// Returns the ranges of blobs that the task's result refers to directly: the files' contents if the list of
    /// outputs is inline, and otherwise the stored list itself.
    pub(super) fn slices(&self) -> impl Iterator<Item = &Slice> {
        let (entries, tree) = match self {
            Outputs::Inline(entries) => (&entries[..], None),
            Outputs::Stored { tree, .. } => (&[][..], Some(tree)),
        };
        entries.iter().filter_map(TreeEntry::stored).chain(tree)
    }

    pub(super) fn slices_mut(&mut self) -> impl Iterator<Item = &mut Slice> {
        let (entries, tree) = match self {
            Outputs::Inline(entries) => (&mut entries[..], None),
            Outputs::Stored { tree, .. } => (&mut [][..], Some(tree)),
        };
        let files = entries.iter_mut().filter_map(|entry| match &mut entry.kind {
            super::EntryKind::File { stored, .. } => Some(stored),
            _ => None,
        });
        files.chain(tree)
    }

    /// Returns the entries.
    ///
    /// # Errors
    /// Any error from `blobs`, or `bad_tree`.
    pub fn load(self, blobs: &dyn Blobs) -> Result<Vec<TreeEntry>, Fault> {
        let (digest, count) = match self {
            Outputs::Inline(entries) => return Ok(entries),
            Outputs::Stored { tree, count, .. } => (tree.digest, count),
        };
        let entry_bytes = 2 * u64::from(count) * size_of::<TreeEntry>() as u64;
        blobs.reserve(TREE_FACTOR * blobs.bytes(&digest)?.min(TREE_BYTES_MAX) + entry_bytes, OUTPUTS)?;
        let blob = blobs.whole(&digest, TREE_BYTES_MAX)?;
        let mut rest = &blob[..];
        let invalid = || {
            Fault::new(
                FailureCode::BadTree,
                alloc::format!(
                    "blob {digest} does not contain a valid list of {count} output files, as the task's result says it \
                     does"
                ),
            )
        };
        let mut entries = Vec::new();
        for _ in 0..count {
            let (entry, after) = postcard::take_from_bytes(rest).map_err(|_| invalid())?;
            entries.push(entry);
            rest = after;
        }
        if rest.is_empty() { Ok(entries) } else { Err(invalid()) }
    }
}

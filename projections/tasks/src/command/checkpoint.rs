//! The state that a program has saved, as one blob: the contents of its files, an index, and the offset of the index.
//!
//! A program asks for a checkpoint by exiting with [`EXIT_CODE`], as in HTCondor's "Self-Checkpointing Applications".
//! Its files are then known to be complete, which they may not be at any other time.

use super::path::check_path;
use super::tree::{TREE_BYTES_MAX, TREE_ENTRIES_MAX, TREE_FACTOR};
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, EntryKind, Fault, MemoryCause, TreeEntry};
use forge_event::{Digest, FailureCode, LeaseId};
use forge_spec::{encoding, extensible};
use serde::{Deserialize, Serialize};

/// The exit code that means "my state is saved; start me again".
pub const EXIT_CODE: u8 = 85;
const INDEX: MemoryCause = MemoryCause { pointer: "/spec/checkpoint", fix: "save the state in fewer files" };

/// The contents of a checkpoint.
#[derive(Serialize, Deserialize)]
pub(super) struct Index {
    /// The attempt that saved the checkpoint. This makes the blob unique, so that it can be deleted as soon as a newer
    /// checkpoint replaces it.
    lease: LeaseId,
    #[serde(deserialize_with = "encoding::at_most::<_, _, TREE_ENTRIES_MAX>")]
    pub entries: Vec<TreeEntry>,
    /// The paths that the task has deleted from its copy of a working directory, one per line.
    #[serde(deserialize_with = "extensible::appended")]
    pub deleted: String,
}

/// Returns the end of a checkpoint's blob, which follows the file contents: the index of `entries`, and its offset.
pub fn trailer(lease: LeaseId, entries: Vec<TreeEntry>, deleted: &[&str]) -> Vec<u8> {
    let offset: u64 = entries.iter().map(TreeEntry::bytes).sum();
    [encoding::encode(&Index { lease, entries, deleted: deleted.join("\n") }), offset.to_le_bytes().into()].concat()
}

/// Returns the index of a checkpoint. The paths of its entries have yet to be validated.
pub(super) fn load(digest: &Digest, blobs: &dyn Blobs) -> Result<Index, Fault> {
    let invalid = || {
        Fault::new(
            FailureCode::BadCheckpoint,
            alloc::format!("blob {digest} is not a checkpoint: its index of files is missing or invalid"),
        )
    };
    // The blob holds the files' contents back to back, then the index, and last the index's offset in 8 bytes.
    let index_end = blobs.bytes(digest)?.checked_sub(8).ok_or_else(invalid)?;
    let mut offset = [0; 8];
    blobs.read(digest, index_end, &mut offset)?;
    let index_bytes = index_end
        .checked_sub(u64::from_le_bytes(offset))
        .filter(|index_bytes| *index_bytes <= TREE_BYTES_MAX)
        .ok_or_else(invalid)?;
    blobs.reserve(TREE_FACTOR * index_bytes, INDEX)?;
    let mut index = alloc::vec![0; index_bytes as usize];
    blobs.read(digest, index_end - index_bytes, &mut index)?;
    let mut index: Index = extensible::decode(&index).ok_or_else(invalid)?;
    if index.deleted.lines().any(|path| check_path(path).is_err())
        || index.entries.iter().any(TreeEntry::is_placeholder)
    {
        return Err(invalid());
    }
    let mut next_offset = 0u64;
    for entry in &mut index.entries {
        if let EntryKind::File { stored, .. } = &mut entry.kind {
            stored.digest = *digest;
            stored.offset = next_offset;
            next_offset = next_offset.saturating_add(stored.bytes);
        }
    }
    // The contents must end exactly where the index starts.
    if next_offset == index_end - index_bytes { Ok(index) } else { Err(invalid()) }
}

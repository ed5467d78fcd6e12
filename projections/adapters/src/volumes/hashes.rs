//! The hashes of the blocks of a job's files.
//!
//! BLAKE3 hashes a file as a binary tree. A block is one subtree, so the hashes of the blocks verify any part of a file,
//! and they also give the digest that the file would have as an upload. The blocks of all files are numbered through.

use super::reference::Reference;
use crate::pairwise::Pairwise;
use alloc::vec;
use alloc::vec::Vec;
use blake3::hazmat::{HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root};
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use serde::{Deserialize, Serialize};

/// The size of a block. It is the least that BLAKE3 hashes at full speed.
pub const BLOCK_BYTES: u64 = 16 << 10;
/// The number of hashes that the hub reads at a time.
const HASHES_PER_READ: u64 = 1 << 15;

/// The hash of one block.
pub type Hash = [u8; 32];

/// A file on a volume, as an agent has found it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct File {
    pub reference: Reference,
    pub bytes: u64,
    /// The number of its first block.
    pub first_block: u64,
}

impl File {
    /// Returns the numbers of the file's blocks. An empty file has one.
    pub fn blocks(&self) -> Range<u64> {
        self.first_block..self.first_block + self.bytes.div_ceil(BLOCK_BYTES).max(1)
    }

    /// Returns the hash of the block that starts at `offset`.
    pub fn hash(&self, offset: u64, block: &[u8]) -> Hash {
        if self.bytes <= BLOCK_BYTES {
            return blake3::hash(block).into();
        }
        blake3::Hasher::new().set_input_offset(offset).update(block).finalize_non_root()
    }

    /// Returns the failure of a shard that finds the file different from what the job has recorded.
    pub fn changed(&self) -> Fault {
        let detail = alloc::format!("`{}` has changed during the job, or differs between agents", self.reference);
        Fault::new(FailureCode::VolumeFileChanged, detail)
    }
}

/// Reads the list of a job's files.
///
/// # Errors
/// If the blob cannot be read.
pub fn listing(blobs: &dyn Blobs, blob: &Digest) -> Result<Vec<File>, Fault> {
    postcard::from_bytes(&blobs.whole(blob, u64::MAX)?)
        .map_err(|_| Fault::new(FailureCode::BlobUnreadable, "the job's stored list of files on volumes is malformed"))
}

/// The blobs with the hashes of all blocks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tables {
    pub blobs: Vec<Digest>,
    /// The number of hashes in every blob but the last.
    pub length: u64,
}

impl Tables {
    /// Reads the hashes of some blocks.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn read(&self, blocks: Range<u64>, blobs: &dyn Blobs) -> Result<Vec<Hash>, Fault> {
        let mut hashes = vec![Hash::default(); (blocks.end - blocks.start) as usize];
        let mut next = blocks.start;
        while next < blocks.end {
            let count = (self.length - next % self.length).min(blocks.end - next);
            let part = hashes[(next - blocks.start) as usize..][..count as usize].as_flattened_mut();
            blobs.read(
                &self.blobs[(next / self.length) as usize],
                next % self.length * size_of::<Hash>() as u64,
                part,
            )?;
            next += count;
        }
        Ok(hashes)
    }

    /// Returns the digest of a file.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn digest(&self, file: &File, blobs: &dyn Blobs) -> Result<Digest, Fault> {
        let blocks = file.blocks();
        let subtree = |blocks: Range<u64>| -> Result<Hash, Fault> {
            let mut tree =
                Pairwise::new(|left: &mut Hash, right| *left = merge_subtrees_non_root(left, &right, Mode::Hash));
            for part in crate::blas::gemm::pieces(blocks, HASHES_PER_READ) {
                self.read(part, blobs)?.into_iter().for_each(|hash| tree.push(hash));
            }
            Ok(tree.finish())
        };
        let Some(left_height) = (blocks.end - blocks.start - 1).checked_ilog2() else {
            return subtree(blocks).map(Digest);
        };
        let middle = blocks.start + (1 << left_height);
        let root = merge_subtrees_root(&subtree(blocks.start..middle)?, &subtree(middle..blocks.end)?, Mode::Hash);
        Ok(Digest(root.into()))
    }
}

//! Block hashes, with which a range of a blob is verified against the blob's digest.
//!
//! BLAKE3 is a Merkle tree. The hash of a block is the chaining value of its subtree, so the hashes of all blocks
//! combine to the digest, and need not come from a trusted source (BLAKE3 specification, sections 2.1 and 6.4).

use alloc::vec::Vec;
use blake3::hazmat::{HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root};
use core::ops::Range;
use forge_event::Digest;

/// The size of every block of a blob but the last.
pub const BLOCK_BYTES: u64 = 256 << 10;

/// The hash of one block of a blob.
pub type BlockHash = [u8; 32];

/// Hashes consecutive blocks of a blob.
///
/// # Examples
/// ```
/// use forge_protocol::blocks::{BLOCK_BYTES, BlockHasher, digest_of};
///
/// let blob = vec![7; BLOCK_BYTES as usize + 1];
/// let mut hasher = BlockHasher::starting_at(0);
/// hasher.update(&blob);
/// assert_eq!(digest_of(&hasher.finish()), Some(forge_event::Digest::of(&blob)));
/// ```
#[derive(Debug)]
pub struct BlockHasher {
    offset: u64,
    block: blake3::Hasher,
    hashes: Vec<BlockHash>,
}

impl BlockHasher {
    /// # Panics
    /// If `offset` is not a multiple of [`BLOCK_BYTES`].
    pub fn starting_at(offset: u64) -> BlockHasher {
        assert!(offset.is_multiple_of(BLOCK_BYTES), "hashing starts at a block boundary");
        BlockHasher { offset, block: blake3::Hasher::new(), hashes: Vec::new() }
    }

    /// Hashes the next bytes of the blob.
    pub fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let filled = self.offset % BLOCK_BYTES;
            if filled == 0 {
                self.finish_block();
                self.block.set_input_offset(self.offset);
            }
            let (part, rest) = bytes.split_at(bytes.len().min((BLOCK_BYTES - filled) as usize));
            self.block.update(part);
            self.offset += part.len() as u64;
            bytes = rest;
        }
    }

    fn finish_block(&mut self) {
        if self.block.count() > 0 {
            self.hashes.push(core::mem::take(&mut self.block).finalize_non_root());
        }
    }

    /// Returns the offset of the next byte.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the hashes of the blocks, including a short last one.
    pub fn finish(mut self) -> Vec<BlockHash> {
        self.finish_block();
        self.hashes
    }

    /// Returns the digest of a blob that was hashed from offset 0, and its block hashes if it has more than one block.
    pub fn finish_blob(self) -> (Digest, Vec<BlockHash>) {
        if self.hashes.is_empty() {
            return (Digest(self.block.finalize().into()), Vec::new());
        }
        let hashes = self.finish();
        (digest_of(&hashes).expect("a block is only finished when the next one starts"), hashes)
    }
}

/// Combines the hashes of all blocks of a blob into the blob's digest. Returns `None` if there are fewer than two
/// blocks; such a small blob is downloaded and verified as a whole.
pub fn digest_of(hashes: &[BlockHash]) -> Option<Digest> {
    let (left, right) = children(hashes)?;
    Some(Digest(merge_subtrees_root(&left, &right, Mode::Hash).into()))
}

/// Returns whether `bytes` are whole blocks of the blob with these `hashes`, starting at the block boundary `offset`.
pub fn are_blocks_of(hashes: &[BlockHash], offset: u64, bytes: &[u8]) -> bool {
    let mut hasher = BlockHasher::starting_at(offset);
    hasher.update(bytes);
    hashes.get((offset / BLOCK_BYTES) as usize..).is_some_and(|rest| rest.starts_with(&hasher.finish()))
}

/// Widens a range of a blob of size `blob_bytes` to whole blocks.
pub fn aligned(range: &Range<u64>, blob_bytes: u64) -> Range<u64> {
    let start = range.start - range.start % BLOCK_BYTES;
    let end = range.end.min(blob_bytes).next_multiple_of(BLOCK_BYTES);
    start.min(blob_bytes)..end.min(blob_bytes)
}

/// Returns the chaining values of both subtrees. The left one's block count is the largest power of two below the
/// total.
fn children(hashes: &[BlockHash]) -> Option<(BlockHash, BlockHash)> {
    if hashes.len() < 2 {
        return None;
    }
    let subtree = |hashes: &[BlockHash]| match children(hashes) {
        Some((left, right)) => merge_subtrees_non_root(&left, &right, Mode::Hash),
        None => hashes[0],
    };
    let (left, right) = hashes.split_at(hashes.len().next_power_of_two() / 2);
    Some((subtree(left), subtree(right)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_pass_yields_the_digest_at_every_block_boundary() {
        let block = BLOCK_BYTES as usize;
        let contents = alloc::vec![7; 2 * block];
        for (bytes, hash_count) in [(0, 0), (1, 0), (block, 0), (block + 1, 2), (2 * block, 2)] {
            let mut hasher = BlockHasher::starting_at(0);
            hasher.update(&contents[..bytes]);
            let (digest, hashes) = hasher.finish_blob();
            assert_eq!((digest, hashes.len()), (Digest::of(&contents[..bytes]), hash_count), "{bytes} bytes");
        }
    }

    #[test]
    fn block_hashes_combine_to_the_digest_and_do_not_depend_on_where_hashing_starts() {
        let block = BLOCK_BYTES as usize;
        let mut contents = alloc::vec![0; 7 * block];
        blake3::Hasher::new().finalize_xof().fill(&mut contents);
        for bytes in [block + 1, 2 * block, 3 * block - 1, 4 * block, 4 * block + 1025, 7 * block] {
            let blob = &contents[..bytes];
            let hash_from = |first: usize| {
                let mut hasher = BlockHasher::starting_at(first as u64);
                blob[first..].chunks(1_000_003).for_each(|part| hasher.update(part));
                hasher.finish()
            };
            let hashes = hash_from(0);
            assert_eq!(digest_of(&hashes), Some(Digest::of(blob)), "{bytes} bytes");
            assert_eq!(hash_from(block), hashes[1..]);
        }
    }
}

//! The index file that is stored next to each blob of more than one block. It lets a reader verify a part of the blob
//! without reading all of it.
//!
//! ```text
//! the blob's digest | a BLAKE3 hash for each block of 256 KiB | a CRC-32 for each page of 4 KiB
//! ```
//! All three are computed from the same bytes in memory. The file is only a cache: it is not synced, and if a page does
//! not match its checksum, the hash of the whole block decides whether the blob is corrupt.

use forge_event::Digest;
use forge_protocol::blocks::{BLOCK_BYTES, BlockHash, BlockHasher, digest_of};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The size of a page: the smallest part of a blob that has its own checksum, and so can be verified by itself.
pub const PAGE_BYTES: u64 = 4 << 10;
const HASH_BYTES: u64 = size_of::<BlockHash>() as u64;
const CHECKSUM_BYTES: u64 = size_of::<Checksum>() as u64;

type Checksum = [u8; 4];

/// Computes an [`Index`] while a blob is written. It takes about a thousandth of the blob's size in memory.
#[derive(Debug)]
pub struct Indexer {
    blocks: BlockHasher,
    page: crc32fast::Hasher,
    checksums: Vec<Checksum>,
}

impl Default for Indexer {
    fn default() -> Indexer {
        Indexer { blocks: BlockHasher::starting_at(0), page: crc32fast::Hasher::new(), checksums: Vec::new() }
    }
}

impl Indexer {
    /// Hashes a whole file, and leaves the file's position at its end.
    pub fn of_file(mut file: &File) -> io::Result<Indexer> {
        file.rewind()?;
        let mut reader = BufReader::with_capacity(BLOCK_BYTES as usize, file);
        let mut indexer = Indexer::default();
        while !reader.fill_buf()?.is_empty() {
            indexer.update(reader.buffer());
            // `consume` stops at the end of the buffer, so this is also right after a short read.
            reader.consume(BLOCK_BYTES as usize);
        }
        Ok(indexer)
    }

    /// Returns the number of bytes hashed so far.
    pub fn bytes(&self) -> u64 {
        self.blocks.offset()
    }

    /// Hashes the next bytes of the blob.
    pub fn update(&mut self, bytes: &[u8]) {
        let mut left_in_page = (PAGE_BYTES - self.bytes() % PAGE_BYTES) as usize;
        let mut rest = bytes;
        while let Some((end_of_page, next)) = rest.split_at_checked(left_in_page) {
            self.page.update(end_of_page);
            self.finish_page();
            left_in_page = PAGE_BYTES as usize;
            rest = next;
        }
        self.page.update(rest);
        self.blocks.update(bytes);
    }

    fn finish_page(&mut self) {
        self.checksums.push(std::mem::take(&mut self.page).finalize().to_le_bytes());
    }

    /// Returns the blob's digest, block hashes and page checksums.
    pub fn finish(mut self) -> Index {
        if !self.bytes().is_multiple_of(PAGE_BYTES) {
            self.finish_page();
        }
        let (digest, hashes) = self.blocks.finish_blob();
        Index { digest, hashes, checksums: self.checksums }
    }
}

/// The digest, block hashes and page checksums of a blob, which are saved next to it so that its parts can be verified.
#[derive(Debug)]
pub struct Index {
    pub digest: Digest,
    /// The hash of each block. It is empty for a blob of one block, which has no index file.
    pub hashes: Vec<BlockHash>,
    checksums: Vec<Checksum>,
}

impl Index {
    /// Writes the index file, unless the blob has only one block.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        if self.hashes.is_empty() {
            return Ok(());
        }
        // The file is not truncated first, because a reader may be using an identical one.
        let mut file = File::options().create(true).truncate(false).write(true).open(path)?;
        for part in [&self.digest.0[..], self.hashes.as_flattened(), self.checksums.as_flattened()] {
            file.write_all(part)?;
        }
        let end = file.stream_position()?;
        file.set_len(end)
    }
}

/// An open index file. Opening it takes the same time whatever the size of the blob.
#[derive(Debug)]
pub struct IndexFile {
    file: File,
    digest: Digest,
    /// The offset of the first checksum.
    checksums_at: u64,
}

impl IndexFile {
    /// Opens an index file. Returns `None` unless it describes a blob with this digest and size.
    pub fn open(path: &Path, digest: Digest, blob_bytes: u64) -> Option<IndexFile> {
        // The file holds the blob's digest, then a hash for each block, then a checksum for each page.
        let checksums_at = HASH_BYTES * (1 + blob_bytes.div_ceil(BLOCK_BYTES));
        let index = IndexFile { file: File::open(path).ok()?, digest, checksums_at };
        let expected_bytes = checksums_at + CHECKSUM_BYTES * blob_bytes.div_ceil(PAGE_BYTES);
        if index.file.metadata().ok()?.len() != expected_bytes || index.read(0, HASH_BYTES)? != digest.0 {
            return None;
        }
        Some(index)
    }

    fn read(&self, offset: u64, bytes: u64) -> Option<Vec<u8>> {
        let mut buffer = vec![0; bytes as usize];
        self.file.read_exact_at(&mut buffer, offset).ok().map(|()| buffer)
    }

    /// Returns the blob's block hashes, or `None` if they cannot be read or do not combine to the blob's digest.
    pub fn hashes(&self) -> Option<Vec<BlockHash>> {
        let hashes: Vec<BlockHash> = self.read(HASH_BYTES, self.checksums_at - HASH_BYTES)?.as_chunks().0.to_vec();
        if digest_of(&hashes) == Some(self.digest) { Some(hashes) } else { None }
    }

    /// Returns whether `contents` match the stored checksums. They must be whole pages of the blob, starting at the
    /// page boundary `offset`.
    pub fn matches(&self, offset: u64, contents: &[u8]) -> bool {
        let pages = contents.chunks(PAGE_BYTES as usize);
        let computed = Vec::from_iter(pages.map(|page| crc32fast::hash(page).to_le_bytes())).into_flattened();
        let checksums_offset = self.checksums_at + offset / PAGE_BYTES * CHECKSUM_BYTES;
        self.read(checksums_offset, computed.len() as u64) == Some(computed)
    }
}

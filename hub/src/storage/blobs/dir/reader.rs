//! Reads local blobs. Every block is verified against the blob's digest, and a copy that fails is quarantined.

use super::{BlobDir, hash_file};
use bytes::Bytes;
use forge_event::Digest;
use forge_log::is_shortage;
use forge_protocol::blocks::{BLOCK_BYTES, BlockHash, aligned, are_blocks_of, digest_of};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

/// An open blob. Methods fail with `NotFound` if there is no intact local copy, and with other errors only if the process
/// is short of resources or the disk has failed altogether.
#[derive(Debug)]
pub struct BlobFile {
    dir: Arc<BlobDir>,
    digest: Digest,
    file: File,
    bytes: u64,
    /// Verified. Empty for a blob of one block, whose contents are in `whole`.
    hashes: Vec<BlockHash>,
    whole: Bytes,
}

fn verify(is_intact: bool) -> io::Result<()> {
    if is_intact { Ok(()) } else { Err(io::Error::new(ErrorKind::InvalidData, "checksum mismatch")) }
}

impl BlobFile {
    pub fn open(dir: &Arc<BlobDir>, digest: Digest) -> io::Result<BlobFile> {
        let file = File::open(dir.path(&digest)).map_err(|error| condemn(dir, &digest, error))?;
        let bytes = file.metadata()?.len();
        let mut blob = BlobFile { dir: dir.clone(), digest, file, bytes, hashes: Vec::new(), whole: Bytes::new() };
        blob.load().map_err(|error| blob.condemn(error))?;
        Ok(blob)
    }

    /// The block hashes are kept in a file beside the blob, and are computed again if that is missing or damaged.
    fn load(&mut self) -> io::Result<()> {
        if self.bytes <= BLOCK_BYTES {
            self.whole = self.read_raw(0..self.bytes)?;
            return verify(Digest::of(&self.whole) == self.digest);
        }
        self.hashes = fs::read(self.dir.block_hashes_path(&self.digest)).unwrap_or_default().as_chunks().0.to_vec();
        if self.hashes.len() as u64 != self.bytes.div_ceil(BLOCK_BYTES) || digest_of(&self.hashes) != Some(self.digest)
        {
            let (found, hashes) = hash_file(&self.file)?.finish_blob();
            verify(found == self.digest)?;
            self.dir.save_block_hashes(&self.digest, &hashes);
            self.hashes = hashes;
        }
        Ok(())
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn block_hashes(&self) -> &[BlockHash] {
        &self.hashes
    }

    /// Returns a range of the blob.
    ///
    /// # Errors
    /// See [`BlobFile`]. `UnexpectedEof` if the range is outside the blob.
    pub fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        // A file that has lost its tail is caught by its last block.
        let blocks = aligned(&range, self.bytes);
        let contents = if self.hashes.is_empty() {
            self.whole.clone()
        } else {
            let check = |contents: Bytes| {
                verify(contents.is_empty() || are_blocks_of(&self.hashes, blocks.start, &contents)).map(|()| contents)
            };
            self.read_raw(blocks.clone()).and_then(check).map_err(|error| self.condemn(error))?
        };
        if range.end > self.bytes {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(contents.slice((range.start - blocks.start) as usize..(range.end - blocks.start) as usize))
    }

    /// Fills `buffer` from blocks that the caller has just verified with [`BlobFile::read`].
    pub fn read_again(&self, first: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, first)
    }

    fn read_raw(&self, range: Range<u64>) -> io::Result<Bytes> {
        let mut buffer = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut buffer, range.start).map(|()| buffer.into())
    }

    fn condemn(&self, error: io::Error) -> io::Error {
        // Another reader may have had the file replaced already.
        let [own, current] = [self.file.metadata(), fs::metadata(self.dir.path(&self.digest))]
            .map(|file| file.ok().map(|file| file.ino()));
        if own == current { condemn(&self.dir, &self.digest, error) } else { ErrorKind::NotFound.into() }
    }
}

/// Quarantines a copy that could not be read, and returns the error for the reader.
fn condemn(dir: &BlobDir, digest: &Digest, error: io::Error) -> io::Error {
    if error.kind() == ErrorKind::NotFound || is_shortage(&error) {
        return error;
    }
    tracing::error!(%digest, %error, "blob is corrupt; quarantining it and refetching from another node");
    if error.kind() != ErrorKind::InvalidData {
        dir.report_failure(&error);
    }
    dir.quarantine(digest).inspect_err(|error| dir.report_failure(error)).err().unwrap_or(ErrorKind::NotFound.into())
}

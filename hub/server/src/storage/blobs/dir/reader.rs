//! Reads local blobs. Every read is verified, and a copy that fails is quarantined.

use super::BlobDir;
use super::index::{IndexFile, Indexer, PAGE_BYTES};
use bytes::Bytes;
use forge_event::Digest;
use forge_log::is_shortage;
use forge_protocol::blocks::{BLOCK_BYTES, BlockHash, aligned, are_blocks_of};
use rustix::buffer::spare_capacity;
use rustix::io::{pread, retry_on_intr};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, OnceLock};

/// An open blob. Methods fail with `NotFound` if there is no intact local copy, and with other errors only if the process
/// is short of resources or the disk has failed altogether.
#[derive(Debug)]
pub struct BlobFile {
    dir: Arc<BlobDir>,
    digest: Digest,
    file: File,
    bytes: u64,
    /// The verified contents of a blob of one block.
    whole: Option<Bytes>,
    /// The index of a larger blob, unless it could not be saved.
    index: Option<IndexFile>,
    /// The verified block hashes, once they have been needed.
    hashes: OnceLock<Vec<BlockHash>>,
}

fn verify(is_intact: bool) -> io::Result<()> {
    if is_intact { Ok(()) } else { Err(io::Error::new(ErrorKind::InvalidData, "checksum mismatch")) }
}

impl BlobFile {
    /// Opens the local copy of a blob.
    ///
    /// # Errors
    /// `NotFound` if there is no intact copy.
    pub fn open(dir: &Arc<BlobDir>, digest: Digest) -> io::Result<BlobFile> {
        let file = File::open(dir.path(&digest)).map_err(|error| quarantine(dir, &digest, error))?;
        let bytes = file.metadata()?.len();
        let mut blob =
            BlobFile { dir: dir.clone(), digest, file, bytes, whole: None, index: None, hashes: OnceLock::new() };
        blob.load().map_err(|error| blob.quarantine(error))?;
        Ok(blob)
    }

    /// Reads and verifies a blob of one block. For a larger one, opens its index, rebuilding that if necessary.
    fn load(&mut self) -> io::Result<()> {
        if self.bytes <= BLOCK_BYTES {
            let whole = self.read_raw(0..self.bytes)?;
            verify(Digest::of(&whole) == self.digest)?;
            self.whole = Some(whole);
            self.hashes = OnceLock::from(Vec::new());
            return Ok(());
        }
        let path = self.dir.index_path(&self.digest);
        self.index = IndexFile::open(&path, self.digest, self.bytes);
        if self.index.is_none() {
            self.hashes = OnceLock::from(self.rebuild_index()?);
            self.index = IndexFile::open(&path, self.digest, self.bytes);
        }
        Ok(())
    }

    /// Verifies the whole blob, saves its index and returns its block hashes.
    fn rebuild_index(&self) -> io::Result<Vec<BlockHash>> {
        let index = Indexer::of_file(&self.file)?.finish();
        verify(index.digest == self.digest)?;
        self.dir.save_index(&index);
        Ok(index.hashes)
    }

    /// Returns the size of the blob.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the verified block hashes. A blob of one block has none.
    pub fn block_hashes(&self) -> io::Result<&[BlockHash]> {
        if let Some(hashes) = self.hashes.get() {
            return Ok(hashes);
        }
        let hashes = match self.index.as_ref().and_then(IndexFile::hashes) {
            Some(hashes) => hashes,
            None => self.rebuild_index().map_err(|error| self.quarantine(error))?,
        };
        Ok(self.hashes.get_or_init(|| hashes).as_slice())
    }

    /// Returns a range of the blob.
    ///
    /// # Errors
    /// See [`BlobFile`]. `UnexpectedEof` if the range is outside the blob.
    pub fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let (start, contents) = match &self.whole {
            Some(whole) => (0, whole.clone()),
            // Try the cheaper read of single pages first, and fall back to whole blocks.
            None => self.read_pages(&range).map_or_else(|| self.read_blocks(&range), Ok)?,
        };
        // Check the range only after verifying the data. A truncated file is then detected as corrupt, instead of being
        // reported as a request beyond the end of the blob.
        if range.end > self.bytes {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(contents.slice((range.start - start) as usize..(range.end - start) as usize))
    }

    /// Returns the offset and the contents of the pages around `range`, if they match their checksums.
    fn read_pages(&self, range: &Range<u64>) -> Option<(u64, Bytes)> {
        let index = self.index.as_ref()?;
        let start = range.start.min(self.bytes) / PAGE_BYTES * PAGE_BYTES;
        let end = range.end.min(self.bytes).next_multiple_of(PAGE_BYTES).min(self.bytes);
        let contents = self.read_raw(start..end).ok()?;
        if index.matches(start, &contents) { Some((start, contents)) } else { None }
    }

    /// Returns the offset and the contents of the blocks around `range`, which are verified against the digest.
    fn read_blocks(&self, range: &Range<u64>) -> io::Result<(u64, Bytes)> {
        let hashes = self.block_hashes()?;
        let Range { start, end } = aligned(range, self.bytes);
        let check = |contents: Bytes| {
            verify(contents.is_empty() || are_blocks_of(hashes, start, &contents)).map(|()| (start, contents))
        };
        self.read_raw(start..end).and_then(check).map_err(|error| self.quarantine(error))
    }

    /// Reads into uninitialized memory, because zeroing it would cost more than checking it.
    fn read_raw(&self, range: Range<u64>) -> io::Result<Bytes> {
        let bytes = (range.end - range.start) as usize;
        let mut buffer = Vec::<u8>::with_capacity(bytes);
        while buffer.len() < bytes {
            let offset = range.start + buffer.len() as u64;
            if retry_on_intr(|| pread(&self.file, spare_capacity(&mut buffer), offset))? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        buffer.truncate(bytes);
        Ok(buffer.into())
    }

    fn quarantine(&self, error: io::Error) -> io::Error {
        // Quarantine the file only if its path still leads to the copy that this reader has open. Another reader may
        // have found the damage first, and the path may now hold an intact copy.
        let [own, current] = [self.file.metadata(), fs::metadata(self.dir.path(&self.digest))]
            .map(|file| file.ok().map(|file| file.ino()));
        if own == current { quarantine(&self.dir, &self.digest, error) } else { ErrorKind::NotFound.into() }
    }
}

/// Quarantines a copy that could not be read, and returns the error for the reader.
fn quarantine(dir: &BlobDir, digest: &Digest, error: io::Error) -> io::Error {
    // Neither a missing file nor a shortage of system resources shows that the copy is corrupt.
    if error.kind() == ErrorKind::NotFound || is_shortage(&error) {
        return error;
    }
    tracing::error!(%digest, %error, "blob is corrupt; quarantining it and refetching from another node");
    if error.kind() != ErrorKind::InvalidData {
        dir.report_failure(&error);
    }
    // Once the copy is quarantined, report `NotFound`, so that the reader fetches another.
    dir.quarantine(digest).inspect_err(|error| dir.report_failure(error)).err().unwrap_or(ErrorKind::NotFound.into())
}

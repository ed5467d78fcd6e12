//! Runs the shards of a job whose input files are on volumes. [`forge_adapters::volumes`] explains the design.

use crate::host::{Host, Kept, Stop};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::cell::RefCell;
use core::ops::Range;
use forge_adapters::blas::gemm::{length, pieces};
use forge_adapters::climate_pca::source::Format;
use forge_adapters::volumes::CACHE_BYTES;
use forge_adapters::volumes::hashes::{self, BLOCK_BYTES, File, Hash};
use forge_adapters::volumes::reference::Reference;
use forge_adapters::volumes::stage::{Hashed, Observation, Work};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode, Resources};
use forge_spec::encoding::encode;

/// The number of blocks that are read at a time, so that they are still in the CPU's cache when they are hashed.
const BLOCKS_PER_READ: u64 = 16;
/// The number of hashes that are loaded at a time.
const PAGE_HASHES: u64 = 2048;
/// The most pages of hashes that stay in memory.
const PAGES_MAX: usize = 256;

/// The size of a file, and what else changes if the file does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status {
    pub bytes: u64,
    pub version: Digest,
}

/// The files on the volumes that an agent offers to a shard's project.
pub trait Volumes {
    /// Returns the status of a file.
    ///
    /// # Errors
    /// `volume_not_provided` or `volume_file_unreadable`.
    fn status(&self, file: &Reference) -> Result<Status, Fault>;

    /// Fills `buffer` from a file, starting at offset `first`. Returns `false` if the file is too short.
    ///
    /// # Errors
    /// As [`Volumes::status`].
    fn read(&self, file: &Reference, first: u64, buffer: &mut [u8]) -> Result<bool, Fault>;
}

/// Computes the payloads of a kind.
pub type Kernel<'a> = &'a dyn Fn(&[u8], &mut dyn Host) -> Result<Vec<u8>, Stop>;

/// Runs a shard.
///
/// # Errors
/// If a file cannot be read or has changed, or as `kernel`.
pub fn run(work: Work, volumes: &dyn Volumes, host: &mut dyn Host, kernel: Kernel<'_>) -> Result<Vec<u8>, Stop> {
    let (blob, sizes) = match work {
        Work::Open(references) => open(references, volumes)?,
        Work::Hash { listing, blocks } => (hash(&listing, blocks, volumes, host)?, Vec::new()),
        Work::Compute { files, payload } => return kernel(&payload, &mut VerifiedFiles::new(files, volumes, host)?),
    };
    Ok(encode(&Observation { blob: host.store(blob)?, sizes }))
}

/// Returns the first blocks of some files, and their sizes.
fn open(references: Vec<Reference>, volumes: &dyn Volumes) -> Result<(Vec<u8>, Vec<u64>), Fault> {
    let mut heads = Vec::new();
    let mut sizes = Vec::new();
    for reference in references {
        let file = File { bytes: volumes.status(&reference)?.bytes, reference, first_block: 0 };
        let mut head = vec![0; file.bytes.min(BLOCK_BYTES) as usize];
        read(volumes, &file, 0, &mut head)?;
        // The sandbox hides some files of a volume from commands, such as private keys. They must not leak here either.
        if Format::of_head(&head, None).is_err() {
            let detail = alloc::format!("`{}` is neither a .npy file nor a NetCDF file", file.reference);
            return Err(Fault::new(FailureCode::VolumeFileUnreadable, detail));
        }
        heads.extend(head);
        sizes.push(file.bytes);
    }
    Ok((heads, sizes))
}

fn read(volumes: &dyn Volumes, file: &File, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
    if volumes.read(&file.reference, first, buffer)? { Ok(()) } else { Err(file.changed()) }
}

/// Returns the hashes of some blocks.
fn hash(listing: &Digest, blocks: Range<u64>, volumes: &dyn Volumes, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let mut table = Vec::with_capacity(length(&blocks) as usize * size_of::<Hash>());
    let mut buffer = vec![0; (BLOCKS_PER_READ * BLOCK_BYTES) as usize];
    for file in hashes::listing(host.blobs(), listing)? {
        let own = blocks.start.max(file.first_block)..blocks.end.min(file.blocks().end);
        if own.is_empty() {
            continue;
        }
        let before = volumes.status(&file.reference)?;
        for part in pieces(own, BLOCKS_PER_READ) {
            host.progress(part.start - blocks.start, length(&blocks))?;
            let start = (part.start - file.first_block) * BLOCK_BYTES;
            let bytes = &mut buffer[..(length(&part) * BLOCK_BYTES).min(file.bytes - start) as usize];
            read(volumes, &file, start, bytes)?;
            for offset in (0..length(&part)).map(|index| index * BLOCK_BYTES) {
                let block = &bytes[offset as usize..bytes.len().min((offset + BLOCK_BYTES) as usize)];
                table.extend(file.hash(start + offset, block));
            }
        }
        if before.bytes != file.bytes || volumes.status(&file.reference)? != before {
            return Err(file.changed().into());
        }
    }
    Ok(table)
}

/// The most recently added values of a map.
struct Recent<T> {
    values: BTreeMap<u64, T>,
    order: VecDeque<u64>,
    count_max: usize,
}

impl<T> Recent<T> {
    fn new(count_max: usize) -> Recent<T> {
        Recent { values: BTreeMap::new(), order: VecDeque::new(), count_max }
    }

    fn get_or_load(&mut self, key: u64, load: impl FnOnce() -> Result<T, Fault>) -> Result<&T, Fault> {
        if !self.values.contains_key(&key) {
            if self.order.len() == self.count_max
                && let Some(oldest) = self.order.pop_front()
            {
                self.values.remove(&oldest);
            }
            self.values.insert(key, load()?);
            self.order.push_back(key);
        }
        Ok(&self.values[&key])
    }
}

/// A host on which a job's files can be read like blobs. Every block is compared with its hash first.
struct VerifiedFiles<'a> {
    host: &'a mut dyn Host,
    volumes: &'a dyn Volumes,
    hashed: Hashed,
    files: Vec<File>,
    /// A digest of the files' versions, which changes if any file does.
    version: Digest,
    pages: RefCell<Recent<Vec<Hash>>>,
    /// Blocks of which only a part was wanted, because the rest is often read soon after.
    partly_read: RefCell<Recent<Vec<u8>>>,
}

impl<'a> VerifiedFiles<'a> {
    fn new(hashed: Hashed, volumes: &'a dyn Volumes, host: &'a mut dyn Host) -> Result<VerifiedFiles<'a>, Fault> {
        let files = hashes::listing(host.blobs(), &hashed.listing)?;
        let mut versions = Vec::new();
        for file in &files {
            let status = volumes.status(&file.reference)?;
            if status.bytes != file.bytes {
                return Err(file.changed());
            }
            versions.push(status.version);
        }
        Ok(VerifiedFiles {
            host,
            volumes,
            hashed,
            files,
            version: Digest::of(&encode(&versions)),
            pages: RefCell::new(Recent::new(PAGES_MAX)),
            partly_read: RefCell::new(Recent::new((CACHE_BYTES * 5 / 8 / BLOCK_BYTES) as usize)),
        })
    }

    fn file(&self, digest: &Digest) -> Option<&File> {
        self.files.get(self.hashed.digests.iter().position(|known| known == digest)?)
    }

    /// Fills `buffer` with whole blocks of a file, from offset `first` on.
    fn read_blocks(&self, file: &File, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        read(self.volumes, file, first, buffer)?;
        let block_count = self.files.last().map_or(0, |file| file.blocks().end);
        let mut pages = self.pages.borrow_mut();
        for (offset, block) in (first..).step_by(BLOCK_BYTES as usize).zip(buffer.chunks(BLOCK_BYTES as usize)) {
            let number = file.first_block + offset / BLOCK_BYTES;
            let start = number - number % PAGE_HASHES;
            let load = || self.hashed.tables.read(start..block_count.min(start + PAGE_HASHES), self.host.blobs());
            if pages.get_or_load(start, load)?[(number - start) as usize] != file.hash(offset, block) {
                return Err(file.changed());
            }
        }
        Ok(())
    }

    /// Returns the key of a kept value, which a changed file makes unreachable. The file is then read again, so that the
    /// job fails whether or not an agent still has its old contents.
    fn key(&self, key: &Digest) -> Digest {
        Digest::of(&[key.0, self.version.0].concat())
    }
}

impl Blobs for VerifiedFiles<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.file(digest).map_or_else(|| self.host.blobs().bytes(digest), |file| Ok(file.bytes))
    }

    fn read(&self, digest: &Digest, mut first: u64, mut buffer: &mut [u8]) -> Result<(), Fault> {
        let Some(file) = self.file(digest) else { return self.host.blobs().read(digest, first, buffer) };
        if first.saturating_add(buffer.len() as u64) > file.bytes {
            let detail = alloc::format!("the shard tried to read beyond the end of `{}`", file.reference);
            return Err(Fault::new(FailureCode::BlobUnreadable, detail));
        }
        while !buffer.is_empty() {
            let skipped = first % BLOCK_BYTES;
            let whole_blocks = if skipped == 0 { (buffer.len() as u64 / BLOCK_BYTES).min(BLOCKS_PER_READ) } else { 0 };
            let count = if whole_blocks > 0 {
                whole_blocks * BLOCK_BYTES
            } else {
                (buffer.len() as u64).min(BLOCK_BYTES - skipped)
            };
            let part = buffer.split_off_mut(..count as usize).expect("the part is within the buffer");
            if whole_blocks > 0 {
                self.read_blocks(file, first, part)?;
            } else {
                let start = first - skipped;
                let load = || {
                    let mut block = vec![0; BLOCK_BYTES.min(file.bytes - start) as usize];
                    self.read_blocks(file, start, &mut block).map(|()| block)
                };
                let mut blocks = self.partly_read.borrow_mut();
                part.copy_from_slice(
                    &blocks.get_or_load(file.first_block + start / BLOCK_BYTES, load)?[skipped as usize..]
                        [..part.len()],
                );
            }
            first += count;
        }
        Ok(())
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        self.host.blobs().put(parts)
    }
}

impl Host for VerifiedFiles<'_> {
    fn progress(&mut self, done: u64, total: u64) -> Result<(), Stop> {
        self.host.progress(done, total)
    }

    fn blobs(&self) -> &dyn Blobs {
        self
    }

    fn resources(&self) -> Resources {
        self.host.resources()
    }

    fn kept(&self, key: &Digest) -> Option<Kept> {
        self.host.kept(&self.key(key))
    }

    fn keep(&self, key: Digest, source: Digest, value: Kept, bytes: u64) {
        self.host.keep(self.key(&key), source, value, bytes);
    }
}

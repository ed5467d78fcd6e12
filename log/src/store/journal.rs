//! The write-ahead journal, which makes a batch of changes durable with one write and one fsync. Batches are flushed to
//! redb later (`flusher.rs`). `log/DECISIONS.md` explains why redb alone is too slow.
//!
//! ```text
//! The journal has two halves, which are filled alternately. Each batch starts at a multiple of 4096:
//!   bytes 0-3    "FGJ1"
//!   bytes 4-7    payload length, little-endian
//!   bytes 8-15   sequence number, starting at 1, little-endian
//!   bytes 16-47  BLAKE3 of bytes 0-15 and the payload, keyed with the store's key
//!   bytes 48-    payload (batch.rs), then zeros up to the next multiple of 4096
//! ```
//!
//! Each store has its own key, so neither client data nor another store's journal can be mistaken for a valid batch.

use super::batch::Batch;
use redb::StorageBackend;
use std::io;
use std::sync::Arc;

const MAGIC: [u8; 4] = *b"FGJ1";
const DIGEST_BYTES: usize = 32;
/// Size of the header that precedes a batch's payload.
pub const HEADER_BYTES: usize = MAGIC.len() + 4 + 8 + DIGEST_BYTES;
/// Batches are aligned to this size, so a torn write can only damage the batch being written.
pub const BLOCK_BYTES: usize = 4096;

/// The secret key of a store's journal.
pub type Key = [u8; 32];

/// An open journal.
#[derive(Debug)]
pub struct Journal {
    /// Fixed-size backing storage.
    device: Arc<dyn StorageBackend>,
    key: Key,
    half_bytes: usize,
    /// The half that is being filled: 0 or 1.
    half: usize,
    filled: usize,
    next: u64,
}

/// A batch recovered from the journal.
pub struct Found {
    pub number: u64,
    pub batch: Batch,
}

impl Journal {
    /// Opens a journal with two halves of `half_bytes` each. Returns the batches after number `last_flushed`, which the
    /// caller must flush to redb before writing. `last_journaled` is the last batch that redb received from this
    /// journal. The two can differ because oversized batches bypass the journal.
    ///
    /// # Errors
    /// `InvalidData` if an acknowledged batch is missing. A torn last batch is not an error: it was never acknowledged.
    pub fn open(
        device: Arc<dyn StorageBackend>,
        half_bytes: usize,
        key: Key,
        last_flushed: u64,
        last_journaled: Option<u64>,
    ) -> io::Result<(Journal, Vec<Found>)> {
        let mut journal = Journal { device, key, half_bytes, half: 0, filled: 0, next: 0 };
        let mut found = journal.scan(0)?;
        let newest = |found: &[Found]| found.iter().map(|f| f.number).max();
        let newest_in_first_half = newest(&found);
        found.append(&mut journal.scan(1)?);
        // Continue in the half that does not contain the newest batch. That batch must survive until a newer one is
        // durable, because it distinguishes this journal from a stale copy.
        if newest_in_first_half.is_some() && newest_in_first_half == newest(&found) {
            journal.half = 1;
        }
        if let Some(last_journaled) = last_journaled
            && newest(&found) < Some(last_journaled)
        {
            let text = format!(
                "the Raft log's journal is stale or belongs to a different store: batch {last_journaled} is missing"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        found.retain(|batch| batch.number > last_flushed);
        found.sort_by_key(|batch| batch.number);
        for (wanted, batch) in (last_flushed + 1..).zip(&found) {
            if batch.number != wanted {
                let text =
                    format!("the Raft log's journal is corrupt: expected batch {wanted}, found {}", batch.number);
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        }
        journal.next = last_flushed + found.len() as u64 + 1;
        Ok((journal, found))
    }

    /// Returns every valid batch in one half, including those already flushed.
    fn scan(&self, half: usize) -> io::Result<Vec<Found>> {
        let mut bytes = vec![0; self.half_bytes];
        self.device.read((half * self.half_bytes) as u64, &mut bytes)?;
        let mut found = Vec::new();
        let mut offset = 0;
        while offset + BLOCK_BYTES <= bytes.len() {
            match self.verified(&bytes[offset..]) {
                Some(valid) => {
                    offset += padded(valid.batch.written().len());
                    found.push(valid);
                }
                // Torn or overwritten, but a later block may still start a valid batch.
                None => offset += BLOCK_BYTES,
            }
        }
        Ok(found)
    }

    /// Returns the batch at the start of `bytes`, if it is valid.
    fn verified(&self, bytes: &[u8]) -> Option<Found> {
        // The header holds the magic number (4 bytes), the payload's length (4), the batch's number (8) and a digest.
        let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
        if header[..4] != MAGIC {
            return None;
        }
        let length = u32::from_le_bytes(header[4..8].try_into().ok()?) as usize;
        let payload = rest.get(..length)?;
        if self.digest(&header[..16], payload) != header[16..] {
            return None;
        }
        let number = u64::from_le_bytes(header[8..16].try_into().ok()?);
        Some(Found { number, batch: Batch::read(bytes[..HEADER_BYTES + length].to_vec()) })
    }

    fn digest(&self, head: &[u8], payload: &[u8]) -> [u8; DIGEST_BYTES] {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(head).update(payload);
        *hasher.finalize().as_bytes()
    }

    /// The sequence number of the next batch.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Whether `batch` fits in the current half.
    pub fn has_room(&self, batch: &Batch) -> bool {
        self.filled + padded(batch.written().len()) <= self.half_bytes
    }

    /// Switches to the other half, whose batches must already have been flushed.
    pub fn switch_half(&mut self) {
        self.half = 1 - self.half;
        self.filled = 0;
    }

    /// Consumes a sequence number for a batch that bypasses the journal.
    pub fn skip(&mut self) {
        self.next += 1;
    }

    /// Makes a batch durable.
    ///
    /// # Errors
    /// If the device cannot be written or synced.
    ///
    /// # Panics
    /// If the batch does not fit in the current half.
    pub fn write(&mut self, batch: &mut Batch) -> io::Result<()> {
        assert!(self.has_room(batch), "the batch does not fit in the journal");
        let bytes = batch.bytes_mut();
        let length = u32::try_from(bytes.len() - HEADER_BYTES).expect("batch exceeds 4 GiB");
        // The header holds the magic number (4 bytes), the payload's length (4), the batch's number (8) and a digest.
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..8].copy_from_slice(&length.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.next.to_le_bytes());
        let digest = self.digest(&bytes[..16], &bytes[HEADER_BYTES..]);
        bytes[16..HEADER_BYTES].copy_from_slice(&digest);
        let unpadded_length = bytes.len();
        // Write whole blocks to avoid a read-modify-write in the file system.
        bytes.resize(padded(unpadded_length), 0);
        let offset = self.half * self.half_bytes + self.filled;
        self.device.write(offset as u64, bytes)?;
        self.device.sync_data()?;
        self.filled += bytes.len();
        bytes.truncate(unpadded_length);
        self.next += 1;
        Ok(())
    }
}

fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::super::batch::Step;
    use super::*;
    use redb::BackendError;
    use std::sync::{Mutex, PoisonError};

    const HALF: usize = 4 * BLOCK_BYTES;
    const KEY: Key = [7; 32];

    #[derive(Clone, Debug)]
    struct Ram(Arc<Mutex<Vec<u8>>>);

    impl Ram {
        fn new() -> Ram {
            Ram(Arc::new(Mutex::new(vec![0; 2 * HALF])))
        }

        fn change(&self, change: impl FnOnce(&mut Vec<u8>)) {
            change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }

    impl StorageBackend for Ram {
        fn len(&self) -> Result<u64, BackendError> {
            Ok(2 * HALF as u64)
        }

        fn set_len(&self, _length: u64) -> Result<(), BackendError> {
            panic!("a journal must never be resized")
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
            self.change(|bytes| out.copy_from_slice(&bytes[offset as usize..][..out.len()]));
            Ok(())
        }

        fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), BackendError> {
            self.change(|all| all[offset as usize..][..bytes.len()].copy_from_slice(bytes));
            Ok(())
        }

        fn sync_data(&self) -> Result<(), BackendError> {
            Ok(())
        }
    }

    fn batch(first: u64) -> Batch {
        let mut batch = Batch::with_capacity(0);
        batch.push(&Step::Truncate { first });
        batch
    }

    fn open(ram: &Ram, flushed: u64) -> io::Result<(Journal, Vec<u64>)> {
        let (journal, found) = Journal::open(Arc::new(ram.clone()), HALF, KEY, flushed, None)?;
        let numbers = found.iter().map(|f| f.number).collect();
        Ok((journal, numbers))
    }

    fn written(count: u64) -> Ram {
        let ram = Ram::new();
        let (mut journal, _) = open(&ram, 0).expect("open a new store");
        for number in 1..=count {
            let mut batch = batch(number);
            if !journal.has_room(&batch) {
                journal.switch_half();
            }
            assert_eq!(journal.next(), number);
            journal.write(&mut batch).expect("write");
        }
        ram
    }

    #[test]
    fn unflushed_batches_are_recovered_in_order() {
        // Six batches: four in one half, two in the other.
        let ram = written(6);
        assert_eq!(open(&ram, 0).expect("verify").1, [1, 2, 3, 4, 5, 6]);
        assert_eq!(open(&ram, 5).expect("verify").1, [6]);
        let (journal, found) = open(&ram, 6).expect("verify");
        assert_eq!((journal.next(), found.len()), (7, 0));
    }

    #[test]
    fn stale_batches_in_a_reused_half_are_ignored() {
        // The first half contains batches 9 and 10, followed by the stale 3 and 4.
        assert_eq!(open(&written(10), 4).expect("verify").1, [5, 6, 7, 8, 9, 10]);
    }

    #[test]
    fn torn_last_batch_is_discarded() {
        let ram = written(3);
        ram.change(|bytes| bytes[2 * BLOCK_BYTES + HEADER_BYTES] ^= 1);
        assert_eq!(open(&ram, 0).expect("verify").1, [1, 2]);
    }

    #[test]
    fn damaged_batch_before_the_last_is_an_error() {
        for (at, flushed) in [(0, 0), (BLOCK_BYTES + 5, 1), (BLOCK_BYTES + HEADER_BYTES, 0)] {
            let ram = written(3);
            ram.change(|bytes| bytes[at] ^= 1);
            assert_eq!(
                open(&ram, flushed).map(drop).map_err(|e| e.kind()),
                Err(io::ErrorKind::InvalidData),
                "byte {at}"
            );
        }
    }

    #[test]
    fn foreign_or_stale_journal_is_rejected() {
        let open =
            |ram: Ram, key, flushed, written| Journal::open(Arc::new(ram), HALF, key, flushed, written).map(drop);
        let kind = |opened: io::Result<()>| opened.map_err(|e| e.kind());
        assert_eq!(kind(open(written(3), KEY, 3, Some(3))), Ok(()));
        assert_eq!(kind(open(written(3), [8; 32], 3, Some(3))), Err(io::ErrorKind::InvalidData), "foreign journal");
        assert_eq!(kind(open(written(3), KEY, 5, Some(5))), Err(io::ErrorKind::InvalidData), "stale journal");
        assert_eq!(kind(open(Ram::new(), KEY, 0, None)), Ok(()), "empty journal");
    }

    #[test]
    fn torn_batch_does_not_hide_the_one_before_it() {
        for count in 1..=9 {
            let ram = written(count);
            let (mut journal, _) = Journal::open(Arc::new(ram.clone()), HALF, KEY, count, Some(count)).expect("verify");
            let before = ram.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
            journal.write(&mut batch(1)).expect("write");
            // Tear the first block of the new batch.
            ram.change(|bytes| {
                let at = (0..bytes.len()).find(|at| bytes[*at] != before[*at]).expect("something was written");
                let block = at / BLOCK_BYTES * BLOCK_BYTES;
                bytes[block..block + HEADER_BYTES].fill(0);
            });
            assert!(Journal::open(Arc::new(ram), HALF, KEY, count, Some(count)).is_ok(), "after batch {count}");
        }
    }
}

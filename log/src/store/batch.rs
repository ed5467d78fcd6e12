//! A write batch: store changes, encoded as they are journaled and later applied to redb.

use super::journal::HEADER_BYTES;
use super::record::{self, ChainDigest};
use super::table::ChainEnd;
use crate::encoding::EncodedVote;
use crate::types::LogId;
use serde::{Deserialize, Serialize};
use std::io;

/// One change to the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Step {
    Vote(EncodedVote),
    /// Adds a record, whose bytes follow the step.
    Put {
        index: u64,
        bytes: u32,
    },
    /// Removes the records at and after `first`.
    Truncate {
        first: u64,
    },
    /// Removes the records up to and including `upto`.
    Purge {
        upto: u64,
    },
    /// Ends a batch with the last purged record, the last record, and the last record known to be committed.
    Ends {
        purged: ChainEnd,
        tail: ChainEnd,
        #[serde(with = "crate::encoding::frozen")]
        committed: Option<LogId>,
    },
}

/// Encoded steps, preceded by space for the journal header.
#[derive(Debug)]
pub struct Batch(Vec<u8>);

impl Batch {
    /// Creates an empty batch with capacity for `bytes` bytes after its header.
    pub fn with_capacity(bytes: usize) -> Batch {
        let mut all = Vec::with_capacity(HEADER_BYTES + bytes);
        all.resize(HEADER_BYTES, 0);
        Batch(all)
    }

    /// Wraps an encoded batch, including its header.
    pub fn read(bytes: Vec<u8>) -> Batch {
        Batch(bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.0.len() == HEADER_BYTES
    }

    /// Appends the encoding of `step`.
    pub fn push(&mut self, step: &Step) {
        postcard::to_extend(step, &mut self.0).expect("steps are serializable");
    }

    /// Adds a record for a Raft entry, given as header and payload. `before` is the digest that chains the records so
    /// far, and the result is the digest that includes this one.
    pub fn put(&mut self, index: u64, before: &ChainDigest, entry: (&[u8], &[u8])) -> ChainDigest {
        let (header, payload) = entry;
        let bytes = u32::try_from(record::length(header.len() + payload.len())).expect("record exceeds 4 GiB");
        self.push(&Step::Put { index, bytes });
        self.0.reserve(bytes as usize);
        record::append(&mut self.0, before, entry)
    }

    /// The batch's sequence number in the journal, or `None` if it was not journaled.
    pub fn number(&self) -> Option<u64> {
        // `Journal::write` fills in these bytes of the header. Until then they are zero.
        let number = u64::from_le_bytes(self.0[8..16].try_into().expect("the slice is 8 bytes long"));
        if number > 0 { Some(number) } else { None }
    }

    /// Returns the batch's bytes, including the space for its header.
    pub fn written(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn bytes_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }

    /// Iterates over the steps and their records, stopping after the first decoding error.
    pub fn steps(&self) -> impl Iterator<Item = io::Result<(Step, &[u8])>> {
        let mut rest = &self.0[HEADER_BYTES..];
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let step = split_first_step(rest);
            rest = step.as_ref().map_or(&[], |(_, _, remaining)| *remaining);
            Some(step.map(|(step, record, _)| (step, record)))
        })
    }
}

/// Splits off the first step, returning it with its record and the remaining bytes.
fn split_first_step(bytes: &[u8]) -> io::Result<(Step, &[u8], &[u8])> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "the journal contains a malformed step");
    let (step, rest) = postcard::take_from_bytes::<Step>(bytes).map_err(|_| malformed())?;
    let record_bytes = if let Step::Put { bytes, .. } = step { bytes as usize } else { 0 };
    let (record, remaining) = rest.split_at_checked(record_bytes).ok_or_else(malformed)?;
    Ok((step, record, remaining))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_round_trip_and_truncation_is_an_error() {
        let mut batch = Batch::with_capacity(0);
        assert!(batch.is_empty());
        batch.put(3, &[7; 32], (b"en", b"try"));
        batch.push(&Step::Purge { upto: 1 });
        let steps: Vec<_> = batch.steps().collect::<io::Result<_>>().expect("read");
        let mut record = Vec::new();
        record::append(&mut record, &[7; 32], (b"entry", b""));
        let put = Step::Put { index: 3, bytes: record.len() as u32 };
        assert_eq!(steps, [(put, record.as_slice()), (Step::Purge { upto: 1 }, b"".as_slice())]);
        let cut = Batch::read(batch.written()[..HEADER_BYTES + 5].to_vec());
        assert!(cut.steps().any(|step| step.is_err()));
    }
}

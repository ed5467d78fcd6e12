//! The stored form of a Raft entry. Records form a hash chain.
//!
//! ```text
//! frame, version 1, containing:
//!   bytes 0-31   chain digest before this record
//!   bytes 32-63  chain digest after it: BLAKE3(before ‖ entry)
//!   bytes 64-    entry (encoding.rs)
//! ```
//!
//! redb survives power failures but does not detect bit flips; the frame's checksum does. The chain additionally
//! detects a stale record returned in place of a newer one.

use forge_event::codec::{FRAME_HEADER_BYTES, frame_in_place, unframe};
use std::io;

/// A digest of all records up to some point.
pub type ChainDigest = [u8; 32];

const VERSION: u8 = 1;
const DIGESTS_BYTES: usize = 64;
/// Maximum size of a record.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// Returns the chain digest after `entry`: the BLAKE3 hash of the previous digest followed by the entry.
pub fn chain(before: &ChainDigest, entry: &[u8]) -> ChainDigest {
    let mut hasher = blake3::Hasher::new();
    hasher.update(before).update(entry);
    *hasher.finalize().as_bytes()
}

/// Returns the size of the record for an entry of `entry_bytes`.
pub fn length(entry_bytes: usize) -> usize {
    FRAME_HEADER_BYTES + DIGESTS_BYTES + entry_bytes
}

/// Appends a record to `out` and returns the new chain digest. The entry is passed in two pieces to avoid a copy.
pub fn append(out: &mut Vec<u8>, before: &ChainDigest, (head, rest): (&[u8], &[u8])) -> ChainDigest {
    let start = out.len();
    // A record is a frame header, the chain digests before and after the entry, and the entry itself. The header and
    // the second digest depend on the entry, so they start as zeros.
    out.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    out.extend_from_slice(before);
    out.extend_from_slice(&[0; DIGESTS_BYTES / 2]);
    out.extend_from_slice(head);
    out.extend_from_slice(rest);
    let entry_start = start + length(0);
    let after = chain(before, &out[entry_start..]);
    out[entry_start - DIGESTS_BYTES / 2..entry_start].copy_from_slice(&after);
    frame_in_place(VERSION, &mut out[start..]);
    after
}

/// A verified record.
pub struct Record<'a> {
    pub before: ChainDigest,
    pub after: ChainDigest,
    pub entry: &'a [u8],
}

/// Decodes a record, verifying its checksum and chain digest.
///
/// # Errors
/// `InvalidData` if the record is corrupt.
pub fn decode(index: u64, bytes: &[u8]) -> io::Result<Record<'_>> {
    let record = digests(index, bytes)?;
    if chain(&record.before, record.entry) != record.after {
        return Err(corrupt(index, "digest mismatch"));
    }
    Ok(record)
}

/// Decodes a record, verifying only its checksum, which is enough to read its digests.
///
/// # Errors
/// See [`decode`].
pub fn digests(index: u64, bytes: &[u8]) -> io::Result<Record<'_>> {
    let (version, payload, rest) =
        unframe(bytes, RECORD_BYTES_MAX).map_err(|error| corrupt(index, &error.to_string()))?;
    if version != VERSION || !rest.is_empty() {
        return Err(corrupt(index, "invalid frame"));
    }
    let split = payload.split_at_checked(DIGESTS_BYTES).ok_or_else(|| corrupt(index, "record is truncated"))?;
    let (digests, entry) = split;
    let (before, after) = digests.split_at(DIGESTS_BYTES / 2);
    let digest = |bytes: &[u8]| bytes.try_into().expect("the slice is 32 bytes long");
    Ok(Record { before: digest(before), after: digest(after), entry })
}

/// Builds the error for a corrupt record.
pub fn corrupt(index: u64, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("log record {index} is corrupt: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_matches_the_golden_file() {
        let mut bytes = Vec::new();
        append(&mut bytes, &[7; 32], (b"ent", b"ry"));
        crate::golden::assert_golden("record.txt", &[("record", bytes)]);
    }

    #[test]
    fn record_round_trips_and_detects_every_bit_flip() {
        let before = [7; 32];
        let mut bytes = Vec::new();
        let after = append(&mut bytes, &before, (b"ent", b"ry"));
        assert_eq!((after, bytes.len()), (chain(&before, b"entry"), length(5)));
        let record = decode(1, &bytes).expect("read back");
        assert_eq!((record.before, record.after, record.entry), (before, after, b"entry".as_slice()));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(1, &bad).is_err(), "bit {bit}");
        }
    }
}

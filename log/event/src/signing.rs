//! The hash chain over an agent's results, and the messages that agents sign.

use crate::digest::Digest;
use crate::id::{AgentId, LeaseId};
use alloc::vec::Vec;

/// The chain hash before the first result.
pub const START: [u8; 32] = [0; 32];

/// Extends the chain by one result: BLAKE3(before ‖ `"j1842.17.2"` ‖ 0x00 ‖ digest ‖ BLAKE3(0x00 ‖ digest)).
pub fn extend(before: &[u8; 32], lease: LeaseId, digest: &Digest) -> [u8; 32] {
    let mut prefixed = [0; 33];
    prefixed[1..].copy_from_slice(&digest.0);
    let digest_hash = Digest::of(&prefixed);

    let mut numbers = [itoa::Buffer::new(), itoa::Buffer::new(), itoa::Buffer::new()];
    let [job, shard, attempt] = &mut numbers;
    let [job_text, shard_text, attempt_text] =
        [job.format(lease.job.0), shard.format(lease.shard), attempt.format(lease.attempt)].map(str::as_bytes);
    let pieces: [&[u8]; 10] =
        [before, b"j", job_text, b".", shard_text, b".", attempt_text, &[0], &digest.0, &digest_hash.0];

    // Copy the pieces into one buffer, because a single hash call is faster than incremental updates. The buffer holds
    // three 32-byte hashes, a zero byte and the lease's ID. That ID has at most 38 bytes: `j`, two dots, and numbers of
    // up to 20, 10 and 5 digits.
    let mut bytes = [0; 32 + 38 + 1 + 32 + 32];
    let mut length = 0;
    for piece in pieces {
        bytes[length..length + piece.len()].copy_from_slice(piece);
        length += piece.len();
    }
    Digest::of(&bytes[..length]).0
}

/// The message that signs the chain up to `upto`: `"forge seal v1\0"` ‖ `"a37"` ‖ 0x00 ‖ LE64(upto) ‖ head.
pub fn message(agent: AgentId, upto: u64, head: &[u8; 32]) -> Vec<u8> {
    [alloc::format!("forge seal v1\0{agent}\0").as_bytes(), &upto.to_le_bytes(), head].concat()
}

/// The message that the current key signs to authorise a new one: `"forge key v1\0"` ‖ `"a37"` ‖ 0x00 ‖ new key.
pub fn key_message(agent: AgentId, new_key: &[u8; 32]) -> Vec<u8> {
    [alloc::format!("forge key v1\0{agent}\0").as_bytes(), new_key].concat()
}

/// The message that an agent signs for a checkpoint:
/// `"forge checkpoint v1\0"` ‖ `"a37"` ‖ 0x00 ‖ `"j1842.17.2"` ‖ 0x00 ‖ LE64(cells) ‖ digest.
pub fn checkpoint_message(agent: AgentId, lease: LeaseId, cells: u64, digest: &Digest) -> Vec<u8> {
    let names = alloc::format!("forge checkpoint v1\0{agent}\0{lease}\0");
    [names.as_bytes(), &cells.to_le_bytes(), &digest.0].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::JobId;
    use alloc::string::ToString;

    #[test]
    fn chain_hashes_the_lease_id_as_a_string() {
        for (job, shard, attempt) in [(0, 0, 0), (1842, 17, 2), (u64::MAX, u32::MAX, u16::MAX), (10, 100, 9)] {
            let lease = LeaseId { job: JobId(job), shard, attempt };
            let digest = Digest([1; 32]);
            let root = Digest::of(&[&[0], &digest.0[..]].concat());
            let expected = [&START[..], lease.to_string().as_bytes(), &[0], &digest.0, &root.0].concat();
            assert_eq!(extend(&START, lease, &digest), Digest::of(&expected).0, "{lease}");
        }
    }
}

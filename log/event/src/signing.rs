//! The hash chain over an agent's results, and the messages that agents sign.

use crate::digest::Digest;
use crate::id::{AgentId, LeaseId};
use alloc::vec::Vec;

/// The chain hash before the first result.
pub const START: [u8; 32] = [0; 32];

/// The assignment that an agent is given for one lease. The agent signs its digest together with the result, so that an
/// audit can detect a changed program or input.
#[derive(Clone, Copy, Debug)]
pub struct Question<'a> {
    pub cluster: Digest,
    /// The digest of the job's spec or, for a task that was added later, of the spec that it was added with.
    pub spec: Digest,
    pub kind: &'a str,
    pub adapter_version: u16,
    /// The executor's input. It names the program and all input files by their digests.
    pub payload: &'a [u8],
}

impl Question<'_> {
    /// Returns BLAKE3(`"forge question v1\0"` ‖ cluster ‖ spec ‖ kind ‖ 0x00 ‖ LE64(adapter_version) ‖ payload).
    pub fn digest(&self) -> Digest {
        let Question { cluster, spec, kind, adapter_version, payload } = *self;
        let version = u64::from(adapter_version).to_le_bytes();
        let pieces: [&[u8]; 7] =
            [b"forge question v1\0", &cluster.0, &spec.0, kind.as_bytes(), &[0], &version, payload];
        Digest::of(&pieces.concat())
    }
}

/// Extends an agent's hash chain by one result: BLAKE3(before ‖ `"j1842.17.2"` ‖ 0x01 ‖ digest ‖ question). `digest` is
/// the result's digest, and `question` is the digest of the assignment.
///
/// Results in cluster formats 1 and 2 name no assignment. For them, the hashed bytes end with 0x00 ‖ digest ‖
/// BLAKE3(0x00 ‖ digest), so that one form cannot be mistaken for the other.
pub fn extend(before: &[u8; 32], lease: LeaseId, digest: &Digest, question: Option<Digest>) -> [u8; 32] {
    let (domain, last) = match question {
        Some(question) => (1, question),
        None => (0, Digest::of(&[&[0], &digest.0[..]].concat())),
    };

    let mut numbers = [itoa::Buffer::new(), itoa::Buffer::new(), itoa::Buffer::new()];
    let [job, shard, attempt] = &mut numbers;
    let [job_text, shard_text, attempt_text] =
        [job.format(lease.job.0), shard.format(lease.shard), attempt.format(lease.attempt)].map(str::as_bytes);
    let pieces: [&[u8]; 10] =
        [before, b"j", job_text, b".", shard_text, b".", attempt_text, &[domain], &digest.0, &last.0];

    // Copy the pieces into one buffer, because a single hash call is faster than incremental updates. The buffer holds
    // three 32-byte hashes, the domain and the lease's ID. That ID has at most 38 bytes: `j`, two dots, and numbers of
    // up to 20, 10 and 5 digits.
    let mut bytes = [0; 32 + 38 + 1 + 32 + 32];
    let mut length = 0;
    for piece in pieces {
        bytes[length..length + piece.len()].copy_from_slice(piece);
        length += piece.len();
    }
    Digest::of(&bytes[..length]).0
}

/// Returns the message that an agent signs to vouch for its hash chain of results up to position `upto`:
/// `"forge seal v1\0"` ‖ `"a37"` ‖ 0x00 ‖ LE64(upto) ‖ head.
pub fn message(agent: AgentId, upto: u64, head: &[u8; 32]) -> Vec<u8> {
    [alloc::format!("forge seal v1\0{agent}\0").as_bytes(), &upto.to_le_bytes(), head].concat()
}

/// The message that the current key signs to authorise a new one: `"forge key v1\0"` ‖ `"a37"` ‖ 0x00 ‖ new key.
pub fn key_message(agent: AgentId, new_key: &[u8; 32]) -> Vec<u8> {
    [alloc::format!("forge key v1\0{agent}\0").as_bytes(), new_key].concat()
}

/// The message that an agent signs for a checkpoint:
/// `"forge checkpoint v2\0"` ‖ `"a37"` ‖ 0x00 ‖ `"j1842.17.2"` ‖ 0x00 ‖ LE64(cells) ‖ digest ‖ question.
///
/// `question` is the digest of the assignment. Cluster formats 1 and 2 have `v1`, which leaves it out.
pub fn checkpoint_message(
    agent: AgentId,
    lease: LeaseId,
    cells: u64,
    digest: &Digest,
    question: Option<Digest>,
) -> Vec<u8> {
    let (version, question) = match &question {
        Some(question) => (2, &question.0[..]),
        None => (1, &[][..]),
    };
    let names = alloc::format!("forge checkpoint v{version}\0{agent}\0{lease}\0");
    [names.as_bytes(), &cells.to_le_bytes(), &digest.0, question].concat()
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
            assert_eq!(extend(&START, lease, &digest, None), Digest::of(&expected).0, "{lease}");
            let expected = [&START[..], lease.to_string().as_bytes(), &[1], &digest.0, &root.0].concat();
            assert_eq!(extend(&START, lease, &digest, Some(root)), Digest::of(&expected).0, "{lease}");
        }
    }
}

//! Encodings of entries and votes, for disk and network. Log ids and members are written as openraft declares them: a test
//! notices if an update changes that.

use crate::types::{Entry, LogId, Membership, Payload, Vote};
use bytes::Bytes;
use forge_event::codec::UnsupportedFormat;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std;
use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};
use std::io;

/// Bytes that do not decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the bytes do not hold {0}")]
pub struct EncodingError(pub &'static str);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncodedVote {
    pub term: u64,
    pub node: u64,
    pub committed: bool,
}

impl From<&Vote> for EncodedVote {
    fn from(vote: &Vote) -> Self {
        EncodedVote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
    }
}

impl From<EncodedVote> for Vote {
    fn from(encoded: EncodedVote) -> Self {
        Vote { leader_id: leader_id_std::LeaderId::new(encoded.term, encoded.node), committed: encoded.committed }
    }
}

/// The bytes before an entry's payload.
#[derive(Serialize, Deserialize)]
struct EntryHeader {
    id: LogId,
    kind: EntryKind,
}

#[derive(Serialize, Deserialize)]
enum EntryKind {
    Blank,
    /// The rest of the entry is the turn's frame.
    EventBatch,
    Membership(Membership),
}

/// An entry's bytes in two pieces, so that the frame of its turn is not copied.
pub fn entry_pieces(entry: &Entry) -> (Vec<u8>, &[u8]) {
    let (kind, rest): (EntryKind, &[u8]) = match &entry.payload {
        EntryPayload::Blank => (EntryKind::Blank, &[]),
        EntryPayload::Normal(Payload(frame)) => (EntryKind::EventBatch, frame),
        EntryPayload::Membership(members) => (EntryKind::Membership(members.clone()), &[]),
    };
    (to_bytes(&EntryHeader { id: entry.log_id, kind }), rest)
}

/// Decodes an entry. The frame of a turn shares the memory of `bytes`.
///
/// # Errors
/// If the bytes are not exactly one entry.
pub fn decode_entry(bytes: &Bytes) -> Result<Entry, EncodingError> {
    const WHAT: EncodingError = EncodingError("a log entry");
    let (head, rest): (EntryHeader, &[u8]) = postcard::take_from_bytes(bytes).map_err(|_| WHAT)?;
    let payload = match head.kind {
        EntryKind::EventBatch => EntryPayload::Normal(Payload(bytes.slice_ref(rest))),
        _ if !rest.is_empty() => return Err(WHAT),
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Membership(members) => EntryPayload::Membership(members),
    };
    Ok(Entry::new(head.id, payload))
}

/// Checks the format version of a stored file.
///
/// # Errors
/// `Unsupported` rather than `InvalidData`, so that an intact file is never quarantined as corrupt.
pub fn check_format(name: &str, found: u8, supported: u8) -> io::Result<()> {
    UnsupportedFormat::check(found, supported).map_err(|error| {
        io::Error::new(
            io::ErrorKind::Unsupported,
            format!("{name}: {error}, or start over with an empty data directory"),
        )
    })
}

pub fn to_bytes<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_stdvec(value).expect("these types hold nothing that postcard cannot encode")
}

/// # Errors
/// If `bytes` are not exactly one value of the type; `what` names it.
pub fn from_bytes<'a, T: Deserialize<'a>>(bytes: &'a [u8], what: &'static str) -> Result<T, EncodingError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => Err(EncodingError(what)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;
    use openraft::impls::BasicNode;
    use std::collections::BTreeMap;

    #[test]
    fn the_bytes_of_entries_and_votes_are_frozen() {
        let nodes = BTreeMap::from([(1, BasicNode::new("a:1")), (300, BasicNode::new("b"))]);
        let members = Membership::new(vec![[1].into(), [1, 300].into()], nodes).expect("all voters are nodes");
        let entry = Entry::new(log_id(3, 200), EntryPayload::Membership(members));
        let (bytes, rest) = entry_pieces(&entry);
        // Term and index, kind, two sets of voters, then the nodes with their addresses.
        let frozen = [&[3, 200, 1, 2, 2, 1, 1, 2, 1, 172, 2, 2, 1, 3], &b"a:1"[..], &[172, 2, 1], b"b"].concat();
        assert_eq!((bytes.as_slice(), rest), (frozen.as_slice(), &[][..]));
        assert_eq!(decode_entry(&bytes.into()), Ok(entry));
        let vote = Vote { leader_id: leader_id_std::LeaderId::new(3, 300), committed: true };
        assert_eq!(to_bytes(&EncodedVote::from(&vote)), [3, 172, 2, 1]);
    }
}

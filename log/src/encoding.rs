//! Disk and wire encodings of entries and votes.
//!
//! These encodings must never change, so none of them relies on how openraft serializes its types.

use crate::types::{Entry, LogId, Membership, Payload, Vote};
use bytes::Bytes;
use forge_event::codec::UnsupportedFormat;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std;
use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};
use std::io;

/// The bytes are not a valid encoding of the named type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode {0}")]
pub struct EncodingError(pub &'static str);

/// A Raft vote as it is stored and sent to peers.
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

/// Serializes openraft's log IDs and memberships as plain values. Use it with `#[serde(with = "…")]`.
pub mod frozen {
    use crate::types::{LogId, Membership, StoredMembership, log_id, term_of};
    use openraft::impls::BasicNode;
    use serde::de::{DeserializeOwned, Error};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::collections::{BTreeMap, BTreeSet};

    /// A type of openraft that is stored or sent as a plain value.
    pub trait Frozen: Sized {
        type Plain: Serialize + DeserializeOwned;

        fn to_plain(&self) -> Self::Plain;

        /// Converts a plain value back to openraft's type. Returns `None` if the value is invalid.
        fn from_plain(plain: Self::Plain) -> Option<Self>;
    }

    impl Frozen for LogId {
        /// The term and the index.
        type Plain = (u64, u64);

        fn to_plain(&self) -> Self::Plain {
            (term_of(self), self.index)
        }

        fn from_plain((term, index): Self::Plain) -> Option<Self> {
            Some(log_id(term, index))
        }
    }

    impl<T: Frozen> Frozen for Option<T> {
        type Plain = Option<T::Plain>;

        fn to_plain(&self) -> Self::Plain {
            self.as_ref().map(T::to_plain)
        }

        fn from_plain(plain: Self::Plain) -> Option<Self> {
            match plain {
                Some(plain) => T::from_plain(plain).map(Some),
                None => Some(None),
            }
        }
    }

    impl Frozen for Membership {
        /// The sets of voters, of which there are two during a change, and the address of each member.
        type Plain = (Vec<BTreeSet<u64>>, BTreeMap<u64, String>);

        fn to_plain(&self) -> Self::Plain {
            let addresses = self.nodes().map(|(id, node)| (*id, node.addr.clone())).collect();
            (self.get_joint_config().clone(), addresses)
        }

        fn from_plain((voters, addresses): Self::Plain) -> Option<Self> {
            let nodes: BTreeMap<u64, BasicNode> =
                addresses.into_iter().map(|(id, address)| (id, BasicNode::new(address))).collect();
            Membership::new(voters, nodes).ok()
        }
    }

    impl Frozen for StoredMembership {
        /// The entry that introduced the membership, and the membership.
        type Plain = (Option<(u64, u64)>, <Membership as Frozen>::Plain);

        fn to_plain(&self) -> Self::Plain {
            (self.log_id().to_plain(), self.membership().to_plain())
        }

        fn from_plain((id, members): Self::Plain) -> Option<Self> {
            Some(StoredMembership::new(Option::<LogId>::from_plain(id)?, Membership::from_plain(members)?))
        }
    }

    pub(crate) fn serialize<T: Frozen, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        value.to_plain().serialize(serializer)
    }

    pub(crate) fn deserialize<'de, T: Frozen, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
        T::from_plain(T::Plain::deserialize(deserializer)?).ok_or_else(|| D::Error::custom("invalid membership"))
    }
}

/// The header that precedes an entry's payload.
#[derive(Serialize, Deserialize)]
struct EntryHeader {
    #[serde(with = "crate::encoding::frozen")]
    id: LogId,
    kind: EntryKind,
}

#[derive(Serialize, Deserialize)]
enum EntryKind {
    Blank,
    /// The rest of the entry is the batch's frame.
    EventBatch,
    Membership(#[serde(with = "crate::encoding::frozen")] Membership),
}

/// Encodes an entry as header and payload, to avoid copying the batch's frame.
pub fn entry_pieces(entry: &Entry) -> (Vec<u8>, &[u8]) {
    let (kind, rest): (EntryKind, &[u8]) = match &entry.payload {
        EntryPayload::Blank => (EntryKind::Blank, &[]),
        EntryPayload::Normal(Payload(frame)) => (EntryKind::EventBatch, frame),
        EntryPayload::Membership(members) => (EntryKind::Membership(members.clone()), &[]),
    };
    (to_bytes(&EntryHeader { id: entry.log_id, kind }), rest)
}

/// Decodes an entry. A batch's frame shares memory with `bytes`.
///
/// # Errors
/// If the bytes are not exactly one entry.
pub fn decode_entry(bytes: &Bytes) -> Result<Entry, EncodingError> {
    const MALFORMED: EncodingError = EncodingError("a log entry");
    let (header, rest): (EntryHeader, &[u8]) = postcard::take_from_bytes(bytes).map_err(|_| MALFORMED)?;
    let payload = match header.kind {
        EntryKind::EventBatch => EntryPayload::Normal(Payload(bytes.slice_ref(rest))),
        _ if !rest.is_empty() => return Err(MALFORMED),
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Membership(members) => EntryPayload::Membership(members),
    };
    Ok(Entry::new(header.id, payload))
}

/// Checks the format version of a stored file.
///
/// # Errors
/// `Unsupported` rather than `InvalidData`, so that an intact file is never quarantined as corrupt.
pub fn check_format(name: &str, found: u8, supported: u8) -> io::Result<()> {
    let unsupported = |error| io::Error::new(io::ErrorKind::Unsupported, format!("{name}: {error}"));
    UnsupportedFormat::check(found, supported).map_err(unsupported)
}

/// Encodes `value` with postcard.
pub fn to_bytes<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("the type is serializable")
}

/// Decodes one postcard value.
///
/// # Errors
/// If `bytes` is not exactly one value. `what` names the type in the error.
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
    fn entry_and_vote_encodings_are_unchanged() {
        let nodes = BTreeMap::from([(1, BasicNode::new("a:1")), (300, BasicNode::new("b"))]);
        let members = Membership::new(vec![[1].into(), [1, 300].into()], nodes).expect("all voters are nodes");
        let entry = Entry::new(log_id(3, 200), EntryPayload::Membership(members));
        let (bytes, rest) = entry_pieces(&entry);
        // The bytes are the term (3), the index (200, as the varint 200, 1), the entry's kind (2), the two sets of
        // voters, and the nodes with their addresses. Each list starts with its length, and 172, 2 is node 300.
        let golden = [&[3, 200, 1, 2, 2, 1, 1, 2, 1, 172, 2, 2, 1, 3], &b"a:1"[..], &[172, 2, 1], b"b"].concat();
        assert_eq!((bytes.as_slice(), rest), (golden.as_slice(), &[][..]));
        assert_eq!(decode_entry(&bytes.into()), Ok(entry));
        let vote = Vote { leader_id: leader_id_std::LeaderId::new(3, 300), committed: true };
        assert_eq!(to_bytes(&EncodedVote::from(&vote)), [3, 172, 2, 1]);
    }
}

//! Golden bytes of the Raft RPCs, which nodes of different releases exchange during an upgrade.

use super::wire::{
    AppendResponse, EncodedVoteRequest, Numbered, RaftRequest, RaftResponse, SnapshotOffer, SnapshotPart,
    TransferRejection, encode_append,
};
use crate::encoding::{EncodedVote, to_bytes};
use crate::golden::assert_golden;
use crate::types::{Entry, Membership, Payload, log_id};
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::impls::BasicNode;
use openraft::raft::AppendEntriesRequest;
use serde::Serialize;
use std::collections::BTreeMap;

const VOTE: EncodedVote = EncodedVote { term: 3, node: 2, committed: true };

fn numbered(body: impl Serialize) -> Vec<u8> {
    to_bytes(&Numbered { number: 300, body })
}

/// Returns an append with an entry of each kind.
fn append() -> Vec<u8> {
    let nodes = BTreeMap::from([(1, BasicNode::new("a:1")), (2, BasicNode::new("b:2"))]);
    let members = Membership::new(vec![[1].into(), [1, 2].into()], nodes).expect("all voters are nodes");
    let entries = vec![
        Entry::new(log_id(3, 201), EntryPayload::Blank),
        Entry::new(log_id(3, 202), EntryPayload::Normal(Payload(Bytes::from_static(b"batch")))),
        Entry::new(log_id(3, 203), EntryPayload::Membership(members)),
    ];
    let request = AppendEntriesRequest {
        vote: VOTE.into(),
        prev_log_id: Some(log_id(2, 200)),
        entries,
        leader_commit: Some(log_id(2, 199)),
    };
    encode_append(300, &request, BTreeMap::from([(1, 198), (2, 197)]))
}

#[test]
fn raft_messages_match_the_golden_file() {
    let last = Some(log_id(2, 200));
    let candidacy = EncodedVoteRequest { vote: VOTE, last, transfer: false, stored: 198 };
    let other_vote = TransferRejection::Vote { expected: VOTE, actual: EncodedVote { term: 4, ..VOTE } };
    let not_flushed = TransferRejection::NotFlushed { expected: last, actual: None };
    let messages = [
        ("request pre_vote", numbered(RaftRequest::PreVote(candidacy.clone()))),
        ("request vote", numbered(RaftRequest::Vote(candidacy))),
        ("request transfer_leader", numbered(RaftRequest::TransferLeader { from: VOTE, to: 5, last })),
        ("request read_index", numbered(RaftRequest::ReadIndex)),
        ("request snapshot", numbered(RaftRequest::Snapshot { format: 7 })),
        ("response vote", numbered(RaftResponse::Vote { vote: VOTE, granted: false, last })),
        ("response transfer", numbered(RaftResponse::Transfer(Ok(())))),
        ("response transfer_other_vote", numbered(RaftResponse::Transfer(Err(other_vote)))),
        ("response transfer_not_flushed", numbered(RaftResponse::Transfer(Err(not_flushed)))),
        ("response read_index", numbered(RaftResponse::ReadIndex(Ok(200)))),
        ("response not_leader", numbered(RaftResponse::ReadIndex(Err(Some(5))))),
        ("response rolled_back", numbered(RaftResponse::RolledBack { stored: 198 })),
        ("response failed", numbered(RaftResponse::Failed("why".into()))),
        ("response snapshot_requested", numbered(RaftResponse::SnapshotRequested)),
        ("append request", append()),
        ("append matched", numbered(AppendResponse::Matched(last))),
        ("append conflict", numbered(AppendResponse::Conflict(log_id(2, 200)))),
        ("append higher_vote", numbered(AppendResponse::HigherVote(VOTE))),
        ("append failed", numbered(AppendResponse::Failed("why".into()))),
        ("snapshot offer", to_bytes(&SnapshotOffer { vote: VOTE })),
        ("snapshot chunk", to_bytes(&SnapshotPart::Chunk(b"state"))),
        ("snapshot end", to_bytes(&SnapshotPart::End)),
    ];
    assert_golden("raft.txt", &messages);
}

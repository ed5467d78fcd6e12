//! Raft RPC messages and their encoding.
//!
//! A message consists of one or more frames, each starting with a byte that says whether more follow. A response echoes
//! its request's number.

use crate::encoding::{EncodedVote, decode_entry, entry_pieces, from_bytes, to_bytes};
use crate::rollback::StoredCounts;
use crate::types::{LogId, Types, Vote};
use bytes::{Buf, Bytes};
use forge_network::{FRAME_BYTES_MAX, FrameReceiver, FrameSender};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use serde::{Deserialize, Serialize};
use std::io;

/// Maximum size of a message.
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The first byte of a frame: `LAST` ends the message, `MORE` continues it.
const LAST: u8 = 0;
const MORE: u8 = 1;

/// Sends a message.
///
/// # Errors
/// If the link is broken.
pub async fn send_message(sender: &mut dyn FrameSender, message: &[u8]) -> io::Result<()> {
    let mut parts = message.chunks(FRAME_BYTES_MAX - 1).peekable();
    loop {
        // An empty message still takes one frame.
        let part = parts.next().unwrap_or(&[]);
        let is_last = parts.peek().is_none();
        let mut frame = Vec::with_capacity(part.len() + 1);
        frame.push(if is_last { LAST } else { MORE });
        frame.extend_from_slice(part);
        sender.send(frame.into()).await?;
        if is_last {
            return Ok(());
        }
    }
}

/// Receives a message, or `None` if the peer closed the link.
///
/// # Errors
/// If the link is broken or the message is too large.
pub async fn recv_message(receiver: &mut dyn FrameReceiver) -> io::Result<Option<Bytes>> {
    let mut message: Vec<u8> = Vec::new();
    loop {
        let Some(mut frame) = receiver.recv().await? else {
            return if message.is_empty() { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
        };
        // An empty frame gets an invalid marker, and is rejected below.
        let marker = if frame.has_remaining() { frame.get_u8() } else { u8::MAX };
        match marker {
            LAST if message.is_empty() => return Ok(Some(frame)),
            LAST | MORE => {}
            _ => return Err(invalid_data("invalid frame marker")),
        }
        if message.len() + frame.len() > MESSAGE_BYTES_MAX {
            return Err(invalid_data("message exceeds 8 MiB"));
        }
        message.extend_from_slice(&frame);
        if marker == LAST {
            return Ok(Some(message.into()));
        }
    }
}

/// A Raft request to a peer, other than an append or a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RaftRequest {
    PreVote(EncodedVoteRequest),
    Vote(EncodedVoteRequest),
    TransferLeader {
        from: EncodedVote,
        to: u64,
        #[serde(with = "crate::encoding::frozen")]
        last: Option<LogId>,
    },
    /// Requests the Raft index that a linearizable read must wait for.
    ReadIndex,
    /// Asks the leader for a snapshot, because its log starts with batches of an earlier cluster format than `format`,
    /// which the asking node cannot apply.
    Snapshot {
        format: u8,
    },
}

/// A request for a vote or a pre-vote, as it is sent to a peer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncodedVoteRequest {
    pub vote: EncodedVote,
    #[serde(with = "crate::encoding::frozen")]
    pub last: Option<LogId>,
    /// Whether the election results from a leadership transfer.
    pub transfer: bool,
    /// How many committed entries the candidate knows the receiver to have stored. If the receiver has fewer, its disk
    /// was rolled back.
    #[serde(rename = "held")]
    pub stored: u64,
}

/// A peer's response to a `RaftRequest`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RaftResponse {
    Vote {
        vote: EncodedVote,
        granted: bool,
        #[serde(with = "crate::encoding::frozen")]
        last: Option<LogId>,
    },
    Transfer(Result<(), TransferRejection>),
    /// The Raft index that a linearizable read must wait for. If the peer is not the leader, `Err` contains the leader,
    /// if known.
    ReadIndex(Result<u64, Option<u64>>),
    /// The vote is refused because the candidate's disk was rolled back: it once stored this many committed entries,
    /// but has fewer now.
    RolledBack {
        #[serde(rename = "held")]
        stored: u64,
    },
    /// The request failed for this reason.
    Failed(String),
    /// The leader will send a snapshot, unless it is busy sending another.
    SnapshotRequested,
}

/// Why a peer refused to take over leadership.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TransferRejection {
    Vote {
        expected: EncodedVote,
        actual: EncodedVote,
    },
    NotFlushed {
        #[serde(with = "crate::encoding::frozen")]
        expected: Option<LogId>,
        #[serde(with = "crate::encoding::frozen")]
        actual: Option<LogId>,
    },
}

/// A request or response, tagged with the request's number.
#[derive(Serialize, Deserialize)]
pub struct Numbered<T> {
    pub number: u64,
    pub body: T,
}

/// The header of an append, followed by its entries.
#[derive(Serialize, Deserialize)]
struct AppendHeader {
    number: u64,
    vote: EncodedVote,
    #[serde(with = "crate::encoding::frozen")]
    prev: Option<LogId>,
    #[serde(with = "crate::encoding::frozen")]
    commit: Option<LogId>,
    /// How many committed entries the leader has seen each member hold. Sent only in heartbeats and in the first append
    /// on a link.
    #[serde(rename = "held")]
    stored: StoredCounts,
    /// The size of each entry in bytes.
    lengths: Vec<u32>,
}

/// A follower's response to an append.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AppendResponse {
    /// The logs match up to this entry, which is durable.
    Matched(#[serde(with = "crate::encoding::frozen")] Option<LogId>),
    Conflict(#[serde(with = "crate::encoding::frozen")] LogId),
    HigherVote(EncodedVote),
    Failed(String),
}

/// Encodes an AppendEntries request with its request number, and with how many entries each voter is known to have
/// stored.
pub fn encode_append(number: u64, request: &AppendEntriesRequest<Types>, stored: StoredCounts) -> Vec<u8> {
    // Each entry is an encoded head and a borrowed payload, so that the payload is copied only once.
    let pieces: Vec<(Vec<u8>, &[u8])> = request.entries.iter().map(entry_pieces).collect();
    let entry_length = |(head, rest): &(Vec<u8>, &[u8])| head.len() + rest.len();
    let total_bytes: usize = pieces.iter().map(entry_length).sum();
    let lengths = pieces.iter().map(|entry| u32::try_from(entry_length(entry)).expect("entry exceeds 4 GiB")).collect();
    let head = AppendHeader {
        number,
        vote: (&request.vote).into(),
        prev: request.prev_log_id,
        commit: request.leader_commit,
        stored,
        lengths,
    };
    let mut message = to_bytes(&head);
    message.reserve_exact(total_bytes);
    for (head, rest) in pieces {
        message.extend_from_slice(&head);
        message.extend_from_slice(rest);
    }
    message
}

/// Decodes an append into its request number, the request, and how many entries the leader knows each voter to have
/// stored.
///
/// # Errors
/// If the message is malformed.
pub fn decode_append(message: &Bytes) -> io::Result<(u64, AppendEntriesRequest<Types>, StoredCounts)> {
    let (head, rest): (AppendHeader, &[u8]) =
        postcard::take_from_bytes(message).map_err(|_| invalid_data("malformed append header"))?;
    let mut rest = message.slice_ref(rest);
    // The count comes from the peer, so the allocation is capped.
    let mut entries = Vec::with_capacity(head.lengths.len().min(1024));
    for length in head.lengths {
        if rest.len() < length as usize {
            return Err(invalid_data("append is truncated"));
        }
        let entry = rest.split_to(length as usize);
        entries.push(decode_entry(&entry).map_err(io::Error::other)?);
    }
    if !rest.is_empty() {
        return Err(invalid_data("append has trailing bytes"));
    }
    let request =
        AppendEntriesRequest { vote: head.vote.into(), prev_log_id: head.prev, entries, leader_commit: head.commit };
    Ok((head.number, request, head.stored))
}

impl From<AppendResult<Types>> for AppendResponse {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(matched) => AppendResponse::Matched(matched),
            // This message's encoding cannot change, so the leader gets no hint and finds the matching entry by binary
            // search.
            Err(AppendError::Conflict { log_id, hint: _ }) => AppendResponse::Conflict(log_id),
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote((&vote).into()),
        }
    }
}

impl AppendResponse {
    /// Converts the response to openraft's type.
    ///
    /// # Errors
    /// If the request failed on the peer.
    pub fn into_result(self) -> io::Result<AppendResult<Types>> {
        Ok(match self {
            AppendResponse::Matched(id) => Ok(id),
            AppendResponse::Conflict(log_id) => Err(AppendError::Conflict { log_id, hint: None }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(Vote::from(vote))),
            AppendResponse::Failed(reason) => return Err(io::Error::other(reason)),
        })
    }
}

/// The first message of a snapshot transfer.
#[derive(Serialize, Deserialize)]
pub struct SnapshotOffer {
    pub vote: EncodedVote,
}

/// The messages that follow a [`SnapshotOffer`].
#[derive(Serialize, Deserialize)]
pub enum SnapshotPart<'a> {
    Chunk(#[serde(borrow)] &'a [u8]),
    End,
}

/// Builds the error for a protocol violation.
pub fn invalid_data(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Decodes a message from a peer.
///
/// # Errors
/// If the message is not exactly one value. `what` names the type in the error.
pub fn decode_message<'a, T: Deserialize<'a>>(message: &'a [u8], what: &'static str) -> io::Result<T> {
    from_bytes(message, what).map_err(io::Error::other)
}

//! Extracts votes from Raft messages, to track what each node has promised.
//!
//! The types mirror a prefix of the messages that `forge_log` sends on vote links. Other messages are ignored.

use crate::lock;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::sync::Mutex;

#[derive(Deserialize)]
struct Vote {
    term: u64,
    _node: u64,
    _committed: bool,
}

#[derive(Deserialize)]
enum Request {
    #[expect(dead_code, reason = "the order of the variants is part of the format")]
    PreVote(Vote),
    Vote(Vote),
}

#[derive(Deserialize)]
enum Response {
    Vote { vote: Vote, granted: bool, _last: Option<(u64, u64)> },
}

/// The sequence numbers of the vote requests sent on one link.
#[derive(Default)]
pub struct Votes(Mutex<BTreeSet<u64>>);

impl Votes {
    /// Returns the term if `frame` is a vote request.
    pub fn term_of_request(&self, frame: &[u8]) -> Option<u64> {
        let ((number, request), _) = postcard::take_from_bytes::<(u64, Request)>(frame.get(1..)?).ok()?;
        let Request::Vote(vote) = request else { return None };
        lock(&self.0).insert(number);
        Some(vote.term)
    }

    /// Returns the term if `frame` grants a vote.
    pub fn term_of_response(&self, frame: &[u8]) -> Option<u64> {
        let ((number, response), _) = postcard::take_from_bytes::<(u64, Response)>(frame.get(1..)?).ok()?;
        let Response::Vote { vote, granted, .. } = response;
        if granted && lock(&self.0).contains(&number) { Some(vote.term) } else { None }
    }
}

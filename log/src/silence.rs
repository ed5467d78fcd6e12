//! Makes a node fall silent when it would otherwise keep the rest of the cluster from working.
//!
//! A follower that hears from a leader votes for nobody else. That protects a working leader, but it also protects one
//! that can commit nothing. Raft therefore copes well with a node that is dead, and badly with one that is half alive.
//! The remedy for both of the following cases is to behave like a dead node.
//!
//! # A leader without a majority
//!
//! Of five nodes, n5 is down, and the leader n1 has lost its links to n3 and n4. The nodes n2, n3 and n4 are a majority
//! and can reach each other, but n1's heartbeats keep n2 from voting. So after three seconds in which no majority has
//! responded, n1 *yields*: it sends nothing for four seconds, which is long enough for the others to elect a leader.
//! Then it tries again for three seconds, and so on. If there is a new leader by then, n2's response deposes n1. If
//! not, n1 carries on as soon as a majority is back, which matters if no other node's log is recent enough to win.
//!
//! openraft has a similar setting, `quorum_loss_probe_interval`. It starts to yield after one second by the clock, so a
//! short pause of the leader's process, or a slow write of its vote, would cost an election.
//!
//! # A node whose disk hangs
//!
//! Heartbeats need no disk. A leader whose disk hangs would remain the leader, and a follower whose disk hangs would
//! count towards a majority that can store nothing. The hub therefore [withdraws](crate::Log::set_withdrawn) such a
//! node. It then neither sends nor accepts any Raft message, and starts no election.
//!
//! Neither case affects safety, because Raft allows any message to be lost.
//!
//! Source: Howard and Abraham, "Raft does not guarantee liveness in the face of network faults" (2020).

use crate::election::HEARTBEAT_INTERVAL;
use forge_network::round_trips;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a leader tries to reach a majority before it falls silent, so that the others can elect a new leader.
const TRYING_TIME: Duration = round_trips(3);
/// How long a leader without a majority stays silent. It covers a follower's longest election timeout, and the election
/// itself.
const YIELDING_TIME: Duration = round_trips(4);

/// Whether this node has deliberately stopped sending Raft messages: because its disk hangs (*withdrawn*), or because
/// it is a leader without a majority (*yielding*). Shared by everything that sends or receives such messages.
#[derive(Debug, Default)]
pub struct Silence {
    is_withdrawn: AtomicBool,
    is_yielding: AtomicBool,
}

impl Silence {
    pub fn set_withdrawn(&self, is_withdrawn: bool) {
        self.is_withdrawn.store(is_withdrawn, Ordering::Relaxed);
    }

    pub fn set_yielding(&self, is_yielding: bool) {
        self.is_yielding.store(is_yielding, Ordering::Relaxed);
    }

    pub fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::Relaxed)
    }

    /// Checks that this node may exchange Raft's messages.
    ///
    /// # Errors
    /// If the node has been withdrawn from Raft.
    pub fn check_takes_part(&self) -> io::Result<()> {
        if self.is_withdrawn() { Err(io::Error::other("this node has withdrawn from Raft")) } else { Ok(()) }
    }

    /// Checks that this node may send a heartbeat or entries.
    ///
    /// # Errors
    /// If the node has been withdrawn from Raft, or is a leader without a majority that is staying silent.
    pub fn check_may_lead(&self) -> io::Result<()> {
        if self.is_yielding.load(Ordering::Relaxed) {
            return Err(io::Error::other(
                "this leader has no majority, and is staying silent so that the others can elect a new one",
            ));
        }
        self.check_takes_part()
    }
}

/// Decides when a leader that cannot reach a majority falls silent, so that the others can elect a new leader. `Ack`
/// identifies a majority's response to a heartbeat. It does no I/O.
///
/// It counts heartbeats instead of reading a clock, so time for which the leader itself was paused does not count.
#[derive(Debug)]
pub struct QuorumCheck<Ack> {
    last_ack: Option<Ack>,
    unanswered_for: Duration,
}

impl<Ack: PartialEq> QuorumCheck<Ack> {
    pub fn new() -> QuorumCheck<Ack> {
        QuorumCheck { last_ack: None, unanswered_for: Duration::ZERO }
    }

    /// Returns whether the leader should stay silent instead of sending the heartbeat that is due. `ack` is the latest
    /// response of a majority, if there has been one.
    pub fn should_yield(&mut self, ack: Option<Ack>) -> bool {
        if ack == self.last_ack {
            self.unanswered_for += HEARTBEAT_INTERVAL;
        } else {
            *self = QuorumCheck { last_ack: ack, unanswered_for: Duration::ZERO };
        }
        if self.unanswered_for >= TRYING_TIME + YIELDING_TIME {
            self.unanswered_for = Duration::ZERO;
        }
        self.unanswered_for >= TRYING_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_without_a_majority_alternates_until_one_responds() {
        let mut check = QuorumCheck::new();
        let yields: Vec<bool> = (0..94).map(|_| check.should_yield(Some(1))).collect();
        let phases_ms = yields.chunk_by(|a, b| a == b).map(|phase| (phase[0], phase.len() * 150));
        assert_eq!(Vec::from_iter(phases_ms), [(false, 3000), (true, 4050), (false, 3000), (true, 4050)]);

        while !check.should_yield(Some(1)) {}
        assert!(!check.should_yield(Some(2)), "a late response ends the silence");
    }
}
